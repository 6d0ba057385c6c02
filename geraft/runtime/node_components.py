"""Creates the components of a node and connects them. Clock, threads and transport are passed in.

The simulator builds its servers with the same class, so it tests the code that runs in production.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial

from geraft import signals
from geraft.app import RaftApp, overrides_state_hash
from geraft.core import compaction
from geraft.core.effects import Role
from geraft.core.entries import NO_TIME, EntryTime, StateHash
from geraft.core.events import (
    AppStateDiverged,
    DeadlineUpdated,
    EntriesLoaded,
    LogRetentionChanged,
    Persisted,
    ReplaceDivergedState,
    SnapshotCreated,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotFetchFailed,
    StateHashed,
)
from geraft.core.founding import Wait
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot
from geraft.replicated.user_class import user_class_app
from geraft.runtime.applier import AppliedStateRequest, Applier, SnapshotEvents
from geraft.runtime.costly_entries import ClusterView
from geraft.runtime.feeds import AppliedLog, FeedLogRetention
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.runtime.log_io import ForgetSnapshot, LogReader, LogWriter
from geraft.runtime.measurements import Timings, TraceSpans
from geraft.runtime.node_loop import NodeLoop
from geraft.runtime.quiescence import Quiescence, QuiescenceTransport
from geraft.runtime.raft_driver import PeerTransport, raft_from, time_of_last_entry
from geraft.runtime.read_workers import ReadWorkers
from geraft.runtime.settings import ComponentSettings
from geraft.runtime.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshot_manager import PeriodicFold, SnapshotManager
from geraft.runtime.watchdog import StallHistory
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.pool import ThreadPool
from geraft.threads.stalls import Stall


class NodeComponents(SnapshotEvents):
    """The components of one node, and the callbacks between them.

    They are created in three steps: the constructor makes those that work on threads; `begin` makes the core, once the
    store is open and the app is restored; `connect` makes the node loop, once there is a transport. Events for the loop
    are dropped unless `listening` is true.

    on_crash: gets the error that ended a component. storage_pool, app_pool: threads for the store's and the app's work;
    without them each component starts its own. wall_clock: Unix time in seconds. label: name of the node in the log.
    """

    applier_kind: type[Applier] = Applier
    readers_kind: type[ReadWorkers] = ReadWorkers
    snapshot_manager_kind: type[SnapshotManager] = SnapshotManager
    raft_kind: type[Raft] = Raft

    identity: Identity
    raft: Raft
    inbox: Inbox
    loop: NodeLoop
    compactor: PeriodicFold

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        settings: ComponentSettings,
        *,
        dispatcher: SignalDispatcher,
        on_crash: Callable[[BaseException], None],
        storage_pool: ThreadPool | None = None,
        app_pool: ThreadPool | None = None,
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time.time,
        label: str = "",
    ) -> None:
        self.app = app
        self.user_class = user_class_app(app)
        self.storage = storage
        self.label = label
        self.listening = False
        self.is_undecided = False
        """Whether the node has an empty log, and has neither founded nor joined a cluster (core/founding.py)."""
        self.entry_wait: Wait | None = None
        """What a node with an empty store and a list of members waits for."""
        self.quiescence: Quiescence | None = None
        self.last_failed_fetch: SnapshotFetch | None = None
        """The last attempt to fetch a leader's snapshot that failed."""
        self._settings = settings
        self.clock = clock
        self._wall_clock = wall_clock
        self._transport: PeerTransport | None = None
        self.is_store_open = False
        self._edited_index = 0
        self._log_time = NO_TIME
        self._reported_index = 0  # last index that the signal `applied` has reported
        self.stalls = StallHistory()
        self.timings: Timings | None = None
        self.began_at = 0  # commit index at the start
        self.dispatcher = dispatcher
        self.snapshot_manager = self.snapshot_manager_kind(
            app,
            storage,
            tell=self.snapshot_changed,
            forget=lambda index: self.log_writer.queue.put(ForgetSnapshot(index)),
            request_applied_state=self.request_applied_state,
            after_writes=lambda then: self.log_writer.queue.put(then),
            failed=self.snapshot_failed,
            renew=self.replace_diverged_state,
            on_crash=on_crash,
            pool=app_pool,
        )
        self.snapshot_manager.tune(settings.compaction_log_bytes)
        self.log_writer = LogWriter(
            storage, self.send, self.persisted, self.tell, self.snapshot_manager.forgotten, on_crash, storage_pool
        )
        self.log_writer.traced = TraceSpans("log_write", partial(dispatcher.send, signals.write_traced))
        self.applier = self.applier_kind(
            app,
            storage,
            retry_seconds=settings.apply_retry_seconds,
            retry_max_seconds=settings.apply_retry_max_seconds,
            applied=self.applied,
            apply_failed=self.apply_failed,
            snapshots=self,
            on_crash=on_crash,
            deadline_changed=self.deadline_changed,
            state_hashed=self.state_hashed,
            state_diverged=self.state_diverged,
            cluster=ClusterView(
                committed_index=lambda: min(self.raft.commit_index, self.raft.durable_index),
                is_leader=lambda: self.raft.role is Role.LEADER,
                propose=self.tell,
                ask_leader=self._ask_leader,
            ),
            pool=app_pool,
            label=label,
        )
        self.feed_retention = FeedLogRetention(self.applier, self.log_retention_changed, settings.feed_log_bytes_max)
        self.applied_log = AppliedLog(
            self.applier,
            storage,
            durable_index=lambda: self.raft.durable_index,
            newest=lambda: self.snapshot_manager.newest,
        )
        self.key_authorizer = KeyAuthorizer(app, lambda: self.applier.sessions.access)
        self.readers = self.readers_kind(app, settings.read_threads, on_crash, app_pool, self.key_authorizer)
        self.log_reader = LogReader(storage, self.loaded, on_crash, storage_pool)

    @property
    def has_user_code(self) -> bool:
        """Whether the app runs commands of a user's class, so that the node makes a snapshot as it stops."""
        return self.user_class is not None and self.user_class._geraft_has_user_code

    # The store and the app, each called on its own thread

    def open_store(self) -> StoredState:
        state = self.storage.open()
        self.is_store_open = True
        self._log_time = time_of_last_entry(self.storage, state)
        return state

    def close_store(self) -> None:
        """Close the store, if this node opened it: otherwise it may belong to another node. On the writer's thread."""
        if self.is_store_open:
            self.is_store_open = False
            self.storage.close()

    def recover_app(self, state: StoredState) -> Snapshot | None:
        """Restore the app from its own disk, or else from the newest readable snapshot.

        Returns the newest snapshot that is not newer than the restored state. Raises ClassEdited.
        """
        if self.applier.resume_from_app_disk(state):
            snapshot = self.snapshot_manager.keep(state)
        else:
            snapshot = self.snapshot_manager.recover(state)
            self.applier.resume_from_snapshot(snapshot)
        self._reported_index = index = self.applier.done_index
        if self.user_class is not None and (directory := self.storage.snapshots_path):
            assert state.identity is not None
            self._edited_index = self.user_class._geraft_check_code(directory, state.identity.store_id, index)
        return snapshot

    # The core and the node loop

    def begin(self, state: StoredState, snapshot: Snapshot | None, inbox: Inbox, rng: random.Random) -> Raft:
        """Create the core from what the store holds. snapshot: the result of recover_app."""
        assert state.identity is not None
        self.identity = identity = state.identity
        self.inbox = inbox
        usable = [each for each in state.snapshots if snapshot is not None and each.index <= snapshot.index]
        core, now = self._settings.core, self.clock()
        log_time = max(self._log_time, self.applier.time)
        self.raft = raft_from(
            identity.node_id,
            identity.store_id,
            state,
            usable,
            core,
            rng,
            now,
            self.raft_kind,
            log_time,
            self.applier.done_index,
        )
        checker = self.applier.hash_checker
        checker.is_newest_check = lambda index: index == self.raft.last_check_index
        self.raft.checks_are_advisory = checker.is_advisory
        self.raft.hashes_state = overrides_state_hash(self.app) or checker.is_advisory
        self.raft.edited_index = self._edited_index
        self.began_at = self.raft.commit_index
        needed = self.feed_retention.begin(identity.store_id, state.last_entry.index)
        if needed is not None:
            compaction.note_retention(self.raft, needed)
        return self.raft

    def connect(
        self,
        transport: PeerTransport,
        *,
        why_no_leader: Callable[[], str],
        readiness_changed: Callable[[str], None] = lambda reason: None,
        why_refused: Callable[[str], str] = lambda peer: "",
    ) -> None:
        """Create the node loop, which sends through the transport. The other arguments are those of NodeLoop."""
        settings = self._settings
        self._transport = transport
        self.loop = NodeLoop(
            self.raft,
            self.inbox,
            transport=transport,
            log_writer=self.log_writer,
            applier=self.applier,
            readers=self.readers,
            snapshot_manager=self.snapshot_manager,
            dispatcher=self.dispatcher,
            log_reader=self.log_reader,
            stalls=self.stalls,
            append_bytes_max=int(settings.core.append_bytes_max),
            session_limits=settings.sessions,
            why_no_leader=why_no_leader,
            apply_stuck_seconds=settings.apply_stuck_seconds,
            readiness_changed=readiness_changed,
            why_refused=why_refused,
            clock=self.clock,
            wall_clock=self._wall_clock,
            label=self.label,
            key_authorizer=self.key_authorizer,
            cluster_level=lambda: self.applier.sessions.feature_level,
            level_allowed=settings.level_allowed,
        )
        self.loop.calls.follower_reads.enabled = settings.followers_read
        self.compactor = PeriodicFold(settings.compaction_interval_seconds, self.periodic_fold_due, self.clock())

    def enable_quiescence(
        self,
        transport: QuiescenceTransport,
        *,
        idle_seconds: float,
        keepalive_seconds: float,
        pause: Callable[[], None],
        resume: Callable[[], None],
        wake_in: Callable[[float], None],
    ) -> None:
        """Let the node quiesce while it is idle, for processes with many groups. Arguments as in Quiescence."""
        self.quiescence = self.loop.quiescence = Quiescence(
            self.loop,
            transport,
            idle_seconds=idle_seconds,
            keepalive_seconds=keepalive_seconds,
            pause=pause,
            resume=resume,
            wake_in=wake_in,
            clock=self.clock,
        )

    def tune(self, settings: ComponentSettings) -> None:
        """Apply changed settings to all components but the core. On the node loop, between two steps of the core."""
        self._settings = settings
        self.loop.calls.append_bytes_max = int(settings.core.append_bytes_max)
        self.loop.calls.session_limits = settings.sessions
        self.loop.levels.allowed = settings.level_allowed
        self.loop.watchdog.apply_stuck_seconds = settings.apply_stuck_seconds
        self.applier.retry_seconds = settings.apply_retry_seconds
        self.applier.retry_max_seconds = settings.apply_retry_max_seconds
        self.compactor.tune(settings.compaction_interval_seconds)
        self.snapshot_manager.tune(settings.compaction_log_bytes)
        self.feed_retention.log_bytes_max = settings.feed_log_bytes_max

    def measure(self) -> Timings:
        """The node's latencies, which are measured from the first call on. Any thread."""
        if self.timings is None:
            self.timings = timings = Timings()
            self.log_writer.latency = timings.log_write
            self.loop.driver.timings = timings
        return self.timings

    # Events for the node loop. Any thread

    def tell(self, event: object) -> None:
        if self.listening:
            self.inbox.put(event)

    def _ask_leader(self, on_answer: Callable[[int, int], None]) -> None:
        if self.listening and self._transport is not None and (leader_id := self.raft.leader_id):
            self._transport.request_progress(leader_id, on_answer)

    def persisted(self, event: Persisted) -> None:
        if self.listening:
            self.loop.disk_persisted(event)

    def applied(self, index: int) -> None:
        self.feed_retention.look()
        if self.listening:
            self.loop.app_applied(index)
        if self.timings is not None:
            self.timings.apply.reach(index)
        if self.listening:
            self.loop.applying.reach(index)
        first_index, self._reported_index = self._reported_index + 1, index
        self.dispatcher.send(signals.applied, first_index=first_index, last_index=index)

    def deadline_changed(self, time: EntryTime, due_us: int) -> None:
        if self.listening:
            self.inbox.put_without_waking(DeadlineUpdated(time=time, due_us=due_us))

    def state_hashed(self, made: StateHash) -> None:
        if self.listening:
            self.inbox.put_without_waking(StateHashed(made=made, seconds=self.applier.hash_checker.seconds))

    def state_diverged(self, index: int, sound_index: int, error: str) -> None:
        """Quarantine the state, and the snapshots made since the last check at which it matched the majority's."""
        self.tell(AppStateDiverged(index=index))
        self.snapshot_manager.catalogue.distrust(sound_index, index)
        self.dispatcher.send(signals.state_diverged, index=index, error=error)

    def replace_diverged_state(self, asked: bool) -> bool:
        """Whether this node's state is in quarantine. If it is and a snapshot was asked for, fetch another state."""
        if self.applier.state_error and asked:
            self.tell(ReplaceDivergedState())
        return bool(self.applier.state_error)

    def log_retention_changed(self, event: LogRetentionChanged) -> None:
        if self.listening:
            self.inbox.put_without_waking(event)

    def snapshot_changed(self, event: SnapshotCreated | SnapshotDamaged) -> None:
        """Report a snapshot. Before that, update what feeds need: the core may compact the log behind the snapshot."""
        self.feed_retention.renew()
        self.tell(event)

    def loaded(self, event: EntriesLoaded) -> None:
        self.tell(event)

    # Calls between components, and signals

    def send(self, to: str, message: PeerMessage) -> None:
        """Send a message that had to wait until entries were durable. On the log writer's thread."""
        if self._transport is not None:
            self._transport.send(to, message)

    def request_applied_state(self, answer: Callable[[int, bytes], None]) -> None:
        self.applier.queue.put(AppliedStateRequest(answer))

    def stalled(self, stall: Stall) -> None:
        """Count and report a stall of a hub or of the process. On the stall detector's thread."""
        self.stalls.note(self.clock(), stall.seconds)
        self.dispatcher.send(signals.hub_stalled, what=stall.what, seconds=stall.seconds, stack=stall.stack)

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        self.dispatcher.send(signals.apply_failed, index=index, attempt=attempt, error=error)

    def snapshot_failed(self, index: int, error: Exception) -> None:
        self.dispatcher.send(signals.snapshot_failed, index=index, error=error)

    def periodic_fold_due(self) -> None:
        """Make the periodic snapshot (Config.compaction_interval_seconds)."""
        self.snapshot_manager.fold()

    # SnapshotEvents of the applier

    def log_grew(self, size_bytes: int) -> None:
        self.feed_retention.grew(size_bytes)
        self.snapshot_manager.log_grew(size_bytes)

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        self.snapshot_manager.copied(index, sessions, store)

    def copy_failed(self, index: int, error: Exception) -> None:
        self.snapshot_manager.failed(index, error)

    def fold_requested(self) -> None:
        self.snapshot_manager.fold()

    def arrives(self, index: int) -> None:
        self.snapshot_manager.arrives(index)
        if self.user_class is not None:
            self.user_class._geraft_expect_snapshot(index)

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        if snapshot is not None:
            self.tell(SnapshotFetched(leader=fetch.leader, snapshot=snapshot))
        else:
            self.last_failed_fetch = fetch
            self.tell(SnapshotFetchFailed(leader=fetch.leader, last_entry=fetch.last_entry))

    def fetch_discarded(self, index: int) -> None:
        self.snapshot_manager.discard(index, fetched=True)

    def installed(self, snapshot: Snapshot) -> None:
        self.dispatcher.send(signals.snapshot_installed, index=snapshot.index, size_bytes=snapshot.size_bytes)

    def run_in_background(self, run: Callable[[], None]) -> None:
        self.snapshot_manager.queue.put(run)
