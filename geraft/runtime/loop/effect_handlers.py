"""Handlers of the core's effects about commits, and about peers and the leader. For the node loop only."""

from __future__ import annotations

from geraft import signals
from geraft.common.logs import Logger
from geraft.core.effects import Apply, Committed, LeaderChanged, PeersChanged, RemovedFromCluster, Send
from geraft.runtime.applying.applier import Applier, ApplyWork
from geraft.runtime.extension import NodeExtension
from geraft.runtime.loop.call_handler import CallHandler
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.loop.tick_schedule import TickSchedule
from geraft.runtime.reports.measurements import TraceSpans
from geraft.runtime.reports.node_signals import RaftSignals
from geraft.runtime.reports.readiness import Readiness
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.threads.waiters import finish

log = Logger(__name__)


class CommitHandler:
    """Answers the writes that wait only for their commit, and passes committed entries to the applier.

    committing: the trace spans that measure how long traced writes take to be committed. This handler ends them.
    applying: the trace spans that measure how long traced writes take to be applied. This handler begins them.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        applier: Applier,
        ticks: TickSchedule,
        dispatcher: SignalDispatcher,
        committing: TraceSpans,
        applying: TraceSpans,
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self._applier = applier
        self._ticks = ticks
        self._dispatcher = dispatcher
        self._committing = committing
        self._applying = applying
        driver.add_handlers({Committed: self._committed, Apply: self._apply})

    def _committed(self, effect: Committed) -> None:
        leader = self._raft.leadership
        if leader is not None and leader.heartbeat_at_seconds < self._ticks.expected_at:
            self._ticks.end_idle_pause()  # the followers are to learn the commit index
        # Before the answers, as a caller may then leave the block in which it has muted the signal.
        self._dispatcher.send(signals.committed, first_index=effect.first_index, last_index=effect.last_index)
        self._callers.writes.committed(effect.last_index)
        if leader is not None and leader.progress and not leader.uncommitted:
            self._ticks.delay_commit_notice()
        self._committing.reach(effect.last_index)
        if (timings := self._driver.timings) is not None:
            timings.commit.reach(effect.last_index)
            timings.apply.begin(effect.last_index)

    def _apply(self, effect: Apply) -> None:
        proposals = self._callers.writes.take_until(effect.last_index)
        for batch in effect.batches:
            if batch.trace:
                self._applying.begin(batch.last_index, batch.trace)
        self._applier.queue.put(ApplyWork(effect.first_index, effect.last_index, effect.batches, proposals))


class PeerHandler:
    """Sends the core's messages, and notifies other components when the leader or the members change."""

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        transport: PeerTransport,
        calls: CallHandler,
        readiness: Readiness,
        raft_signals: RaftSignals,
        extension: NodeExtension,
        label: str,
    ) -> None:
        self._raft = driver.raft
        self._callers = callers
        self._transport = transport
        self._calls = calls
        self._levels = calls.levels
        self._readiness = readiness
        self._raft_signals = raft_signals
        self._extension = extension
        self._label = label
        driver.add_handlers(
            {
                Send: self._send,
                LeaderChanged: self._leader_changed,
                PeersChanged: lambda effect: transport.set_peers(effect.addresses),
                RemovedFromCluster: self._removed,
            }
        )

    def _send(self, effect: Send) -> None:
        if self._levels.must_withhold(effect.to, effect.message):
            return
        self._transport.send(effect.to, effect.message)

    def _leader_changed(self, effect: LeaderChanged) -> None:
        self._readiness.leader_changed()
        self._calls.topic_waits.reset()
        self._extension.on_leader_change()
        self._levels.became_leader = effect.leader == self._raft.id
        self._raft_signals.leader_changed(effect)
        if effect.leader or self._raft.is_removed:  # a removed node never learns of a leader
            self._calls.resume_parked()
        if effect.leader:
            wanted, self._callers.awaiting_leader = self._callers.awaiting_leader, []
            finish(wanted, [effect.leader] * len(wanted))

    def _removed(self, effect: RemovedFromCluster) -> None:
        log.warning("%s: removed from the cluster, as of entry %d", self._label, effect.index)
        self._calls.resume_parked()  # they fail, as this node will never have a leader
