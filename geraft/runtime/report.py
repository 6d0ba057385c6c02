"""How a node stands, as it tells users, operators and callers who could not be served."""

from __future__ import annotations

import logging
import os

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.core.effects import Role
from geraft.names import printable
from geraft.runtime.explain import explain, explain_change, explain_no_leader, membership_of, peer_statuses
from geraft.runtime.feeds import feed_statuses
from geraft.runtime.measurements import Measurements, failed_calls
from geraft.runtime.node_components import Parts
from geraft.runtime.status import ClusterInfo, NodeStatus, PeerStatus
from geraft.threads.native import monotonic
from geraft.versions import LOG_VERSION, WIRE_VERSION, __version__

log = Logger(__name__)


class Report:
    """Reads the parts of a node from any thread, so each value is sound but they may be a step apart.

    Also remembers what only reports need: when each peer was heard, and who refuses whom.
    """

    def __init__(self, parts: Parts, label: str) -> None:
        self._parts = parts
        self._label = label
        self._heard_at: dict[str, float] = {}
        self.refusals: dict[str, str] = {}
        """By peer: why it does not hear us, or we not it."""
        self.carriers: dict[str, str] = {}
        """By peer: what carries our messages to it, or did so last."""

    # What is remembered

    def heard(self, sender: str) -> None:
        """Note that a member was heard; anybody else may call himself anything."""
        if sender in self._parts.raft.configuration.members:
            self._heard_at[sender] = monotonic()

    def refused(self, peer: str, sentence: str, *, passing: bool) -> None:
        """The peer does not hear us, or we do not hear it. passing: it may well end by itself."""
        sentence = printable(sentence)  # the other end may have written it
        if self.refusals.get(peer) != sentence:
            level = logging.INFO if passing else logging.ERROR
            log.log(level, "%s: refused by or refusing %s: %s", self._label, peer, sentence)
            self.refusals[peer] = sentence

    # What is told

    def why_refused(self, peer: str) -> str:
        """Why the peer does not hear us, or we not it, as the end of a sentence; "" if all is well."""
        return f" ({self.refusals[peer]})" if peer in self.refusals else ""

    def why_no_leader(self) -> str:
        return explain_no_leader(self._parts.raft, self._peers())

    def cluster_info(self, reached_at: str) -> ClusterInfo:
        """Who leads and who is a member. reached_at: our address, for a cluster of one that took any free port."""
        raft = self._parts.raft
        configuration = raft.configuration
        leader = configuration.members.get(raft.leader_id)
        if leader is not None and leader.id == raft.id and leader.address.endswith(":0"):
            leader = leader._replace(address=reached_at)
        return ClusterInfo(
            cluster_id=self._parts.identity.cluster_id,
            term=raft.term,
            leader_id=raft.leader_id,
            leader_address=leader.address if leader is not None else "",
            members=tuple(configuration.members[id] for id in sorted(configuration.members)),
            learners=configuration.learners,
        )

    def lease_seconds(self) -> float:
        """For how long nobody else can lead, as far as we know. The followers are asked for that from now on."""
        self._parts.loop.observer.lease_asked = True
        leader = self._parts.raft.leadership
        return max(leader.sole_until_seconds - monotonic(), 0.0) if leader is not None else 0.0

    def measurements(self) -> Measurements:
        parts, loop, timings = self._parts, self._parts.loop, self._parts.measure()
        raft = parts.raft
        return Measurements(
            commit=timings.commit.durations,
            apply=timings.apply.durations,
            log_write=timings.log_write.durations,
            read_confirm=timings.read_confirm.durations,
            queues={
                "node_loop": len(parts.inbox.items),
                "log_writer": parts.log_writer.queue.qsize(),
                "applier": parts.applier.queue.qsize(),
                "signals": parts.dispatcher.waiting_count,
            },
            elections=dict(loop.announcer.elections),
            leader_changes=loop.announcer.leader_changes,
            committed_entries=raft.commit_index - parts.began_at,
            failed_calls=failed_calls(),
        )

    def status(self, address: str) -> NodeStatus:
        parts, raft, loop = self._parts, self._parts.raft, self._parts.loop
        peers = self._peers()
        waiting = loop.callers.waiting
        apply_error = loop.watchdog.apply_error
        newest, fetch = parts.snapshot_manager.newest, loop.fetch
        snapshot_error = "; ".join(filter(None, [parts.snapshot_manager.error, self._why_not_had()]))
        explanation = explain(
            raft,
            peers,
            apply_error,
            waiting,
            parts.applier.done_index,
            fetch,
            snapshot_error,
            parts.storage.warning,
        )
        if parts.quiescence is not None and parts.quiescence.quiescent:
            explanation += "; is quiescent until there is something to do"
        return NodeStatus(
            id=raft.id,
            address=address,
            cluster_id=parts.identity.cluster_id,
            role=raft.role.value,
            term=raft.term,
            leader_id=raft.leader_id,
            commit_index=raft.commit_index,
            last_applied=raft.last_applied,
            last_log_index=raft.log.last_entry.index,
            snapshot_index=newest.index if newest is not None else 0,
            snapshot_size_bytes=newest.size_bytes if newest is not None else 0,
            log_base_index=raft.log.base.index,
            fetching_from=fetch.leader if fetch is not None else "",
            fetched_bytes=fetch.offset if fetch is not None else 0,
            fetch_size_bytes=fetch.size_bytes if fetch is not None else 0,
            explanation=explanation,
            apply_error=apply_error,
            peers=peers,
            writes_waiting=waiting.writes,
            reads_waiting=waiting.reads,
            calls_parked=waiting.parked,
            membership=membership_of(raft),
            membership_change=explain_change(raft) if raft.role is Role.LEADER else "",
            snapshot_error=snapshot_error,
            process_id=os.getpid(),
            receivers=parts.dispatcher.receivers,
            hub_stalls=parts.stalls.count,
            hub_stalled_seconds=parts.stalls.seconds,
            feeds=feed_statuses(parts),
            app=_name_of(parts.app),
            log_size_bytes=int((raft.log.last_entry.index - raft.log.base.index) * parts.log_needs.entry_bytes),
            release=__version__,
            wire_version=WIRE_VERSION,
            log_version=LOG_VERSION,
            state_error=parts.applier.state_error,
        )

    def _why_not_had(self) -> str:
        """Why the leader's snapshot can't be had, as long as it is needed; else ""."""
        fetch, raft = self._parts.not_had, self._parts.raft
        if fetch is None or fetch.leader != raft.leader_id or fetch.last_entry.index <= raft.commit_index:
            return ""
        return f"the snapshot that this node needs can't be had from {fetch.leader}: {fetch.error}"

    def _peers(self) -> tuple[PeerStatus, ...]:
        heard_at, quiescence = self._heard_at, self._parts.quiescence
        if quiescence is not None:
            heard_at = {peer: max(at, quiescence.seen_at(peer)) for peer, at in list(heard_at.items())}
        return peer_statuses(self._parts.raft, heard_at, self.refusals, self.carriers, monotonic())


def _name_of(app: RaftApp) -> str:
    """That of the class which the user has written."""
    inner = getattr(app, "app", app)  # of a SimpleRaftApp
    name = getattr(getattr(inner, "kind", None), "_geraft_name", "")  # of a replicated object
    return f"object {name}" if name else type(inner).__name__
