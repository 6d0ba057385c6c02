"""Applier: feeds committed entries to the app and answers the writes that wait for them."""

from __future__ import annotations

import contextlib
import logging
from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import length_hint
from typing import Any, NamedTuple

import gevent
import tenacity

from geraft.app import DiskRaftApp, MakeSnapshot, RaftApp, overrides_time_passed
from geraft.common.logs import Logger
from geraft.core.entries import COMMAND_KINDS, EntryBatch, EntryId, EntryKind, EntryTime, StateCheck, StateHash
from geraft.core.snapshots import Snapshot
from geraft.errors import AnswerLost, ClassEdited, GeraftError, OutcomeUnknown, Refused, StorageCorrupt
from geraft.replicated.app_extras import extras_of
from geraft.replicated.applied_time import due_in_us
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.costly_commands import CostlyCommand
from geraft.runtime.applying.app_disk import AppDisk
from geraft.runtime.applying.costly_entries import ClusterView, CostlyEntries
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.log_io import read_log
from geraft.runtime.loop.callers import Proposal, answer_calls
from geraft.runtime.reads.recent_entries import RecentEntries
from geraft.runtime.snapshots.snapshot_fetch import FetchCancelled, SnapshotFetch
from geraft.storage.base import RaftStorage, StoredState
from geraft.storage.outcome_record import OutcomeRecord
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.pool import ThreadPool
from geraft.threads.queues import CooperativeQueue
from geraft.threads.signal_handlers import raised_by_signal_handler
from geraft.threads.waiters import fail
from geraft.threads.worker import WorkerThread
from geraft.watches.topics import NotifiedBatch, current_batch

log = Logger(__name__)


class ApplyWork(NamedTuple):
    """Work item: apply the entries [first_index, last_index].

    batches: the newest entries of this range. The earlier entries must be read from the store.
    proposals: the writes in this range whose callers wait for an answer.
    """

    first_index: int
    last_index: int
    batches: Sequence[EntryBatch]
    proposals: list[Proposal]


class InstallWork(NamedTuple):
    """Work item: install the snapshot in the app.

    proposals: the writes that the snapshot includes and whose callers wait for an answer.
    """

    snapshot: Snapshot
    proposals: list[Proposal]


class FetchWork(NamedTuple):
    """Pass a snapshot to the app's save_snapshot while it is being received from the leader."""

    fetch: SnapshotFetch


class AppliedStateRequest(NamedTuple):
    """Call `answer` with the index of the last applied entry and the encoded ClusterState after it."""

    answer: Callable[[int, bytes], None]


class ApplierEvents:
    """Callbacks through which the applier reports its progress. They run on its thread, and must not block for long.

    This base class does nothing, and is used when an app is replayed without a node. A node uses NodeApplierEvents.
    """

    quarantines = False
    """Whether the applier is to stop at a state that differs from the majority's, and call state_diverged."""

    def applied(self, index: int) -> None:
        """The app has applied the log up to index."""

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        """The app has raised an exception, and will be called again."""

    def deadline_changed(self, time: EntryTime, due_us: int) -> None:
        """The app's next deadline has changed.

        due_us: the elapsed_us at which time_passed must be called; 0 for never. time: the present log time.
        """

    def wants_topics(self) -> bool:
        """Whether topics_notified is to be called for the next entries."""
        return False

    def topics_notified(self, batch: NotifiedBatch) -> None:
        """The app has notified topics."""

    def state_hashed(self, made: StateHash) -> None:
        """A hash of the state was computed."""

    def state_diverged(self, index: int, sound_index: int, error: str) -> None:
        """The state after index differs from the majority's. sound_index: the index of the last check that matched."""

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        """The fetch has ended. snapshot: the snapshot that the app has stored; None if the fetch failed."""

    def installed(self, snapshot: Snapshot) -> None:
        """The snapshot is the app's state now."""


class SnapshotMaker:
    """The methods of SnapshotManager that the applier calls, on its thread.

    This class makes no snapshots, for an app that is replayed without a node.
    """

    def log_grew(self, size_bytes: int) -> None:
        """The app is about to apply a batch of this size."""

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        """The app has copied its state.

        store: a function that makes the copy durable, to be called on another thread; None if the copy is durable
        already.
        """

    def failed(self, index: int, error: Exception) -> None:
        """The app could not copy its state."""

    def fold(self) -> None:
        """The app asks for a snapshot that is made from an older snapshot and the commands since (a fold)."""

    def on_fetch_started(self, index: int) -> None:
        """The app is about to store a snapshot of the leader."""

    def discard(self, index: int, *, fetched: bool) -> None:
        """The fetched snapshot will not be used, so the part that the app has stored can be deleted."""

    def run_in_background(self, run: Callable[[], None]) -> None:
        """Run something slow on another thread, while the applier goes on."""
        run()


