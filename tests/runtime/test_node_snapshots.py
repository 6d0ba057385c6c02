"""Snapshots of nodes in this process: made, sent and installed, with the results for callers, signals and status."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from late_founders import late_founder
from runtime_parts import QUICK, Gate, in_thread, wait_until

from geraft import (
    Config,
    FileRepository,
    MakeSnapshot,
    MemoryRepository,
    MemoryStorage,
    RaftApp,
    RaftNode,
    SimpleRaftApp,
    SqliteStorage,
    signals,
)
from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.cli import main
from geraft.core.entries import Ballot, EntryBatch
from geraft.errors import (
    ConfigError,
    NodeStopped,
    OutcomeUnknown,
    Rejected,
    SnapshotFailed,
    StorageCorrupt,
    StorageFailed,
    StorageLocked,
)
from geraft.runtime.applying import watchdog
from geraft.runtime.snapshots.snapshot_manager import DeleteWork
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow


class Words(SimpleRaftApp):
    """The state is the list of commands; a reply is the index.

    A command that ends with "!" asks for a copy, with "?" for a fold.
    """

    def __init__(self) -> None:
        self.words: list[bytes] = []

    def process_read(self, request: bytes) -> bytes:
        return b" ".join(self.words)

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        self.words.append(request)
        snapshot_request = {b"!": MakeSnapshot.COPY, b"?": MakeSnapshot.FOLD}.get(request[-1:], MakeSnapshot.NONE)
        return b"%d" % entry_index, snapshot_request

    def snapshot(self) -> bytes:
        return b" ".join(self.words)

    def restore(self, snapshot: bytes | None) -> None:
        self.words = (snapshot or b"").split()


class Member:
    """One node of a cluster, with what survives its restarts."""

    def __init__(self, id: str, bootstrap: dict[str, str], config: Config) -> None:
        self.id, self.bootstrap, self.config = id, bootstrap, config
        self.repository, self.storage = MemoryRepository(), MemoryStorage()
        self.app_class = Words
        self.app = Words()
        self.node: RaftNode | None = None

    def start(self) -> RaftNode:
        self.app = self.app_class()
        self.node = RaftNode(
            to_raft_app(self.app, self.repository),
            self.storage,
            id=self.id,
            bootstrap=self.bootstrap,
            config=self.config,
        )
        return self.node.start()

    def stop(self) -> None:
        if self.node is not None:
            self.node.stop()


def config(**changes: Any) -> Config:
    return dataclasses.replace(QUICK, **{"trailing_entries": 0, **changes})


@pytest.fixture
def members() -> Iterator[dict[str, Member]]:
    """Three members, none of them started."""
    names = ["n1", "n2", "n3"]
    bootstrap = dict(zip(names, free_addresses(3), strict=True))
    members = {id: Member(id, bootstrap, config()) for id in names}
    yield members
    for member in members.values():
        member.stop()


@pytest.fixture
def alone() -> Iterator[Member]:
    (address,) = free_addresses(1)
    member = Member("n1", {"n1": address}, config())
    yield member
    member.stop()


def leader_of(*members: Member) -> RaftNode:
    def leader() -> RaftNode | None:
        return next((one.node for one in members if one.node and one.node.status().role == "leader"), None)

    found: RaftNode = wait_until(leader)
    return found


def cut_log(leader: RaftNode, *followers: RaftNode) -> int:
    """Make two snapshots on these nodes and compact their logs up to the older one; returns the index of the newer.

    Another node may apply both commands together, and then stores only the newer copy.
    """
    nodes, indexes = (leader, *followers), []
    for word in (b"nearly!", b"enough!"):
        indexes.append(int(leader.apply(word)))
        wait_until_idle(*nodes)
    for node in nodes:
        assert [node.status().log_base_index, node.status().snapshot_index] == indexes
    return indexes[1]


def test_node_that_lags_too_far_installs_the_leaders_snapshot(members: dict[str, Member]) -> None:
    heard: list[tuple[str, str, int]] = []

    def created(node: RaftNode, *, index: int, size_bytes: int, **_: object) -> None:
        heard.append(("created", node.id, index))

    def installed(node: RaftNode, *, index: int, size_bytes: int, **_: object) -> None:
        heard.append(("installed", node.id, index))

    one, other, late = members.values()
    with signals.snapshot_created.connected_to(created), signals.snapshot_installed.connected_to(installed):
        with late_founder(late.bootstrap):
            one.start()
            other.start()
        leader = leader_of(one, other)
        for number in range(30):
            leader.apply(b"word%d" % number)
        index = cut_log(leader)
        leader.apply(b"after")
        node = late.start()
        wait_until_idle(one.node, other.node, node)
    assert late.app.words == one.app.words and late.app.words[-1:] == [b"after"]
    assert ("installed", late.id, index) in heard and ("created", late.id, index) in heard
    status = node.status()
    assert (status.snapshot_index, status.log_base_index, status.fetching_from) == (index, index, "")
    assert late.repository.indexes() == [index]
    assert node.read(b"", "stale").endswith(b"enough! after")

    # It resumes from there, and its vote counts.
    late.stop()
    other.stop()
    node = late.start()
    assert late.app.words[-1] in (b"enough!", b"after")
    leader_of(one, late).apply(b"more", timeout_seconds=20)


def test_fetched_snapshot_is_kept_until_outdated_whatever_was_deleted_or_failed_before(
    members: dict[str, Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other, late = members.values()
    with late_founder(late.bootstrap):
        one.start()
        other.start()
    leader = leader_of(one, other)
    index = cut_log(leader)
    save, attempts = late.repository.save, []

    def save_at_the_second_attempt(snapshot_index: int, chunks: Iterable[bytes]) -> None:
        save(snapshot_index, chunks)
        attempts.append(snapshot_index)
        if len(attempts) == 1:
            raise StorageFailed("no room")
        assert late.node is not None
        snapshot_manager = late.node._runtime.parts.snapshot_manager
        snapshot_manager.queue.put(DeleteWork(snapshot_index))  # of an earlier snapshot, which had to wait
        snapshot_manager.run(lambda: None, 20, lambda: TimeoutError("the snapshot manager hangs"))

    monkeypatch.setattr(late.repository, "save", save_at_the_second_attempt)
    node = late.start()
    wait_until_idle(leader, node)
    assert node.status().snapshot_index == index
    assert attempts == [index, index]
    assert late.repository.indexes() == [index]
    monkeypatch.undo()
    for word in (b"b!", b"c!"):
        newest = int(leader.apply(word))
        wait_until_idle(leader, node)
        assert node.status().snapshot_index == newest
    assert len(late.repository.indexes()) == 2
    assert index not in late.repository.indexes()


def test_fold_leads_to_the_same_state_as_the_log(alone: Member) -> None:
    node = alone.start()
    for word in (b"a", b"b", b"c?"):
        node.apply(word)
    wait_until_idle(node)
    first = node.status().snapshot_index
    assert b"".join(alone.repository.open(first)) == b"a b c?"
    node.apply(b"d")
    second = node.take_snapshot()
    assert second == node.take_snapshot() == node.status().snapshot_index > first
    assert b"".join(alone.repository.open(second)) == b"a b c? d"
    node.apply(b"e")
    third = node.take_snapshot()
    wait_until_idle(node)
    assert alone.repository.indexes() == [second, third]
    alone.stop()
    node = alone.start()
    assert alone.app.words == [b"a", b"b", b"c?", b"d", b"e"]
    assert node.status().snapshot_index == third


def test_periodic_folds_are_made_only_if_configured(alone: Member) -> None:
    node = alone.start()
    node.apply(b"a")
    wait_until_idle(node)
    assert node.status().snapshot_index == 0
    node.tune(compaction_interval_seconds=0.05)
    wait_until(lambda: node.status().snapshot_index > 0)
    node.apply(b"b")
    wait_until(lambda: node.status().snapshot_index == node.status().commit_index)


def test_copied_snapshots_are_not_folded_without_a_request(alone: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    folded: list[bytes | None] = []
    fold = Words.fold
    monkeypatch.setattr(Words, "fold", lambda app, old, requests: folded.append(old) or fold(app, old, requests))
    node = alone.start()
    for number in range(20):
        index = int(node.apply(b"%d!" % number))
    wait_until_idle(node)
    assert node.status().snapshot_index == index
    assert len(alone.repository.indexes()) <= 2
    assert folded == []
    node.apply(b"one that asks for it?")
    wait_until_idle(node)
    assert len(folded) == 1


def test_app_without_snapshots_reports_that_to_the_caller(alone: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    def snapshot(*_: object) -> bytes:
        raise OSError("no space left")

    monkeypatch.setattr(Words, "snapshot", snapshot)
    node = alone.start()
    node.apply(b"a")
    with pytest.raises(SnapshotFailed, match="no space left"):
        node.take_snapshot()
    assert node.apply(b"b")
    assert alone.repository.indexes() == []
    with pytest.raises(ConfigError):
        node.take_snapshot(timeout_seconds=-1)
    node.stop()
    with pytest.raises(NodeStopped):
        node.take_snapshot()


def test_write_whose_snapshot_finds_a_full_disk_is_applied_once(alone: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    """The write gets its answer, the failure appears as a signal and in status, and the next request tries again."""
    reported: list[tuple[int, str]] = []

    def failed(node: RaftNode, *, index: int, error: Exception, **_: object) -> None:
        reported.append((index, str(error)))

    def full(snapshot_index: int, chunks: Iterable[bytes]) -> None:
        raise StorageFailed("no space left")

    monkeypatch.setattr(alone.repository, "save", full)
    node = alone.start()
    with signals.snapshot_failed.connected_to(failed):
        index = int(node.apply(b"a!"))
        wait_until_idle(node)
        assert reported == [(index, "no space left")]
    assert "no space left" in node.status().snapshot_error
    assert "no space left" in node.status().explanation
    assert node.read(b"") == b"a!"
    monkeypatch.undo()
    index = int(node.apply(b"b!"))
    wait_until_idle(node)
    assert node.status().snapshot_index == index
    assert (node.status().snapshot_error, node.read(b"")) == ("", b"a! b!")
    assert "no space left" not in node.status().explanation


def test_hanging_snapshot_ends_with_the_callers_timeout(alone: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = threading.Event()
    monkeypatch.setattr(alone.repository, "save", lambda *_: gate.wait(60))
    node = alone.start()
    node.apply(b"a")
    with pytest.raises(OutcomeUnknown, match="may still be"):
        node.take_snapshot(timeout_seconds=0.1)
    assert node.apply(b"b"), "the node goes on meanwhile"
    gate.set()


def test_unrecorded_snapshots_are_deleted_at_the_start(alone: Member) -> None:
    node = alone.start()
    index = int(node.apply(b"a!"))
    wait_until_idle(node)
    assert node.status().snapshot_index == index
    alone.stop()
    alone.repository.save(index - 1, [b"of a crash between making and recording"])
    alone.repository.save(index + 5, [b"of a fetch that was never installed"])
    alone.start()
    assert alone.repository.indexes() == [index]


def test_two_nodes_never_share_a_snapshot_directory(tmp_path: Path) -> None:
    """Each node deletes unrecorded snapshots at its start, so the other node would lose its own."""

    def node(name: str) -> RaftNode:
        app = to_raft_app(Words(), FileRepository(tmp_path / "snapshots"))
        return RaftNode(app, SqliteStorage(tmp_path / name), id="n1", bootstrap={"n1": "127.0.0.1:0"}, config=config())

    with node("one.db") as one:
        one.apply(b"x", 30)
        index = one.take_snapshot(30)
        with pytest.raises(StorageLocked, match="give each node a directory of its own"):
            node("other.db").start()
        assert FileRepository(tmp_path / "snapshots").indexes() == [index]
    with node("one.db") as again:
        assert again.read(b"", timeout_seconds=30) == b"x"


def test_previous_snapshot_replaces_a_damaged_one(alone: Member) -> None:
    node = alone.start()
    indexes = []
    for word in (b"a!", b"b", b"c!"):
        index = int(node.apply(word))
        if word.endswith(b"!"):
            indexes.append(index)
        wait_until_idle(node)
    assert [node.status().log_base_index, node.status().snapshot_index] == indexes
    alone.stop()
    alone.repository.save(indexes[-1], [b"a b damaged"])
    reported: list[int] = []

    def failed(node: RaftNode, *, index: int, error: Exception, **_: object) -> None:
        reported.append(index)

    with signals.snapshot_failed.connected_to(failed):
        node = alone.start()
        node.wait_for_leader(20)
        wait_until_idle(node)
    assert reported == [indexes[-1]]
    assert alone.app.words == [b"a!", b"b", b"c!"]
    # Applied again, the write asks for its copy again.
    assert (node.status().snapshot_index, node.status().snapshot_error) == (indexes[-1], "")
    assert b"".join(alone.repository.open(indexes[-1])) == b"a! b c!"


def test_snapshot_damaged_at_run_time_is_reported_and_replaced(members: dict[str, Member]) -> None:
    """A follower that needs it gets another one, and the leader reports the damage until it has two again."""
    one, other, late = members.values()
    with late_founder(late.bootstrap):
        one.start()
        other.start()
    leader = leader_of(one, other)
    index = cut_log(leader)
    leading = one if leader is one.node else other
    leading.repository.save(index, [b"not what it was"])
    reported: list[tuple[str, int]] = []

    def failed(node: RaftNode, *, index: int, error: Exception, **_: object) -> None:
        reported.append((node.id, index))

    with signals.snapshot_failed.connected_to(failed):
        node = late.start()
        wait_until_idle(leader, node)
    assert late.app.words == leading.app.words
    assert reported == [(leader.id, index)]
    assert node.status().snapshot_index > 0
    wait_until(lambda: not leader.status().snapshot_error)
    newest = leader.status().snapshot_index
    assert newest >= index
    assert b"".join(leading.repository.open(newest)) == b"nearly! enough!"


def test_leader_that_can_neither_read_nor_make_a_snapshot_transfers_leadership(
    members: dict[str, Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk is full and its snapshots were deleted. Both sides report the reason until another node leads."""
    monkeypatch.setattr(watchdog, "SNAPSHOT_AGAIN_SECONDS", 1000.0)  # until both sides were asked for their status
    one, other, late = members.values()
    with late_founder(late.bootstrap):
        one.start()
        other.start()
    leader = leader_of(one, other)
    follower = other if leader is one.node else one
    assert follower.node is not None
    cut_log(leader, follower.node)
    leading = one if leader is one.node else other
    for index in leading.repository.indexes():
        leading.repository.delete(index)

    def full(snapshot_index: int, chunks: Iterable[bytes]) -> None:
        raise StorageFailed("no space left")

    monkeypatch.setattr(leading.repository, "save", full)
    node = late.start()
    wait_until(lambda: "there is no snapshot" in node.status().explanation)
    assert leader.id in node.status().snapshot_error
    leader._runtime.parts.watchdog._make_snapshot_at = 0.0  # due at its next tick
    wait_until(lambda: "no space left" in leader.status().explanation)
    said = leader.status().explanation
    assert "n3 lacks" in said and "needs a snapshot" in said
    monkeypatch.setattr(watchdog, "SNAPSHOT_AGAIN_SECONDS", 1.5)
    leader._runtime.parts.watchdog._make_snapshot_at = 0.0
    wait_until(lambda: late.app.words == follower.app.words)
    assert node.status().leader_id == follower.id
    assert node.status().snapshot_error == ""


