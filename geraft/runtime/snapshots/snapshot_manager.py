"""SnapshotManager: makes snapshots, reports them to the core, and deletes outdated ones. A snapshot is either a copy of
the app's present state, or an older snapshot with the later commands applied to it (a fold)."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, overload

from gevent.event import Event

from geraft import signals
from geraft.app import RaftApp, needs_copied_snapshots
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.core.events import ReplaceDivergedState, SnapshotCreated, SnapshotDamaged
from geraft.core.snapshots import Snapshot
from geraft.errors import SnapshotFailed, StorageError, StorageFailed
from geraft.replicated.adapters import Adapter
from geraft.replicated.cluster_state import ClusterState, commands_for_app
from geraft.runtime.applying.applier import AppliedStateRequest, Applier
from geraft.runtime.applying.callbacks import SnapshotMaker
from geraft.runtime.extension import NodeExtension
from geraft.runtime.log_io import ForgetSnapshot, LogWriter, read_log
from geraft.runtime.loop.loop_events import LoopEvents
from geraft.runtime.reads.feed_retention import FeedLogRetention
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshots.empty_snapshots import check_not_empty
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.storage.base import RaftStorage
from geraft.threads.native import monotonic, native_lock
from geraft.threads.pool import ThreadPool
from geraft.threads.waiters import Waiter, fail, finish
from geraft.threads.worker import WorkerThread
from geraft.threads.yield_timer import YieldTimer

log = Logger(__name__)


READ_BYTES = 4 * 1024 * 1024
"""Bytes of the log that a fold reads at a time."""


class LoggedCommands(Sequence[bytes]):
    """The commands for a fold: all commands that the app received after a snapshot, up to the entry last_index.

    If the snapshot is None, the commands begin at the start of the log.

    Each iteration reads the commands from the store, a few MiB at a time. A command that a client repeated is yielded
    only once; the snapshot's session table identifies the repetitions. Iterating raises StorageFailed if the log has
    lost some of the entries.
    """

    def __init__(self, storage: RaftStorage, after: Snapshot | None, last_index: int) -> None:
        self._storage = storage
        self._first_index = after.index + 1 if after is not None else 1
        self._sessions = after.sessions if after is not None else b""
        self._last_index = last_index
        self._length: int | None = None

    def __iter__(self) -> Iterator[bytes]:
        index = self._first_index
        table = ClusterState.decode(self._sessions)
        yield_timer = YieldTimer()
        while index <= self._last_index:
            batches = read_log(self._storage, index, self._last_index, READ_BYTES)
            if not batches:
                raise StorageFailed(f"entry {index} is no longer in the log")
            for command in commands_for_app(table, batches):
                yield_timer.yield_if_due()
                yield command
            index = batches[-1].last_index + 1

    def __len__(self) -> int:
        if self._length is None:
            self._length = sum(1 for _ in self)
        return self._length

    @overload
    def __getitem__(self, key: int) -> bytes: ...

    @overload
    def __getitem__(self, key: slice) -> Sequence[bytes]: ...

    def __getitem__(self, key: int | slice) -> bytes | Sequence[bytes]:
        if isinstance(key, slice):
            return list(self)[key]
        wanted = key if key >= 0 else len(self) + key
        for position, command in enumerate(self):
            if position == wanted:
                return command
        raise IndexError(key)


def fold_log(app: RaftApp, storage: RaftStorage, old: Snapshot | None, index: int) -> None:
    """Let the app make the snapshot of the index from the old snapshot and the log. Raises the errors of the app."""
    if needs_copied_snapshots(app):
        raise NotImplementedError(
            "the app defines time_passed() or feature_level_raised(), but fold_snapshot() receives neither"
            " times nor feature levels: implement copy_snapshot()"
        )
    app.fold_snapshot(old.index if old is not None else None, LoggedCommands(storage, old, index), index)


PREPARE_SECONDS = 0.002
"""Pause between two steps while an app prepares a copy of its state in small steps."""
FAILURES_MAX = 10
"""Upper limit for the counter of failed snapshots. Each counted failure doubles the time to the next attempt, so
this limit caps the backoff."""
BATCH_BYTES = 256
"""Approximate size of a batch in the log, in addition to its entries."""
FREED_BYTES_MIN = 4 * 1024 * 1024
ENDED = "the node ended before the snapshot was made and recorded"


class CopiedState(NamedTuple):
    """A copy of the app's state after snapshot_index.

    store: a function that makes the copy durable; None if the copy is durable already.
    by_growth: whether the snapshot was triggered only by the size of the log, and not by a request.
    """

    snapshot_index: int
    sessions: bytes
    store: Callable[[], None] | None
    by_growth: bool


class FoldWork(NamedTuple):
    """Request to make a snapshot of snapshot_index from an older snapshot and the commands in the log (a fold).

    waiting: the callers that asked for the snapshot.
    by_growth: whether the snapshot was triggered only by the size of the log, and not by a request.
    may_copy: whether the app was asked for a copy first.
    """

    snapshot_index: int
    sessions: bytes
    waiting: tuple[Waiter, ...]
    by_growth: bool
    may_copy: bool


class DeleteWork(NamedTuple):
    """Delete the app's snapshot of snapshot_index, unless one of that index is recorded or about to be."""

    snapshot_index: int