LOAD_BYTES = 4 * 1024 * 1024
"""Bytes read from the store at a time, while the app catches up."""

REST_SECONDS = 0.025
"""Length of the applier's pause after the last queued entry, if nothing waits for the app.

Entries that are committed during the pause do not wake the thread, and are applied together afterwards. This saves
time, because waking the thread costs several times as much as applying one entry.

Under a stream of writes, the pause delays a follower's stale reads, its watches with stale reads, and its signal
`applied`. The applier does not pause while a read needs an entry, a call waits for an index, a feed is read, the node
campaigns, or more than RESTING_ENTRIES_MAX entries wait.
"""

UNWRITTEN_ITEMS_MAX = 8
"""Number of work items after which the app makes its postponed writes, although further items wait."""

APP_ERRORS = (Exception, gevent.Timeout, gevent.GreenletExit)
"""Errors after which the same entry is retried. gevent.Timeout and GreenletExit are not subclasses of Exception."""

INITIAL_LEVEL = 1
"""The feature level whose rules an app follows until its feature_level_raised() is called. Level 0 has the same
rules."""

REFUSAL_CHARACTERS_MAX = 2000
"""Maximum length of the message with which an app refuses a command. Sessions store the message, and it is sent over
the network."""


def _refusal(raised: Refused) -> tuple[Refused, MakeSnapshot]:
    """Convert the app's exception to a plain Refused, so that every node stores and returns the same refusal."""
    message = str(raised)[:REFUSAL_CHARACTERS_MAX].encode(errors="replace").decode()
    return Refused(message), MakeSnapshot.NONE


class _Stopped(Exception):
    """Raised to end the retries of a failing call to the app, because the node stops."""


class _LogReplaced(Exception):
    """Raised if a fetched snapshot has replaced the log entries from `index` on. That snapshot is installed next.

    This can happen while the applier waits for the verdict about a costly command.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index


class _Diverged(Exception):
    """Raised if the app's state differs from the majority's, so that no further entry may be applied.

    index: the index of the last applied entry.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index


class StateHashReady(NamedTuple):
    """A state hash that was computed in the background.

    state: the value of the counter StateHashChecker.states when the computation began. If the counter has changed
    since, the app's state was replaced and the hash is outdated.
    """

    made: StateHash
    state: int