def test_log_is_compacted_automatically_and_leads_to_the_same_state(alone: Member) -> None:
    """With copies, as this app uses the indexes of entries, which a fold does not get."""

    class Dated(Words):
        def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
            return super().process_write(b"%d:%s" % (entry_index, request), entry_index)

    alone.config = config(compaction_log_bytes=20_000)
    alone.app_class = Dated
    node = alone.start()
    while node.status().log_base_index == 0:
        node.apply(b"x" * 100)
    words = list(alone.app.words)
    alone.stop()
    node = alone.start()
    assert node.status().snapshot_index > 0
    node.wait_for_leader(20)
    wait_until_idle(node)
    assert alone.app.words == words


def test_compacted_log_without_a_readable_snapshot_is_rejected(alone: Member) -> None:
    cut_log(alone.start())
    alone.stop()
    for index in alone.repository.indexes():
        alone.repository.delete(index)
    with pytest.raises(StorageCorrupt, match="remove the node from the cluster"):
        alone.start()


class StoresNothing(RaftApp):
    """It asks for copies and then has none: an unreadable snapshot is not recorded, and the log is kept."""

    def process_read(self, request: bytes) -> bytes:
        return b""

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return b"", MakeSnapshot.COPY

    def install_snapshot(self, snapshot_index: int | None) -> None:
        pass

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        assert len(requests) == sum(1 for _ in requests) == 3
        assert (requests[0], requests[-1], requests[1:]) == (b"a", b"c", [b"b", b"c"])
        self.folded = list(requests)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        raise NotImplementedError

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        raise FileNotFoundError(snapshot_index)

    def delete_snapshot(self, snapshot_index: int) -> None:
        pass


