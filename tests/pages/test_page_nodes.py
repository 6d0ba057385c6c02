"""Page stores on real nodes: restarts, repairs, references, the state check."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from broken_package import ROOT
from opened_nodes import OpenedNodes
from single_app import damage_page, data_files, is_reference, prefix_of, read_pages, snapshot_path

import geraft
import geraft.db
from geraft import signals
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import GeraftError
from geraft.pages.files.names import root_path
from geraft.pages.files.store import PageStore
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import run_program

pytestmark = pytest.mark.slow

SCHEMA = "CREATE TABLE t (value); INSERT INTO t VALUES ('first value')"
LEADER = "n1"
FOLLOWER = "n3"
FAST = {"heartbeat_interval_seconds": 0.05, "election_timeout_seconds": 0.4}


@pytest.fixture(scope="module", autouse=True)
def quick_looks() -> Iterator[None]:
    """Let the nodes look at their files at each tick, and verify no cold page unless a test asks for that."""
    with (
        patch("geraft.runtime.disk_reserve.MEASURE_SECONDS", 0.05),
        patch("geraft.pages.file_care.LOOK_SECONDS", 0.05),
        patch("geraft.pages.upkeep.PASS_TURNS_MIN", 2**62),
    ):
        yield


def start_nodes(directory: Path, size: int, **settings: Any) -> closing[OpenedNodes]:
    """Start nodes in this process. n1 leads."""

    def config_of(id: str) -> geraft.Config:
        return geraft.Config(leader_priority=int(id == "n1"), **FAST, **settings)

    return closing(OpenedNodes(directory, Structures, config_of, size))


def write(nodes: OpenedNodes, script: str, id: str = "n1") -> None:
    with closing(geraft.db.connect(nodes[id])) as connection:
        connection.executescript(script)


def values(nodes: OpenedNodes, id: str = "n1") -> list[Any]:
    with closing(geraft.db.connect(nodes[id])) as connection:
        return [value for (value,) in connection.execute("SELECT value FROM t")]


@pytest.fixture
def one(tmp_path: Path) -> Iterator[OpenedNodes]:
    with start_nodes(tmp_path, 1) as nodes:
        write(nodes, SCHEMA)
        yield nodes


def wait_until_settled(nodes: OpenedNodes) -> None:
    """Wait until n1 leads, and all nodes have applied its log without an error and can make references."""

    def is_settled() -> bool:
        statuses = [nodes.status(id) for id in nodes.running]
        if nodes.status().role == "follower" and not nodes.status().state_error:
            nodes["n1"].node.transfer_leadership("n1")  # its priority would take seconds
        states = {(one.leader_id, one.last_applied, one.state_error, one.apply_error) for one in statuses}
        is_even = states == {("n1", nodes.status().last_log_index, "", "")}
        return is_even and all(one.feature_level >= FEATURE_LEVEL for one in statuses)

    wait_until("the cluster is settled", is_settled)


def wait_until_pages_are_equal(nodes: OpenedNodes) -> None:
    def are_equal() -> bool:
        first, *others = (read_pages(nodes.directory / id) for id in nodes.running)
        return all(pages == first for pages in others)

    wait_until("all nodes have written the same pages", are_equal)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenedNodes]:
    with start_nodes(tmp_path_factory.mktemp("pages"), 3, trailing_entries=0) as nodes:
        yield nodes


@pytest.fixture
def three(cluster: OpenedNodes) -> Iterator[OpenedNodes]:
    wait_until_settled(cluster)
    write(cluster, f"PRAGMA secure_delete = 1; DROP TABLE IF EXISTS t; {SCHEMA}")
    wait_until_settled(cluster)
    wait_until_pages_are_equal(cluster)
    yield cluster
    wait_until_settled(cluster)
    assert values(cluster, "n1") == values(cluster, "n2") == values(cluster, "n3")
    wait_until_pages_are_equal(cluster)


def damage(nodes: OpenedNodes, id: str) -> Path:
    """Damage the page with the first value, and return its file."""
    (number,) = (number for number, page in read_pages(nodes.directory / id).items() if b"first value" in page)
    return damage_page(nodes.directory / id, number)


def take_reference(nodes: OpenedNodes, id: str = "n1") -> int:
    index: int = nodes[id].node.take_snapshot()
    assert is_reference(nodes.directory / id, index)
    return index


def cut_log(nodes: OpenedNodes, id: str = "n1") -> None:
    """Let a node remove the present entries. It keeps its log from the older of two snapshots on."""
    index = take_reference(nodes, id)
    write(nodes, "PRAGMA user_version = 2; PRAGMA user_version = 3", id)
    take_reference(nodes, id)
    wait_until("the log is cut", lambda: nodes.status(id).log_base_index >= index)


@contextmanager
def repair_of(nodes: OpenedNodes, id: str) -> Iterator[None]:
    """Wait after the block until this node, and no other, has entered quarantine and left it by itself."""
    diverged: list[str] = []
    with signals.state_diverged.connected_to(lambda node, **facts: diverged.append(node.id)):
        yield
        wait_until("a node has entered quarantine", lambda: diverged)
        wait_until_settled(nodes)
    assert set(diverged) == {id}


# A single voter


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_restart_keeps_the_page_store(one: OpenedNodes, has_snapshot: bool) -> None:
    if has_snapshot:
        one["n1"].node.take_snapshot()
    write(one, "INSERT INTO t VALUES (2)")
    files = data_files(one.directory / "n1")
    with patch("geraft.pages.files.store.files_to_clean", return_value=[]):  # cleaning would merge the small file
        one.restart("n1")
        assert (values(one), data_files(one.directory / "n1")) == (["first value", 2], files)
    write(one, "INSERT INTO t VALUES (3)")
    assert values(one) == ["first value", 2, 3]


@pytest.mark.parametrize("loss", ["the last roots", "half of the file", "all files", "the root"])
def test_commits_that_the_page_store_has_lost_come_from_snapshot_and_log(one: OpenedNodes, loss: str) -> None:
    one["n1"].node.take_snapshot()
    root = Path(root_path(prefix_of(one.directory / "n1")))
    earlier_root = root.read_bytes()
    write(one, "INSERT INTO t VALUES (2); INSERT INTO t VALUES (3); INSERT INTO t VALUES (4)")
    one.stop("n1")
    if loss == "all files":
        shutil.rmtree(root.parent)
    elif loss == "half of the file":
        (path,) = data_files(one.directory / "n1")
        os.truncate(path, path.stat().st_size // 2)
    else:
        root.write_bytes(earlier_root if loss == "the last roots" else bytes(100))
    one.start("n1")
    assert values(one) == ["first value", 2, 3, 4]


def test_damaged_page_reaches_no_answer_commit_or_snapshot_and_a_restart_repairs_it(one: OpenedNodes) -> None:
    index = one["n1"].node.take_snapshot()
    assert one.status().feature_level >= FEATURE_LEVEL and not is_reference(one.directory / "n1", index)
    write(one, "INSERT INTO t VALUES (2)")
    damage(one, "n1")
    before = one.status().databases
    with pytest.raises(geraft.db.Unavailable, match=r"wrong checksum.*restart the node"):
        values(one)
    with pytest.raises(geraft.db.Unavailable, match="wrong checksum"):
        write(one, "UPDATE t SET value = value || '!'")
    with pytest.raises(GeraftError, match="wrong checksum"):
        one["n1"].node.take_snapshot()
    assert (one.status().databases, one.status().snapshot_index, one.status().state_error) == (before, index, "")
    one.restart("n1")
    assert values(one) == ["first value", 2]


# Repairs


def find_by_worker(nodes: OpenedNodes, id: str) -> None:
    with pytest.raises(geraft.db.Unavailable, match="wrong checksum"):
        values(nodes, id)


def find_by_applier(nodes: OpenedNodes, id: str) -> None:
    write(nodes, "INSERT INTO t VALUES (2)", "n2")


def find_by_stream(nodes: OpenedNodes, id: str) -> None:
    with geraft.Client([nodes.members[id]]) as client, pytest.raises(GeraftError):
        b"".join(client.backup(nodes.members[id]).pieces)


def find_by_verification(nodes: OpenedNodes, id: str) -> None:
    found = threading.Event()
    with (
        patch("geraft.pages.upkeep.PASS_TURNS_MIN", 1),
        signals.state_diverged.connected_to(lambda *_, **__: found.set()),
    ):
        assert found.wait(30)


@pytest.mark.parametrize(
    ("find", "id"),
    [
        (find_by_worker, LEADER),
        (find_by_applier, FOLLOWER),
        (find_by_stream, LEADER),
        (find_by_verification, FOLLOWER),
        pytest.param(find_by_worker, FOLLOWER, marks=pytest.mark.long),
        pytest.param(find_by_applier, LEADER, marks=pytest.mark.long),
        pytest.param(find_by_stream, FOLLOWER, marks=pytest.mark.long),
        pytest.param(find_by_verification, LEADER, marks=pytest.mark.long),
    ],
)
def test_node_repairs_a_damaged_page_by_itself(
    three: OpenedNodes, find: Callable[[OpenedNodes, str], None], id: str
) -> None:
    """Only the applier needs a write. In the other cases, the cluster is idle."""
    with repair_of(three, id):
        damage(three, id)
        find(three, id)
    assert values(three, id) == ["first value", 2][: 1 + (find is find_by_applier)]
    assert is_reference(three.directory / id, three.status(id).snapshot_index)


@pytest.mark.parametrize("id", [FOLLOWER, pytest.param(LEADER, marks=pytest.mark.long)])
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "restarted"])
def test_node_repairs_a_deleted_directory_by_itself(three: OpenedNodes, is_running: bool, id: str) -> None:
    cut_log(three, id)  # a whole log would rebuild the files without another node
    with repair_of(three, id):
        if not is_running:
            three.stop(id)
        (three.directory / id / "databases").rename(three.directory / f"deleted of {id} {is_running}")  # in one step
        if not is_running:
            three.start(id)
    assert values(three, id) == ["first value"]
    three.restart(id)
    assert values(three, id) == ["first value"]


def test_damaged_file_is_deleted_once_two_newer_snapshots_exist(three: OpenedNodes) -> None:
    take_reference(three, "n3")
    with repair_of(three, "n3"):
        path = damage(three, "n3")
        find_by_worker(three, "n3")
    write(three, "INSERT INTO t VALUES (2)", "n3")
    wait_until_settled(three)
    take_reference(three, "n3")
    wait_until("the file and its marker are deleted", lambda: not list(path.parent.glob(f"{path.name}*")))


def test_state_check_detects_different_pages_with_valid_checksums(three: OpenedNodes) -> None:
    changed_pages = PageStore._changed_pages

    def with_fault_in_memory(store: PageStore, deltas: Any) -> list[tuple[int, bytes]]:
        value = b"wrong value" if store.prefix == prefix_of(three.directory / "n3") else b"first value"
        return [(number, page.replace(b"first value", value)) for number, page in changed_pages(store, deltas)]

    def write_until_detected() -> list[str]:
        write(three, "PRAGMA user_version = 1")  # a write to the table would replace the wrong bytes
        return diverged

    diverged: list[str] = []
    with signals.state_diverged.connected_to(lambda node, **facts: diverged.append(node.id)):
        with patch.object(PageStore, "_changed_pages", with_fault_in_memory):
            write(three, "INSERT INTO t VALUES (2)")
            wait_until(
                "n3 has the fault", lambda: b"wrong value" in b"".join(read_pages(three.directory / "n3").values())
            )
        three["n1"].node.raft_node.tune(state_check_entries=5)
        assert set(wait_until("the difference is detected", write_until_detected)) == {"n3"}
    three["n3"].node.take_snapshot()  # in quarantine, this fetches the leader's
    wait_until("n3 has the state of the leader", lambda: not three.status("n3").state_error)
    assert values(three, "n3") == ["first value", 2]


# References


def test_lagging_member_gets_a_reference_and_a_transaction_keeps_its_deleted_version(three: OpenedNodes) -> None:
    write(three, "CREATE TABLE unread AS SELECT 'before' AS value")
    with closing(geraft.db.connect(three.open("n3", "attach"), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        assert reader.execute("SELECT * FROM t").fetchall() == [("first value",)]
        three.stop("n3")
        earlier_files = data_files(three.directory / "n3")
        write(three, "UPDATE unread SET value = 'after'; INSERT INTO t VALUES (2)")
        cut_log(three)
        three.start("n3")
        assert values(three, "n3") == ["first value", 2]
        write(three, "INSERT INTO t VALUES (3)", "n3")
        wait_until_settled(three)
        take_reference(three, "n3")  # this replaces the last snapshot from before the fetch
        wait_until("the earlier files are deleted", lambda: not earlier_files & data_files(three.directory / "n3"))
        assert reader.execute("SELECT * FROM unread").fetchall() == [("before",)]
        reader.execute("COMMIT")
        assert reader.execute("SELECT * FROM unread").fetchall() == [("after",)]
        reader.execute("DROP TABLE unread")


def test_new_member_gets_the_data_of_a_reference(three: OpenedNodes, tmp_path: Path) -> None:
    cut_log(three)
    (address,) = free_addresses(1)
    seeds = [three.members["n1"]]
    with geraft.open(tmp_path, Structures, id="n4", join=seeds, listen=address, config=geraft.Config(**FAST)) as new:
        with closing(geraft.db.connect(new)) as connection:
            assert connection.execute("SELECT * FROM t").fetchall() == [("first value",)]
        wait_until("n4 has the same pages", lambda: read_pages(tmp_path) == read_pages(three.directory / "n1"))
        wait_until("n4 votes", lambda: [peer.voter for peer in three.status().peers] == [True] * 3)
        wait_until("the last change has ended, and n4 is removed", lambda: not three["n1"].node.remove_server("n4"))


def test_backup_of_a_reference_can_be_restored(three: OpenedNodes, tmp_path: Path) -> None:
    with geraft.Client([three.members["n1"]]) as client:
        (tmp_path / "backup").write_bytes(b"".join(client.backup().pieces))
    assert is_reference(three.directory / "n1", three.status().snapshot_index)
    (address,) = free_addresses(1)
    place = "--id", "n1", "--data-dir", str(tmp_path / "n1"), "--bootstrap", f"n1={address}"
    arguments = ["restore", str(tmp_path / "backup"), *place, "--app", "geraft.structures:Structures"]
    done = run_program(arguments, {**os.environ, "PYTHONPATH": str(ROOT)})
    assert done.returncode == 0, done.stderr
    with (
        geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}) as restored,
        closing(geraft.db.connect(restored)) as connection,
    ):
        assert connection.execute("SELECT * FROM t").fetchall() == [("first value",)]
    assert read_pages(tmp_path / "n1") == read_pages(three.directory / "n1")


def test_log_is_cut_although_the_data_is_large_and_two_voters_get_a_full_snapshot(tmp_path: Path) -> None:
    """With full snapshots, the next one would be due only after 2 MB of log."""
    with start_nodes(tmp_path, 3, trailing_entries=0, compaction_log_bytes=50_000) as nodes:
        wait_until_settled(nodes)
        write(nodes, f"{SCHEMA}; CREATE TABLE large AS SELECT randomblob(2000000) AS value")
        index = take_reference(nodes)
        assert (
            snapshot_path(tmp_path / "n1", index).stat().st_size < 2000 < 2 * 10**6 < nodes.status().snapshot_size_bytes
        )
        for _ in range(3):
            index = nodes.status().snapshot_index
            write(nodes, "INSERT INTO large VALUES (randomblob(60000))")
            wait_until("a snapshot follows", lambda index=index: nodes.status().snapshot_index > index)
        wait_until("the log is cut", lambda: nodes.status().log_base_index >= index)

        wait_until_settled(nodes)
        take_reference(nodes, "n2")
        nodes["n1"].node.remove_server("n3")
        nodes.stop("n3")
        for id in ("n1", "n2"):
            wait_until("the snapshot is full", lambda id=id: has_full_snapshot(nodes, id))
        nodes.stop("n2")
        shutil.rmtree(tmp_path / "n2" / "databases")
        nodes.start("n2")
        assert (values(nodes, "n2"), nodes.status("n2").state_error) == (["first value"], "")


def has_full_snapshot(nodes: OpenedNodes, id: str) -> bool:
    with suppress(FileNotFoundError):  # a newer snapshot has replaced it
        return not is_reference(nodes.directory / id, nodes.status(id).snapshot_index)
    return False


def test_dead_space_of_the_kept_references_leads_to_snapshots_that_free_it(three: OpenedNodes) -> None:
    def write_until_freed() -> bool:
        write(three, "PRAGMA user_version = 4; PRAGMA user_version = 5")  # a snapshot needs a new entry
        return not files & data_files(three.directory / "n1")

    with patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 16):
        write(three, "CREATE TABLE large AS SELECT randomblob(200000) AS value")
        take_reference(three)
        files = data_files(three.directory / "n1")
        write(three, "DROP TABLE large; VACUUM")
        with patch("geraft.pages.upkeep.DEAD_BYTES_MIN", 100_000):
            wait_until("the files are deleted", write_until_freed)
