"""Page stores on real nodes: restarts, damaged pages, snapshots beside readers, the state check, the feature level."""

from __future__ import annotations

import shutil
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from opened_nodes import OpenedNodes
from single_app import change_store, read_pages, store_path

import geraft
import geraft.db
from geraft import signals
from geraft.errors import GeraftError
from geraft.pages.commands import DATABASES_LEVEL
from geraft.pages.file import checksum_of
from geraft.structures import Structures
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

SCHEMA = "CREATE TABLE t (value); INSERT INTO t VALUES ('first value')"
FAST = {"heartbeat_interval_seconds": 0.05, "election_timeout_seconds": 0.4, "acceptable_pause_seconds": 3.0}


def start_nodes(directory: Path, size: int, **settings: Any) -> closing[OpenedNodes]:
    """Start nodes in this process. n1 leads."""

    def config_of(id: str) -> geraft.Config:
        return geraft.Config(leader_priority=int(id == "n1"), **FAST, **settings)

    return closing(OpenedNodes(directory, Structures, config_of, size))


def write(nodes: OpenedNodes, script: str) -> None:
    with closing(geraft.db.connect(nodes["n1"])) as connection:
        connection.executescript(script)


def values(nodes: OpenedNodes, id: str = "n1") -> list[Any]:
    with closing(geraft.db.connect(nodes[id])) as connection:
        return [value for (value,) in connection.execute("SELECT value FROM t")]


@pytest.fixture
def one(tmp_path: Path) -> Iterator[OpenedNodes]:
    with start_nodes(tmp_path, 1) as nodes:
        write(nodes, SCHEMA)
        yield nodes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenedNodes]:
    with start_nodes(tmp_path_factory.mktemp("pages"), 3, trailing_entries=0, state_check_entries=5) as nodes:
        wait_until("n1 leads", lambda: nodes.status().role == "leader")
        wait_until("the level has risen", lambda: nodes.status().feature_level >= DATABASES_LEVEL)
        yield nodes


@pytest.fixture
def three(cluster: OpenedNodes) -> Iterator[OpenedNodes]:
    write(cluster, f"DROP TABLE IF EXISTS t; {SCHEMA}")
    assert values(cluster, "n3") == ["first value"]
    yield cluster
    assert values(cluster, "n1") == values(cluster, "n2") == values(cluster, "n3")
    first, *others = (read_pages(cluster.directory / id) for id in cluster.running)
    assert others == [first, first]


def damage(directory: Path, *, with_checksum: bool = False) -> None:
    """Change the first value in the page store. with_checksum: as a fault in memory does, before the write."""
    ((number, page),) = ((number, page) for number, page in read_pages(directory).items() if b"first value" in page)
    wrong = page.replace(b"first value", b"wrong value")
    script = f"UPDATE slots SET data = x'{wrong.hex()}' WHERE slot = (SELECT slot FROM pages WHERE number = {number});"
    if with_checksum:
        change = checksum_of(number, wrong) - checksum_of(number, page)
        script += f"UPDATE pages SET checksum = checksum + {change} WHERE number = {number};"
        script += f"UPDATE head SET checksum = checksum + {change};"
        script += "UPDATE head SET seal = seal_of(version, token, entry_index, page_count, checksum);"
    change_store(directory, script)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_restart_keeps_the_page_store(one: OpenedNodes, has_snapshot: bool) -> None:
    if has_snapshot:
        one["n1"].node.take_snapshot()
    write(one, "INSERT INTO t VALUES (2)")
    change_store(one.directory / "n1", "CREATE TABLE mark (of_this_file)")
    one.restart("n1")
    write(one, "INSERT INTO t VALUES (3)")
    assert values(one) == ["first value", 2, 3]
    change_store(one.directory / "n1", "DROP TABLE mark")


