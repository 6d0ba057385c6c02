"""Turns the applier's progress into events for the core, signals and measurements."""

from __future__ import annotations

from collections.abc import Callable

from geraft import signals
from geraft.core.effects import Role
from geraft.core.entries import EntryTime, StateHash
from geraft.core.events import (
    AppStateDiverged,
    DeadlineUpdated,
    ProbationPassed,
    ReplaceDivergedState,
    RepliesChecked,
    RepliesGiven,
    SnapshotFetched,
    SnapshotFetchFailed,
    StateHashed,
)
from geraft.core.raft import Raft
from geraft.core.snapshots import Snapshot
from geraft.runtime.applying.applier import Applier
from geraft.runtime.applying.callbacks import ApplierEvents, ClusterAccess
from geraft.runtime.loop.loop_events import LoopEvents
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.reads.feed_retention import FeedLogRetention
from geraft.runtime.reads.topic_waits import TopicWaits
from geraft.runtime.reports.measurements import TraceSpans
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.watches.topics import NotifiedBatch


class NodeApplierEvents(ApplierEvents):
    """The ApplierEvents of a running node. The methods are called on the applier's thread.

    applying: the trace spans that measure how long traced writes take to be applied.
    """

    quarantines = True

    def __init__(
        self,
        applier: Applier,
        driver: RaftDriver,
        events: LoopEvents,
        dispatcher: SignalDispatcher,
        feed_retention: FeedLogRetention,
        catalogue: SnapshotCatalogue,
        topic_waits: TopicWaits,
        applying: TraceSpans,
    ) -> None:
        self._hash_checker = applier.hash_checker
        self._driver = driver
        self._events = events
        self._dispatcher = dispatcher
        self._feed_retention = feed_retention
        self._catalogue = catalogue
        self._topic_waits = topic_waits
        self._applying = applying
        self._reported_index = applier.done_index  # last index that the signal `applied` has reported
        self.last_failed_fetch: SnapshotFetch | None = None
        """The last attempt to fetch a leader's snapshot that failed. Any thread."""

    def applied(self, index: int) -> None:
        self._feed_retention.report_changes()
        self._events.applied(index)
        if (timings := self._driver.timings) is not None:
            timings.apply.reach(index)
        if self._events.is_open:
            self._applying.reach(index)
        if index != self._reported_index:
            self.announce_applied(index)

    def announce_applied(self, index: int) -> None:
        first_index = self._reported_index + 1
        self._reported_index = index
        self._dispatcher.send(signals.applied, first_index=first_index, last_index=index)

    def state_rebuilt(self) -> None:
        self._events.applied(self._reported_index)  # the loop runs waiting reads after each such event

    def apply_failed(self, index: int, attempt: int, error: BaseException) -> None:
        self._dispatcher.send(signals.apply_failed, index=index, attempt=attempt, error=error)

    def deadline_changed(self, time: EntryTime, due_us: int) -> None:
        self._events.put_without_waking(DeadlineUpdated(time=time, due_us=due_us))

    def wants_topics(self) -> bool:
        return self._topic_waits.is_recording

    def topics_notified(self, batch: NotifiedBatch) -> None:
        """Pass the notified topics to the node loop, but wake the loop only if a call waits for one of them."""
        inbox = self._events.inbox
        inbox.put_without_waking(batch)  # first: if a call begins to wait meanwhile, the loop finds the batch
        if self._topic_waits.is_awaited(batch):
            inbox.wake()

    def state_hashed(self, made: StateHash) -> None:
        self._events.put_without_waking(StateHashed(made=made, seconds=self._hash_checker.seconds))

    def replies_given(self, made: StateHash) -> None:
        self._events.put_without_waking(RepliesGiven(made=made))

    def replies_checked(self, made: StateHash) -> None:
        self._events.put_without_waking(RepliesChecked(made=made))

    def state_diverged(self, index: int, sound_index: int, last_wrong_index: int, error: str) -> None:
        """Quarantine the app's state, and mark the snapshots that were made after sound_index as damaged."""
        self._events.put(AppStateDiverged(index=index, last_wrong_index=last_wrong_index))
        self._catalogue.distrust(sound_index, last_wrong_index)
        self._dispatcher.send(signals.state_diverged, index=index, error=error)

    def probation_passed(self) -> None:
        self._events.put(ProbationPassed())

    def state_damaged(self, index: int, error: str) -> None:
        self._events.put(AppStateDiverged(index=index))
        self._events.put(ReplaceDivergedState())
        self._dispatcher.send(signals.state_diverged, index=index, error=error)

    def fetched(self, fetch: SnapshotFetch, snapshot: Snapshot | None) -> None:
        if snapshot is not None:
            self._events.put(SnapshotFetched(leader=fetch.leader, snapshot=snapshot))
        else:
            self.last_failed_fetch = fetch
            self._events.put(SnapshotFetchFailed(leader=fetch.leader, last_entry=fetch.last_entry))

    def installed(self, snapshot: Snapshot) -> None:
        self._dispatcher.send(signals.snapshot_installed, index=snapshot.index, size_bytes=snapshot.size_bytes)


def cluster_access(raft: Raft, events: LoopEvents, transport: PeerTransport) -> ClusterAccess:
    """Return the functions through which the applier reaches the core and the leader.

    Except for committed_index (see RaftState.durable_index), a value may change right after the read, so no safety rule
    depends on it. An outdated role or leader is harmless at a costly entry, because the first committed verdict counts,
    whichever node has proposed it. The voters and the newest state check only decide whether the applier hashes the
    state or requests a repair.
    """

    def ask_leader(on_answer: Callable[[int, int], None]) -> None:
        if events.is_open and (leader_id := raft.leader_id):
            transport.request_progress(leader_id, on_answer)

    return ClusterAccess(
        committed_index=lambda: min(raft.commit_index, raft.durable_index),
        is_leader=lambda: raft.role is Role.LEADER,
        propose=events.put,
        ask_leader=ask_leader,
        has_other_voters=lambda: any(id != raft.id for id in raft.configuration.voter_ids),
        last_check_index=lambda: raft.checks.last_index,
    )