def test_unreadable_snapshot_is_never_recorded() -> None:
    (address,) = free_addresses(1)
    app = StoresNothing()
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}, config=config()) as node:
        for word in (b"a", b"b", b"c"):
            node.apply(word)
        with pytest.raises(SnapshotFailed):
            node.take_snapshot()
        assert app.folded == [b"a", b"b", b"c"]
        assert (node.status().snapshot_index, node.status().log_base_index) == (0, 0)


# Writes that are applied once, with snapshots


def again(node: RaftNode, command: bytes, name: SessionWrite) -> bytes:
    """Send the write again under the same number."""
    call = Call(CallKind.APPLY, command, deadline=monotonic() + 20, session=name)
    node._runtime.put(call)
    reply: bytes = call.result(20, TimeoutError)
    return reply


@pytest.mark.parametrize("word", [b"last!", b"last?"], ids=["copied", "folded"])
def test_repeated_write_gets_its_first_answer_from_a_restored_snapshot(members: dict[str, Member], word: bytes) -> None:
    one, other, late = members.values()
    with late_founder(late.bootstrap):
        one.start()
        other.start()
    leader = leader_of(one, other)
    session = leader.session()
    names, answers = [], []
    for command in (b"a", b"b", b"c"):
        answers.append(session.apply(command, 20))
        names.append(SessionWrite(session._session.name, len(names) + 1, 1))  # as from a client that has no answer yet
    leader.take_snapshot()  # compacts the log up to the older of two
    # Written by hand, so that nothing is acknowledged: numbers 4 and 5, each twice before the snapshot is made.
    for number, command in ((4, b"d"), (5, word)):
        name = SessionWrite(session._session.name, number, 4)
        answers.append(again(leader, command, name))
        names.append(name)
        assert again(leader, command, name) == answers[-1]
    index = int(answers[-1])
    wait_until_idle(one.node, other.node)
    assert leader.status().snapshot_index >= index and leader.status().log_base_index > 0
    held = [b"a", b"b", b"c", b"d", word]
    assert one.app.words == other.app.words == held

    node = late.start()
    wait_until_idle(leader, node)
    assert late.app.words == held
    leader.transfer_leadership(late.id)
    wait_until(lambda: node.status().role == "leader")
    for name, command, answer in list(zip(names, (b"a", b"b", b"c", b"d", word), answers, strict=True))[3:]:
        assert again(node, command, name) == answer
    for name in names[:3]:  # acknowledged by number 4
        with pytest.raises(Rejected, match="after its answer was acknowledged"):
            again(node, b"x", name)
    assert late.app.words == held