@pytest.mark.parametrize("loss", ["the WAL", "half of the WAL", "all files", "the header"])
def test_commits_that_the_page_store_has_lost_come_from_snapshot_and_log(one: OpenedNodes, loss: str) -> None:
    one["n1"].node.take_snapshot()
    one.restart("n1")
    write(one, "INSERT INTO t VALUES (2); INSERT INTO t VALUES (3); INSERT INTO t VALUES (4)")
    path = Path(store_path(one.directory / "n1"))
    file, wal = path.read_bytes(), Path(f"{path}-wal").read_bytes()
    one.stop("n1")
    path.write_bytes(bytes(100) + file[100:] if loss == "the header" else file)
    Path(f"{path}-wal").write_bytes(wal[: len(wal) // 2] if loss == "half of the WAL" else b"")
    if loss == "all files":
        shutil.rmtree(path.parent)
    one.start("n1")
    assert values(one) == ["first value", 2, 3, 4]


def test_damaged_page_reaches_no_answer_commit_or_snapshot_and_a_restart_repairs_it(one: OpenedNodes) -> None:
    damage(one.directory / "n1")
    before = one.status().databases
    with pytest.raises(geraft.db.Unavailable, match=r"wrong checksum.*restart the node"):
        values(one)
    with pytest.raises(geraft.db.Unavailable, match="wrong checksum"):
        write(one, "UPDATE t SET value = value || '!'")
    with pytest.raises(GeraftError, match="wrong checksum"):
        one["n1"].node.take_snapshot()
    assert (one.status().databases, one.status().snapshot_index) == (before, 0)
    one.restart("n1")
    assert values(one) == ["first value"]


def test_follower_stops_applying_at_a_damaged_page_until_its_restart(three: OpenedNodes) -> None:
    damage(three.directory / "n3")
    write(three, "INSERT INTO t VALUES (2)")
    wait_until("n3 reports the page", lambda: "wrong checksum" in three.status("n3").apply_error)
    three.restart("n3")
    assert values(three, "n3") == ["first value", 2]


def test_transaction_keeps_its_version_while_its_node_installs_a_snapshot(three: OpenedNodes) -> None:
    write(three, "CREATE TABLE unread AS SELECT 'before' AS value")
    earlier_path = store_path(three.directory / "n3")
    with closing(geraft.db.connect(three.open("n3", "attach"), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        assert reader.execute("SELECT * FROM t").fetchall() == [("first value",)]
        three.stop("n3")
        write(three, "UPDATE unread SET value = 'after'")
        index = three["n1"].node.take_snapshot()
        write(three, "INSERT INTO t VALUES (2)")
        three["n1"].node.take_snapshot()  # the log is kept from the older of two snapshots on
        wait_until("the log is cut", lambda: three.status().log_base_index >= index)
        three.start("n3")
        assert values(three, "n3") == ["first value", 2]
        wait_until("the earlier file is deleted", lambda: not Path(earlier_path).exists())
        assert reader.execute("SELECT * FROM unread").fetchall() == [("before",)]
        reader.execute("COMMIT")
        assert reader.execute("SELECT * FROM unread").fetchall() == [("after",)]
        reader.execute("DROP TABLE unread")


def test_state_check_detects_different_pages_with_valid_checksums(three: OpenedNodes) -> None:
    diverged: list[str] = []

    def write_until_detected() -> list[str]:
        write(three, "PRAGMA user_version = 1")  # a write to the table would replace the wrong bytes
        return diverged

    with signals.state_diverged.connected_to(lambda node, **facts: diverged.append(node.id)):
        damage(three.directory / "n3", with_checksum=True)
        assert set(wait_until("the difference is detected", write_until_detected)) == {"n3"}
    three["n3"].node.take_snapshot()  # in quarantine, this fetches the leader's
    wait_until("n3 has the state of the leader", lambda: not three.status("n3").state_error)
    assert values(three, "n3") == ["first value"]


def test_nothing_is_written_below_the_feature_level(tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1, feature_level_max=DATABASES_LEVEL - 1) as nodes:
        node = nodes["n1"].node
        wait_until("the level has risen", lambda: nodes.status().feature_level == DATABASES_LEVEL - 1)
        last_index = nodes.status().last_log_index
        with pytest.raises(sqlite3.NotSupportedError, match="feature level"):
            write(nodes, SCHEMA)
        assert nodes.status().last_log_index == last_index
        assert not (tmp_path / "n1" / "databases").exists()
        node.raft_node.tune(feature_level_max=0)
        wait_until("the level has risen", lambda: nodes.status().feature_level >= DATABASES_LEVEL)
        write(nodes, SCHEMA)
        assert values(nodes) == ["first value"]


def test_first_write_waits_for_the_feature_level_of_a_new_cluster(tmp_path: Path) -> None:
    with start_nodes(tmp_path, 1, feature_level_max=1) as nodes:
        # As a leader that learns what the members support a moment after its election.
        raising = threading.Timer(0.3, nodes["n1"].node.raft_node.tune, kwargs={"feature_level_max": 0})
        raising.start()
        write(nodes, SCHEMA)
        raising.join()
        assert values(nodes) == ["first value"]