class ManagerPhase(Enum):
    """The state of the snapshot manager's thread, as far as requests depend on it. Only that thread changes it."""

    READY = auto()
    """No copy is being stored. The thread may be folding, deleting or waiting."""

    STORING_COPY = auto()
    """A copy of the state is being stored, so requests for another copy are postponed."""

    ENDED = auto()
    """The thread has ended, so callers that ask for a snapshot get an error at once."""


class SnapshotManager(WorkerThread, SnapshotMaker):
    """Makes snapshots on its own thread, so that the hub, the log writer and the applier are not blocked.

    Any thread may call it.

    catalogue: the SnapshotCatalogue that tracks the existing snapshots.
    on_failed: a callback for each snapshot that could not be made.
    """

    def __init__(
        self,
        app: RaftApp,
        extension: NodeExtension,
        storage: RaftStorage,
        applier: Applier,
        log_writer: LogWriter,
        feed_retention: FeedLogRetention,
        events: LoopEvents,
        dispatcher: SignalDispatcher,
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None = None,
    ) -> None:
        super().__init__("geraft snapshots", on_crash, pool)
        self._app = app
        self._extension = extension
        self._storage = storage
        self._applier = applier
        self._log_writer = log_writer
        self._feed_retention = feed_retention
        self._events = events
        self._dispatcher = dispatcher
        self.catalogue = SnapshotCatalogue(
            app,
            extension,
            forget=self._forget,
            found_damaged=self._found_damaged,
            failed=self._report_failure,
        )
        self.on_failed: Callable[[], None] = do_nothing
        self.reading = self.catalogue.reading
        self.recover = self.catalogue.recover
        self.keep = self.catalogue.keep
        self._failure = ""  # why the last attempt failed
        self._failures = 0  # since the last success, FAILURES_MAX at most
        self._has_put_off = False  # whether a snapshot was wanted during a quarantine; the applier's thread only
        self.log_bytes_min = 0
        self._grown_bytes = 0  # growth of the log since the last snapshot was started; the applier's thread only
        self._applied_bytes = 0  # growth of the log since the start
        self._copied_at_bytes = -math.inf, 0.0  # its values at the last two copies; the log of earlier runs is unknown
        self._begun_at_bytes: dict[int, int] = {}  # its values at the unrecorded snapshots, by index; needs the guard
        self._covered_bytes = 0  # the part of _applied_bytes that the newest snapshot covers
        self._is_folding = False
        self._cannot_fold = needs_copied_snapshots(app) or (isinstance(app, Adapter) and not app.can_fold)
        self._is_unsupported = False  # whether the app has turned out to make no snapshots
        self._due_bytes = math.inf  # growth that starts the next one
        self.has_oversized_spare = False  # whether the state has shrunk, so that another snapshot frees much space
        self._is_storing_other = False  # whether a copy of the state that is no snapshot waits or is being stored
        self._has_background_request = False  # whether a snapshot for which no caller waits has no index yet
        self._guard = native_lock()  # guards the following; never held across a wait
        self._phase = ManagerPhase.READY
        self._asking: list[Waiter] = []  # callers whose snapshot has no index yet
        self._wanted: dict[int, list[Waiter]] = {}  # callers by the index of the snapshot that they wait for
        self._copy: CopiedState | None = None  # the newest copy that has to be stored; it replaces older ones
        self._postponed: list[Callable[[int, bytes], None]] = []  # requests that wait until no copy has to be stored

    # Any thread -------------------------------------------------------------------------------------------------------

    @property
    def newest(self) -> Snapshot | None:
        """The newest snapshot that is not known to be damaged."""
        return self.catalogue.newest

    @property
    def newest_index(self) -> int:
        """The index of that snapshot; 0 if there is none."""
        return self.catalogue.newest_index

    @property
    def lacks_newest(self) -> bool:
        """Whether the newest snapshot is unreadable and no newer one was made."""
        return self.catalogue.lacks_newest

    @property
    def is_automatic(self) -> bool:
        """Whether the node makes snapshots that were not requested."""
        return self.log_bytes_min > 0

    @property
    def is_storing(self) -> bool:
        """Whether a copy of the state is being stored, or waits for that."""
        return self._phase is ManagerPhase.STORING_COPY or self._copy is not None or self._is_storing_other

    @property
    def is_replacing(self) -> bool:
        """Whether a new snapshot takes disk space, and the one that it replaces is not deleted yet."""
        return self.is_storing or self._is_folding or self.catalogue.has_surplus

    @property
    def may_compact(self) -> bool:
        """Whether the node has a snapshot that may replace the log, or is going to make one."""
        return self.newest is not None or (self.is_automatic and not self._is_unsupported)

    @property
    def next_size_bytes(self) -> int:
        """The size of a snapshot of the present state, if each entry since the newest one has added its own size."""
        newest = self.newest
        return (newest.size_bytes if newest is not None else 0) + self.uncovered_bytes

    @property
    def uncovered_bytes(self) -> int:
        """The growth of the log since the newest snapshot."""
        return self._applied_bytes - self._covered_bytes

    @property
    def failures(self) -> int:
        """Number of failed attempts since the last success; FAILURES_MAX at most."""
        return self._failures

    @property
    def error(self) -> str:
        """Why the newest snapshot is unreadable or the last attempt failed; "" if there is no error."""
        return "; ".join(filter(None, [self.catalogue.error, self._failure]))

    @property
    def kept_log_bytes(self) -> float:
        """The growth of the log since the older of the last two copies of the state; infinite if it is unknown."""
        return self._applied_bytes - self._copied_at_bytes[0]

    def tune(self, compaction_log_bytes: int) -> None:
        """Apply Config.compaction_log_bytes. With 0, the growth of the log causes no snapshots."""
        self.log_bytes_min = compaction_log_bytes
        self._set_due()

    def _set_due(self) -> None:
        """Schedule the next snapshot for when the log has grown by the size of the newest, or later after failures.

        With this rule, the node writes no more bytes for snapshots than for the log.
        """
        newest = self.newest
        written_bytes = newest.size_bytes - self._extension.shared_bytes(newest.index) if newest is not None else 0
        size_bytes = max(self.log_bytes_min, written_bytes)
        self._due_bytes = size_bytes * 2.0**self._failures if self.log_bytes_min else math.inf

    def schedule_first(self, skipped_bytes: int = 0) -> None:
        """Schedule the first snapshot of a starting node, once its newest snapshot is known.

        skipped_bytes: the size of the log after that snapshot which the node does not apply again.
        """
        self._grown_bytes = self._applied_bytes = skipped_bytes
        self._set_due()

    def log_grew(self, size_bytes: int) -> None:
        """Add the size of a batch to the log's growth, and start a snapshot if one is due. On the applier's thread."""
        self._grown_bytes += size_bytes + BATCH_BYTES
        self._applied_bytes += size_bytes + BATCH_BYTES
        if self._grown_bytes >= self._due_bytes or self.has_oversized_spare:
            by_growth = not self.has_oversized_spare
            self.has_oversized_spare = False
            self._ask(None, may_copy=True, by_growth=by_growth)

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None, *, by_growth: bool = False) -> None:
        """Queue a copy of the state to be stored and recorded. The app may have stored it already. On the applier's
        thread."""
        self._grown_bytes = 0
        self._note_begun(index)
        self._copied_at_bytes = self._copied_at_bytes[1], self._applied_bytes
        with self._guard:
            outdated = self._copy
            if outdated is not None:
                by_growth &= outdated.by_growth  # False if either was asked for
                waiting = self._wanted.pop(outdated.snapshot_index, [])
                self._wanted.setdefault(index, []).extend(waiting)
            self._copy = CopiedState(index, sessions, store, by_growth)
        if outdated is None:
            self.queue.put(self._store_copy)
        elif outdated.store is None:
            self.queue.put(DeleteWork(outdated.snapshot_index))

    def _note_begun(self, index: int) -> None:
        with self._guard:
            self._begun_at_bytes[index] = self._applied_bytes

    def failed(self, index: int, error: Exception, *, by_growth: bool = False) -> None:
        """Record that no snapshot of index could be made. The log is kept, and the next request tries again.

        If the app does not support snapshots, that counts as an error only if a snapshot was explicitly requested.
        """
        self.on_failed()
        self._failures = min(self._failures + 1, FAILURES_MAX)
        self._copied_at_bytes = -math.inf, -math.inf
        self._set_due()
        with self._guard:
            self._begun_at_bytes.pop(index, None)
            waiting = self._wanted.pop(index, [])
        message = f"no snapshot of {index} could be made: {error!r}"
        self._is_unsupported = isinstance(error, NotImplementedError)
        if by_growth and self._is_unsupported:
            log.log(
                logging.INFO if self._failures > 1 else logging.WARNING,
                "the app makes no snapshots, so the log grows without end and each start applies all of it: %s",
                error or "NotImplementedError",
            )
            fail(waiting, SnapshotFailed(message))
            return
        log.log(
            logging.INFO if self._failure else logging.ERROR,  # an app may ask for a snapshot after every write
            "%s; the log is kept",
            message,
            exc_info=None if self._failure or isinstance(error, StorageError) else error,
        )
        with self._guard:
            self._failure = message
        fail(waiting, SnapshotFailed(message))
        self._report_failure(index, error)

    def checked_up_to(self, index: int, stack: contextlib.ExitStack) -> Snapshot | None:
        return self.catalogue.newest_checked(stack, index)

    def on_fetch_started(self, index: int) -> None:
        """A fetched snapshot is about to be stored. Blocks while a snapshot is being deleted."""
        self.catalogue.on_fetch_started(index)

    def discard(self, index: int, *, fetched: bool) -> None:
        """Delete a snapshot that will not be recorded. fetched: whether it was fetched from the leader, completely or
        in part."""
        self.catalogue.discard(index, fetched=fetched)
        if not self.catalogue.may_be_recorded(index):
            self._answer_waiters(index, discarded=True)
        self.queue.put(DeleteWork(index))

    def recorded(self, snapshot: Snapshot) -> None:
        """Note that the store has recorded the snapshot, and remove all but the two newest snapshots."""
        spare = self.newest
        self.catalogue.recorded(snapshot)
        freed_bytes = spare.size_bytes - snapshot.size_bytes if spare is not None and self.is_automatic else 0
        self.has_oversized_spare = freed_bytes >= max(FREED_BYTES_MIN, snapshot.size_bytes / 3)
        with self._guard:
            self._failure = ""
            self._failures = 0
            self._covered_bytes = self._begun_at_bytes.get(snapshot.index, self._applied_bytes)
            self._begun_at_bytes = {at: size for at, size in self._begun_at_bytes.items() if at > snapshot.index}
        self._set_due()
        self._answer_waiters(snapshot.index)
        self.catalogue.collect()

    def _forget(self, index: int) -> None:
        self._log_writer.queue.put(ForgetSnapshot(index, then=self.forgotten))

    def forgotten(self, index: int) -> None:
        """The store has removed the snapshot from its catalogue: delete it from the app."""
        self.catalogue.forgotten(index)
        self.queue.put(DeleteWork(index))

    def fold(self) -> None:
        """Make a snapshot from an older snapshot and the commands in the log (a fold). Only one fold runs at a time.

        If the app can't fold, its state is copied instead.
        """
        self._ask(None, may_copy=self._cannot_fold)

    def make(self, waiter: Waiter | None = None) -> None:
        """Make a snapshot of the applied state, by a copy if the app supports that. The waiter gets its index."""
        self._ask(waiter, may_copy=True)

    def after_probation(self) -> None:
        """Make a snapshot if one was wanted while the state was not trusted. On the applier's thread.

        An existing snapshot is superseded too, as it may hold a wrong value that a later command has overwritten.
        """
        if self._has_put_off or (self.newest is not None and self.is_automatic):
            self.make()

    def request(self, *, is_optional: bool = False) -> Waiter:
        """Start a snapshot as `make` does; return the waiter that gets its index.

        is_optional: whether the snapshot counts as one that the growth of the log has caused.
        """
        waiter = Waiter()
        self._ask(waiter, may_copy=True, by_growth=is_optional)
        return waiter

    def run_in_background(self, run: Callable[[], None]) -> None:
        self.queue.put(run)

    def store_in_background(self, store: Callable[[], None]) -> None:
        """Run a function that stores a copy of the state which is no snapshot. Snapshots wait for it.

        Call this on the applier's thread, and only if is_storing is False.
        """
        self._is_storing_other = True
        self.queue.put(partial(self._store_other, store))

    def _ask(self, waiter: Waiter | None, *, may_copy: bool, by_growth: bool = False) -> None:
        if waiter is None:
            if self._has_background_request:
                return
            self._has_background_request = True
        else:
            with self._guard:
                has_ended = self._phase is ManagerPhase.ENDED
                if not has_ended:
                    self._asking.append(waiter)
            if has_ended:
                fail([waiter], SnapshotFailed(ENDED))
                return
        waiting = (waiter,) if waiter is not None else ()

        def take_state(index: int, sessions: bytes) -> None:
            if may_copy and self._postpone(take_state):
                return
            self._grown_bytes = 0
            if self._applier.state_error:  # there is nothing to make a snapshot of
                self._has_put_off = True
                if waiting:
                    self._events.put(ReplaceDivergedState())
                self._assign_index(index, waiting)
                if self.catalogue.newest_index > index:  # another node's state has arrived and is about to be installed
                    self._answer_waiters(index)
                return
            if may_copy and self._copy_now(index, sessions, waiting, by_growth):
                return
            self._note_begun(index)
            work = FoldWork(index, sessions, waiting, by_growth, may_copy)
            # A fold reads from the store, which may still be writing the last applied entries.
            self._log_writer.queue.put(lambda: self.queue.put(work))

        self._request_applied_state(take_state)

    def _request_applied_state(self, take_state: Callable[[int, bytes], None]) -> None:
        """Have take_state called on the applier's thread, between two entries.

        take_state: a callback that receives the index of the last applied entry and the encoded ClusterState.
        """
        self._applier.queue.put(AppliedStateRequest(take_state))

    def _postpone(self, take_state: Callable[[int, bytes], None]) -> bool:
        """Postpone the request for a snapshot if copying the state now would delay writes. Return whether it was
        postponed.

        Some apps encode a copy of their state in the background while writes continue. A second copy during that time
        would be expensive.
        """
        with self._guard:
            is_storing = self.is_storing
            if is_storing:
                self._postponed.append(take_state)
        if is_storing:
            return True
        if self._applier.state_error or self._extension.before_snapshot():  # in quarantine, the app never gets ready
            return False
        self.queue.put(partial(self._ask_again, take_state))
        return True

    def _copy_now(self, index: int, sessions: bytes, waiting: Sequence[Waiter], by_growth: bool) -> bool:
        """Ask the app to copy its state, and return whether a copy was attempted. On the applier's thread.

        Return False if the app does not support copies, or if this state already has a snapshot.
        """
        if any(self.catalogue.is_recorded_or_pending(index)):
            return False
        try:
            store = self._app.copy_snapshot(index)
            if store is None:
                return False
        except Exception as error:
            self._assign_index(index, waiting)
            self.failed(index, error, by_growth=by_growth)
        else:
            self._assign_index(index, waiting)
            self.copied(index, sessions, store, by_growth=by_growth)
        return True

    def _found_damaged(self, snapshot: Snapshot, error: Exception) -> None:
        """Report a damaged snapshot, and ask the app for a new one."""
        self._report_failure(snapshot.index, error)
        self._report(SnapshotDamaged(last_entry=snapshot.last_entry))
        self.make()

    def _report(self, event: SnapshotCreated | SnapshotDamaged) -> None:
        """Report a snapshot to the core. First report which entries feeds need, as the core may then compact the
        log."""
        self._feed_retention.renew()
        self._events.put(event)

    def _report_failure(self, index: int, error: Exception) -> None:
        self._dispatcher.send(signals.snapshot_failed, index=index, error=error)

    def _answer_waiters(self, index: int, *, discarded: bool = False) -> None:
        newest = self.catalogue.newest_index
        with self._guard:
            ended = [at for at in self._wanted if at <= newest or at == index]
            waiting = [(at, waiter) for at in ended for waiter in self._wanted.pop(at)]
        for at, waiter in waiting:
            if discarded and newest < at:
                fail([waiter], SnapshotFailed(f"the snapshot of {at} was outdated before it was recorded: ask again"))
            else:
                finish([waiter], [max(at, newest)])

    # Its own thread ---------------------------------------------------------------------------------------------------

    def work(self, item: Any) -> bool:
        match item:
            case FoldWork():
                self._is_folding = True
                self._fold(item)
                self._is_folding = False
            case DeleteWork():
                self.catalogue.delete(item.snapshot_index)
            case _:
                super().work(item)
        return False

    def drop(self, item: Any) -> None:
        if isinstance(item, FoldWork):
            with self._guard:
                self._asking = [waiter for waiter in self._asking if waiter not in item.waiting]
            fail(item.waiting, SnapshotFailed(ENDED))

    def after_end(self) -> None:
        with self._guard:
            self._phase = ManagerPhase.ENDED
            waiting = [*self._asking, *(waiter for waiters in self._wanted.values() for waiter in waiters)]
            self._asking.clear()
            self._wanted.clear()
        fail(waiting, SnapshotFailed(ENDED))

    def _ask_again(self, take_state: Callable[[int, bytes], None]) -> None:
        time.sleep(PREPARE_SECONDS)
        self._request_applied_state(take_state)

    def _store_copy(self) -> None:
        with self._guard:
            copy = self._copy
            self._copy = None
            self._phase = ManagerPhase.STORING_COPY
        assert copy is not None, "each copy is queued once"
        self._store(*copy)
        del copy  # this frees the copied state
        self._end_storing()

    def _store_other(self, store: Callable[[], None]) -> None:
        store()
        self._is_storing_other = False
        self._end_storing()

    def _end_storing(self) -> None:
        with self._guard:
            self._phase = ManagerPhase.READY
            postponed: list[Callable[[int, bytes], None]] = []
            if self._copy is None:
                postponed = self._postponed
                self._postponed = []
        for take_state in postponed:
            self._request_applied_state(take_state)

    def _store(self, index: int, sessions: bytes, store: Callable[[], None] | None, by_growth: bool) -> None:
        if self._exists_already(index):
            self.catalogue.delete(index)  # the app may have stored this copy itself
            return
        if store is not None:
            try:
                store()
            except Exception as error:
                self.failed(index, error)
                self.catalogue.delete(index)
                return
        self._measure(index, sessions, by_growth)

    def _measure(self, index: int, sessions: bytes, by_growth: bool) -> None:
        """Read the new snapshot back to measure its size and checksum, and report it to the core.

        The snapshot is read in the same way as when it is sent to a follower.
        """
        try:
            size_bytes, checksum = self.catalogue.measure(index)
            check_not_empty(self._app, size_bytes, is_requested=not by_growth)
        except Exception as error:
            self.failed(index, error, by_growth=by_growth)
            self.catalogue.delete(index)
            return
        self.catalogue.made(index)
        self._report(SnapshotCreated(index=index, size_bytes=size_bytes, checksum=checksum, sessions=sessions))

    def _fold(self, work: FoldWork) -> None:
        index = work.snapshot_index
        self._assign_index(index, work.waiting)
        if self._exists_already(index):
            return
        newest = self.newest
        try:
            self.store_fold(index)
        except Exception as error:
            self.catalogue.delete(index)
            if isinstance(error, NotImplementedError) and not work.may_copy:
                self._cannot_fold = True
                self.fold()
            elif self.catalogue.is_fetch_pending or self.newest_index > (newest.index if newest is not None else 0):
                log.info("the fold up to %d was superseded by a fetched snapshot", index)
                self._answer_waiters(index, discarded=True)
            else:
                self.failed(index, error, by_growth=work.by_growth)
        else:
            self._measure(index, work.sessions, work.by_growth)

    def store_fold(self, index: int) -> None:
        """Let the app fold the stored entries up to the index. Blocks, and raises the errors of the app."""
        with contextlib.ExitStack() as stack:
            fold_log(self._app, self._storage, self.catalogue.newest_checked(stack, index), index)

    def _exists_already(self, index: int) -> bool:
        """Whether a snapshot of index is recorded or about to be, so that none has to be made.

        The bytes of such a snapshot must not be overwritten. Callers that wait for it are answered once it is recorded.
        """
        is_recorded, is_about_to_be = self.catalogue.is_recorded_or_pending(index)
        if is_recorded:
            self._answer_waiters(index)
        return is_recorded or is_about_to_be

    def _assign_index(self, index: int, waiting: Sequence[Waiter]) -> None:
        """Register the callers under the index of their snapshot, now that the index is known."""
        if not waiting:
            self._has_background_request = False
            return
        with self._guard:
            self._asking = [waiter for waiter in self._asking if waiter not in waiting]
            self._wanted.setdefault(index, []).extend(waiting)


class PeriodicFold:
    """Starts a snapshot at regular intervals, if Config.compaction_interval_seconds is set.

    fold: a function that starts the snapshot without blocking.
    now_seconds: the present time. All methods must get their times from the same clock.
    """

    def __init__(self, interval_seconds: float, fold: Callable[[], None], now_seconds: float) -> None:
        self._interval_seconds = interval_seconds
        self._fold = fold
        self._folded_at = now_seconds
        self._changed = Event()

    def tune(self, interval_seconds: float) -> None:
        """Change the interval; 0 for no periodic snapshots. Hub only."""
        self._interval_seconds = interval_seconds
        self._changed.set()

    def run(self) -> None:
        while True:
            self._changed.wait(self.seconds_left(monotonic()))
            self._changed.clear()
            self.look(monotonic())

    def seconds_left(self, now_seconds: float) -> float | None:
        """Seconds until the next snapshot is due; None if there are no periodic ones."""
        if not self._interval_seconds:
            return None
        return max(self._folded_at + self._interval_seconds - now_seconds, 0.0)

    def look(self, now_seconds: float) -> None:
        """Start a snapshot if one is due."""
        if self.seconds_left(now_seconds) == 0.0:
            self._folded_at = now_seconds
            self._fold()
