"""A node whose log is new, old or foreign deletes none of its other files."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from opened_nodes import OpenedNodes
from runtime_parts import QUICK

import geraft
import geraft.db
from geraft import FileRepository, FileStorage, MemoryStorage, RaftNode, RocksdbStorage, SqliteStorage, recovery
from geraft.errors import StorageCorrupt, StorageForeign
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.simple import to_raft_app
from geraft.storage.snapshot_repositories import MemoryRepository
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow


class Bucket(MemoryRepository):
    """A repository that outlives its nodes, and has no local files."""

    durable = True


@pytest.fixture
def members() -> dict[str, str]:
    return {"n1": free_addresses(1)[0]}


def node(storage: geraft.RaftStorage, repository: Any = None, id: str = "n1", **place: Any) -> RaftNode:
    return RaftNode(to_raft_app(KeyValueApp(), repository), storage, id=id, config=QUICK, **place)


def fill(unstarted: RaftNode, writes: int = 1) -> None:
    with unstarted as running:
        for _ in range(writes):
            running.apply(put("key", b"value"))
        running.take_snapshot()


@contextmanager
def site(directory: Path, members: dict[str, str]) -> Iterator[Any]:
    with geraft.open(directory, Structures, id="n1", members=members, config=QUICK) as store:
        yield store


def add_rows(store: Any, count: int) -> int:
    """Insert rows, and return how many the table has then."""
    with closing(geraft.db.connect(store, isolation_level=None)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS rows (data)")
        for _ in range(count):
            connection.execute("INSERT INTO rows VALUES (randomblob(100))")
        return connection.execute("SELECT count(*) FROM rows").fetchone()[0]


def data_in(directory: Path) -> dict[str, bytes]:
    paths = [*directory.glob("snapshots/snapshot-*"), *directory.glob("databases/*.data")]
    return {path.name: path.read_bytes() for path in paths}


@pytest.mark.parametrize("kind", [SqliteStorage, FileStorage, RocksdbStorage])
@pytest.mark.parametrize("place", ["beside", "directory", "bucket"])
def test_rule_40_founder_creates_no_log_beside_snapshots(
    tmp_path: Path, members: dict[str, str], kind: Any, place: str
) -> None:
    if kind is RocksdbStorage:
        pytest.importorskip("rocksdict", reason="needs the extra rocksdb")
    path = tmp_path / "n1" / "log"
    repository = {"beside": None, "directory": FileRepository(tmp_path / "elsewhere"), "bucket": Bucket()}[place]
    fill(node(kind(path), repository, bootstrap=members))
    path.rename(tmp_path / "moved")
    with pytest.raises(StorageForeign, match=r"is missing.*put that log back"):
        node(kind(path), repository, bootstrap=members).start()
    assert not path.exists()
    (tmp_path / "moved").rename(path)
    with node(kind(path), repository, bootstrap=members) as again:
        assert decode_value(again.read(get("key"))) == b"value"
        assert again.status().snapshot_index


@pytest.mark.real_limits(member_other_leader_seconds=0.1)
@pytest.mark.parametrize("others", [0, 2])
@pytest.mark.parametrize("log", ["missing", "new"])
def test_rule_40_page_files_alone_prevent_a_new_cluster(
    tmp_path: Path, members: dict[str, str], others: int, log: str
) -> None:
    directory = tmp_path / "n1"
    with site(directory, members) as store:
        add_rows(store, 3)
    before = data_in(directory)
    (directory / "log.db").rename(tmp_path / "moved")
    if log == "new":
        with closing(SqliteStorage(directory / "log.db")) as storage:
            storage.open()
    listed = members | dict(zip(("n2", "n3"), free_addresses(others), strict=False))
    with pytest.raises(StorageForeign, match=f"is {log}.*databases"), site(directory, listed):
        pass
    assert data_in(directory) == before != {}
    (tmp_path / "moved").replace(directory / "log.db")
    with site(directory, members) as store:
        assert add_rows(store, 0) == 3


@pytest.mark.parametrize("evidence", ["commit record", "snapshot", "page files"])
def test_rule_40_old_log_is_refused_until_it_is_recovered(
    tmp_path: Path, members: dict[str, str], evidence: str
) -> None:
    directory = tmp_path / "n1"
    with site(directory, members) as store:
        add_rows(store, 1)
    shutil.copy(directory / "log.db", tmp_path / "old")
    with site(directory, members) as store:
        store.dict("later")["key"] = add_rows(store, int(evidence == "page files"))
        if evidence == "snapshot":
            store.node.take_snapshot()
    if evidence != "commit record":
        (directory / "log.db.commit").unlink()
    (tmp_path / "old").replace(directory / "log.db")
    before = data_in(directory)
    with pytest.raises(StorageCorrupt, match=r"is an older copy.*newest log back"), site(directory, members):
        pass
    assert data_in(directory) == before
    recovery.recover(SqliteStorage(directory / "log.db"))
    with site(directory, members) as store:
        assert (add_rows(store, 0), dict(store.dict("later"))) == (1, {})
    is_ahead_of_log = evidence != "commit record"
    assert [data_in(kept) for kept in directory.glob("set-aside/*")] == ([before] if is_ahead_of_log else [])


def test_rule_40_longer_log_of_another_site_is_refused(tmp_path: Path, members: dict[str, str]) -> None:
    for name, count in (("ours", 1), ("theirs", 10)):
        with site(tmp_path / name, members) as store:
            add_rows(store, count)
    before = data_in(tmp_path / "ours")
    shutil.copy(tmp_path / "theirs" / "log.db", tmp_path / "ours")
    with pytest.raises(StorageCorrupt, match="belongs to other data"), site(tmp_path / "ours", members):
        pass
    assert data_in(tmp_path / "ours") == before


def test_rule_40_member_without_its_log_keeps_its_files_and_joins_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GERAFT_SECRET", "0123456789abcdef" * 4)
    with closing(OpenedNodes(tmp_path, Structures, lambda _: QUICK)) as nodes:
        add_rows(nodes["n3"], 3)
        nodes["n3"].node.take_snapshot()
        nodes.stop("n3")
        before = data_in(tmp_path / "n3")
        (tmp_path / "n3" / "log.db").unlink()
        nodes.start("n3")
        wait_until("n3 is ready", lambda: not nodes.status("n3").not_ready_reason)
        assert add_rows(nodes["n3"], 1) == 4
    (kept,) = tmp_path.glob("n3/set-aside/*")
    assert data_in(kept) == before != {}


def test_rule_40_joining_node_never_deletes_the_snapshots_that_it_found_in_a_bucket(
    tmp_path: Path, members: dict[str, str]
) -> None:
    bucket, (address,) = Bucket(), free_addresses(1)
    bucket.save(1000, [b"of another log"])
    place = {"listen": address, "join": members.values(), "learner": True}
    with node(MemoryStorage(), bootstrap=members) as leader:
        for _ in range(2):
            with node(SqliteStorage(tmp_path / "log.db"), bucket, "n2", **place) as joined:
                leader.apply(put("key", b"value"))
                wait_until("n2 has applied entries", lambda: joined.status().last_applied)
                joined.take_snapshot()
    assert list(bucket.open(1000)) == [b"of another log"]


def test_rule_40_log_in_memory_sets_earlier_snapshots_aside(tmp_path: Path, members: dict[str, str]) -> None:
    fill(node(MemoryStorage(), FileRepository(tmp_path), bootstrap=members))
    (content,) = map(Path.read_bytes, tmp_path.glob("snapshot-*"))
    fill(node(MemoryStorage(), FileRepository(tmp_path), bootstrap=members))
    assert list(map(Path.read_bytes, tmp_path.glob("set-aside/*/snapshot-*"))) == [content]


def test_rule_40_snapshots_in_the_place_of_another_node_are_kept(tmp_path: Path, members: dict[str, str]) -> None:
    theirs = Bucket()
    fill(node(SqliteStorage(tmp_path / "theirs.db"), theirs, bootstrap=members))
    (index,) = theirs.indexes()
    fill(node(SqliteStorage(tmp_path / "ours.db"), Bucket(), bootstrap=members), writes=10)
    fill(node(SqliteStorage(tmp_path / "ours.db"), theirs, bootstrap=members))
    assert index in theirs.indexes()


def test_rule_40_file_store_deletes_no_segment_of_another_log(tmp_path: Path, members: dict[str, str]) -> None:
    fill(node(FileStorage(tmp_path / "ours"), bootstrap=members))
    with closing(FileStorage(tmp_path / "theirs", segment_bytes=1024)) as storage:
        storage.open()
        for term in range(1, 100):
            storage.write(geraft.storage.Ballot(term), [])
    (segment,) = (tmp_path / "theirs").glob("*.log")
    shutil.copy(segment, tmp_path / "ours")
    with pytest.raises(StorageForeign, match="belongs to another log"):
        FileStorage(tmp_path / "ours").open()
    assert len(list((tmp_path / "ours").glob("*.log"))) == 2


@pytest.mark.parametrize("content", [b"", b"\0" * 100, b'1 [["a", "n1", "b"], [2, 1000], []]\n'])
def test_damaged_commit_record_is_ignored(tmp_path: Path, members: dict[str, str], content: bytes) -> None:
    fill(node(SqliteStorage(tmp_path / "log.db"), bootstrap=members))
    (tmp_path / "log.db.commit").write_bytes(content)
    with node(SqliteStorage(tmp_path / "log.db"), bootstrap=members) as again:
        assert decode_value(again.read(get("key"))) == b"value"


@pytest.mark.parametrize("source", ["log.db", "other.db"], ids=["older", "foreign"])
def test_rule_40_wal_that_does_not_continue_the_log_is_not_applied(
    tmp_path: Path, members: dict[str, str], source: str
) -> None:
    path, wal = tmp_path / "log.db", tmp_path / "log.db-wal"
    with node(SqliteStorage(tmp_path / source), bootstrap=members) as running:
        running.apply(put("key", b"earlier"))
        stale = (tmp_path / f"{source}-wal").read_bytes()
    with node(SqliteStorage(path), bootstrap=members) as running:
        running.apply(put("key", b"value"))
    before = path.read_bytes()
    wal.write_bytes(stale)
    with pytest.raises((StorageForeign, StorageCorrupt)):
        node(SqliteStorage(path), bootstrap=members).start()
    assert path.read_bytes() == before
    wal.unlink()
    with node(SqliteStorage(path), bootstrap=members) as again:
        assert decode_value(again.read(get("key"))) == b"value"


def test_rule_40_foreign_log_is_refused_beside_snapshots(tmp_path: Path, members: dict[str, str]) -> None:
    for name, writes in (("ours", 1), ("theirs", 10)):
        fill(node(SqliteStorage(tmp_path / name / "log.db"), bootstrap=members), writes)
    before = data_in(tmp_path / "ours")
    shutil.copy(tmp_path / "theirs" / "log.db", tmp_path / "ours")
    with pytest.raises(StorageCorrupt, match="belongs to other data"):
        node(SqliteStorage(tmp_path / "ours" / "log.db"), bootstrap=members).start()
    assert data_in(tmp_path / "ours") == before
