"""The feature levels that the members support, and the entries that a leader may send to each member.

The leader appends the entry that raises the cluster's level, and withholds entries from members that could not apply
them. Nothing is written below OLDEST_WRITTEN_LEVEL: a leader raises an older cluster to that level before its first
write, the transport refuses members that lack it, and a node stops if other members hold their cluster below it.
docs/operations/upgrades.md explains feature levels.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType

from geraft.calls.requests import CallKind, RemoteCall
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.common.time_limits import time_limits
from geraft.common.versions import FEATURE_LEVELS, OLDEST_WRITTEN_LEVEL, explain_held_level
from geraft.core.effects import Role
from geraft.core.events import RecordBirth
from geraft.core.membership import Birth
from geraft.core.messages import AppendEntries, OfferSnapshot, PeerMessage
from geraft.core.raft import Raft
from geraft.errors import MemberTooOld
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.transport.members.member_support import MemberSupport

log = Logger(__name__)

FOUNDING_ENTRIES_MAX = 100
"""Maximum number of log entries with which a cluster still counts as newly founded."""


def _random_identity() -> str:
    return uuid.uuid4().hex


class FeatureLevels:
    """Feature levels of the members. For the node loop only, except that any thread may read `excluded`.

    cluster_level: a function that returns the cluster's level after the last applied entry.
    applied_birth: a function that returns the cluster's birth according to the applied entries.
    allowed: the highest level that this node's settings permit.
    propose: a function that appends the entry with a level and an identity. It returns the entry's index, or 0 if Raft
    refused the entry.
    """

    def __init__(
        self,
        driver: RaftDriver,
        transport: PeerTransport,
        *,
        cluster_level: Callable[[], int],
        applied_birth: Callable[[], Birth],
        allowed: int,
        propose: Callable[[int, str], int],
        label: str,
    ) -> None:
        self._driver = driver
        self._raft: Raft = driver.raft
        self._transport = transport
        self._cluster_level = cluster_level
        self._applied_birth = applied_birth
        self.allowed = allowed
        self._propose = propose
        self._label = label
        self._members: dict[str, MemberSupport] = {}
        self._index_call: RemoteCall | None = None  # asks the leader up to which entry the cluster has committed
        self._ask_at_seconds = math.inf
        self._appended = 0, 0, 0  # term, index and level of the last level entry that this node appended
        self._founded_term = 0
        self.excluded: Mapping[str, str] = MappingProxyType({})
        """Members that get no entries, each with the reason and the remedy. Any thread."""
        self.became_leader = False
        """Whether this node has won an election and start_leadership() has not succeeded yet."""
        self.draw_identity: Callable[[], str] = _random_identity
        """Returns a random identity for the cluster. A simulation draws it from its seed."""

    # What the members support -----------------------------------------------------------------------------------------

    @property
    def level(self) -> int:
        """Feature level at which an entry that is appended now will be applied."""
        term, _, level = self._appended
        return max(self._cluster_level(), level if term == self._raft.term else 0)

    @property
    def raised_index(self) -> int:
        """Index of the entry with which this leader raised the feature level in its term; 0 if it has not raised the
        level.

        Linearizable reads wait for this entry. So a caller that reads the level of a new cluster gets the level that
        will apply to its next write.
        """
        term, index, _ = self._appended
        return index if term == self._raft.term else 0

    @property
    def has_founded(self) -> bool:
        """Whether this leader has begun its term with a log that held no writes."""
        return self._founded_term == self._raft.term

    @property
    def awaits_birth(self) -> bool:
        """Whether this node leads, and the configuration has no birth. Any thread."""
        return self._raft.log.configuration.birth is None and self._raft.leadership is not None

    def record_support(self, support: MemberSupport) -> None:
        """Record the feature level that a member supports."""
        known = self._members.get(support.sender)
        if known is not None and support.level == known.level and not support.allowed:
            return  # a request lacks the level that its sender allows
        self._members[support.sender] = support
        self._exclude()

    def connected(self, member: str) -> None:
        """Discard the recorded feature level of the member, as it may run another release after a reconnect."""
        self._members.pop(member, None)

    @property
    def _others(self) -> set[str]:
        return self._raft.configuration.members.keys() - {self._raft.id}

    # The level of the cluster -----------------------------------------------------------------------------------------

    def start_leadership(self) -> None:
        """Raise the cluster to OLDEST_WRITTEN_LEVEL, or higher if it is being founded. While became_leader stays true,
        start no call, and call this again. Raises MemberTooOld if the settings of a member forbid that level.

        A new cluster gets the highest level that all voters who elected this leader support. So a founder that is down
        does not keep the level low. If the leader has not yet applied the entry that raised the level earlier, the
        new entry has no effect.
        """
        self.became_leader = False
        leader = self._raft.leadership
        if leader is not None and self.level < OLDEST_WRITTEN_LEVEL:
            heard = [self._members[id] for id in sorted(self._others & self._members.keys())]
            if held := next((support for support in heard if 0 < support.allowed < OLDEST_WRITTEN_LEVEL), None):
                if self._raft.last_applied >= leader.noop_index:
                    raise MemberTooOld(explain_held_level(f"{held.sender} has feature_level_max={held.allowed}"))
                self.became_leader = True  # the replay may show that the level had risen before it was held
                return
            is_founding, level = self._holds_no_writes(leader.noop_index), OLDEST_WRITTEN_LEVEL
            if is_founding:
                self._founded_term = self._raft.term
                # A rival candidate has sent only requests, which have the level that it supports, but not its setting.
                levels = [support.allowed or support.level for support in heard]
                level = max(level, min([self._agreed(leader.elected_by - {self._raft.id}), *levels]))
            birth = replace(self._applied_birth(), identity=self.draw_identity())
            self._raise_to(level, birth.identity)
            if not self.raised_index:  # Raft refuses proposals at present
                self.became_leader = True
            elif is_founding and self.awaits_birth:  # the first identity in the log is known before it is applied
                self._driver.step(RecordBirth(birth=birth, index=self.raised_index))

    def _holds_no_writes(self, noop_index: int) -> bool:
        """Whether the log before this leader's first entry has only configurations and the no-ops of earlier
        leaders."""
        held = self._raft.log
        if held.base.index or noop_index > FOUNDING_ENTRIES_MAX:
            return False
        configured = {index for index, _ in held.configurations}
        return all(
            index in configured or held.term_at(index) != held.term_at(index - 1) for index in range(1, noop_index)
        )

    def tick(self) -> None:
        """As the leader, record the cluster's birth, and raise the level once all members allow it. As a follower,
        raise MemberTooOld if the leader stays below OLDEST_WRITTEN_LEVEL."""
        raft = self._raft
        is_low = self._cluster_level() < OLDEST_WRITTEN_LEVEL
        if is_low and raft.leader_id not in ("", raft.id):
            self._check_level_of_leader()
            return
        self._index_call, self._ask_at_seconds = None, math.inf
        if is_low or raft.leadership is None or raft.last_applied < raft.leadership.noop_index:
            return
        if self.awaits_birth:
            self._driver.step(RecordBirth(birth=self._applied_birth()))
        if self.level < self.allowed and self._others <= raft.peers.connected:
            self._raise_to(self._agreed(self._others), self.draw_identity())

    def _check_level_of_leader(self) -> None:
        """Raise MemberTooOld if this follower's level is still too low after the index of a linearizable read.

        That index covers the entry with which a leader has raised the level, so a follower that only lags is never
        stopped. The read is delayed, because a leader of 0.8.0 raises the level only after all members have answered.
        """
        raft, call, now = self._raft, self._index_call, self._driver.clock()
        if call is not None and call.value is not None:
            if raft.last_applied >= call.value:
                cause = f"the leader {raft.leader_id} keeps the cluster at feature level {self._cluster_level()}"
                raise MemberTooOld(explain_held_level(cause))
        elif self._ask_at_seconds == math.inf:
            self._ask_at_seconds = now + time_limits.member_level_seconds
        elif now >= self._ask_at_seconds:
            self._ask_at_seconds = deadline = now + time_limits.member_level_seconds
            self._index_call = RemoteCall(
                CallKind.INDEX, b"", deadline=deadline, number=0, sink=do_nothing, wait_for_leader=False
            )
            self._transport.forward(raft.leader_id, [self._index_call])

    def _agreed(self, ids: set[str]) -> int:
        """Return the highest level that all these members allow; 0 if the level of any of them is unknown."""
        supports = [self._members.get(id) for id in ids]
        return min((support.allowed if support is not None else 0 for support in supports), default=self.allowed)

    def _raise_to(self, agreed: int, identity: str) -> None:
        """Append the entry that raises the level, unless the log has that level already.

        identity: the identity that the cluster gets if it has none yet.
        """
        level = min(agreed, self.allowed)
        if level <= self.level:
            return
        if index := self._propose(level, identity):
            self._appended = self._raft.term, index, level
            log.info("%s: entry %d asks for feature level %d", self._label, index, level)

    # Members that support less ----------------------------------------------------------------------------------------

    def _exclude(self) -> None:
        """Update `excluded`: the members that get no entries, because their feature level is lower than this log
        needs.

        An excluded member that has reconnected stays excluded until its level is known.
        """
        level, members = self._cluster_level(), self._raft.configuration.members
        unsure = {id: why for id, why in self.excluded.items() if id in members and id not in self._members}
        excluded = unsure | {
            id: _why_excluded(support, level)
            for id, support in self._members.items()
            if id in members and support.level < level
        }
        if excluded == self.excluded:
            return
        if self._raft.role is Role.LEADER:
            for id, message in excluded.items():
                if id not in unsure and self.excluded.get(id) != message:
                    log.error("%s: %s", self._label, message)
        self.excluded = MappingProxyType(excluded)

    def must_withhold(self, to: str, message: PeerMessage) -> bool:
        """Whether the message must not be sent, because the member's feature level is too low for its entries or
        snapshot.

        Entries are sent only after the member has answered, so its level is known by then. A snapshot may be offered
        before that.
        """
        if not isinstance(message, AppendEntries | OfferSnapshot):
            return False
        return to in self.excluded or (isinstance(message, OfferSnapshot) and to not in self._members)


def _why_excluded(support: MemberSupport, level: int) -> str:
    return (
        f"{support.sender} runs {FEATURE_LEVELS[support.level].release}, and the cluster has feature level {level}: it"
        f" gets no entries until it runs geraft {FEATURE_LEVELS[level].release} or later. Upgrade it, or remove it from"
        " the cluster"
    )