class Applier(WorkerThread):
    """The only thread that changes the replicated state: the app's state and the ClusterState.

    If process_write raises, the applier retries it with growing pauses, while the rest of the node keeps running. Until
    connect() is called, the applier reports nothing and makes no snapshots, which is what a replay without a node
    needs.

    apply_error: the last error of a call that is being retried; "" if there is none.
    state_error: why the state is in quarantine; "" if it is not.
    label: the node's name in log messages.
    """

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        *,
        retry_seconds: float,
        retry_max_seconds: float,
        on_crash: Callable[[BaseException], None],
        pool: ThreadPool | None = None,
        label: str = "",
    ) -> None:
        super().__init__("geraft applier", on_crash, pool)
        self._label = label
        self._events = ApplierEvents()
        self._snapshots = SnapshotMaker()
        self._applied_index = 0
        self.applied_bytes = 0
        """Total size of the batches that were passed to the app since the start."""
        self._app = app
        self._storage = storage
        self.hash_checker = StateHashChecker(
            app,
            lambda run: self._snapshots.run_in_background(run),
            lambda made, state: self.queue.put(StateHashReady(made, state)),
        )
        self._wants_time = overrides_time_passed(app)
        self._due_us = 0  # as last reported
        self._time_came_last = False  # whether the app has got no command since the last time_passed
        self._deadline_error = ""
        self.retry_seconds = retry_seconds
        self.retry_max_seconds = retry_max_seconds
        self._under_way: tuple[int, Iterator[bytes]] = 0, iter(())
        self._at_work = False
        self._some_failed = False  # whether a reply of the current work is an error
        self._giving_up = False
        self._dropping = False
        self._awaits_snapshot = False  # from _LogReplaced until the installation
        self._stuck_index = 0  # the command that was being retried when the node stopped
        self._disk = AppDisk(app, label) if isinstance(app, DiskRaftApp) else None
        self._batches: tuple[EntryBatch | None, EntryBatch | None] = None, None
        """The current batch and the one before it; only for an app with its own disk."""
        self._restore_cluster_state(b"")
        self._extras = extras_of(app)
        user_class = self._extras.user_class
        self._user_class = user_class if user_class is not None and user_class.has_user_code else None
        self.outcome_record: OutcomeRecord | None = None
        """The record for the outcomes of a user's class; None if there is no such class, or no directory."""
        self.on_outcomes: Callable[[], None] = lambda: None
        """A callback that is called after the user's class has applied entries."""
        self._copy_requested = False  # to be made after the next commit to the app's own disk
        self.recent = RecentEntries()
        self.disk: DiskReserve | None = None
        self._interrupt = CooperativeQueue()
        self._may_rest = False
        self._is_resting = False
        self._rest_ended: SimpleQueue[None] | CooperativeQueue = SimpleQueue()
        self.apply_error = ""
        self.state_error = ""
        self._fetch_error = ""  # of the last failed fetch
        self._postponed: deque[Any] = deque()  # items that were taken from the queue before their turn
        self._write_behind: Callable[[], None] | None = None
        self._unwritten_count = 0
        self._costly = CostlyEntries(storage, self._pause_for_verdict)
        self._extras.use_leader_first(self._costly)

    def connect(self, events: ApplierEvents, snapshots: SnapshotMaker, cluster: ClusterView | None = None) -> None:
        """Set the components that could only be created after this applier. Call this before the first entry is
        applied.

        cluster: the access to the cluster that is needed for verdicts about costly commands; None for a replay.
        """
        self._events = events
        self._snapshots = snapshots
        self._costly.cluster = cluster
        if cluster is not None and self._extras.databases is not None:
            self._write_behind = self._extras.databases._geraft_write_behind(cluster.has_peers)

    @property
    def position(self) -> int:
        """Index of the entry that the app is applying or has applied last; 0 before the first entry. Any thread.

        The index is computed from the number of commands left in the batch, so that no counter is updated per entry.
        """
        last_index, commands = self._under_way
        return last_index - length_hint(commands)

    @property
    def way_out(self) -> str:
        """Advice for an operator in case all nodes hang at this entry; "" if the app has none. Any thread."""
        return self._extras.way_out()

    @property
    def done_index(self) -> int:
        """Index of the last entry that the app has applied. Any thread.

        Unlike applied_index, it also advances in the middle of a work item.
        """
        return self.position - self._at_work

    @property
    def applied_index(self) -> int:
        """Index of the last entry of the last completed work item. Any thread.

        It is updated before the callers of these entries are answered.
        """
        return self._applied_index

    @property
    def last_whole_index(self) -> int:
        """Index of the last entry that both the app's state and the ClusterState include.

        It is 0 if that entry is unknown, or if the state is wrong. Read it on the applier's thread, between two work
        items.
        """
        if self.state_error or self._awaits_snapshot:
            return 0
        return max(self._stuck_index - 1, 0) if self._dropping else self._applied_index

    @property
    def cluster_state(self) -> ClusterState:
        """The ClusterState after the last applied entry. Other threads may use only its members marked "any thread"."""
        return self._cluster_state

    @property
    def feed_indexes(self) -> list[int]:
        """The saved positions of the consumers of feeds. On the applier's thread."""
        return [mark.index for mark in self._cluster_state.feeds.records]

    def start(
        self, threads: ThreadBackend = NATIVE_THREADS, queue: SimpleQueue[Any] | CooperativeQueue | None = None
    ) -> None:
        self._rest_ended = threads.queue()
        super().start(threads, queue)

    def allow_rest(self, is_allowed: bool) -> None:
        """Set whether the applier may pause for up to REST_SECONDS before it applies committed entries. Any thread.

        Passing False also ends a running pause at once.
        """
        self._may_rest = is_allowed
        if not is_allowed and self._is_resting:
            self._is_resting = False
            self._rest_ended.put(None)

    def before_wait(self) -> None:
        if self._may_rest:
            self._is_resting = True  # before the checks: from here on allow_rest ends the rest
            if self._may_rest and not self._giving_up and not self.recent.wanted:
                with contextlib.suppress(Empty):
                    self._rest_ended.get(timeout=REST_SECONDS)
            self._is_resting = False

    def give_up_retries(self) -> None:
        """Stop retrying, as the node ends. The failed entry and all later ones stay in the log. Any thread."""
        self._giving_up = True
        self._interrupt.put(None)
        self.allow_rest(False)

    def end_soon(self, last: Callable[[], object] | None = None) -> None:
        self.give_up_retries()
        super().end_soon(last)

    def drop_queue(self) -> None:
        """Fail all waiting calls, because this node applies no further entries. Any thread."""
        self._dropping = True
        with contextlib.suppress(IndexError):  # the deque is empty
            while True:
                self.drop(self._postponed.popleft())
        super().drop_queue()

    def _take(self, item: Any) -> bool:
        was_last = super()._take(item)
        while self._postponed and not was_last:
            was_last = super()._take(self._postponed.popleft())
        self._unwritten_count += 1
        self._write_files()
        return was_last

    def _write_files(self) -> None:
        """Let the app make its postponed writes, unless further entries may soon be written together with them."""
        if self._write_behind is not None and (self.queue.empty() or self._unwritten_count >= UNWRITTEN_ITEMS_MAX):
            self._unwritten_count = 0
            try:
                self._retry_until_done("writing the files", self._write_behind, self._applied_index)
            except _Stopped:
                self._write_behind, self._dropping = None, True

    def after_end(self) -> None:
        self.drop_queue()
        self.recent.wake()
        if self._disk is not None:
            self._disk.close()
        if self.outcome_record is not None:
            self.outcome_record.close()
        if self._extras.databases is not None:
            self._extras.databases._geraft_close_files()

    def resume_from_app_disk(self, state: StoredState) -> bool:
        """Resume from the state on the app's own disk. Return False if there is no state that fits this log.

        Call this on the applier's thread before any work. Raises the same errors as AppDisk.open().

        state: the state of the log store.
        """
        found = self._disk.open(state) if self._disk is not None else None
        if found is None:
            return False
        self._applied_index = found.last_entry.index
        self._under_way = self._applied_index, iter(())
        self._restore_cluster_state(found.sessions)
        self._notify_feature_level()
        return True

    def resume_from_snapshot(self, snapshot: Snapshot | None) -> None:
        """Continue after the snapshot, which the app has installed. On the applier's thread."""
        if snapshot is not None:
            self._applied_index = snapshot.index
            self._under_way = snapshot.index, iter(())
            self._restore_cluster_state(snapshot.sessions)
            self._notify_feature_level()
            if self._disk is not None:
                self._disk.commit(snapshot.last_entry, self._cluster_state)

    def _encoded_cluster_state(self) -> bytes:
        """Return the encoded ClusterState after the last applied entry."""
        return self._cluster_state.encode()

    def _restore_cluster_state(self, encoded: bytes) -> None:
        """Replace the ClusterState with an encoded one, from a snapshot or from the app's disk."""
        self._cluster_state = ClusterState.decode(encoded)
        self._time_came_last = False
        if self._disk is not None:
            self._cluster_state.track_changes()

    def _notify_feature_level(self) -> None:
        """Call the app's feature_level_raised with the level that applies to the next entries."""
        if self._cluster_state.feature_level > INITIAL_LEVEL:
            self._app.feature_level_raised(self._cluster_state.feature_level)

    @property
    def time(self) -> EntryTime:
        """Log time of the last applied entry."""
        return self._cluster_state.time.entry

    def drop(self, item: Any) -> None:
        if not isinstance(item, ApplyWork | InstallWork):
            return
        waiting = [call for proposal in item.proposals for call in proposal.waiting_for_app]
        error = "the write is committed, but this node stops before its app applies it: it will after a restart"
        if self.state_error or self._awaits_snapshot:
            error = "the write is committed, but this node can't tell its result"
        fail(waiting, OutcomeUnknown(error + (f" ({self.apply_error})" if self.apply_error else "")))

    def work(self, item: Any) -> bool:
        if self._dropping or ((self.state_error or self._awaits_snapshot) and isinstance(item, ApplyWork)):
            self.drop(item)
            return False
        if not isinstance(item, ApplyWork):
            self._do_snapshot_work(item)
            return False
        work = item
        replies: list[Any] | None = [] if work.proposals else None
        self._some_failed = False
        self._at_work = True
        apply = self._apply_and_record if self.recent.wanted else self._apply
        notified = NotifiedBatch(work.last_index) if self._events.wants_topics() else None
        current_batch.set(notified)
        try:
            if self._user_class is not None:
                self._user_class.begin_batch()
            index = work.first_index
            in_memory_from = work.batches[0].first_index if work.batches else work.last_index + 1
            while index < in_memory_from:
                for batch in self._load(index, in_memory_from - 1):
                    apply(batch, replies)
                    index = batch.last_index + 1
                if index < in_memory_from:
                    self._complete(batch)
                    self._events.applied(index - 1)
                    if self._user_class is not None:
                        self._user_class.begin_batch()
            for batch in work.batches:
                apply(batch, replies)
            self._complete(batch)
        except _Stopped:
            self._dropping = True  # entries are applied in order, so none may follow
            self.drop(work)
            return False
        except _LogReplaced as replaced:
            self._at_work, self._awaits_snapshot, self._applied_index = False, True, replaced.index - 1
            self.drop(work)
            return False
        except _Diverged as diverged:
            self._at_work = False
            self._quarantine(diverged.index)
            self.drop(work)
            return False
        except BaseException:
            self.drop(work)
            raise
        finally:
            current_batch.set(None)
        self._at_work = False
        self._applied_index = work.last_index  # before the answers: a caller may read in its own thread at once
        if replies is not None:
            for proposal in work.proposals:
                answer_calls(proposal, replies, work.first_index, some_failed=self._some_failed)
        else:
            self._write_files()  # on a follower, it is reads that wait for these entries
        if self._user_class is not None:
            self.on_outcomes()
        if self._wants_time:
            self._update_deadline()
        self._events.applied(work.last_index)
        if notified is not None and notified.keys:
            self._events.topics_notified(notified)
        if self.recent.has_waiters:
            self.recent.wake()
        return False

    def _complete(self, batch: EntryBatch) -> None:
        """Store what the entries up to the end of the batch have produced, before anyone is answered."""
        if self._disk is not None:
            self._commit(batch.last_entry)
        if self._user_class is not None:
            outcomes, has_failure = self._user_class.end_batch(batch.last_index)
            if outcomes and self.outcome_record is not None:
                append = partial(self.outcome_record.append, batch.last_entry, outcomes, is_durable=has_failure)
                self._retry_until_done("recording the outcome", append, batch.last_index)

    def _do_snapshot_work(self, item: Any) -> None:
        match item:
            case AppliedStateRequest(answer=answer):
                answer(self._applied_index, self._encoded_cluster_state())
            case InstallWork():
                self._install(item)
            case FetchWork(fetch=fetch):
                self._save_fetched(fetch)
            case StateHashReady(made=made, state=state):
                if state == self.hash_checker.states and not self.state_error and self._take_hash(made):
                    self._quarantine(self._applied_index)
            case _:
                super().work(item)

    def _install(self, work: InstallWork) -> None:
        snapshot = work.snapshot
        waiting = [call for proposal in work.proposals for call in proposal.waiting_for_app]
        fail(waiting, OutcomeUnknown("the write is committed; this node got it in a snapshot, without the app's reply"))
        self._app.install_snapshot(snapshot.index)
        self._awaits_snapshot = False
        self.recent.forget()
        self._restore_cluster_state(snapshot.sessions)
        self._notify_feature_level()
        self.hash_checker.reset()
        if self.state_error:
            log.warning("%s: the state was replaced by that of another node", self._label)
            self.state_error = self.apply_error = ""
        if self._disk is not None:
            try:
                self._commit(snapshot.last_entry)
            except _Stopped:
                self._dropping = True  # the next start installs the snapshot again
                return
        self._applied_index = snapshot.index
        self._under_way = snapshot.index, iter(())
        log.info("%s: installed snapshot %d.%d, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._due_us = -1  # report the deadline in any case: the log time has changed with the snapshot
        self._update_deadline()
        self._events.applied(snapshot.index)
        self._events.installed(snapshot)
        self.recent.wake()

    def _save_fetched(self, fetch: SnapshotFetch) -> Snapshot | None:
        """Store a snapshot while it arrives. Return the snapshot, or None if the fetch failed.

        This blocks the applier, which has nothing to apply until the snapshot is complete.
        """
        self._snapshots.on_fetch_started(fetch.last_entry.index)
        try:
            snapshot = fetch.save(self._app.save_snapshot)
        except Exception as error:
            self._snapshots.discard(fetch.last_entry.index, fetched=True)
            if isinstance(error, FetchCancelled):
                log.info("%s: fetching snapshot %d.%d was cancelled", self._label, *fetch.last_entry)
                return None
            fetch.cancel()
            fetch.error = str(error)
            level = logging.INFO if fetch.error == self._fetch_error else logging.WARNING  # retries repeat the error
            self._fetch_error = fetch.error
            message = "%s: snapshot %d.%d could not be fetched from %s: %s"
            log.log(level, message, self._label, *fetch.last_entry, fetch.leader, error)
            with contextlib.suppress(_Stopped):
                self._pause(self.retry_seconds)
            self._events.fetched(fetch, None)
            return None
        self._events.fetched(fetch, snapshot)
        return snapshot

    def _load(self, first_index: int, last_index: int) -> list[EntryBatch]:
        batches = read_log(self._storage, first_index, last_index, LOAD_BYTES)
        if not batches and self._costly.snapshot_index >= last_index:
            raise _LogReplaced(first_index)
        if not batches:
            raise StorageCorrupt(f"the log store no longer has the committed entry {first_index}")
        return batches

    def _apply_and_record(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Apply the batch and keep it with its results, for feeds that read near the end of the log."""
        outcomes: list[Any] = []
        self._apply(batch, outcomes)
        self.recent.add(batch, outcomes)
        if replies is not None:
            replies += outcomes

    def _apply(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        size_bytes = batch.size_bytes
        self.applied_bytes += size_bytes
        self._snapshots.log_grew(size_bytes)
        if self._disk is not None:
            self._batches = batch, self._batches[0]
        if self._cluster_state.time.advance_to(batch.time, self._cluster_state.feature_level) and self._wants_time:
            self._notify_time_passed(batch.first_index)
        self._time_came_last = batch.kind not in COMMAND_KINDS
        if batch.kind is EntryKind.SESSION:
            self._apply_sessions(batch, replies)
            return
        if batch.kind is EntryKind.LEVEL:
            self._raise_level(batch, replies)
            return
        if batch.kind is not EntryKind.COMMAND:
            if batch.check is not None:
                self._check_state(batch.check, batch.last_entry)
            self._under_way = batch.last_index, iter(())
            if replies is not None:
                replies.extend(batch.commands)
            return
        process = self._yield_timer.yielding(self._process)
        index = batch.first_index
        commands = iter(batch.commands)
        self._under_way = batch.last_index, commands
        for command in commands:
            reply, snapshot_request = process(command, index)
            if snapshot_request is not MakeSnapshot.NONE:
                self._snapshot_request(snapshot_request, index)
            if replies is not None:
                replies.append(reply)
            index += 1

    def _raise_level(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Apply a LEVEL entry, so that the following entries are applied by the rules of a higher feature level."""
        for index, command in enumerate(batch.commands, batch.first_index):
            self._commit_preceding(index)  # an app with its own disk may have to open it again for the new rules
            if self._cluster_state.raise_level(command):
                with contextlib.suppress(Refused):  # a refusal changes nothing, on any node
                    self._retry_until_done("feature_level_raised", self._notify_feature_level, index)
                level = self._cluster_state.feature_level
                log.info("%s: the cluster has feature level %d from entry %d on", self._label, level, index)
        self._under_way = batch.last_index, iter(())
        if replies is not None:
            replies.extend([b""] * len(batch.commands))

    def _check_state(self, check: StateCheck, entry: EntryId) -> None:
        """Compare the state with the majority's hash, and compute the next hash. Raises _Diverged."""
        if self.hash_checker.is_wrong(self._cluster_state, check.agreed) and self._events.quarantines:
            raise _Diverged(entry.index - 1)
        if check.full and self._disk is not None:
            self._commit(entry)  # a hash in the background must see no open transaction
        made = self.hash_checker.make(entry.index, check.full)
        if made is not None:
            self._take_hash(made)

    def _take_hash(self, made: StateHash) -> bool:
        """Record a hash of this node's state; True if it proves that the state is wrong."""
        wrong = self.hash_checker.take(self._cluster_state, made)
        self._events.state_hashed(made)
        return wrong and self._events.quarantines

    def _quarantine(self, index: int) -> None:
        """Stop applying entries and answering from a state that differs from the majority's."""
        self._applied_index = index
        self._under_way = index, iter(())
        self.state_error = self.apply_error = (
            f"the state of this node differs from the majority's, as found at entry {index + 1}: the node answers no"
            " reads from it, gives no snapshots, and leads only to hand over its log. To replace its state by another"
            " node's, run `geraft snapshot` with its address"
        )
        log.error("%s: %s", self._label, self.state_error)
        self._events.state_diverged(index, self.hash_checker.sound_index, self.state_error)

    def _apply_sessions(self, batch: EntryBatch, replies: list[Any] | None) -> None:
        """Apply a batch of session commands. Each write is passed to the app only once."""
        snapshot_request = MakeSnapshot.NONE
        process = self._yield_timer.yielding(self._process)

        def write(command: bytes, index: int) -> bytes | GeraftError:
            nonlocal snapshot_request
            reply, snapshot_request = process(command, index)
            return reply

        commands = iter(batch.commands)
        self._under_way = batch.last_index, commands
        for index, command in enumerate(commands, batch.first_index):
            outcome = self._cluster_state.apply(index, command, write)
            if snapshot_request is not MakeSnapshot.NONE:  # only now does the table have the answer, for the snapshot
                self._snapshot_request(snapshot_request, index)
                snapshot_request = MakeSnapshot.NONE
            if replies is not None:
                replies.append(outcome)

    def _process(self, command: bytes, index: int) -> tuple[bytes | GeraftError, MakeSnapshot]:
        """Pass a command to the app's process_write. Retry only after exceptions that process_write itself raises.

        Returns the app's reply, or the error that the caller gets instead. In both cases the entry counts as applied.
        """
        if self.disk is not None and self.disk.is_low:
            self.disk.note_command(command)
        try:
            answer: Any = self._app.process_write(command, index)
        except Refused as refused:
            answer = _refusal(refused)
        except APP_ERRORS as error:
            if not _may_retry(error):
                raise
            answer = self._process_again(command, index, error)
        if type(answer) is tuple and len(answer) == 2 and isinstance(answer[1], MakeSnapshot):
            reply = answer[0]
            if type(reply) is bytes:
                return answer
            self._some_failed = True
            if isinstance(reply, Refused):
                return answer
            if isinstance(reply, bytes | bytearray | memoryview):
                return bytes(reply), answer[1]
            given = type(reply).__name__
        else:
            self._some_failed = True
            given = repr(answer)[:100]
        message = f"entry {index} is applied, but its answer is lost: process_write must give bytes, not {given}"
        return AnswerLost(message), MakeSnapshot.NONE

    def _process_again(self, command: bytes, index: int, error: BaseException) -> Any:
        """Handle a command for which process_write has raised an exception.

        If the exception is CostlyCommand, the command is applied or refused according to the leader's verdict in the
        log. After any other exception, the command is retried.
        """
        self._commit_preceding(index)

        def process() -> Any:
            try:
                return self._app.process_write(command, index)
            except CostlyCommand as costly:
                return self._apply_costly(costly, command, index)

        if isinstance(error, CostlyCommand):
            try:
                return self._apply_costly(error, command, index)
            except Refused as refused:
                return _refusal(refused)
            except APP_ERRORS as other:
                if not _may_retry(other):
                    raise
                error = other
        try:
            return self._retry("process_write", process, index, error)
        except _Stopped:
            self._stuck_index = index
            raise

    def _apply_costly(self, costly: CostlyCommand, command: bytes, index: int) -> Any:
        answer = self._costly.apply(costly, index, lambda: self._app.process_write(command, index))
        if self._costly.is_refused(index):
            self._cluster_state.refuse(index)
        return answer

    def _pause_for_verdict(self, seconds: float) -> Snapshot | None:
        """Sleep while the verdict about a costly command is pending. Return a snapshot if one was fetched meanwhile.

        A queued fetch of a snapshot is carried out during the pause. All other queued work items wait.
        """
        self._pause(seconds)
        while (item := self.take_more()) is not None:
            if isinstance(item, FetchWork):
                return self._save_fetched(item.fetch)
            self._postponed.append(item)
        return None

    def _commit_preceding(self, index: int) -> None:
        """Commit all entries before index to the app's own disk, before the failed entry at index is retried.

        The commit frees memory that the failed entry may need.
        """
        batch, before = self._batches
        if self._disk is None or batch is None:
            return
        if index > batch.first_index:
            last_entry = EntryId(batch.term, index - 1)
        elif before is not None and before.last_index == index - 1:
            last_entry = before.last_entry
        else:
            return
        self._retry_until_done("commit", self._disk.prepare_commit(last_entry, self._cluster_state), last_entry.index)
        self._cluster_state.track_changes()  # the retried entry will change the table again

    def _notify_time_passed(self, index: int) -> None:
        """Call the app's time_passed() before the batch that begins at index, so that the app can handle its due
        deadlines."""
        time = self._cluster_state.time.log_time
        try:
            self._retry_until_done("time_passed", lambda: self._app.time_passed(time, index), index)
        except Refused:
            pass  # a refusal changes nothing, on any node

    def _commit(self, last_entry: EntryId) -> None:
        """Commit the app's state up to last_entry to its own disk, atomically. Raises _Stopped."""
        assert self._disk is not None
        write = self._disk.prepare_commit(last_entry, self._cluster_state)
        self._retry_until_done("commit", write, last_entry.index)
        if self._copy_requested:
            self._copy_requested = False
            self._copy(last_entry.index)

    def _retry_until_done(self, called: str, call: Callable[[], None], index: int) -> None:
        """Call the app, and retry while it raises. Raises Refused and _Stopped."""
        try:
            call()
        except Refused:
            raise
        except APP_ERRORS as error:
            if not _may_retry(error):
                raise
            self._retry(called, call, index, error)

    def _update_deadline(self) -> None:
        """Report when the app wants time_passed to be called next, if that has changed."""
        time = self._cluster_state.time.entry
        try:
            due_us = due_in_us(self._app.next_deadline())
            error = f"next_deadline returns {due_us / 1e6} s, which time_passed has already got" if due_us else ""
        except Exception as raised:
            due_us, error = 0, f"next_deadline raised {raised!r}"
        if due_us > time.elapsed_us:
            error = ""
        elif due_us and not self._time_came_last:  # a command has set a deadline that is due with the next entry
            due_us, error = time.elapsed_us + 1, ""
        else:
            due_us = 0  # otherwise the leader would append time entries without end
        if error and error != self._deadline_error:
            log.error("%s: %s: expiry waits for the next entry", self._label, error)
        self._deadline_error = error
        if due_us != self._due_us:
            self._due_us = due_us
            self._events.deadline_changed(time, due_us)

    def _snapshot_request(self, snapshot_request: MakeSnapshot, index: int) -> None:
        """Start the snapshot that process_write asked for. The entry counts as applied even if this fails."""
        if snapshot_request is not MakeSnapshot.COPY:
            self._snapshots.fold()
        elif self._disk is not None:
            self._copy_requested = True  # a copy holds only what the app has committed
        else:
            self._copy(index)

    def _copy(self, index: int) -> None:
        try:
            store = self._app.copy_snapshot(index)
        except Exception as error:
            self._snapshots.failed(index, error)
        else:
            self._snapshots.copied(index, self._encoded_cluster_state(), store)

    def _retry(self, called: str, call: Callable[[], Any], index: int, error: BaseException) -> Any:
        """Retry the call with growing pauses until it succeeds. To skip the entry would make the replicas diverge."""
        attempt = 1
        self._note_failure(called, index, attempt, error)

        def note(state: tenacity.RetryCallState) -> None:
            outcome = state.outcome
            again = outcome.exception() if outcome is not None else None
            if again is not None:
                self._note_failure(called, index, state.attempt_number + 1, again)

        def call_again() -> Any:
            if self._giving_up:
                raise _Stopped
            try:
                return call()
            except Refused as refused:
                return _refusal(refused)

        self._pause(self.retry_seconds)
        retrying = tenacity.Retrying(
            wait=self._wait,
            retry=tenacity.retry_if_exception(_may_retry),
            sleep=self._pause,
            after=note,
            reraise=True,
        )
        result = retrying(call_again)
        log.warning("%s: entry %d is applied after retries", self._label, index)
        self.apply_error = ""
        return result

    def _wait(self, state: tenacity.RetryCallState) -> float:
        # The pause before tenacity's first attempt was the first one, so the multiplier starts with the second. No
        # jitter: a single node calls a single app.
        wait = tenacity.wait_exponential(multiplier=2 * self.retry_seconds, max=self.retry_max_seconds)
        return float(wait(state))

    def _note_failure(self, called: str, index: int, attempt: int, error: BaseException) -> None:
        self.apply_error = f"{called} of entry {index} raised {error!r} (attempt {attempt})"
        message = "%s: %s; the node keeps running and tries again"
        if attempt == 1 and called == "process_write":
            message += ". If the command itself is invalid, process_write must raise geraft.Refused"
        log.error(message, self._label, self.apply_error, exc_info=error if attempt == 1 else None)
        self._events.apply_failed(index, attempt, error)

    def _pause(self, seconds: float) -> None:
        if self._giving_up:
            raise _Stopped
        try:
            self._interrupt.get(timeout=seconds)
        except Empty:
            return
        raise _Stopped


def _may_retry(error: BaseException) -> bool:
    """Whether the exception means that the app has changed nothing and may be called again.

    After an exception from a signal handler, the app may have changed its state, so a retry might apply an entry twice.
    """
    is_final = isinstance(error, _Stopped | ClassEdited)
    return isinstance(error, APP_ERRORS) and not is_final and not raised_by_signal_handler(error)
