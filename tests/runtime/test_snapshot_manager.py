"""Which snapshots are kept or deleted and when, and in which order the store and the app are called."""

from __future__ import annotations

import dataclasses
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from runtime_parts import wait_until

from geraft.app import MakeSnapshot, RaftApp
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.events import SnapshotCreated, SnapshotDamaged
from geraft.core.membership import initial_configuration
from geraft.core.snapshots import Snapshot
from geraft.errors import SnapshotFailed, StorageCorrupt, StorageFailed
from geraft.replicated.cluster_state import ClusterState, commands_for_app
from geraft.replicated.encoding import encode_session_write
from geraft.replicated.sessions import SessionLimits, open_session_command
from geraft.runtime.applying.applier import AppliedStateRequest
from geraft.runtime.extension import NodeExtension
from geraft.runtime.log_io import ForgetSnapshot
from geraft.runtime.snapshots.snapshot_catalogue import measure
from geraft.runtime.snapshots.snapshot_manager import BATCH_BYTES, LoggedCommands, SnapshotManager
from geraft.storage import MemoryStorage
from geraft.threads.waiters import Waiter


class Shelf(RaftApp):
    """Holds snapshots by index, and records its calls."""

    def __init__(self) -> None:
        self.held: dict[int, bytes] = {}
        self.said: list[tuple[str, int]] = []
        self.before_open: Callable[[int], object] = lambda index: None

    def process_read(self, request: bytes) -> bytes:
        return b""

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        return b"", MakeSnapshot.NONE

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.said.append(("install", snapshot_index or 0))

    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        self.held[snapshot_index] = self.held.get(old_snapshot_index or 0, b"") + b"".join(requests)

    def save_snapshot(self, chunks: Iterable[bytes], snapshot_index: int) -> None:
        self.held[snapshot_index] = b"".join(chunks)

    def open_snapshot(self, snapshot_index: int) -> Iterator[bytes]:
        self.before_open(snapshot_index)
        return iter([self.held[snapshot_index]])

    def delete_snapshot(self, snapshot_index: int) -> None:
        self.said.append(("delete", snapshot_index))
        self.held.pop(snapshot_index, None)

    def list_snapshots(self) -> Sequence[int]:
        return sorted(self.held)


class Desk:
    """A snapshot manager whose store forgets snapshots when the test says so."""

    def __init__(self) -> None:
        self.app = Shelf()
        self.storage = MemoryStorage()
        self.storage.open()
        self.made: list[SnapshotCreated] = []
        self.damaged: list[int] = []
        self.crashes: list[BaseException] = []
        self.failures: list[tuple[int, Exception]] = []
        self.applied = 0
        self.answer_at_once = True
        self.after_writes: Callable[[Callable[[], None]], object] = lambda then: then()
        self.applier = SimpleNamespace(queue=SimpleNamespace(put=self.request_applied_state), state_error="")
        self.snapshot_manager = SnapshotManager(
            self.app,
            NodeExtension(),
            self.storage,
            applier=self.applier,
            log_writer=SimpleNamespace(queue=SimpleNamespace(put=self.write)),
            feed_retention=SimpleNamespace(renew=lambda: None),
            events=SimpleNamespace(put=self.tell),
            dispatcher=SimpleNamespace(send=lambda signal, index, error: self.failures.append((index, error))),
            on_crash=self.crashes.append,
        )
        self.snapshot_manager.start()

    def tell(self, event: object) -> None:
        if isinstance(event, SnapshotCreated):
            self.made.append(event)
        elif isinstance(event, SnapshotDamaged):
            self.damaged.append(event.last_entry.index)

    def write(self, item: ForgetSnapshot | Callable[[], None]) -> None:
        if isinstance(item, ForgetSnapshot):
            self.app.said.append(("forget", item.snapshot_index))
        else:
            self.after_writes(item)

    def request_applied_state(self, request: AppliedStateRequest) -> None:
        if self.answer_at_once:
            request.answer(self.applied, b"sessions")

    def record(self, index: int) -> Snapshot:
        """Report a snapshot as recorded, as the node loop does."""
        size_bytes, checksum = measure(iter([self.app.held[index]]))
        snapshot = Snapshot(
            last_entry=EntryId(1, index),
            configuration=initial_configuration({"n1": "127.0.0.1:1"}),
            configuration_index=1,
            size_bytes=size_bytes,
            checksum=checksum,
        )
        self.snapshot_manager.recorded(snapshot)
        return snapshot

    def settle(self) -> None:
        """Wait until the snapshot manager has done its queued work."""
        self.snapshot_manager.run(lambda: None, 20, lambda: TimeoutError("the snapshot manager hangs"))


