"""NodeLoop: the greenlet that passes events to the Raft core and carries out its effects.

Only this greenlet calls Raft.step, so the core needs no locks. Other threads put events into the inbox.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

from geraft import signals
from geraft.calls.requests import (
    AdminRequest,
    AppliedBarrier,
    Call,
    CallKind,
    InlineRead,
    MembershipRequest,
    RemoteCall,
    TransferRequest,
)
from geraft.common.logs import Logger
from geraft.core.effects import (
    Apply,
    CancelFetch,
    Committed,
    CompactLog,
    CreateSnapshot,
    DiscardSnapshot,
    FetchSnapshot,
    InstallSnapshot,
    LeaderChanged,
    LoadEntries,
    PeersChanged,
    Persist,
    RecordSnapshot,
    RemovedFromCluster,
    Role,
    Send,
)
from geraft.core.events import (
    Applied,
    LogCompacted,
    PeerConnected,
    PeerExited,
    Persisted,
    SettingsChanged,
    SnapshotRecorded,
)
from geraft.core.messages import AppendEntriesReply, PeerMessage, RequestVote
from geraft.core.progress import ReplicationState
from geraft.core.quiescence import IDLE_HEARTBEATS
from geraft.core.raft import Raft
from geraft.core.replication import agreed_index
from geraft.errors import GeraftError, NoLeader
from geraft.replicated import sessions
from geraft.replicated.encoding import Verdict
from geraft.runtime.admin_requests import AdminRequestHandler
from geraft.runtime.applier import Applier, ApplyWork, FetchWork, InstallWork
from geraft.runtime.call_handler import CallHandler
from geraft.runtime.callers import LeaderRequest, WaitingCallers
from geraft.runtime.follower_reads import ReadIndexReply
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.runtime.log_io import LogReader, LogWriter
from geraft.runtime.measurements import TraceSpans
from geraft.runtime.node_signals import ConditionMonitor, RaftSignals
from geraft.runtime.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.read_workers import ReadWorkers
from geraft.runtime.readiness import Readiness
from geraft.runtime.settings import SettingsRequest
from geraft.runtime.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshot_manager import SnapshotManager
from geraft.runtime.ticker import TICK_DUE, WAKE_UP, TickDue, WakeUp
from geraft.runtime.watchdog import StallHistory, Watchdog
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport.keepalive import QuiesceAnswer, QuiesceOffer
from geraft.transport.member_support import MemberSupport
from geraft.watches.topics import NotifiedBatch

log = Logger(__name__)

TICK_RESOLUTION_SECONDS = 0.01
"""While many events arrive, the core gets the time only at this interval, unless a campaign is due."""
SOON_SECONDS = 0.05
"""A read whose confirmation is missing can wait for the next tick if that is due within this time."""
DEFAULT_LIMITS = sessions.SessionLimits()
SWEEP_SECONDS = 1.0
"""Interval at which calls are removed whose callers have stopped waiting."""
FOLLOWER_TICK_HEARTBEATS = 5
"""An idle follower without heartbeats ticks after this many heartbeat intervals."""
ACKS_TO_WAIT_MAX = 8
"""Acknowledgements of a peer may be processed late while no more messages than this are in flight to it."""


class QuiescenceControl(Protocol):
    """The part of quiescence.Quiescence that the loop uses. That module imports this one."""

    def take(self, items: list[Any]) -> list[Any]: ...

    def tick(self) -> None: ...

    def offered(self, offer: QuiesceOffer) -> None: ...


class NodeLoop:
    """Takes all waiting items from the inbox, passes events to the core, and carries out the effects. Never blocks.

    why_no_leader: returns an explanation for NoLeader errors. readiness_changed: as in Readiness. why_refused: for a
    peer's id, why the connection to it is refused, as the end of a sentence. clock: the one of the calls' deadlines.
    session_limits: for sessions opened while this node leads. label: name of the node in the log, by default its id.
    cluster_level, level_allowed: as in FeatureLevels.
    """

    def __init__(
        self,
        raft: Raft,
        inbox: Inbox,
        *,
        transport: PeerTransport,
        log_writer: LogWriter,
        applier: Applier,
        readers: ReadWorkers,
        snapshot_manager: SnapshotManager,
        dispatcher: SignalDispatcher,
        log_reader: LogReader,
        stalls: StallHistory,
        append_bytes_max: int,
        session_limits: sessions.SessionLimits = DEFAULT_LIMITS,
        why_no_leader: Callable[[], str],
        apply_stuck_seconds: float = 0.0,
        readiness_changed: Callable[[str], None] = lambda reason: None,
        why_refused: Callable[[str], str] = lambda peer: "",
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time.time,
        label: str = "",
        key_authorizer: KeyAuthorizer | None = None,
        cluster_level: Callable[[], int] = lambda: 0,
        level_allowed: int = 1,
    ) -> None:
        self._label = label = label or raft.id
        self.raft = raft
        self.inbox = inbox
        self.quiescence: QuiescenceControl | None = None
        self.tick_now: Callable[[], None] = lambda: None
        """Makes the ticker tick at once, for events that make its last estimate of the next tick wrong."""
        self.callers = callers = WaitingCallers()
        self.driver = driver = RaftDriver(raft, clock, wall_clock)
        self.step = driver.step
        self._transport = transport
        self._applier = applier
        self._snapshot_manager = snapshot_manager
        self._dispatcher = dispatcher
        self._why_no_leader = why_no_leader
        self.raft_signals = RaftSignals(driver, dispatcher, label, clock)
        trace = partial(dispatcher.send, signals.write_traced)
        self.committing, self.applying = TraceSpans("commit", trace), TraceSpans("apply", trace)
        self.watchdog = Watchdog(
            driver, callers, applier, snapshot_manager, apply_stuck_seconds=apply_stuck_seconds, label=label
        )
        self.readiness = Readiness(driver, transport, self.watchdog, readiness_changed)
        self.condition_monitor = ConditionMonitor(
            driver, dispatcher, self.watchdog, self.readiness, applier, log_writer, stalls, label
        )
        self.calls = calls = CallHandler(
            driver,
            callers,
            inbox,
            transport,
            readers,
            self.watchdog,
            self.committing,
            append_bytes_max=append_bytes_max,
            session_limits=session_limits,
            why_no_leader=why_no_leader,
            key_authorizer=key_authorizer or KeyAuthorizer(),
            cluster_level=cluster_level,
            level_allowed=level_allowed,
            label=label,
        )
        self.levels = calls.levels
        applier.wants_topics = lambda: calls.topic_waits.is_recording
        applier.topics_notified = self._topics_notified
        self._admin_requests = admin_requests = AdminRequestHandler(
            driver,
            callers,
            transport,
            not_leader=calls.not_leader,
            why_no_leader=why_no_leader,
            why_refused=why_refused,
            transfer_ended=partial(dispatcher.send, signals.transfer_ended),
            label=label,
        )
        self.fetch: SnapshotFetch | None = None
        self._ticked = False  # whether the current turn had a tick
        self._ticked_at = -math.inf
        self._tick_expected_at = -math.inf  # the last estimate of an idle leader
        self._quiesce_offers: dict[str, QuiesceOffer] = {}  # of the current turn, the last one of each sender
        self._swept_at = clock()
        self._why_ended: Callable[[], BaseException] | None = None
        self.applied_is_urgent = False  # whether a call or the core waits for the app, so its progress wakes the loop
        driver.add_handlers(
            {
                Send: self._send,
                Persist: log_writer.queue.put,
                RecordSnapshot: log_writer.queue.put,
                CreateSnapshot: lambda _: snapshot_manager.make(),
                CompactLog: log_writer.queue.put,
                FetchSnapshot: self._fetch_snapshot,
                CancelFetch: lambda _: self.cancel_fetch(),
                DiscardSnapshot: lambda effect: snapshot_manager.discard(effect.index, fetched=effect.fetched),
                InstallSnapshot: self._install_snapshot,
                Apply: self._apply,
                LoadEntries: log_reader.queue.put,
                Committed: self._committed,
                LeaderChanged: self._leader_changed,
                PeersChanged: self._peers_changed,
                RemovedFromCluster: self._removed,
            }
        )
        self._take: dict[type[Any], Callable[[Any], None]] = {
            TickDue: self._take_tick,
            PeerExited: self._take_election_event,
            RequestVote: self._take_election_event,
            AppliedBarrier: self.calls.take_index_call,
            InlineRead: lambda read: callers.new_reads.append(read),
            TransferRequest: admin_requests.take,
            MembershipRequest: admin_requests.take,
            LeaderRequest: admin_requests.take_leader_request,
            ReadIndexReply: self._take_read_index,
            SettingsRequest: self._take_settings_request,
            SnapshotRecorded: self._take_recorded,
            LogCompacted: self._take_compacted,
            QuiesceOffer: self._take_quiesce_offer,
            QuiesceAnswer: lambda _: None,  # to an offer that was withdrawn
            WakeUp: lambda _: None,
            PeerConnected: self._take_connected,
            MemberSupport: calls.levels.heard,
            Verdict: calls.propose_verdict,
            NotifiedBatch: calls.topic_waits.notified,
        }

    def run(self) -> None:
        inbox, driver, raft, callers, calls = self.inbox, self.driver, self.raft, self.callers, self.calls
        items = inbox.items
        while True:
            inbox.wait()
            # Only what waits now: if calls never stop arriving, the core must still get the time.
            taken = [items.popleft() for _ in range(len(items))]
            if self.quiescence is not None:
                callers.unprocessed = iter(taken)
                taken = self.quiescence.take(taken)
                if not taken:
                    continue
            now = driver.clock()
            unprocessed = callers.unprocessed = iter(taken)
            if now - raft.now >= TICK_RESOLUTION_SECONDS:
                driver.update_time(now)
            for item in unprocessed:
                kind = type(item)
                if kind is Call or kind is RemoteCall:
                    if item.kind is CallKind.READ:
                        callers.new_reads.append(item)
                    elif item.kind is CallKind.INDEX or item.kind is CallKind.READ_INDEX:
                        calls.take_index_call(item)
                    elif item.kind is CallKind.WAIT:
                        calls.take_wait(item)
                    else:
                        (callers.new_writes if item.session is None else callers.new_session_writes).append(item)
                elif kind in self._take:
                    self._take[kind](item)
                else:
                    self.step(item)
                    if kind is Applied:
                        calls.run_ready_reads()
            calls.start()
            leader = raft.leadership
            if leader is not None and leader.reads_confirming and self._tick_expected_at > now + SOON_SECONDS:
                self._end_idle_pause()  # the tick asks more followers if the first ones do not answer
            if self.quiescence is not None:
                self._update_quiescence(self.quiescence)
            self.applied_is_urgent = (
                callers.reads.waiting or raft.handed_to_app < raft.commit_index or calls.holds_client_writes
            )

    # Events

    def tick_due_seconds(self) -> float:
        """Seconds until a tick can have an effect if no event arrives; 0 if it may have one at any time. Hub only.

        So an idle leader ticks once per heartbeat, and an idle follower together with the heartbeats that it gets
        (tick_with_heartbeat). The start of a campaign is not rounded: otherwise two followers that lose their leader at
        the same moment would start theirs together.
        """
        raft, now = self.raft, self.driver.clock()
        leader = raft.leadership
        interval_seconds = raft.settings.heartbeat_interval_seconds
        campaign_in_seconds = math.inf if raft.campaign_at_seconds is None else raft.campaign_at_seconds - now
        if (
            self.inbox.items
            or self.callers.any_waiting
            or self.fetch is not None
            or (raft.detector.has_exited and raft.campaign_at_seconds is None)
            or (leader.transfer is not None if leader is not None else raft.role is not Role.FOLLOWER)
        ):
            return campaign_in_seconds if campaign_in_seconds < interval_seconds / 4 else 0.0
        if leader is not None:
            heartbeats = IDLE_HEARTBEATS if self.quiescence is None else 1  # quiescence begins in a tick
            due_at = min(self._ticked_at + heartbeats * interval_seconds, leader.heartbeat_at_seconds)
            self._tick_expected_at = due_at
            return due_at - now
        followed_until = self._ticked_at + FOLLOWER_TICK_HEARTBEATS * interval_seconds
        suspected_from = raft.detector.heard_at_seconds + raft.detector.floor_seconds
        return min(followed_until - now, suspected_from - now, campaign_in_seconds)

    def _end_idle_pause(self) -> None:
        self._tick_expected_at = -math.inf
        self.tick_now()

    def tick_with_heartbeat(self) -> None:
        """Add a tick to the turn of the loop that an arriving heartbeat causes, unless the last tick was recent."""
        if (
            self.quiescence is None
            and self.driver.clock() - self._ticked_at >= self.raft.settings.heartbeat_interval_seconds / 2
        ):
            self.inbox.put_without_waking(TICK_DUE)

    def _take_election_event(self, event: PeerExited | RequestVote) -> None:
        self.step(event)
        self.tick_now()  # a tick starts the campaign if one is due now

    def _take_connected(self, event: PeerConnected) -> None:
        self.levels.connected(event.peer)
        self.step(event)

    def _take_tick(self, _: TickDue) -> None:
        self.calls.sweep_parked()
        self._admin_requests.take_parked()
        now = self._ticked_at = self.driver.clock()
        campaign_at_seconds = self.raft.campaign_at_seconds
        if campaign_at_seconds is not None and self.raft.now < campaign_at_seconds <= now:
            self.driver.update_time(now)
        if now - self._swept_at > SWEEP_SECONDS:
            self._swept_at = now
            self.calls.sweep()
        self.levels.tick()
        self.watchdog.watch_app()
        self.watchdog.watch_snapshots()
        self.readiness.check()
        self.condition_monitor.look(self.fetch)
        self._dispatcher.replace_blocked_thread()
        self._ticked = True

    @property
    def has_busy_receiver(self) -> bool:
        """Whether a receiver of a signal is running. Ticks are needed then, to detect that it blocks others."""
        return self._dispatcher.running

    def _take_read_index(self, reply: ReadIndexReply) -> None:
        self.calls.follower_reads.take_reply(reply)
        self.calls.run_ready_reads()

    def _take_quiesce_offer(self, offer: QuiesceOffer) -> None:
        self._quiesce_offers[offer.sender] = offer

    def _update_quiescence(self, quiescence: QuiescenceControl) -> None:
        """Handle offers to quiesce, and start quiescence if this node is idle.

        This comes last in a turn, as a quiescent node starts nothing. An offer that was withdrawn in the same turn is
        ignored.
        """
        if self._quiesce_offers:
            offers, self._quiesce_offers = self._quiesce_offers, {}
            for offer in offers.values():
                quiescence.offered(offer)
        if self._ticked:
            self._ticked = False
            quiescence.tick()

    def park_admin_request(self, admin_request: AdminRequest) -> None:
        """Keep a request until the next leader is known, as the last one has stepped down. Hub only."""
        if self._why_ended is not None:
            fail([admin_request], self._why_ended())
        elif admin_request.deadline <= self.driver.clock():
            fail([admin_request], NoLeader(self._why_no_leader()))
        else:
            self.callers.parked_admin_requests.append(admin_request)
            self._tick_soon()

    def _take_settings_request(self, tuning: SettingsRequest) -> None:
        try:
            answer, settings = tuning.change()
        except GeraftError as error:
            fail([tuning], error)
            return
        self.step(SettingsChanged(settings=settings))
        finish([tuning], [answer])

    def _take_recorded(self, event: SnapshotRecorded) -> None:
        snapshot = event.snapshot
        self.step(event)
        self._snapshot_manager.recorded(snapshot)
        log.info("%s: snapshot %d.%d is recorded, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._dispatcher.send(signals.snapshot_created, index=snapshot.index, size_bytes=snapshot.size_bytes)

    def _take_compacted(self, event: LogCompacted) -> None:
        self.step(event)
        self._dispatcher.send(signals.log_compacted, index=event.base.index)

    def app_applied(self, index: int) -> None:
        """The app has applied the log up to index. Any thread."""
        self.inbox.put_without_waking(Applied(index=index))
        if self.applied_is_urgent:
            self.inbox.put(TICK_DUE)

    def _topics_notified(self, batch: NotifiedBatch) -> None:
        """The app has notified topics. Any thread. Wakes the loop only if a call waits for one of them."""
        self.inbox.put_without_waking(batch)  # first: if a call begins to wait meanwhile, the loop finds the batch
        if self.calls.topic_waits.is_awaited(batch):
            self.inbox.wake()

    def disk_persisted(self, event: Persisted) -> None:
        """The log writer has made entries durable. Any thread.

        Wakes the loop only if something depends on it: an election, or a commit that lacks only this node's disk.
        """
        self.inbox.put_without_waking(event)  # first: if it becomes urgent meanwhile, the loop finds it
        raft = self.raft
        if raft.role is Role.CANDIDATE or (
            (leader := raft.leadership) is not None
            and event.last_entry is not None
            and agreed_index(raft, leader, event.last_entry.index) > raft.commit_index
        ):
            self.inbox.wake()

    def message_arrived(self, message: PeerMessage) -> None:
        """Take a message of a peer. Any thread. Acknowledgements of committed entries do not wake the loop."""
        raft = self.raft
        if (
            type(message) is AppendEntriesReply
            and message.rejected is None
            and message.match_index <= raft.commit_index
            and message.term == raft.term
            and not raft.is_transferring
            and (progress := raft.progress_of(message.sender)) is not None
            and progress.state is ReplicationState.PIPELINE
            and len(progress.inflight) <= ACKS_TO_WAIT_MAX
            and progress.next_index > raft.log.last_entry.index  # otherwise the message makes room for further entries
        ):
            self.inbox.put_without_waking(message)
        else:
            self.inbox.put(message)

    def park(self, calls: list[Call]) -> None:
        """Keep calls that had no effect until a leader is known or their time is up. Hub only."""
        if self._why_ended is not None:
            fail(calls, self._why_ended())
        else:
            self.callers.parked += calls
            self._tick_soon()

    def _tick_soon(self) -> None:
        """Cause a tick soon, which looks at the parked calls. A quiescent node has to be woken for that."""
        if self.quiescence is not None:
            self.inbox.put(WAKE_UP)
        else:
            self.tick_now()

    # Effects

    def _send(self, effect: Send) -> None:
        if self.levels.must_withhold(effect.to, effect.message):
            return
        self._transport.send(effect.to, effect.message)

    def _apply(self, effect: Apply) -> None:
        proposals = self.callers.writes.take_until(effect.last_index)
        for batch in effect.batches:
            if batch.trace:
                self.applying.begin(batch.last_index, batch.trace)
        self._applier.queue.put(ApplyWork(effect.first_index, effect.last_index, effect.batches, proposals))

    def _fetch_snapshot(self, effect: FetchSnapshot) -> None:
        self.cancel_fetch()
        fetch = self.fetch = SnapshotFetch(effect.leader, effect.last_entry)
        self.condition_monitor.report_fetch_progress(fetch)
        self._applier.queue.put(FetchWork(fetch))
        self._transport.fetch_snapshot(effect.leader, fetch)

    def cancel_fetch(self) -> None:
        """Cancel the fetch of a snapshot, if there is one. Any thread."""
        fetch, self.fetch = self.fetch, None
        if fetch is not None:
            fetch.cancel()

    def _install_snapshot(self, effect: InstallSnapshot) -> None:
        self.fetch = None
        self.condition_monitor.report_fetch_progress(None)  # before the signal snapshot_installed
        proposals = self.callers.writes.take_until(effect.snapshot.index)
        self._applier.queue.put(InstallWork(effect.snapshot, proposals))

    def _committed(self, effect: Committed) -> None:
        leader = self.raft.leadership
        if leader is not None and leader.heartbeat_at_seconds < self._tick_expected_at:
            self._end_idle_pause()  # the followers are to learn the commit index
        self.callers.writes.committed(effect.last_index)
        self.committing.reach(effect.last_index)
        if (timings := self.driver.timings) is not None:
            timings.commit.reach(effect.last_index)
            timings.apply.begin(effect.last_index)
        self._dispatcher.send(signals.committed, first_index=effect.first_index, last_index=effect.last_index)

    def _leader_changed(self, effect: LeaderChanged) -> None:
        self.readiness.leader_changed()
        self.calls.topic_waits.reset()
        self.levels.became_leader = effect.leader == self.raft.id
        self.raft_signals.leader_changed(effect)
        if effect.leader or self.raft.is_removed:  # a removed node never learns of a leader
            self.calls.resume_parked()
        if effect.leader:
            wanted, self.callers.awaiting_leader = self.callers.awaiting_leader, []
            finish(wanted, [effect.leader] * len(wanted))

    def _peers_changed(self, effect: PeersChanged) -> None:
        self._transport.set_peers(effect.addresses)

    def _removed(self, effect: RemovedFromCluster) -> None:
        log.warning("%s: removed from the cluster, as of entry %d", self._label, effect.index)
        self.calls.resume_parked()  # they fail, as this node will never have a leader

    # The end

    def end(self, unknown: BaseException, why_ended: Callable[[], BaseException], unprocessed: Iterable[Any]) -> None:
        """Answer all waiting calls, as the loop has ended. Later calls have no effect. Hub only.

        unknown: the error for writes that may still be committed. why_ended: returns the error for all other calls.
        unprocessed: what is left in the inbox.
        """
        if self._why_ended is not None:
            return
        self._why_ended = why_ended
        self.raft_signals.end()
        self.cancel_fetch()
        self.callers.end(unknown, why_ended(), unprocessed)
