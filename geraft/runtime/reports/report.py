"""StatusReporter: status and measurements of a node, and the messages that explain its state to users."""

from __future__ import annotations

import logging
import os
import re
import time
import uuid
from collections.abc import Callable, Iterable, Mapping

from geraft.common.logs import Logger
from geraft.common.no_ops import return_empty_text, return_empty_tuple
from geraft.common.versions import FEATURE_LEVEL, __version__
from geraft.core.effects import Role
from geraft.core.entries import INDEX_MAX
from geraft.core.membership import Birth, Configuration, advice_after_data_loss, initial_configuration, is_founded_by
from geraft.core.progress import ReplicationState
from geraft.core.quorum import is_quorum
from geraft.core.raft import Raft
from geraft.names import printable
from geraft.runtime.disk_reserve import DiskReport
from geraft.runtime.reports.measurements import Measurements, Timings, failed_calls
from geraft.runtime.reports.status import (
    ClusterInfo,
    FeedStatus,
    NodeStatus,
    PeerStatus,
    WaitingCounts,
    counted,
)
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.runtime.startup.lifecycle import Lifecycle
from geraft.runtime.startup.node_components import NodeComponents
from geraft.threads.native import monotonic

log = Logger(__name__)


class StatusReporter:
    """Reads the state of a node's components on any thread.

    Each value is consistent, but two values may come from different steps of the node loop. The reporter also keeps
    data that only reports need: the time of each peer's last message, and refused connections.
    """

    def __init__(
        self,
        parts: NodeComponents,
        life: Lifecycle,
        label: str,
        listed: Mapping[str, str] | None = None,
        cluster_name: str = "",
    ) -> None:
        self._parts = parts
        self._life = life
        self._listed = listed or {}
        self._cluster_name = cluster_name
        self._label = label
        self.run_id = uuid.uuid4().hex
        self.backup_id = ""
        self.backup_trial_error = ""
        self.probe_readiness: Callable[[], str] = return_empty_text
        """Makes the current read of a readiness probe, and returns why it has failed, or "". May block."""
        self.site_keys: Callable[[], tuple[str, ...]] = return_empty_tuple
        self._heard_at: dict[str, float] = {}
        self.refusals: dict[str, str] = {}
        """The reason for each refused connection, by peer id. Either side may have refused the connection."""
        self.carriers: dict[str, str] = {}
        """The protocol of the current or last connection to each peer, by peer id. See PeerStatus.carrier for the
        values."""

    # Recorded for reports

    def record_contact(self, sender: str) -> None:
        """Record the time of a message from a member.

        Senders that are not members are ignored, because they could fill the memory with arbitrary ids.
        """
        if sender in self._parts.raft.configuration.members:
            self._heard_at[sender] = monotonic()

    def refused(self, peer: str, message: str, *, passing: bool) -> None:
        """Record and log a refused connection. passing: whether the cause is temporary."""
        message = printable(message)  # the peer may have chosen the text
        if self.refusals.get(peer) != message:
            level = logging.INFO if passing else logging.ERROR
            log.log(level, "%s: refused by or refusing %s: %s", self._label, peer, message)
            self.refusals[peer] = message

    # Reports

    def why_refused(self, peer: str) -> str:
        """Return " (reason)" if the connection to the peer is refused, for appending to a message; otherwise ""."""
        refusals = self._all_refusals()
        return f" ({refusals[peer]})" if peer in refusals else ""

    def _all_refusals(self) -> Mapping[str, str]:
        """Return the reason why each peer is cut off, by peer id.

        The result covers refused connections, and members that get no entries from this leader because their feature
        level is too low.
        """
        parts = self._parts
        if (wait := parts.join_state.wait) is not None and wait.refused_by:
            return {wait.refused_by: wait.reason}
        excluded = parts.calls.levels.excluded if parts.raft.role is Role.LEADER else {}
        return {**self.refusals, **excluded} if excluded else self.refusals

    def why_no_leader(self) -> str:
        entry = self._parts.join_state
        wait = entry.wait
        reason = f"no leader: {wait.reason}" if wait is not None else explain_no_leader(self._parts.raft, self._peers())
        return f"{reason}; {entry.loopback_error}" if entry.loopback_error else reason

    @property
    def configuration(self) -> Configuration:
        """The members according to the log. For a node that has not yet founded or joined a cluster, the listed
        members.
        """
        return (
            initial_configuration(self._listed)
            if self._parts.join_state.is_undecided
            else self._parts.raft.configuration
        )

    @property
    def birth(self) -> Birth:
        """The birth in the configuration. Without one, what the applied entries show so far."""
        parts, cluster_id = self._parts, self._parts.identity.cluster_id
        return parts.raft.configuration.birth_in(cluster_id) or parts.applier.cluster_state.birth_in(cluster_id)

    def cluster_info(self) -> ClusterInfo:
        """The leader and the members."""
        raft = self._parts.raft
        configuration = self.configuration
        term, leader_id = raft.term, raft.leader_id
        leader = configuration.members.get(leader_id)
        if leader is not None and leader.id == raft.id and leader.address.endswith(":0"):
            leader = leader._replace(address=self._life.reached_at)  # it listens on any free port
        return ClusterInfo(
            cluster_id=self._parts.identity.cluster_id,
            term=term,
            leader_id=leader_id,
            leader_address=leader.address if leader is not None else "",
            members=tuple(configuration.members[id] for id in sorted(configuration.members)),
            learners=configuration.learners,
            identity=self.birth.identity,
            generation=self.birth.generation,
        )

    def lease_seconds(self) -> float:
        """Return the time during which no other node can lead. From the first call on, the leader requests leases from
        its followers.
        """
        self._parts.monitor.lease_requested = True
        leader = self._parts.raft.leadership
        return max(leader.exclusive_until_seconds - monotonic(), 0.0) if leader is not None else 0.0

    def _timings(self) -> Timings:
        """Return the node's latencies. The first call starts measuring them."""
        driver = self._parts.driver
        timings = driver.timings
        if timings is None:
            timings = driver.timings = Timings()
            self._parts.log_writer.latency = timings.log_write
        return timings

    def measurements(self) -> Measurements:
        parts = self._parts
        timings = self._timings()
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
            elections=dict(parts.raft_signals.elections),
            leader_changes=parts.raft_signals.leader_changes,
            committed_entries=raft.commit_index - parts.raft_signals.first_commit_index,
            failed_calls=failed_calls(),
        )

    def status(self, *, makes_read: bool = False) -> NodeStatus:
        """Return the status. With makes_read, the node is ready only if a current read succeeds, which may block."""
        parts, raft = self._parts, self._parts.raft
        read_failure = self.probe_readiness() if makes_read and not parts.readiness.not_ready_reason else ""
        peers = self._peers()
        waiting = parts.callers.waiting
        apply_error = parts.watchdog.apply_error
        newest, fetch = parts.snapshot_manager.newest, parts.snapshot_handler.fetch
        snapshot_error = "; ".join(filter(None, [parts.snapshot_manager.error, self._fetch_error()]))
        explanation = explain(
            raft,
            peers,
            apply_error,
            waiting,
            parts.applier.done_index,
            None if fetch is None or fetch.error else fetch,
            snapshot_error,
            parts.storage.warning,
        )
        if parts.join_state.wait is not None and not raft.leader_id:
            explanation = self.why_no_leader()
        elif parts.join_state.loopback_error:
            explanation += f"; {parts.join_state.loopback_error}"
        is_quiescent = parts.quiescence is not None and parts.quiescence.quiescent
        if is_quiescent:
            explanation += "; is quiescent until there is something to do"
        leader = raft.leadership
        if difference := (leader.tally.difference or leader.reply_tally.difference) if leader is not None else "":
            explanation += f"; {difference}"
        not_ready_reason = parts.readiness.not_ready_reason or read_failure
        if not_ready_reason and raft.leader_id and not (apply_error or fetch or raft.is_removed):
            explanation += f"; is not ready: {not_ready_reason}"  # the explanation already has the other reasons
        space = parts.disk.space
        state_bytes = max(parts.extension.file_bytes(), newest.size_bytes if newest is not None else 0)
        refers_to_files = newest is not None and parts.extension.shared_bytes(newest.index) > 0
        if disk_warning := explain_disk(parts.disk.report, state_bytes, refers_to_files=refers_to_files):
            explanation += f"; {disk_warning}"
        backup = parts.applier.cluster_state.feeds.of_backup
        # The core learns of applied entries only after their callers. This index is read before the other indexes, so
        # that they cover it: CostlyEntries relies on that.
        last_applied = max(raft.last_applied, parts.applier.applied_index)
        status = NodeStatus(
            id=raft.id,
            address=self._life.address,
            cluster_id=parts.identity.cluster_id,
            role=raft.role.value,
            term=raft.term,
            leader_id=raft.leader_id,
            commit_index=raft.commit_index,
            last_applied=last_applied,
            last_log_index=raft.log.last_entry.index,
            snapshot_index=newest.index if newest is not None else 0,
            snapshot_size_bytes=newest.size_bytes if newest is not None else 0,
            log_base_index=raft.log.base.index,
            fetching_from=fetch.leader if fetch is not None else "",
            fetched_bytes=fetch.offset if fetch is not None else 0,
            fetch_size_bytes=fetch.size_bytes if fetch is not None else 0,
            explanation=explanation,
            apply_error=apply_error,
            is_blocking_reads=parts.watchdog.is_blocking_reads,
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
            app=parts.app_check.class_name,
            edited_index=raft.app.edited_index if parts.applier.replies is not None else 0,
            declared_name=parts.app_check.declared_name,
            log_size_bytes=int((raft.log.last_entry.index - raft.log.base.index) * parts.feed_retention.entry_bytes),
            release=__version__,
            wire_version=FEATURE_LEVEL,
            log_version=FEATURE_LEVEL,
            state_error=parts.applier.state_error,
            state_difference=difference,
            is_quiescent=is_quiescent,
            not_ready_reason=not_ready_reason,
            identity=self.birth.identity,
            generation=self.birth.generation,
            run_id=self.run_id,
            vote_error=parts.readiness.vote_error,
            disk_free_bytes=space.free_bytes,
            disk_reserve_bytes=space.reserve_bytes,
            disk_warning=disk_warning,
            disk_missing_bytes=self._disk_missing_bytes(last_applied),
            backup_age_seconds=max(time.time() - backup.wall_us / 1e6, 0.001) if backup.wall_us else 0.0,
            backup_error=printable(backup.error),
            backup_id=self.backup_id,
            backup_trial_error=self.backup_trial_error,
            site_keys=self.site_keys(),
            listed_ids=tuple(sorted(self._listed)),
            lists_founders=is_founded_by(parts.identity.cluster_id, self._listed, self._cluster_name),
            has_read_lease=parts.clock() < parts.lease_reads.publisher.view.until_seconds,
            lease_reads_local=parts.lease_reads.local_count,
            lease_reads_asked=parts.lease_reads.asked_count,
            feature_level=parts.applier.cluster_state.feature_level,
            feature_level_supported=FEATURE_LEVEL,
            feature_level_allowed=parts.calls.levels.allowed,
            clock_ahead_seconds=leader.clock.clock_ahead_seconds(raft.id) if leader is not None else 0.0,
            date_ahead_seconds=max(leader.clock.ahead_us(raft.now), 0) / 1e6 if leader is not None else 0.0,
        )
        return parts.extension.on_status(status)

    def _disk_missing_bytes(self, last_applied: int) -> int:
        """Return the space that is missing for a refused snapshot, or else for one after an absence."""
        room, raft = self._parts.fetch_room, self._parts.raft
        if room.refused_index > last_applied:
            return room.refused_missing_bytes
        configuration = raft.configuration
        may_miss_writes = raft.id in configuration.members and is_quorum(
            configuration.voter_ids - {raft.id}, configuration.quorum_groups
        )
        return room.missing_bytes if may_miss_writes else 0

    def _fetch_error(self) -> str:
        """Why the snapshot that this node needs could not be fetched; "" if there is no such error."""
        fetch, raft = self._parts.applier_events.last_failed_fetch, self._parts.raft
        if fetch is None or fetch.leader != raft.leader_id or fetch.last_entry.index <= raft.commit_index:
            return ""
        return f"the snapshot that this node needs could not be fetched from {fetch.leader}: {fetch.error}"

    def _peers(self) -> tuple[PeerStatus, ...]:
        heard_at, quiescence = self._heard_at, self._parts.quiescence
        if quiescence is not None:
            heard_at = {peer: max(at, quiescence.seen_at(peer)) for peer, at in heard_at.copy().items()}
        due_index = self._parts.monitor.recent_commits.due_index(self._parts.clock())
        return peer_statuses(
            self._parts.raft, self.configuration, heard_at, self._all_refusals(), self.carriers, monotonic(), due_index
        )