@pytest.fixture
def desk() -> Iterator[Desk]:
    desk = Desk()
    yield desk
    assert desk.snapshot_manager.stop(20)
    assert not desk.crashes


def test_two_newest_snapshots_are_kept_and_the_store_forgets_others_before_they_are_deleted(desk: Desk) -> None:
    for index in (10, 20, 30):
        desk.app.held[index] = b"%d" % index
        desk.record(index)
    desk.settle()
    assert desk.app.said == [("forget", 10)], "its record is still on the disk"
    assert sorted(desk.app.held) == [10, 20, 30]
    desk.snapshot_manager.forgotten(10)
    desk.settle()
    assert desk.app.said == [("forget", 10), ("delete", 10)]
    assert sorted(desk.app.held) == [20, 30]


def test_snapshot_is_kept_while_it_is_read(desk: Desk) -> None:
    """Without this, a file could be deleted while a follower reads it."""
    desk.app.held[10] = b"ten"
    first = desk.record(10)
    with desk.snapshot_manager.reading(first.last_entry) as (snapshot, chunks):
        for index in (20, 30, 40):
            desk.app.held[index] = b"newer"
            desk.record(index)
        desk.settle()
        assert desk.app.said == [("forget", 20)]
        assert (snapshot, b"".join(chunks)) == (first, b"ten")
    desk.settle()
    assert desk.app.said == [("forget", 20), ("forget", 10)]
    with pytest.raises(KeyError), desk.snapshot_manager.reading(first.last_entry):
        pass
    with pytest.raises(KeyError), desk.snapshot_manager.reading(EntryId(2, 40)):
        pass


def test_only_the_newest_of_queued_copies_is_read(desk: Desk) -> None:
    begun, gate = threading.Event(), threading.Event()

    def before_open(index: int) -> None:
        if index == 1:
            begun.set()
            gate.wait(20)

    desk.app.before_open = before_open
    for index in range(1, 6):
        desk.app.held[index] = b"%d" % index
        desk.snapshot_manager.copied(index, b"s%d" % index, None)
        if index == 1:
            assert begun.wait(20)
    gate.set()
    desk.settle()
    assert [(made.index, made.sessions) for made in desk.made] == [(1, b"s1"), (5, b"s5")]
    assert desk.made[1].size_bytes == 1
    assert sorted(desk.app.held) == [1, 5]


def test_queued_copies_take_the_memory_of_one(desk: Desk) -> None:
    """The disk is slower than the app's requests: only the newest copy is held and stored."""
    begun, gate = threading.Event(), threading.Event()
    stored = []

    def store(index: int) -> Callable[[], None]:
        def store_it() -> None:
            begun.set()
            assert gate.wait(20)
            stored.append(index)
            desk.app.held[index] = b"%d" % index

        return store_it

    given = [store(index) for index in range(1, 6)]
    alive = [weakref.ref(one) for one in given]
    desk.snapshot_manager.copied(1, b"", given.pop(0))
    assert begun.wait(20)
    for index in range(2, 6):
        desk.snapshot_manager.copied(index, b"", given.pop(0))
    assert [one() is not None for one in alive] == [True, False, False, False, True]
    gate.set()
    desk.settle()
    assert stored == [made.index for made in desk.made] == [1, 5]


def test_copy_that_can_not_be_stored_is_reported_and_the_next_one_is_tried(desk: Desk) -> None:
    def full() -> None:
        desk.app.held[3] = b"a part"
        raise StorageFailed("no room")

    desk.snapshot_manager.copied(3, b"", full)
    desk.settle()
    assert [(index, str(error)) for index, error in desk.failures] == [(3, "no room")]
    assert "no snapshot of 3" in desk.snapshot_manager.error and "no room" in desk.snapshot_manager.error
    assert not desk.made and not desk.app.held
    desk.snapshot_manager.copied(4, b"", lambda: desk.app.held.update({4: b"whole"}))
    desk.settle()
    desk.record(4)
    assert (desk.snapshot_manager.error, len(desk.made)) == ("", 1)


