"""NodeLoop: the greenlet that takes the items of a node's inbox and passes each to the core or to its handler.

Only this greenlet calls Raft.step, so the core needs no locks. Other threads put events into the inbox.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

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
from geraft.core.effects import Role
from geraft.core.events import Applied, LogCompacted, PeerConnected, PeerExited, SettingsChanged, SnapshotRecorded
from geraft.core.messages import RequestVote
from geraft.errors import GeraftError
from geraft.replicated.encoding import EntryVerdict
from geraft.runtime.applying.applier import Applier
from geraft.runtime.extension import NodeExtension
from geraft.runtime.loop.admin_requests import AdminRequestHandler
from geraft.runtime.loop.call_handler import CallHandler
from geraft.runtime.loop.callers import LeaderRequest, WaitingCallers
from geraft.runtime.loop.loop_events import LoopEvents, TickDue, WakeUp
from geraft.runtime.loop.quiescence import Quiescence
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.loop.snapshot_handler import SnapshotHandler
from geraft.runtime.loop.tick_schedule import TickSchedule
from geraft.runtime.reads.follower_reads import ReadIndexReply
from geraft.runtime.reports.node_signals import ConditionMonitor
from geraft.runtime.startup.settings import SettingsRequest
from geraft.threads.waiters import fail, finish
from geraft.transport.members.keepalive import QuiesceAnswer, QuiesceOffer
from geraft.transport.members.member_support import MemberSupport
from geraft.watches.topics import NotifiedBatch

TICK_RESOLUTION_SECONDS = 0.01
"""Minimum interval at which the core's time is updated while many events arrive. It does not apply if a campaign is
due."""
SOON_SECONDS = 0.05
"""Longest wait for the next tick while a read is unconfirmed. If the tick is due later, it is brought forward.

At the tick the leader asks further followers to confirm the read.
"""
SWEEP_SECONDS = 1.0
"""Interval at which calls are removed whose callers have stopped waiting."""
RESTING_ENTRIES_MAX = 32
"""Maximum number of committed entries that may pile up while a follower's applier pauses (see REST_SECONDS).