def peer_statuses(
    raft: Raft,
    configuration: Configuration,
    heard_at: dict[str, float],
    refusals: Mapping[str, str],
    carriers: dict[str, str],
    now_seconds: float,
    due_index: int = 0,
) -> tuple[PeerStatus, ...]:
    leader = raft.leadership
    if leader is not None:  # a leader that has just started does not have the times of earlier commits
        due_index = max(due_index, leader.noop_index)
    statuses = []
    for id, member in sorted(configuration.members.items()):
        if id == raft.id:
            continue
        heard = heard_at.get(id)
        progress = raft.progress_of(id)
        holder = leader.holders.by_id.get(id) if leader is not None else None
        statuses.append(
            PeerStatus(
                id=id,
                address=member.address,
                voter=id in configuration.voter_ids,
                connected=id in raft.peers.connected,
                match_index=progress.match_index if progress is not None else 0,
                heard_seconds_ago=None if heard is None else max(now_seconds - heard, 0.0),
                refusal=refusals.get(id, ""),
                applied_index=progress.applied_index if progress is not None else 0,
                carrier=carriers.get(id, ""),
                clock_ahead_seconds=leader.clock.clock_ahead_seconds(id)
                if leader is not None and progress is not None
                else 0.0,
                has_read_lease=holder is not None and raft.now < holder.until_seconds,
                read_lease_refused_seconds=max(holder.refused_until_seconds - raft.now, 0.0) if holder else 0.0,
                is_behind=progress is not None
                and (progress.state is ReplicationState.SNAPSHOT or progress.match_index < due_index),
            )
        )
    return tuple(statuses)


