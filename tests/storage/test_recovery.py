"""A store of a cluster without a quorum becomes the start of a new cluster."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from geraft.calls.requests import CallKind, SessionWrite
from geraft.core.entries import INDEX_MAX, Ballot, EntryBatch, EntryId, EntryKind, EntryTime
from geraft.core.membership import Configuration, Member
from geraft.core.snapshots import Snapshot
from geraft.errors import ConfigError, RecoveryRefused, SessionExpired, StorageLocked
from geraft.node.raft_node import RaftNode
from geraft.recovery import inspect, recover
from geraft.simple import SimpleRaftApp, to_raft_app
from geraft.storage import FileStorage, MemoryStorage, RocksdbStorage, SqliteStorage
from geraft.storage.base import Identity, RaftStorage
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

OLD = Identity("old", "n1", "s1")
MEMBERS = Configuration(voters=tuple(Member(f"n{number}", f"127.0.0.1:{number}", f"s{number}") for number in (1, 2, 3)))


def entry(term: int, index: int, configuration: Configuration | None = None) -> EntryBatch:
    kind = EntryKind.COMMAND if configuration is None else EntryKind.CONFIGURATION
    command = b"x" if configuration is None else b""
    return EntryBatch(term=term, first_index=index, kind=kind, commands=(command,), configuration=configuration)


KINDS: dict[str, Callable[[Path], RaftStorage]] = {
    "sqlite": SqliteStorage,
    "file": FileStorage,
    "rocksdb": RocksdbStorage,
    "memory": lambda path: MemoryStorage(),
}


@pytest.fixture(params=KINDS)
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> RaftStorage:
    if request.param == "rocksdb" and find_spec("rocksdict") is None:
        pytest.skip("the extra rocksdb is not installed")
    storage = KINDS[request.param](tmp_path / "log")
    storage.open()
    storage.initialise(OLD, [entry(1, 1, MEMBERS), entry(2, 2)])
    storage.write(Ballot(5, "n2"), [entry(4, 3)])
    storage.close()
    return storage


def test_reading_a_store_for_recovery_changes_nothing(storage: RaftStorage) -> None:
    for _ in range(2):
        holding = inspect(storage)
        assert (holding.identity, holding.term, holding.last_entry) == (OLD, 5, EntryId(4, 3))
        assert (holding.configuration, holding.configuration_index) == (MEMBERS, 1)


def test_recovered_store_starts_a_new_cluster_alone_in_a_new_term(storage: RaftStorage) -> None:
    after = recover(storage)
    assert after.identity.cluster_id not in ("", "old")
    assert after.identity[1:] == OLD[1:], "the same node, the same store"
    assert (after.term, after.last_entry) == (5, EntryId(5, 5))
    assert after.configuration == Configuration(voters=(Member("n1", "127.0.0.1:1", "s1"),))
    state = storage.open()
    assert state.ballot == Ballot(5), "a vote of the old cluster counts for nothing in the new one"
    assert [batch.first_index for batch in storage.read(1, 5, 10**6)] == [1, 2, 3, 4, 5], "all that it held is there"
    storage.close()
    assert recover(storage).identity.cluster_id != after.identity.cluster_id


def test_recovery_from_the_last_term_begins_with_a_low_term(storage: RaftStorage) -> None:
    """The members accepted the highest possible term from a faulty server."""
    storage.open()
    storage.write(Ballot(INDEX_MAX, "n2"), [])
    storage.close()
    assert inspect(storage).term == INDEX_MAX
    after = recover(storage)
    assert (after.term, after.last_entry) == (5, EntryId(5, 5))


@pytest.mark.parametrize("has_snapshots", [False, True])
def test_recovery_replaces_unreachable_terms_of_entries(storage: RaftStorage, has_snapshots: bool) -> None:
    """A leader was elected in the highest possible term and accepted writes."""
    storage.open()
    storage.write(Ballot(INDEX_MAX, "n1"), [entry(INDEX_MAX, 4), entry(INDEX_MAX, 5)])
    if has_snapshots:
        for last_entry in (EntryId(2, 2), EntryId(INDEX_MAX, 4)):
            storage.record_snapshot(snapshot(last_entry))
        storage.compact(2, 10**6)
    storage.close()
    after = recover(storage)
    assert (after.term, after.last_entry) == (6, EntryId(6, 7))
    state = storage.open()
    first = 3 if has_snapshots else 1
    read = storage.read(first, 7, 10**6)
    assert [(each.term, each.commands) for batch in read for each in parts(batch)][-5:-2] == [
        (4, (b"x",)),
        (5, (b"x",)),
        (5, (b"x",)),
    ]
    assert [each.last_entry for each in state.snapshots] == ([EntryId(2, 2)] if has_snapshots else [])
    storage.close()


def test_recovery_rejects_a_log_that_begins_in_an_unreachable_term(storage: RaftStorage) -> None:
    storage.open()
    storage.write(None, [entry(INDEX_MAX, 4), entry(INDEX_MAX, 5)])
    storage.record_snapshot(snapshot(EntryId(INDEX_MAX, 4)))
    storage.compact(4, 10**6)
    storage.close()
    with pytest.raises(RecoveryRefused, match="no term or index left after the last entry"):
        recover(storage)
    assert inspect(storage).identity == OLD


def snapshot(last_entry: EntryId) -> Snapshot:
    return Snapshot(last_entry=last_entry, configuration=MEMBERS, configuration_index=1, size_bytes=1, checksum=1)


def parts(batch: EntryBatch) -> list[EntryBatch]:
    return [batch.slice(index, index) for index in range(batch.first_index, batch.last_index + 1)]


def test_recovered_cluster_may_have_further_new_members(storage: RaftStorage) -> None:
    after = recover(storage, voters={"n1": "127.0.0.1:9", "n4": "127.0.0.1:4"})
    assert after.configuration.voters == (Member("n1", "127.0.0.1:9", "s1"), Member("n4", "127.0.0.1:4"))
    with pytest.raises(ConfigError, match="must name the node of this store, 'n1'"):
        recover(storage, voters={"n4": "127.0.0.1:4"})


def test_recovery_rejects_a_store_in_use_or_without_a_log(storage: RaftStorage) -> None:
    storage.open()
    with pytest.raises(StorageLocked):
        recover(storage)
    storage.close()
    with pytest.raises(RecoveryRefused, match="no log of a cluster"):
        recover(MemoryStorage())
    assert inspect(storage).identity == OLD


def test_recovery_names_a_store_that_does_not_support_it() -> None:
    class Other(MemoryStorage):
        recover = RaftStorage.recover

    other = Other()
    other.open()
    other.initialise(OLD, [entry(1, 1, MEMBERS)])
    other.close()
    with pytest.raises(Exception, match="Other can't take another identity"):
        recover(other)
    assert inspect(other).identity == OLD


class Tally(SimpleRaftApp):
    """Keeps every command that it applied, and returns all of them as the reply."""

    def __init__(self) -> None:
        self.given: list[bytes] = []

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.given.append(request)
        return b"done " + request

    def process_read(self, request: bytes) -> bytes:
        return b" ".join(self.given)

    def snapshot(self) -> bytes:
        return b" ".join(self.given)

    def restore(self, snapshot: bytes | None) -> None:
        self.given = (snapshot or b"").split()


def running(path: Path, bootstrap: dict[str, str] | None = None) -> RaftNode:
    app = to_raft_app(Tally())
    return RaftNode(app, SqliteStorage(path), id="n1", listen="127.0.0.1:0", bootstrap=bootstrap).start()


def test_node_without_terms_left_reports_it_and_works_after_a_recovery(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    with running(path, {"n1": "127.0.0.1:0"}) as node:
        node.apply(b"kept", 30)
    store = SqliteStorage(path)
    store.open()
    store.write(Ballot(INDEX_MAX), [])
    store.close()
    with running(path) as node:
        assert "no term is left for another election" in node.status().explanation
    recover(SqliteStorage(path))
    with running(path) as node:
        assert node.apply(b"new", 30) == b"done new"
        assert node.read(b"", timeout_seconds=30) == b"kept new"


@pytest.mark.parametrize("recoveries", [1, 2])
def test_log_time_continues_after_a_recovery(tmp_path: Path, recoveries: int) -> None:
    store = SqliteStorage(tmp_path / "log.db")
    store.open()
    day = EntryTime(elapsed_us=86400 * 10**6, wall_us=int((time.time() - 60) * 10**6))
    store.initialise(OLD, [entry(1, 1, MEMBERS), replace(entry(2, 2), time=day)])
    store.close()
    for _ in range(recoveries):
        recover(store, voters={"n1": "127.0.0.1:0"})
    with running(tmp_path / "log.db") as node:
        node.apply(b"new", 30)
        applied = node._runtime.parts.applier.time
    assert applied.elapsed_us > day.elapsed_us and applied.wall_us > day.wall_us + 50 * 10**6


def write_in_session(node: RaftNode, session: int, number: int, command: bytes) -> bytes:
    """Return the outcome of one write by a client that still uses its session of the old cluster."""
    name = SessionWrite(session, number, number)
    reply: bytes = node._slot().attempt(CallKind.APPLY, command, name, monotonic() + 60)
    return reply


def test_session_of_the_old_cluster_is_invalid_after_a_recovery(tmp_path: Path) -> None:
    """Lost indexes are used again, and the writes of both sessions have the same numbers."""
    node = running(tmp_path / "log.db", {"n1": "127.0.0.1:0"})
    node.apply(b"kept", 30)
    held = node.session()
    held.apply(b"held-1", 30)
    held_name = held._session.name
    node.stop()
    shutil.copy(tmp_path / "log.db", tmp_path / "older.db")  # the rest of the log is lost
    node = running(tmp_path / "log.db")
    for _ in range(5):
        node.apply(b"lost", 30)
    lost = node.session()
    for number in (1, 2):
        lost.apply(b"lost-%d" % number, 30)
    old, opened_at = lost._session.name, lost._session.id
    node.stop()

    recover(SqliteStorage(tmp_path / "older.db"))
    node = running(tmp_path / "older.db")
    node.wait_for_leader(30)
    while node.status().last_log_index < opened_at - 1:
        node.apply(b"new", 30)
    with node, node.session() as session:
        for number in range(1, 5):
            session.apply(b"new-%d" % number, 30)
        assert session._session.id == opened_at and session._session.name != old
        for name in (old, held_name, opened_at):
            with pytest.raises(SessionExpired):
                write_in_session(node, name, 3, b"late")
        assert b"late" not in node.read(b"", timeout_seconds=30)