The limit is low, because the next read has to wait until these entries are applied.
"""


class NodeLoop:
    """Takes all waiting items from the inbox in one turn, and hands each to the core or a handler. Never blocks.

    The RaftDriver passes the core's effects to their handlers.

    record_commit: a function that is called at each tick to store the commit index.
    quiescence: the component that stops ticks and heartbeats while the node is idle; None if the node never quiesces.
    """

    def __init__(
        self,
        driver: RaftDriver,
        events: LoopEvents,
        callers: WaitingCallers,
        calls: CallHandler,
        admin_requests: AdminRequestHandler,
        snapshots: SnapshotHandler,
        monitor: ConditionMonitor,
        ticks: TickSchedule,
        applier: Applier,
        extension: NodeExtension,
        record_commit: Callable[[], None],
    ) -> None:
        self.driver = driver
        self.callers = callers
        self.calls = calls
        self.quiescence: Quiescence | None = None
        self._raft = driver.raft
        self._step = driver.step
        self._events = events
        self._admin_requests = admin_requests
        self._snapshots = snapshots
        self._monitor = monitor
        self._ticks = ticks
        self._applier = applier
        self._extension = extension
        self._record_commit = record_commit
        self._ticked = False  # whether the current turn had a tick
        self._quiesce_offers: dict[str, QuiesceOffer] = {}  # of the current turn, the last one of each sender
        self._swept_at = driver.clock()
        self._why_ended: Callable[[], BaseException] | None = None
        self._take: dict[type[Any], Callable[[Any], None]] = {
            TickDue: self._take_tick,
            PeerExited: self._take_election_event,
            RequestVote: self._take_election_event,
            AppliedBarrier: calls.take_index_call,
            InlineRead: lambda read: callers.new_reads.append(read),
            TransferRequest: admin_requests.take,
            MembershipRequest: admin_requests.take,
            LeaderRequest: admin_requests.take_leader_request,
            ReadIndexReply: self._take_read_index,
            SettingsRequest: self._take_settings_request,
            SnapshotRecorded: snapshots.take_recorded,
            LogCompacted: snapshots.take_compacted,
            QuiesceOffer: self._take_quiesce_offer,
            QuiesceAnswer: lambda _: None,  # to an offer that was withdrawn
            WakeUp: lambda _: None,
            PeerConnected: self._take_connected,
            MemberSupport: calls.levels.record_support,
            EntryVerdict: calls.propose_verdict,
            NotifiedBatch: calls.topic_waits.notified,
            partial: lambda run: run(),
        }

    def run(self) -> None:
        events, driver, raft, callers, calls = self._events, self.driver, self._raft, self.callers, self.calls
        inbox, ticks = events.inbox, self._ticks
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
                    elif item.kind is CallKind.LEASE:
                        calls.take_lease_call(item)
                    else:
                        (callers.new_writes if item.session is None else callers.new_session_writes).append(item)
                elif kind in self._take:
                    self._take[kind](item)
                else:
                    self._step(item)
                    if kind is Applied:
                        calls.run_ready_reads()
            calls.start()
            extension_awaits_app = self._extension.after_turn()
            leader = raft.leadership
            if leader is not None and leader.reads_confirming and ticks.expected_at > now + SOON_SECONDS:
                ticks.end_idle_pause()  # the tick asks more followers if the first ones do not answer
            if self.quiescence is not None:
                self._update_quiescence(self.quiescence)
            is_urgent = events.applied_is_urgent = (
                callers.reads.waiting
                or raft.app.handed_index < raft.commit_index
                or calls.holds_client_writes
                or calls.levels.awaits_birth
                or extension_awaits_app
            )
            self._applier.pauses.allow_rest(
                raft.role is Role.FOLLOWER
                and not is_urgent
                and raft.now >= raft.read_lease.until_seconds
                and raft.commit_index - raft.last_applied <= RESTING_ENTRIES_MAX
            )

    # Events

    def _take_election_event(self, event: PeerExited | RequestVote) -> None:
        self._step(event)
        self._ticks.tick_now()  # a tick starts the campaign if one is due now

    def _take_connected(self, event: PeerConnected) -> None:
        self.calls.levels.connected(event.peer)
        self._step(event)

    def _take_tick(self, _: TickDue) -> None:
        self.calls.sweep_parked()
        self._admin_requests.take_parked()
        now = self._ticks.ticked_at = self.driver.clock()
        campaign_at_seconds = self._raft.campaign.at_seconds
        if campaign_at_seconds is not None and self._raft.now < campaign_at_seconds <= now:
            self.driver.update_time(now)
        if now - self._swept_at > SWEEP_SECONDS:
            self._swept_at = now
            self.calls.sweep()
        self.calls.levels.tick()
        self.calls.lease_reads.tick()
        self._extension.on_tick()
        self._record_commit()
        self._monitor.look()
        self._ticked = True

    def _take_read_index(self, reply: ReadIndexReply) -> None:
        self.calls.follower_reads.take_reply(reply)
        self.calls.run_ready_reads()

    def _take_quiesce_offer(self, offer: QuiesceOffer) -> None:
        self._quiesce_offers[offer.sender] = offer

    def _update_quiescence(self, quiescence: Quiescence) -> None:
        """Handle the leader's offers to quiesce, and start quiescence if this node is idle.

        This runs last in a turn of the loop, because a quiescent node would start no further work. An offer that was
        withdrawn in the same turn is ignored.
        """
        if self._quiesce_offers:
            offers, self._quiesce_offers = self._quiesce_offers, {}
            for offer in offers.values():
                quiescence.offered(offer)
        if self._ticked:
            self._ticked = False
            quiescence.tick()

    def _take_settings_request(self, tuning: SettingsRequest) -> None:
        try:
            answer, settings = tuning.change()
        except GeraftError as error:
            fail([tuning], error)
            return
        self._step(SettingsChanged(settings=settings))
        finish([tuning], [answer])

    # Forwarded calls that return

    def park(self, calls: list[Call]) -> None:
        """Queue calls that had no effect, to retry them once a leader is known. They fail at their deadline. Hub
        only."""
        if self._why_ended is not None:
            fail(calls, self._why_ended())
        else:
            self.callers.parked += calls
            self._ticks.tick_soon()

    def park_admin_request(self, admin_request: AdminRequest) -> None:
        """Keep a request until the next leader is known, as the last one has stepped down. Hub only."""
        if self._why_ended is not None:
            fail([admin_request], self._why_ended())
        elif self._admin_requests.park(admin_request):
            self._ticks.tick_soon()

    # The end

    def end(self, unknown: BaseException, why_ended: Callable[[], BaseException], unprocessed: Iterable[Any]) -> None:
        """Answer all waiting calls, as the loop has ended. Later calls have no effect. Hub only.

        unknown: the error for writes that may still be committed. why_ended: returns the error for all other calls.
        unprocessed: the items left in the inbox.
        """
        if self._why_ended is not None:
            return
        self._why_ended = why_ended
        self._snapshots.cancel_fetch()
        self.callers.end(unknown, why_ended(), unprocessed)
