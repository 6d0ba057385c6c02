"""Page stores on real nodes: restarts, damaged pages, snapshots beside readers, the state check, the feature level."""

from __future__ import annotations

import shutil
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from single_app import change_store, read_pages, store_path

import geraft
import geraft.db
from geraft import signals
from geraft.errors import GeraftError
from geraft.pages.commands import DATABASES_LEVEL
from geraft.pages.file import checksum_of
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

SCHEMA = "CREATE TABLE t (value); INSERT INTO t VALUES ('first value')"
FAST = {"heartbeat_interval_seconds": 0.05, "election_timeout_seconds": 0.4, "acceptable_pause_seconds": 3.0}


class Nodes:
    """Nodes in this process. n1 leads."""

    def __init__(self, directory: Path, size: int, **settings: Any) -> None:
        self.directory, self._settings = directory, FAST | settings
        self._members = {f"n{number}": address for number, address in enumerate(free_addresses(size), 1)}
        self._stack = ExitStack()
        self.stores: dict[str, Any] = {}
        for id in self._members:
            self.start(id)

    def open(self, id: str, role: Any) -> Any:
        config = geraft.Config(leader_priority=int(id == "n1"), **self._settings)
        opened = geraft.open(self.directory / id, Structures, id=id, members=self._members, config=config, role=role)
        return self._stack.enter_context(opened)

    def start(self, id: str) -> None:
        self.stores[id] = self.open(id, "own")

    def stop(self, id: str) -> None:
        self.stores.pop(id).node.stop()

    def restart(self, id: str) -> None:
        self.stop(id)
        self.start(id)

    def close(self) -> None:
        self._stack.close()

    def write(self, script: str, id: str = "n1") -> None:
        with closing(geraft.db.connect(self.stores[id])) as connection:
            connection.executescript(script)

    def values(self, id: str = "n1") -> list[Any]:
        with closing(geraft.db.connect(self.stores[id])) as connection:
            return [value for (value,) in connection.execute("SELECT value FROM t")]

    def status(self, id: str = "n1") -> geraft.NodeStatus:
        return self.stores[id].node.status()


@pytest.fixture
def one(tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path, 1)) as nodes:
        nodes.write(SCHEMA)
        yield nodes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path_factory.mktemp("pages"), 3, trailing_entries=0, state_check_entries=5)) as nodes:
        wait_until("n1 leads", lambda: nodes.status().role == "leader")
        wait_until("the level has risen", lambda: nodes.status().feature_level >= DATABASES_LEVEL)
        yield nodes


@pytest.fixture
def three(cluster: Nodes) -> Iterator[Nodes]:
    cluster.write(f"DROP TABLE IF EXISTS t; {SCHEMA}")
    assert cluster.values("n3") == ["first value"]
    yield cluster
    assert cluster.values("n1") == cluster.values("n2") == cluster.values("n3")
    first, *others = (read_pages(cluster.directory / id) for id in cluster.stores)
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
def test_restart_keeps_the_page_store(one: Nodes, has_snapshot: bool) -> None:
    if has_snapshot:
        one.stores["n1"].node.take_snapshot()
    one.write("INSERT INTO t VALUES (2)")
    change_store(one.directory / "n1", "CREATE TABLE mark (of_this_file)")
    one.restart("n1")
    one.write("INSERT INTO t VALUES (3)")
    assert one.values() == ["first value", 2, 3]
    change_store(one.directory / "n1", "DROP TABLE mark")