def test_node_restored_from_a_snapshot_knows_earlier_session_writes(alone: Member) -> None:
    node = alone.start()
    session = node.session()
    for command in (b"a", b"b?", b"c"):
        session.apply(command, 20)
    name = SessionWrite(session._session.name, 3, 3)
    assert again(node, b"c", name)
    wait_until_idle(node)
    assert node.status().snapshot_index > 0
    # A fold over a fold: the repeated write lies between the two.
    session.apply(b"d?", 20)
    name = SessionWrite(session._session.name, 4, 4)
    answer = again(node, b"d?", name)
    wait_until_idle(node)
    assert node.status().snapshot_index >= int(answer)
    alone.stop()
    node = alone.start()
    node.wait_for_leader(20)
    assert again(node, b"d?", name) == answer
    wait_until_idle(node)
    assert alone.app.words == [b"a", b"b?", b"c", b"d?"]


def test_backup_of_the_leader_has_all_acknowledged_writes(
    alone: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also of a leader that was just elected, and does not know the commit index yet."""
    node = alone.start()
    for word in (b"one", b"two", b"three"):
        node.apply(word, 30)
    node.stop()

    disk, write = Gate(), alone.storage.write

    def held(ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        if batches:
            disk()
        write(ballot, batches)

    monkeypatch.setattr(alone.storage, "write", held)
    disk.close()
    node = alone.start()
    wait_until(disk.held.is_set)
    backup = ["backup", str(tmp_path / "backup"), "--seeds", node.address]
    thread, outcome = in_thread(lambda: CliRunner().invoke(main, backup))
    wait_until(lambda: outcome or node._runtime.parts.loop.callers.any_waiting)
    disk.open()
    thread.join(30)
    assert outcome[0].exit_code == 0, outcome[0].output
    assert (tmp_path / "backup").read_bytes().endswith(b"one two three")