def membership_of(raft: Raft) -> str:
    if raft.is_removed:
        return "removed"
    if raft.id in raft.configuration.voter_ids:
        return "voter"
    return "learner" if raft.id in raft.configuration.members else "none"


def explain_disk(disk: DiskReport, state_bytes: int, *, refers_to_files: bool = False) -> str:
    """Return a warning if the disk lacks room for three reserves, the next snapshot and the log until then; else "".

    refers_to_files: whether snapshots refer to the app's own files. The room is then needed to fetch one.
    """
    needed_bytes = max(state_bytes if refers_to_files else 2 * state_bytes, disk.planned_bytes + state_bytes // 2)
    if not disk.reserve_bytes or disk.free_bytes >= 3 * disk.reserve_bytes + needed_bytes:
        return ""
    space = disk.space
    return f"the disk {'has no room for new data' if space.is_low else 'is filling up'}: {space}"


def explain_change(raft: Raft) -> str:
    """Describe the membership change in progress and what it waits for; "" if there is none."""
    leader = raft.leadership
    change = leader.change if leader is not None else None
    if change is None:
        return "the last step of a joint configuration is under way" if raft.configuration.outgoing else ""
    if change.given_up:
        return f"given up: {change.given_up}"
    behind = [
        f"{id} still lacks {raft.log.last_entry.index - progress.match_index} entries (round {way.round})"
        for id, way in change.catching_up.copy().items()
        if not way.done and (progress := raft.progress_of(id)) is not None
    ]
    return ", ".join(behind) or "a step waits to be committed"


def explain(
    raft: Raft,
    peers: tuple[PeerStatus, ...],
    apply_error: str,
    waiting: WaitingCounts,
    done_index: int,
    fetch: SnapshotFetch | None = None,
    snapshot_error: str = "",
    storage_warning: str = "",
) -> str:
    """Describe the node's state in one line: role, lagging members, waiting calls, errors.

    done_index: last entry that the app has applied; the core's last_applied may still be lower.
    """
    if raft.role is Role.LEADER:
        lagging = [
            _describe_lag(raft, peer)
            for peer in peers
            if peer.match_index < raft.commit_index or not peer.connected or peer.refusal
        ]
        message = "leads, all members are up to date" if not lagging else f"leads; {', '.join(lagging)}"
        if change := explain_change(raft):
            message += f"; the membership changes: {change}"
    elif raft.is_removed:
        message = explain_no_leader(raft, peers)
    elif raft.leader_id:
        refusal = next((peer.refusal for peer in peers if peer.id == raft.leader_id), "")
        learning = " as a learner" if membership_of(raft) == "learner" else ""
        message = f"follows {raft.leader_id}{learning}"
        if refusal:
            message += f", but connects to it in vain: {refusal}"
        if fetch is not None:
            message += f"; fetches a snapshot: {fetch.offset} of {fetch.size_bytes or 'unknown'} bytes have arrived"
    else:
        message = explain_no_leader(raft, peers)
    waits = _describe_waiting(raft, waiting, done_index)
    parts = [message, *explain_lost(raft), waits, apply_error, snapshot_error, storage_warning]
    return "; ".join(dict.fromkeys(filter(None, parts)))  # without duplicates: errors may have the same cause


def explain_lost(raft: Raft) -> list[str]:
    """Return a message with advice for each member that is known to have lost acknowledged data."""
    members = raft.configuration.members.keys()
    forgetful = sorted((raft.peers.with_lost_data | ({raft.id} if raft.lost_data else set())) & members)
    how = "" if raft.leader_id else " (that takes a leader: start the other voters, or see geraft recover)"
    return [
        f"the store of {id} has lost what it had acknowledged: {advice_after_data_loss(id)}{how}" for id in forgetful
    ]


def _describe_lag(raft: Raft, peer: PeerStatus) -> str:
    """Describe how far the peer lags behind this leader, and why it gets no entries."""
    progress, lacks = raft.progress_of(peer.id), raft.log.last_entry.index - peer.match_index
    facts = []
    if progress is not None and progress.state is ReplicationState.SNAPSHOT:
        facts.append(f"lacks {counted(lacks, 'entry', 'entries')} and needs a snapshot")
    elif peer.match_index and lacks:
        facts.append(f"lacks {counted(lacks, 'entry', 'entries')}")
    elif peer.connected and not peer.match_index and not peer.refusal:
        facts.append("has not reported yet what it holds")
    if not peer.connected:
        silence = f"was heard {peer.heard_seconds_ago:.0f} s ago" if peer.heard_seconds_ago is not None else ""
        facts.append(f"is not connected and {silence or 'was never heard'}")
    how = ", ".join(facts) or "gets no entries"
    return f"{peer.id} {how}" + (f" ({peer.refusal})" if peer.refusal else "")


def _describe_waiting(raft: Raft, waiting: WaitingCounts, done_index: int) -> str:
    """Describe the waiting entries and callers; "" if there are none."""
    parts = []
    if raft.role is Role.LEADER and (uncommitted := raft.log.last_entry.index - raft.commit_index) > 0:
        parts.append(f"{counted(uncommitted, 'entry', 'entries')} for a quorum")
    if (unapplied := raft.commit_index - max(raft.last_applied, done_index)) > 0:
        parts.append(f"{counted(unapplied, 'entry', 'entries')} for the app")
    if waiting.writes:
        parts.append(f"{counted(waiting.writes, 'caller')} with a write")
    if waiting.reads:
        parts.append(f"{counted(waiting.reads, 'caller')} with a read")
    if waiting.parked:
        parts.append(f"{counted(waiting.parked, 'caller')} for a leader")
    return f"waiting: {', '.join(parts)}" if parts else ""


def _silence(peer: PeerStatus) -> str:
    return "no answer" if peer.heard_seconds_ago is None else f"no answer for {peer.heard_seconds_ago:.0f} s"


def _reasons(peers: Iterable[PeerStatus]) -> list[str]:
    """Describe why each of the peers does not answer. Peers with the same reason share one message."""
    alike: dict[str, list[PeerStatus]] = {}
    for peer in peers:
        reason = re.sub(rf"\b{re.escape(peer.id)}\b", "", peer.refusal) if peer.refusal else f"{peer.id} is silent"
        alike.setdefault(reason, []).append(peer)
    reasons = []
    for first, *others in alike.values():
        also = f"; the same holds for {', '.join(f'{peer.id} at {peer.address}' for peer in others)}" if others else ""
        reasons.append(f"{first.id} at {first.address}: {first.refusal or _silence(first)}{also}")
    return reasons


def explain_no_leader(raft: Raft, peers: tuple[PeerStatus, ...]) -> str:
    """Explain why no leader is known, and what to do."""
    configuration: Configuration = raft.configuration
    voters = configuration.voter_ids
    if raft.is_removed:
        return (
            f"removed from the cluster as of entry {raft.store_membership.removed_at}: stop this node; to bring it"
            " back, keep its files elsewhere, and start it over an empty store with join"
        )
    if not voters:
        return "no leader: this node is a member of no cluster yet"
    if raft.has_rival:
        return (
            f"no leader: this node is a cluster of its own, but {raft.store_membership.rival_id} leads another one"
            f" that has a member {raft.id} at this address. Each cluster may have writes that the other lacks, so"
            " keep this directory, and"
            ' see "A new machine was first started alone" in docs/operations/troubleshooting.md'
        )
    if raft.term >= INDEX_MAX:
        return (
            "no leader: no term is left for another election, as a faulty server has sent the highest one: start a new"
            " cluster from one member's store (geraft recover)"
        )
    recent = 2 * raft.settings.election_timeout_seconds
    answering = {
        peer.id
        for peer in peers
        if peer.id in voters and peer.heard_seconds_ago is not None and peer.heard_seconds_ago <= recent
    }
    if raft.id in voters and not raft.lost_data:
        answering.add(raft.id)
    answering -= raft.peers.with_lost_data
    missing = _reasons(
        [peer for peer in peers if peer.id in voters and peer.id not in answering | raft.peers.with_lost_data]
    )
    answers = f"{len(answering)} of {len(voters)} voters {'answers' if len(answering) == 1 else 'answer'}"
    if 2 * len(answering) > len(voters):
        return f"no leader yet: {answers}, an election is under way"
    needed = "" if configuration.outgoing else f", and it takes {len(voters) // 2 + 1} to elect one"
    return f"no leader: {answers} ({'; '.join(missing)}){needed}"


def feed_statuses(parts: NodeComponents) -> tuple[FeedStatus, ...]:
    """Position of each feed that this node knows. Any thread."""
    raft, identity = parts.raft, parts.identity
    nodes = {store_id: id for id, store_id in raft.peers.store_ids.copy().items()}
    nodes |= {member.store_id: member.id for member in raft.configuration.members.values()}
    nodes |= {identity.store_id: identity.node_id, "": ""}
    applied_index = parts.applier.applied_index
    return tuple(
        FeedStatus(
            name=mark.name,
            node_id=nodes.get(mark.store_id, ""),
            store_id=mark.store_id,
            index=mark.index,
            lag_entries=max(applied_index - mark.index, 0),
        )
        for mark in parts.applier.cluster_state.feeds.records
    )