def test_app_whose_copies_keep_failing_does_no_harm(desk: Desk) -> None:
    """It may ask after every write while the disk is full: thousands of failures."""
    desk.snapshot_manager.tune(1000)
    for index in range(1, 1100):
        desk.snapshot_manager.failed(index, StorageFailed("no room"))
    desk.app.copy_snapshot = lambda index: lambda: desk.app.held.update({index: b"whole"})  # type: ignore[method-assign, assignment]
    desk.applied = 1100
    assert grow(desk, 10_000_000) == [1100]  # the log has grown by much more than its limit


def test_copy_is_not_stored_again_while_it_is_being_recorded(desk: Desk) -> None:
    """The bytes may differ each time, as with gzip, and the record has the checksum of the first ones."""
    begun, gate, stored = threading.Event(), threading.Event(), []

    def store() -> None:
        stored.append(3)
        begun.set()
        assert gate.wait(20)
        desk.app.held[3] = b"at %d" % len(stored)

    desk.app.copy_snapshot = lambda index: store  # type: ignore[method-assign, assignment]
    desk.applied = 3
    desk.snapshot_manager.copied(3, b"", store)
    assert begun.wait(20)
    waiter = Waiter()
    desk.snapshot_manager.make(waiter)
    gate.set()
    desk.settle()
    assert (stored, len(desk.made)) == ([3], 1)
    desk.record(3)
    assert waiter.result(20, TimeoutError) == 3
    desk.app.held[2] = b"made by the app itself, and outdated"
    desk.snapshot_manager.copied(2, b"", None)
    desk.settle()
    assert (len(desk.made), sorted(desk.app.held)) == (1, [3])


def test_request_while_a_copy_is_stored_gets_the_next_one(desk: Desk) -> None:
    """The app never has to hold two copies, and the callers of all these requests share the second one."""
    begun, gate = threading.Event(), threading.Event()
    copied = []

    def copy(index: int) -> Callable[[], None]:
        copied.append(index)

        def store() -> None:
            begun.set()
            assert gate.wait(20)
            desk.app.held[index] = b"%d" % index

        return store

    desk.app.copy_snapshot = copy  # type: ignore[method-assign, assignment]
    waiters = [Waiter() for _ in range(4)]
    for waiter, desk.applied in zip(waiters, (3, 4, 4, 5), strict=True):
        desk.snapshot_manager.make(waiter)
        assert begun.wait(20)
    gate.set()
    desk.settle()
    desk.settle()  # the second copy is queued once the first one is stored
    assert copied == [3, 5]
    for made in desk.made:
        desk.record(made.index)
    assert [waiter.result(20, TimeoutError) for waiter in waiters] == [3, 5, 5, 5]


def test_copy_begins_once_the_app_has_prepared_it(desk: Desk) -> None:
    steps = [False, False, True]
    desk.snapshot_manager._extension.before_snapshot = lambda: steps.pop(0)

    def copy(index: int) -> Callable[[], None]:
        assert not steps
        return lambda: desk.app.held.update({index: b"%d" % index})

    desk.app.copy_snapshot = copy  # type: ignore[method-assign, assignment]
    waiter, desk.applied = Waiter(), 3
    desk.snapshot_manager.make(waiter)
    wait_until(lambda: desk.made)
    desk.record(3)
    assert waiter.result(20, TimeoutError) == 3