@pytest.mark.parametrize("loss", ["the WAL", "half of the WAL", "all files", "the header"])
def test_commits_that_the_page_store_has_lost_come_from_snapshot_and_log(one: Nodes, loss: str) -> None:
    one.stores["n1"].node.take_snapshot()
    one.restart("n1")
    one.write("INSERT INTO t VALUES (2); INSERT INTO t VALUES (3); INSERT INTO t VALUES (4)")
    path = Path(store_path(one.directory / "n1"))
    file, wal = path.read_bytes(), Path(f"{path}-wal").read_bytes()
    one.stop("n1")
    path.write_bytes(bytes(100) + file[100:] if loss == "the header" else file)
    Path(f"{path}-wal").write_bytes(wal[: len(wal) // 2] if loss == "half of the WAL" else b"")
    if loss == "all files":
        shutil.rmtree(path.parent)
    one.start("n1")
    assert one.values() == ["first value", 2, 3, 4]


def test_damaged_page_reaches_no_answer_commit_or_snapshot_and_a_restart_repairs_it(one: Nodes) -> None:
    damage(one.directory / "n1")
    before = one.status().databases
    with pytest.raises(geraft.db.Unavailable, match=r"wrong checksum.*restart the node"):
        one.values()
    with pytest.raises(geraft.db.Unavailable, match="wrong checksum"):
        one.write("UPDATE t SET value = value || '!'")
    with pytest.raises(GeraftError, match="wrong checksum"):
        one.stores["n1"].node.take_snapshot()
    assert (one.status().databases, one.status().snapshot_index) == (before, 0)
    one.restart("n1")
    assert one.values() == ["first value"]


def test_follower_stops_applying_at_a_damaged_page_until_its_restart(three: Nodes) -> None:
    damage(three.directory / "n3")
    three.write("INSERT INTO t VALUES (2)")
    wait_until("n3 reports the page", lambda: "wrong checksum" in three.status("n3").apply_error)
    three.restart("n3")
    assert three.values("n3") == ["first value", 2]


def test_transaction_keeps_its_version_while_its_node_installs_a_snapshot(three: Nodes) -> None:
    three.write("CREATE TABLE unread AS SELECT 'before' AS value")
    earlier_path = store_path(three.directory / "n3")
    with closing(geraft.db.connect(three.open("n3", "attach"), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        assert reader.execute("SELECT * FROM t").fetchall() == [("first value",)]
        three.stop("n3")
        three.write("UPDATE unread SET value = 'after'")
        index = three.stores["n1"].node.take_snapshot()
        three.write("INSERT INTO t VALUES (2)")
        three.stores["n1"].node.take_snapshot()  # the log is kept from the older of two snapshots on
        wait_until("the log is cut", lambda: three.status().log_base_index >= index)
        three.start("n3")
        assert three.values("n3") == ["first value", 2]
        wait_until("the earlier file is deleted", lambda: not Path(earlier_path).exists())
        assert reader.execute("SELECT * FROM unread").fetchall() == [("before",)]
        reader.execute("COMMIT")
        assert reader.execute("SELECT * FROM unread").fetchall() == [("after",)]
        reader.execute("DROP TABLE unread")


def test_state_check_detects_different_pages_with_valid_checksums(three: Nodes) -> None:
    diverged: list[str] = []

    def write_until_detected() -> list[str]:
        three.write("PRAGMA user_version = 1")  # a write to the table would replace the wrong bytes
        return diverged

    with signals.state_diverged.connected_to(lambda node, **facts: diverged.append(node.id)):
        damage(three.directory / "n3", with_checksum=True)
        assert set(wait_until("the difference is detected", write_until_detected)) == {"n3"}
    three.stores["n3"].node.take_snapshot()  # in quarantine, this fetches the leader's
    wait_until("n3 has the state of the leader", lambda: not three.status("n3").state_error)
    assert three.values("n3") == ["first value"]


def test_nothing_is_written_below_the_feature_level(tmp_path: Path) -> None:
    with closing(Nodes(tmp_path, 1, feature_level_max=DATABASES_LEVEL - 1)) as nodes:
        node = nodes.stores["n1"].node
        wait_until("the level has risen", lambda: nodes.status().feature_level == DATABASES_LEVEL - 1)
        last_index = nodes.status().last_log_index
        with pytest.raises(sqlite3.NotSupportedError, match="feature level"):
            nodes.write(SCHEMA)
        assert nodes.status().last_log_index == last_index
        assert not (tmp_path / "n1" / "databases").exists()
        node.raft_node.tune(feature_level_max=0)
        wait_until("the level has risen", lambda: nodes.status().feature_level >= DATABASES_LEVEL)
        nodes.write(SCHEMA)
        assert nodes.values() == ["first value"]


def test_first_write_waits_for_the_feature_level_of_a_new_cluster(tmp_path: Path) -> None:
    with closing(Nodes(tmp_path, 1, feature_level_max=1)) as nodes:
        # As a leader that learns what the members support a moment after its election.
        raising = threading.Timer(0.3, nodes.stores["n1"].node.raft_node.tune, kwargs={"feature_level_max": 0})
        raising.start()
        nodes.write(SCHEMA)
        raising.join()
        assert nodes.values() == ["first value"]
