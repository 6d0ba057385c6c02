"""The feature levels that the members support, and the entries that a leader may send to each member.

The leader appends the entry that raises the cluster's level, withholds entries from members that could not apply them,
and writes nothing that a member of level 0 would misread. docs/operations/upgrades.md explains feature levels.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType

from geraft.common.logs import Logger
from geraft.common.versions import BIRTH_LEVEL, FEATURE_LEVELS
from geraft.core.effects import Role
from geraft.core.events import RecordBirth, StepBackAllowed
from geraft.core.membership import Birth
from geraft.core.messages import AppendEntries, OfferSnapshot, PeerMessage
from geraft.core.raft import Raft
from geraft.errors import MemberTooOld
from geraft.replicated.cluster_state import need_higher_level
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.transport.members.member_support import MemberSupport

log = Logger(__name__)

ASK_SECONDS = 1.0
"""Interval at which a member of an earlier release is asked for its status, to learn its feature level."""
SILENT_SECONDS = 3.0
"""How long an entry that needs feature level 1 waits for members whose level is unknown.

After that time these members are assumed to be down. If one of them returns with a lower level than the log needs, it
gets no entries.
"""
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
        self._asked_at: dict[str, float] = {}  # time of the last request
        self._asked_since: dict[str, float] = {}  # time of the first request without an answer
        self._appended = 0, 0, 0  # term, index and level of the last level entry that this node appended
        self.excluded: Mapping[str, str] = MappingProxyType({})
        """Members that get no entries, each with the reason and the remedy. Any thread."""
        self.became_leader = False
        """Whether this node has won an election and start_leadership() has not been called yet."""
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
    def awaits_birth(self) -> bool:
        """Whether this node leads a cluster whose level needs a birth, and the configuration has none. Any thread."""
        raft = self._raft
        return raft.log.configuration.birth is None and raft.leadership is not None and self.level >= BIRTH_LEVEL

    def record_support(self, support: MemberSupport) -> None:
        """Record the feature level that a member supports."""
        id, known = support.sender, self._members.get(support.sender)
        if known is not None:
            if support.level == known.level and not support.allowed:
                return  # a request lacks the level that its sender allows
            if support.level is None and not known.reports_level:
                return  # that release sends no higher level
        self._members[id] = support
        if support.level is not None:
            self._asked_since.pop(id, None)
        elif self._raft.role is Role.LEADER:
            self._ask(id)
        self._exclude()

    def connected(self, member: str) -> None:
        """Discard the recorded feature level of the member, as it may run another release after a reconnect."""
        for known in (self._members, self._asked_at, self._asked_since):
            known.pop(member, None)

    def _ask(self, member: str) -> None:
        now = self._driver.clock()
        self._asked_since.setdefault(member, now)
        if now - self._asked_at.get(member, -ASK_SECONDS) >= ASK_SECONDS:
            self._asked_at[member] = now
            self._transport.request_feature_level(member)

    @property
    def _others(self) -> set[str]:
        return self._raft.configuration.members.keys() - {self._raft.id}

    # The level of the cluster -----------------------------------------------------------------------------------------

    def start_leadership(self) -> None:
        """Set the feature level if the cluster is being founded. Call this before a new leader's first write.

        The level is the highest one that all voters who elected this leader support. So a founder that is down does not
        keep the level low.
        """
        self.became_leader = False
        leader = self._raft.leadership
        if leader is not None and self._holds_no_writes(leader.noop_index):
            heard = [self._members[id] for id in self._others & self._members.keys()]
            # A rival candidate has sent only requests, which have the level that it supports, but not its setting.
            levels = [support.allowed or support.level or 0 for support in heard]
            birth = replace(self._applied_birth(), identity=self.draw_identity())
            self._raise_to(min([self._agreed(leader.elected_by - {self._raft.id}), *levels]), birth.identity)
            if self.awaits_birth:  # this is the first identity in the log, so the birth is known before it is applied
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
        """Request the level of each member whose level is unknown, raise the cluster's level once all members allow it,
        and record the cluster's birth."""
        may_step_back = self._cluster_level() > 1
        if may_step_back != self._raft.clock.may_step_back:
            self._driver.step(StepBackAllowed(is_allowed=may_step_back))
        if self._raft.role is not Role.LEADER:
            return
        if any(not support.reports_level for support in self._members.values()):
            for id in self._others & self._members.keys():
                if self._members[id].level is None:
                    self._ask(id)
            self._exclude()
        leader = self._raft.leadership
        if leader is None or self._raft.last_applied < leader.noop_index:
            return
        if self.awaits_birth and self._cluster_level() >= BIRTH_LEVEL:
            self._driver.step(RecordBirth(birth=self._applied_birth()))
        if self.level < self.allowed and self._others <= self._raft.peers.connected:
            self._raise_to(self._agreed(self._others), self.draw_identity())

    def _agreed(self, ids: set[str]) -> int:
        """Return the highest level that all these members allow; 0 if the level of any of them is unknown."""
        supports = [self._members.get(id) for id in ids]
        return min((support.allowed if support is not None else 0 for support in supports), default=self.allowed)

    def _raise_to(self, agreed: int, identity: str) -> None:
        """Append the entry that raises the level, unless the log has that level already.

        identity: the identity that the cluster gets if it has none yet.
        """
        level = min(agreed, self.allowed)
        if level <= max(self.level, 1):
            return
        if index := self._propose(level, identity):
            self._appended = self._raft.term, index, level
            log.info("%s: the members support feature level %d: entry %d raises it", self._label, level, index)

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
            if id in members and (support.level or 0) < level
        }
        if excluded == self.excluded:
            return
        if self._raft.role is Role.LEADER:
            for id, message in excluded.items():
                if id not in unsure and self._members[id].level is not None and self.excluded.get(id) != message:
                    log.error("%s: %s", self._label, message)
        self.excluded = MappingProxyType(excluded)

    def must_withhold(self, to: str, message: PeerMessage) -> bool:
        """Whether the message must not be sent, because the member's feature level is too low for its entries or
        snapshot.

        Entries are sent only after the member has answered, so its level is known by then. A snapshot may be offered
        before that.

        The entries themselves are checked as well as the cluster's level. An earlier leader may have appended entries
        of a higher level that this node has not applied yet.
        """
        if not isinstance(message, AppendEntries | OfferSnapshot):
            return False
        support = self._members.get(to)
        if to in self.excluded:
            return True
        if isinstance(message, OfferSnapshot):
            return support is None and self._cluster_level() > 1
        return (
            support is not None and not support.reports_level and need_higher_level(message.batches, support.level or 0)
        )

    # What members of level 0 misread ----------------------------------------------------------------------------------

    @property
    def can_name_sessions(self) -> bool:
        """Whether new sessions get random names, which needs feature level 1.

        A member of level 0 would misread the command that opens such a session as the end of a session.

        The decision does not wait for members that are down. Members that support only level 1 always apply entries by
        the rules of that level. The other members switch to level 1 at the first named session.
        """
        if self.level >= 1:
            return True
        levels = {support.level if (support := self._members.get(id)) is not None else None for id in self._others}
        return 0 not in levels and (1 in levels or None not in levels)

    def leader_checks_levels(self, leader_id: str) -> bool:
        """Whether the leader itself rejects entries that a member would misread. Releases before 0.2.0 do not."""
        leader = self._members.get(leader_id)
        return leader is None or leader.reports_level

    def check_level_1(self) -> bool:
        """Whether a leader may append an entry that needs level 1; False while the level of a member is unknown.

        Raises MemberTooOld if a member would misread the entry.
        """
        waits = False
        now = self._driver.clock()
        for id in self._others:
            support = self._members.get(id)
            if support is not None and support.level == 0:
                raise MemberTooOld(
                    f"{id} runs {_release_of(support)}: it would misread this entry and drop all sessions of clients."
                    " Upgrade it, or remove it from the cluster; then try again"
                )
            if self.level == 0 and (support is None or support.level is None):
                self._ask(id)
                waits |= now - self._asked_since[id] < SILENT_SECONDS
        return not waits


def _release_of(support: MemberSupport) -> str:
    if support.level is None:
        return "an earlier release"
    if not support.level:
        return support.release or "a release before 0.1.0"
    return support.release or FEATURE_LEVELS[support.level].release  # messages name only the level


def _why_excluded(support: MemberSupport, level: int) -> str:
    return (
        f"{support.sender} runs {_release_of(support)}, and the cluster has feature level {level}: it gets no entries"
        f" until it runs geraft {FEATURE_LEVELS[level].release} or later. Upgrade it, or remove it from the cluster"
    )
