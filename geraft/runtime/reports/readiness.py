"""Readiness: the causes, known from its state, for which a node is not ready.

A probe that finds no such cause makes a current read (calls/readiness_read.py). So a fault that stops reads needs no
cause here. The causes cover what a read can't show, such as a missing vote, and they serve the status, Watch streams
and groups, which make no read.

A rolling deploy stops the next member as soon as this one is ready. So a node is ready only after the leader has
confirmed its store, and only with the vote that it is meant to have (docs/internals/hazards.md, rule 21). The exception
is a node that has put off the request for its vote, as a deploy starts the third machine only after the second.

Heartbeats use connections that the leader has opened, so they do not show that a follower can forward calls. Each
follower therefore keeps its own connection to the leader. Without that connection the follower is not ready, and its
heartbeat replies ask the leader to transfer leadership.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from geraft.common.time_limits import time_limits
from geraft.common.versions import OLDEST_WRITTEN_LEVEL
from geraft.core.quorum import is_quorum
from geraft.runtime.applying.applier import Applier
from geraft.runtime.applying.watchdog import Watchdog
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver

CHECK_SECONDS = 0.25
"""Shortest interval between two checks."""
STEP_SECONDS_MAX = 1.0
"""Longest normal gap between two checks. A longer gap counts as a pause of this process."""


class Readiness:
    """Checks at ticks whether anything prevents writes. For the node loop only, unless a method states otherwise.

    changed: called with not_ready_reason whenever a check finds a new value. It must not block.
    """

    def __init__(
        self,
        driver: RaftDriver,
        transport: PeerTransport,
        watchdog: Watchdog,
        applier: Applier,
        changed: Callable[[str], None],
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._transport = transport
        self._watchdog = watchdog
        self._applier = applier
        self._changed = changed
        self._has_caught_up = False  # stays true, so that an election does not make all followers unready at once
        self.is_meant_to_vote = False
        """Whether the node has joined in order to become a voter, and has not been one yet."""
        self.vote_deferral = ""
        """Why such a node has put off the request for its vote; "" if it has not. It stays ready during the request."""
        self._reported: str | None = None
        self._checked_at = -math.inf
        self._commit_index = 0  # at the last check
        self._uncommitted_seconds = self._unreachable_seconds = 0.0
        self._lasting_reason = ""
        self.leader_to_replace = ""
        """Id of the leader if this follower can't connect to it, but can reach a quorum without it; otherwise ""."""

    @property
    def vote_error(self) -> str:
        """Why this node lacks the vote that it is meant to have; "" if it has it or needs none. Any thread."""
        raft = self._raft
        if raft.lost_data:
            return "this node has lost data that it had acknowledged, and has no vote"
        lacks_vote = self.is_meant_to_vote and raft.store_membership.is_newcomer and not self._was_promoted()
        if lacks_vote and not self.vote_deferral:
            return "this node is joining, and has no vote yet"
        if raft.leader_id and not raft.store_membership.is_counted:
            return "the leader has not confirmed the store of this node"
        return self.vote_deferral if lacks_vote else ""

    def _was_promoted(self) -> bool:
        raft = self._raft
        # A joint configuration still needs the old voters, so a deploy must not stop one of them yet.
        is_joint = bool(raft.configuration.outgoing)
        is_current = raft.commit_index >= max(raft.log.configuration_index, raft.store_membership.catch_up_index)
        if is_current and not is_joint and raft.was_promoted_by(raft.commit_index):
            self.is_meant_to_vote = False
        return not self.is_meant_to_vote

    @property
    def not_ready_reason(self) -> str:
        """Why this node is not ready; "" if it is. The text contains no addresses and no messages of the app. Any
        thread.
        """
        raft = self._raft
        if raft.is_removed:
            return "this node was removed from the cluster"
        if raft.id not in raft.configuration.members:
            return "this node is a member of no cluster yet"
        if raft.has_rival:
            return "the leader of another cluster takes this node for its member"
        if not raft.leader_id:
            return "no leader is known"
        if self._watchdog.state_error:
            return "the state of this node is in quarantine"
        if self._watchdog.apply_error:
            return "the app does not apply writes"
        if raft.snapshots.fetching is not None:
            return "this node fetches a snapshot"
        applied_index = max(raft.last_applied, self._applier.done_index)
        if raft.snapshots.fetched is not None or applied_index < raft.app.installed_index:
            return "this node installs a snapshot"
        if (reason := self.vote_error) and reason != self.vote_deferral:
            return reason
        if not self._has_caught_up:
            if applied_index < raft.store_membership.catch_up_index:
                return "this node has not applied the log yet"
            if self._applier.cluster_state.feature_level < OLDEST_WRITTEN_LEVEL:
                return f"the cluster has not reached feature level {OLDEST_WRITTEN_LEVEL}"
            self._has_caught_up = True
        return self._lasting_reason

    @property
    def needs_checks(self) -> bool:
        """Whether the node must not quiesce, because it needs further readiness checks.

        A quiescent node gets no ticks, so it would never report that it is ready again.
        """
        return bool(self._reported or self._unreachable_seconds)

    def leader_changed(self) -> None:
        """Discard the observations that were made under the previous leader."""
        self._uncommitted_seconds = self._unreachable_seconds = 0.0
        self._lasting_reason = self.leader_to_replace = ""
        self._report()

    def check(self) -> None:
        raft, now = self._raft, self._driver.clock()
        if now - self._checked_at < CHECK_SECONDS:
            if self._reported:
                self._report()
            return
        passed_seconds, self._checked_at = min(now - self._checked_at, STEP_SECONDS_MAX), now
        is_waiting = self._commit_index == raft.commit_index < raft.log.last_entry.index
        self._uncommitted_seconds = self._uncommitted_seconds + passed_seconds if is_waiting else 0.0
        self._commit_index = raft.commit_index
        self._unreachable_seconds = self._unreachable_seconds + passed_seconds if self._is_cut_off() else 0.0
        self.leader_to_replace = raft.leader_id if self._could_replace_leader() else ""
        self._lasting_reason = self._find_lasting_reason()
        self._report()

    def _is_cut_off(self) -> bool:
        """Whether this node is a follower without a connection to its leader.

        For this check a follower keeps its own connection to the leader open. Incoming heartbeats do not show that the
        follower can connect, because they arrive on a connection that the leader has opened.
        """
        raft = self._raft
        follows = raft.leader_id not in ("", raft.id) and raft.id in raft.configuration.members and not raft.is_removed
        return follows and not self._transport.keep_connected(raft.leader_id)

    def _could_replace_leader(self) -> bool:
        """Whether this follower is cut off from its leader, and its vote requests would reach a quorum."""
        raft = self._raft
        if self._unreachable_seconds < time_limits.member_unreachable_seconds:
            return False
        others = sorted(raft.configuration.voter_ids - {raft.id, raft.leader_id})
        return is_quorum({raft.id, *filter(self._transport.keep_connected, others)}, raft.configuration.quorum_groups)

    def _find_lasting_reason(self) -> str:
        raft = self._raft
        watch = raft.watch
        if raft.leadership is None and watch.detector.suspects(raft.now) and raft.now >= watch.patient_until_seconds:
            return f"the leader {raft.leader_id} is silent"  # a learner keeps its leader, as it never campaigns
        if self._unreachable_seconds >= time_limits.member_unreachable_seconds:
            is_unresolved = self._transport.is_unresolved(raft.leader_id)
            hint = "its host name can't be resolved" if is_unresolved else "check its firewall"
            return f"this node can't connect to the leader {raft.leader_id} to forward calls: {hint}"
        if self._uncommitted_seconds >= time_limits.member_commit_seconds:
            return "entries are not being committed"
        return ""

    def _report(self) -> None:
        reason = self.not_ready_reason
        if reason != self._reported:
            self._reported = reason
            self._changed(reason)
