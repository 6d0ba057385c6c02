"""Builds a node's parts and joins them, over a clock, threads and a transport that are given from outside.

A node and a server of the simulator are built here alike, so what the simulator proves is what runs.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from geraft import signals
from geraft.app import RaftApp, hashes_state
from geraft.core import compaction
from geraft.core.entries import NO_TIME, EntryTime, StateHash
from geraft.core.events import (
    DeadlineTold,
    EntriesLoaded,
    LogNeeded,
    Persisted,
    RenewState,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotFetchFailed,
    SnapshotMade,
    StateDiverged,
    StateHashed,
)
from geraft.core.messages import PeerMessage
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot
from geraft.runtime.applied_log import AppliedLog
from geraft.runtime.applier import Applier
from geraft.runtime.apply_work import SnapshotNews, StateWanted
from geraft.runtime.compactor import Compactor
from geraft.runtime.key_authorizer import Judge
from geraft.runtime.log_io import ForgetSnapshot, LogWriter
from geraft.runtime.log_needs import LogNeeds
from geraft.runtime.log_reader import LogReader
from geraft.runtime.mail import Mail, QuiesceMail
from geraft.runtime.measurements import Timings
from geraft.runtime.node_loop import NodeLoop
from geraft.runtime.quiescence import Quiescence
from geraft.runtime.raft_driver import raft_from, time_of_last_entry
from geraft.runtime.read_workers import Readers
from geraft.runtime.settings import PartSettings
from geraft.runtime.signal_dispatcher import Dispatcher
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshot_manager import SnapshotManager
from geraft.runtime.stalls import Stalls
from geraft.runtime.traces import Steps
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.pool import Pool
from geraft.threads.stalls import Stall


class Parts(SnapshotNews):
    """One node's parts, and what they tell each other.

    Made in three steps, each of which needs the one before: those that work on threads; with `begin` the core, once
    the store is open and the app recovered; with `connect` the node loop, once there is a transport. What the parts
    tell the loop is dropped unless it is `listening`.

    on_crash: told what ended a part. storage_pool, app_pool: whose threads do the work of the store and of the app;
    without them each part starts its own. wall_clock: Unix time in seconds. label: what the log calls the node.
    """

    applier_kind: type[Applier] = Applier
    readers_kind: type[Readers] = Readers
    snapshot_manager_kind: type[SnapshotManager] = SnapshotManager
    raft_kind: type[Raft] = Raft

    identity: Identity
    raft: Raft
    inbox: Inbox
    loop: NodeLoop
    compactor: Compactor

    def __init__(
        self,
        app: RaftApp,
        storage: RaftStorage,
        settings: PartSettings,
        *,
        dispatcher: Dispatcher,
        on_crash: Callable[[BaseException], None],
        storage_pool: Pool | None = None,
        app_pool: Pool | None = None,
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time.time,
        label: str = "",
    ) -> None:
        self.app = app
        self.storage = storage
        self.label = label
        self.listening = False
        self.quiescence: Quiescence | None = None
        self.not_had: SnapshotFetch | None = None
        """The last snapshot of a leader's that could not be had."""
        self._settings = settings
        self.clock = clock
        self._wall_clock = wall_clock
        self._mail: Mail | None = None
        self._store_open = False
        self._log_time = NO_TIME
        self._told_applied = 0  # up to where receivers know the app to be
        self.stalls = Stalls()
        self.timings: Timings | None = None
        self.began_at = 0  # the commit index
        self.dispatcher = dispatcher
        self.snapshot_manager = self.snapshot_manager_kind(
            app,
            storage,
            tell=self.snapshot_told,
            forget=lambda index: self.log_writer.queue.put(ForgetSnapshot(index)),
            ask_app=self.ask_app,
            after_writes=lambda then: self.log_writer.queue.put(then),
            failed=self.snapshot_failed,
            renew=self.renew_state,
            on_crash=on_crash,
            pool=app_pool,
        )
        self.snapshot_manager.tune(settings.compaction_log_bytes)
        self.log_writer = LogWriter(
            storage, self.send, self.persisted, self.tell, self.snapshot_manager.forgotten, on_crash, storage_pool
        )
        self.log_writer.traced = Steps("log_write", dispatcher)
        self.applier = self.applier_kind(
            app,
            storage,
            retry_seconds=settings.apply_retry_seconds,
            retry_max_seconds=settings.apply_retry_max_seconds,
            applied=self.applied,
            apply_failed=self.apply_failed,
            snapshots=self,
            on_crash=on_crash,
            deadline_told=self.deadline_told,
            state_hashed=self.state_hashed,
            state_diverged=self.state_diverged,
            pool=app_pool,
            label=label,
        )
        self.log_needs = LogNeeds(self.applier, self.log_needed, settings.feed_log_bytes_max)
        self.applied_log = AppliedLog(
            self.applier,
            storage,
            durable_index=lambda: self.raft.durable_index,
            newest=lambda: self.snapshot_manager.newest,
        )
        self.judge = Judge(app, lambda: self.applier.sessions.access)
        self.readers = self.readers_kind(app, settings.read_threads, on_crash, app_pool, self.judge)
        self.log_reader = LogReader(storage, self.loaded, on_crash, storage_pool)

    # The store and the app, each on the thread that works with it

    def open_store(self) -> StoredState:
        state = self.storage.open()
        self._store_open = True
        self._log_time = time_of_last_entry(self.storage, state)
        return state

    def close_store(self) -> None:
        """At the end of the writer's thread. A store that would not open may be another node's."""
        if self._store_open:
            self._store_open = False
            self.storage.close()

    def recover_app(self, state: StoredState) -> Snapshot | None:
        """Have the app go on from what its own disk has, or else from the newest snapshot that can be read.

        Gives the newest snapshot that this state is not older than.
        """
        if self.applier.begin_on_disk(state):
            snapshot = self.snapshot_manager.keep(state)
        else:
            snapshot = self.snapshot_manager.recover(state)
            self.applier.begin_after(snapshot)
        self._told_applied = self.applier.done_index
        return snapshot

    # The core and its loop

    def begin(self, state: StoredState, snapshot: Snapshot | None, inbox: Inbox, rng: random.Random) -> Raft:
        """A core that goes on from what the store holds. snapshot: as recover_app gives it."""
        assert state.identity is not None
        self.identity = identity = state.identity
        self.inbox = inbox
        usable = [each for each in state.snapshots if snapshot is not None and each.index <= snapshot.index]
        core, now = self._settings.core, self.clock()
        log_time = self._log_time.or_later(self.applier.time)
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
        self.raft.hashes_state = hashes_state(self.app)
        self.began_at = self.raft.commit_index
        needed = self.log_needs.begin(identity.store_id, state.last_entry.index)
        if needed is not None:
            compaction.note_needed(self.raft, needed)
        return self.raft

    def connect(
        self,
        mail: Mail,
        *,
        why_no_leader: Callable[[], str],
        leader_changed: Callable[[str], None] = lambda leader_id: None,
        why_refused: Callable[[str], str] = lambda peer: "",
    ) -> None:
        """The loop that takes what is in the inbox, and sends by the mail. As NodeLoop says of the rest."""
        settings = self._settings
        self._mail = mail
        self.loop = NodeLoop(
            self.raft,
            self.inbox,
            mail=mail,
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
            leader_changed=leader_changed,
            why_refused=why_refused,
            clock=self.clock,
            wall_clock=self._wall_clock,
            label=self.label,
            judge=self.judge,
        )
        self.loop.calls.follower_reads.enabled = settings.followers_read
        self.compactor = Compactor(settings.compaction_interval_seconds, self.interval_over, self.clock())

    def let_quiesce(
        self,
        mail: QuiesceMail,
        *,
        idle_seconds: float,
        keepalive_seconds: float,
        pause: Callable[[], None],
        resume: Callable[[], None],
        wake_in: Callable[[float], None],
    ) -> None:
        """Have the node quiesce when it is idle, as Quiescence says: for one of many groups in a process."""
        self.quiescence = self.loop.quiescence = Quiescence(
            self.loop,
            mail,
            idle_seconds=idle_seconds,
            keepalive_seconds=keepalive_seconds,
            pause=pause,
            resume=resume,
            wake_in=wake_in,
            clock=self.clock,
        )

    def tune(self, settings: PartSettings) -> None:
        """Go by other settings from now on; the core is told by itself. On the loop, between two steps."""
        self._settings = settings
        self.loop.calls.append_bytes_max = int(settings.core.append_bytes_max)
        self.loop.calls.session_limits = settings.sessions
        self.loop.watchdog.apply_stuck_seconds = settings.apply_stuck_seconds
        self.applier.retry_seconds = settings.apply_retry_seconds
        self.applier.retry_max_seconds = settings.apply_retry_max_seconds
        self.compactor.tune(settings.compaction_interval_seconds)
        self.snapshot_manager.tune(settings.compaction_log_bytes)
        self.log_needs.log_bytes_max = settings.feed_log_bytes_max

    def measure(self) -> Timings:
        """What is measured, from the first call on. Any thread."""
        if self.timings is None:
            self.timings = timings = Timings()
            self.log_writer.latency = timings.log_write
            self.loop.engine.timings = timings
        return self.timings

    # What the parts tell the loop. Any thread

    def tell(self, event: object) -> None:
        if self.listening:
            self.inbox.put(event)

    def persisted(self, event: Persisted) -> None:
        if self.listening:
            self.loop.disk_persisted(event)

    def applied(self, index: int) -> None:
        self.log_needs.look()
        if self.listening:
            self.loop.app_applied(index)
        if self.timings is not None:
            self.timings.apply.reach(index)
        if self.listening:
            self.loop.applying.reach(index)
        first_index, self._told_applied = self._told_applied + 1, index
        self.dispatcher.send(signals.applied, first_index=first_index, last_index=index)

    def deadline_told(self, time: EntryTime, due_us: int) -> None:
        if self.listening:
            self.inbox.put_quietly(DeadlineTold(time=time, due_us=due_us))

    def state_hashed(self, made: StateHash) -> None:
        if self.listening:
            self.inbox.put_quietly(StateHashed(made=made))

    def state_diverged(self, index: int, sound_index: int, error: str) -> None:
        """Its snapshots are as wrong, from the last entry on at which the state was that of a majority."""
        self.tell(StateDiverged(index=index))
        self.snapshot_manager.catalogue.distrust(sound_index, index)
        self.dispatcher.send(signals.state_diverged, index=index, error=error)

    def renew_state(self, asked: bool) -> bool:
        """Take the state of another node, if somebody asked for a snapshot and ours is wrong; whether it is."""
        if self.applier.state_error and asked:
            self.tell(RenewState())
        return bool(self.applier.state_error)

    def log_needed(self, event: LogNeeded) -> None:
        if self.listening:
            self.inbox.put_quietly(event)

    def snapshot_told(self, event: SnapshotMade | SnapshotDamaged) -> None:
        """The log may be cut behind a new snapshot: the core shall know first what of it is needed now."""
        self.log_needs.renew()
        self.tell(event)

    def loaded(self, event: EntriesLoaded) -> None:
        self.tell(event)

    # What they tell others

    def send(self, to: str, message: PeerMessage) -> None:
        """Send a reply that waited for the disk. The log writer's thread."""
        if self._mail is not None:
            self._mail.send(to, message)

    def ask_app(self, answer: Callable[[int, bytes], None]) -> None:
        self.applier.queue.put(StateWanted(answer))

    def stalled(self, stall: Stall) -> None:
        """Something that the node needs stands still. The watch's thread."""
        self.stalls.note(self.clock(), stall.seconds)
        self.dispatcher.send(signals.hub_stalled, what=stall.what, seconds=stall.seconds, stack=stall.stack)

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        self.dispatcher.send(signals.apply_failed, index=index, attempt=attempt, error=error)

    def snapshot_failed(self, index: int, error: Exception) -> None:
        self.dispatcher.send(signals.snapshot_failed, index=index, error=error)

    def interval_over(self) -> None:
        """The compactor's time has come: have a snapshot folded."""
        self.snapshot_manager.fold()

    # What the applier tells of snapshots (applier.SnapshotNews)

    def log_grew(self, size_bytes: int) -> None:
        self.log_needs.grew(size_bytes)
        self.snapshot_manager.log_grew(size_bytes)

    def copied(self, index: int, sessions: bytes, store: Callable[[], None] | None) -> None:
        self.snapshot_manager.copied(index, sessions, store)

    def not_copied(self, index: int, error: Exception) -> None:
        self.snapshot_manager.failed(index, error)

    def fold_wanted(self) -> None:
        self.snapshot_manager.fold()

    def arrives(self, index: int) -> None:
        self.snapshot_manager.arrives(index)

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        if snapshot is not None:
            self.tell(SnapshotFetched(leader=fetch.leader, snapshot=snapshot))
        else:
            self.not_had = fetch
            self.tell(SnapshotFetchFailed(leader=fetch.leader, last_entry=fetch.last_entry))

    def not_fetched(self, index: int) -> None:
        self.snapshot_manager.discard(index, fetched=True)

    def installed(self, snapshot: Snapshot) -> None:
        self.dispatcher.send(signals.snapshot_installed, index=snapshot.index, size_bytes=snapshot.size_bytes)

    def run_beside(self, run: Callable[[], None]) -> None:
        self.snapshot_manager.queue.put(run)