def grow(desk: Desk, size_bytes: int) -> list[int]:
    """Apply so many more bytes of the log; returns the indexes of the resulting snapshots."""
    before = len(desk.made)
    batches = 4
    for _ in range(batches):
        desk.snapshot_manager.log_grew(size_bytes // batches - BATCH_BYTES)
    desk.settle()
    for made in desk.made[before:]:
        desk.record(made.index)
    return [made.index for made in desk.made[before:]]


def test_snapshot_is_made_when_the_log_has_grown_by_the_size_of_the_state(desk: Desk) -> None:
    desk.app.copy_snapshot = lambda index: lambda: desk.app.held.update({index: b"x" * 5000})  # type: ignore[assignment]
    desk.applied = 1
    assert grow(desk, 10**9) == [], "it is off until it is tuned"
    desk.snapshot_manager.tune(2000)
    assert grow(desk, 1200) == [1], "much has grown by then"
    desk.applied = 2
    assert grow(desk, 4000) == []  # and 900 since then
    assert grow(desk, 1200) == [2], "no more is written of snapshots than of the log"
    desk.applied = 3
    desk.snapshot_manager.copied(3, b"", lambda: desk.app.held.update({3: b"x" * 1000}))
    desk.settle()
    desk.record(3)
    desk.applied = 4
    assert grow(desk, 1200) == [], "the app has made one itself"
    desk.snapshot_manager.tune(0)
    assert grow(desk, 10**9) == []


@pytest.mark.parametrize("kind", ["raises", "is empty", "folds nothing"])
def test_app_without_snapshots_keeps_its_log_and_is_asked_rarely(
    desk: Desk, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    """If the log was compacted behind an empty snapshot, the next restart would lose the state."""
    asked = []

    def copy(index: int) -> Callable[[], None]:
        asked.append(index)
        if kind == "raises":
            raise NotImplementedError("this one needs none")
        return lambda: desk.app.held.update({index: b""})

    def fold(*arguments: Any) -> None:
        asked.append(arguments[2])
        desk.app.held[arguments[2]] = b""

    if kind == "folds nothing":
        desk.app.fold_snapshot = fold  # type: ignore[method-assign]
    else:
        desk.app.copy_snapshot = copy  # type: ignore[method-assign, assignment]
    desk.snapshot_manager.tune(1000)
    for desk.applied in range(1, 32):
        assert grow(desk, 1100) == []
    assert len(asked) == 5, "at twice the log each time"
    assert not desk.app.held and not desk.failures and not desk.snapshot_manager.error
    assert [record.levelname for record in caplog.records if "makes no snapshots" in record.message][:1] == ["WARNING"]
    assert sum(record.levelname == "WARNING" for record in caplog.records) == 1


def test_caller_learns_of_an_empty_snapshot_even_if_the_log_has_caused_a_later_one(desk: Desk) -> None:
    begun, gate = threading.Event(), threading.Event()

    def copy(index: int) -> Callable[[], None]:
        def store() -> None:
            begun.set()
            assert gate.wait(20)
            desk.app.held[index] = b""

        return store

    desk.app.copy_snapshot = copy  # type: ignore[method-assign, assignment]
    desk.applied = 1
    desk.snapshot_manager.make()
    assert begun.wait(20)
    waiter, desk.applied = Waiter(), 2
    desk.snapshot_manager.make(waiter)
    desk.snapshot_manager.tune(1000)
    desk.applied = 3
    desk.snapshot_manager.log_grew(1000)
    gate.set()
    desk.settle()
    desk.settle()  # the second copy is queued once the first one is stored
    assert desk.made == []
    with pytest.raises(SnapshotFailed, match=r"no snapshot of 3 .*its snapshot is empty"):
        waiter.result(20, TimeoutError)


def damaged_desk(desk: Desk) -> None:
    """Snapshots 10 and 20 are recorded, and 20 is damaged. The log goes on from 10, and the app is at 25."""
    desk.storage.write(None, [commands(1, *[b"%d;" % index for index in range(1, 26)])])
    for index in (10, 20):
        desk.app.held[index] = b"".join(b"%d;" % each for each in range(1, index + 1))
        desk.record(index)
    desk.applied = 25
    desk.app.held[20] = desk.app.held[20][:-1] + b"?"


def test_damage_found_by_a_reader_is_reported_and_a_new_snapshot_is_made(desk: Desk) -> None:
    damaged_desk(desk)
    with pytest.raises(StorageCorrupt), desk.snapshot_manager.reading(EntryId(1, 20)) as (_, chunks):
        list(chunks)
    desk.settle()
    assert desk.damaged == [20]
    assert [index for index, _ in desk.failures] == [20]
    assert "snapshot 20 can't be read" in desk.snapshot_manager.error
    assert [made.index for made in desk.made] == [25]
    assert desk.app.held[25].endswith(b"24;25;") and b"?" not in desk.app.held[25], "folded from the older one"
    with pytest.raises(StorageCorrupt, match="can't be read"), desk.snapshot_manager.reading(EntryId(1, 20)):
        pass
    assert desk.snapshot_manager.newest is not None and desk.snapshot_manager.newest.index == 10
    assert ("forget", 20) not in desk.app.said, "it may be a passing trouble, and only one other is left"
    desk.record(25)
    desk.settle()
    assert ("forget", 20) in desk.app.said
    assert (desk.snapshot_manager.error, desk.snapshot_manager.newest.index) == ("", 25)


def test_fold_never_uses_a_damaged_snapshot(desk: Desk) -> None:
    damaged_desk(desk)
    waiter = Waiter()
    desk.snapshot_manager.make(waiter)
    desk.settle()
    assert desk.damaged == [20]
    assert b"?" not in desk.app.held[25]
    desk.record(25)
    assert waiter.result(20, TimeoutError) == 25


def test_new_snapshot_replaces_a_damaged_one_of_the_same_index(desk: Desk) -> None:
    """No entry was applied since, so the new one has the same index."""
    damaged_desk(desk)
    desk.applied = 20
    with pytest.raises(StorageCorrupt), desk.snapshot_manager.reading(EntryId(1, 20)) as (_, chunks):
        list(chunks)
    desk.settle()
    assert [made.index for made in desk.made] == [20]
    snapshot = desk.record(20)
    with desk.snapshot_manager.reading(snapshot.last_entry) as (_, chunks):
        assert b"".join(chunks).endswith(b"19;20;")
    assert desk.snapshot_manager.error == ""


def test_reader_that_stops_early_reports_no_damage(desk: Desk) -> None:
    damaged_desk(desk)
    with desk.snapshot_manager.reading(EntryId(1, 20)) as (_, chunks):
        next(chunks)
        chunks.close()  # type: ignore[attr-defined]
    assert not desk.damaged


def test_late_fetched_snapshot_does_not_delete_the_apps_own(desk: Desk) -> None:
    desk.app.held[10] = b"made here"
    desk.snapshot_manager.copied(10, b"", None)
    desk.settle()
    desk.snapshot_manager.discard(10, fetched=True)
    desk.settle()
    assert 10 in desk.app.held, "it is on its way into the catalogue"
    desk.record(10)
    desk.snapshot_manager.discard(10, fetched=False)
    desk.settle()
    assert 10 in desk.app.held, "it is in the catalogue"
    desk.app.held[20] = b"fetched"
    desk.snapshot_manager.discard(20, fetched=True)
    desk.app.held[30] = b"made, and outdated"
    desk.snapshot_manager.copied(30, b"", None)
    desk.settle()
    desk.snapshot_manager.discard(30, fetched=False)
    desk.settle()
    assert sorted(desk.app.held) == [10]


def commands(first_index: int, *given: bytes, kind: EntryKind = EntryKind.COMMAND) -> EntryBatch:
    return EntryBatch(term=1, first_index=first_index, kind=kind, commands=given)


def test_fold_reads_exactly_the_commands_since_the_last_snapshot(desk: Desk) -> None:
    desk.storage.write(
        None, [commands(1, b"a", b"b"), commands(3, b"", kind=EntryKind.NOOP), commands(4, b"c", b"d", b"e")]
    )
    desk.applied = 4
    desk.snapshot_manager.fold()
    desk.settle()
    assert desk.app.held == {4: b"abc"}
    assert [(made.index, made.sessions) for made in desk.made] == [(4, b"sessions")]
    desk.record(4)
    desk.applied = 6
    desk.snapshot_manager.fold()
    desk.settle()
    assert desk.app.held[6] == b"abcde"


def test_repeated_client_write_is_folded_once(desk: Desk) -> None:
    """Its first attempt may be before the older snapshot, whose session table shows that."""
    opened = open_session_command(SessionLimits(sessions_max=10, writes_max=10, answer_bytes_max=1000))
    first, second = (encode_session_write(1, number, 1, b"write %d;" % number) for number in (1, 2))
    desk.storage.write(
        None,
        [
            commands(1, opened, first, kind=EntryKind.SESSION),
            commands(3, b"plain;"),
            commands(4, first, second, second, kind=EntryKind.SESSION),
        ],
    )
    assert list(LoggedCommands(desk.storage, None, 6)) == [b"write 1;", b"plain;", b"write 2;"]
    table = ClusterState()
    commands_for_app(table, desk.storage.read(1, 2, 10**9))
    desk.app.held[2] = b"write 1;"
    older = dataclasses.replace(desk.record(2), sessions=table.encode())
    assert list(LoggedCommands(desk.storage, older, 6)) == [b"plain;", b"write 2;"]


def test_fold_ends_if_its_commands_are_compacted(desk: Desk) -> None:
    desk.storage.write(None, [commands(1, b"a"), commands(2, b"b"), commands(3, b"c")])
    requests = LoggedCommands(desk.storage, None, 3)
    assert list(requests) == list(requests) == [b"a", b"b", b"c"]
    assert (len(requests), requests[1], requests[-1], requests[:2]) == (3, b"b", b"c", [b"a", b"b"])
    with pytest.raises(IndexError):
        requests[3]
    desk.app.held[2] = b""
    desk.storage.record_snapshot(desk.record(2))
    desk.storage.compact(2, 10**9)
    with pytest.raises(StorageFailed, match="no longer in the log"):
        list(requests)


def test_fold_does_not_change_a_copied_snapshot(desk: Desk) -> None:
    """The copy is being recorded in the store: it must not be changed or deleted.

    Found by the simulator: a failed fold deleted the copy, and the node could not start again.
    """
    desk.app.held[3] = b"copied"
    desk.snapshot_manager.copied(3, b"sessions", None)
    desk.settle()
    desk.applied = 3
    waiter = Waiter()
    desk.snapshot_manager.make(waiter)  # a fold of commands that the store does not have
    desk.settle()
    assert desk.app.held == {3: b"copied"}
    assert not waiter.done
    desk.record(3)
    assert waiter.result(20, TimeoutError) == 3
    assert len(desk.made) == 1


def fold_what_arrives(desk: Desk) -> Waiter:
    """Of entry 3: the app has installed the fetched snapshot, which is not in the catalogue yet."""
    desk.snapshot_manager.on_fetch_started(3)
    desk.app.held[3] = b"the leader's"
    desk.applied = 3
    waiter = Waiter()
    desk.snapshot_manager.make(waiter)  # the log before it is gone by then
    desk.settle()
    assert desk.app.held == {3: b"the leader's"}
    assert not waiter.done and not desk.made
    return waiter


def test_fold_does_not_change_a_fetched_snapshot(desk: Desk) -> None:
    """Found by the simulator: the fold failed and deleted the bytes, so the catalogue had a snapshot without any."""
    waiter = fold_what_arrives(desk)
    desk.record(3)
    assert waiter.result(20, TimeoutError) == 3


def test_waiters_for_a_fetched_snapshot_get_an_error_when_it_is_discarded(desk: Desk) -> None:
    waiter = fold_what_arrives(desk)
    desk.snapshot_manager.discard(3, fetched=True)
    with pytest.raises(SnapshotFailed, match="ask again"):
        waiter.result(20, TimeoutError)
    desk.settle()
    assert not desk.app.held


def test_request_while_another_nodes_state_is_being_installed_gets_its_index(desk: Desk) -> None:
    """No other record follows, as the core has no reason to fetch the snapshot again."""
    desk.applier.state_error, desk.applied = "in quarantine", 20
    early, late = Waiter(), Waiter()
    desk.snapshot_manager.make(early)
    assert not early.done
    desk.app.held[30] = b"another's"
    desk.record(30)
    desk.snapshot_manager.make(late)
    assert [early.value, late.value] == [30, 30]


def test_waiters_get_no_error_while_another_fetch_is_in_progress(desk: Desk) -> None:
    waiter = fold_what_arrives(desk)
    desk.snapshot_manager.on_fetch_started(3)
    desk.snapshot_manager.discard(3, fetched=True)  # the first one
    desk.record(3)
    assert waiter.result(20, TimeoutError) == 3


def test_snapshot_fetched_again_survives_the_end_of_the_previous_fetch(desk: Desk) -> None:
    desk.snapshot_manager.on_fetch_started(3)
    desk.app.held[3] = b"of one leader"
    desk.snapshot_manager.on_fetch_started(3)
    desk.snapshot_manager.discard(3, fetched=True)  # the first one
    desk.app.held[3] = b"of another one"
    desk.settle()
    assert desk.app.held == {3: b"of another one"}
    desk.record(3)
    desk.snapshot_manager.on_fetch_started(3)
    desk.snapshot_manager.discard(3, fetched=True)  # a third one, which was cancelled
    desk.settle()
    assert desk.app.held == {3: b"of another one"}
    for index in (20, 30):
        desk.app.held[index] = b"newer"
        desk.record(index)
    desk.snapshot_manager.forgotten(3)
    desk.settle()
    assert sorted(desk.app.held) == [20, 30]


def test_fetch_waits_while_the_previous_snapshot_is_being_deleted(desk: Desk) -> None:
    deleting, gate = threading.Event(), threading.Event()
    delete = desk.app.delete_snapshot

    def delete_slowly(index: int) -> None:
        deleting.set()
        gate.wait(20)
        delete(index)

    desk.app.delete_snapshot = delete_slowly  # type: ignore[method-assign]
    desk.app.held[3] = b"of no use"
    desk.snapshot_manager.discard(3, fetched=True)
    assert deleting.wait(20)

    def fetch() -> None:
        desk.snapshot_manager.on_fetch_started(3)
        desk.app.held[3] = b"fetched"

    fetching = threading.Thread(target=fetch)
    fetching.start()
    fetching.join(0.05)
    assert fetching.is_alive()
    gate.set()
    fetching.join(20)
    desk.settle()
    assert desk.app.held == {3: b"fetched"}


def test_new_snapshot_survives_the_deletion_of_the_damaged_one_with_its_index(desk: Desk) -> None:
    """The app asks for one at the same entry during a replay, while the store forgets the damaged one."""
    desk.app.held[10] = b"made again"
    desk.snapshot_manager.copied(10, b"", None)
    desk.settle()
    desk.snapshot_manager.forgotten(10)
    desk.settle()
    assert desk.app.held == {10: b"made again"}


def test_fold_runs_after_earlier_writes_to_the_log(desk: Desk) -> None:
    """Entries may be committed and applied before they are durable on this node. Found by the simulator."""
    desk.applied = 3
    waiting: list[Callable[[], None]] = []
    desk.after_writes = waiting.append
    waiter = Waiter()
    desk.snapshot_manager.make(waiter)
    desk.settle()
    assert not waiter.done
    desk.storage.write(None, [commands(1, b"a", b"b", b"c")])
    for then in waiting:
        then()
    desk.settle()
    assert desk.app.held == {3: b"abc"}


def test_snapshot_request_gets_an_error_when_the_node_ends() -> None:
    """Wherever the request is by then: at the applier, at the disk, or still with the snapshot manager."""
    desk = Desk()
    at_the_applier, at_the_disk, too_late = Waiter(), Waiter(), Waiter()
    desk.answer_at_once = False
    desk.snapshot_manager.make(at_the_applier)
    desk.answer_at_once = True
    desk.after_writes = lambda then: None
    desk.snapshot_manager.make(at_the_disk)
    assert desk.snapshot_manager.stop(20)
    desk.snapshot_manager.make(too_late)
    for waiter in (at_the_applier, at_the_disk, too_late):
        with pytest.raises(SnapshotFailed, match="the node ended"):
            waiter.result(0, TimeoutError)


def test_snapshot_that_can_not_be_deleted_is_left_for_the_next_start(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise OSError("read-only file system")

    desk.app.held[5] = b"outdated"
    with monkeypatch.context() as patched:
        patched.setattr(desk.app, "delete_snapshot", fail)
        desk.snapshot_manager.discard(5, fetched=False)
        desk.settle()
    assert not desk.crashes and desk.app.held == {5: b"outdated"}
    desk.snapshot_manager.recover(MemoryStorage().open(), {})
    assert desk.app.held == {}


def test_damaged_snapshot_is_not_forgotten_while_it_is_being_replaced(desk: Desk) -> None:
    """The store would also forget the new one, which is being recorded."""
    damaged_desk(desk)
    desk.applied = 20
    with pytest.raises(StorageCorrupt), desk.snapshot_manager.reading(EntryId(1, 20)) as (_, chunks):
        list(chunks)
    desk.settle()
    assert [made.index for made in desk.made] == [20]
    desk.app.held[15] = b"15"
    desk.record(15)  # with 10 there are two others now
    desk.settle()
    assert ("forget", 20) not in desk.app.said
    desk.record(20)
    assert desk.snapshot_manager.newest is not None and desk.snapshot_manager.newest.index == 20


def test_fold_whose_log_a_fetched_snapshot_has_replaced_is_no_failure(desk: Desk) -> None:
    """The store replaces the log before the catalogue has the snapshot."""
    desk.applied = 5
    desk.snapshot_manager.on_fetch_started(9)
    with pytest.raises(SnapshotFailed, match="ask again"):
        desk.snapshot_manager.request().result(20, TimeoutError)
    assert (desk.failures, desk.snapshot_manager.error) == ([], "")
