"""Tells receivers of signals and the log what Raft did: effects that ask nothing else of the node."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from geraft import signals
from geraft.common.logs import Logger
from geraft.core.effects import (
    Alarm,
    ConfigurationChanged,
    LeaderChanged,
    LeaderConfirmed,
    LeaderLost,
    Role,
    RoleChanged,
    TruncatedTo,
)
from geraft.core.membership import Member
from geraft.runtime.alarms import AlarmLog
from geraft.runtime.raft_driver import Engine
from geraft.runtime.signal_dispatcher import Dispatcher

log = Logger(__name__)

ELECTION_REASONS = ("leader_silent", "leader_gone", "no_leader", "undecided", "handed_over")
"""As Measurements explains them."""


class Announcer:
    """On the node loop. elections: those that this server stood in, by reason; leader_changes: how often it learned of
    another leader."""

    def __init__(self, engine: Engine, dispatcher: Dispatcher, label: str, clock: Callable[[], float]) -> None:
        self._engine = engine
        self._dispatcher = dispatcher
        self._label = label
        self._alarms = AlarmLog(label, clock)
        self._leader_id = ""  # as it was told last
        self._why_campaign = "no_leader"
        self.elections = dict.fromkeys(ELECTION_REASONS, 0)
        self.leader_changes = 0
        engine.carry_out_by(
            {
                RoleChanged: self._role_changed,
                LeaderConfirmed: self._leader_confirmed,
                LeaderLost: self._leader_lost,
                ConfigurationChanged: self._configuration_changed,
                TruncatedTo: self._truncated_to,
                Alarm: self._alarm,
            }
        )

    def _role_changed(self, effect: RoleChanged) -> None:
        log.info("%s: %s -> %s in term %d", self._label, effect.old.value, effect.new.value, effect.term)
        if effect.new is Role.PRE_CANDIDATE:
            if effect.old is Role.CANDIDATE:
                self._why_campaign = "undecided"
            elif self._engine.raft.detector.is_gone:
                self._why_campaign = "leader_gone"
            else:
                self._why_campaign = "leader_silent" if self._leader_id else "no_leader"
        elif effect.new is Role.CANDIDATE:
            self.elections["handed_over" if self._engine.raft.forced_by else self._why_campaign] += 1
        self._dispatcher.send(
            signals.role_changed, old_role=effect.old.value, new_role=effect.new.value, term=effect.term
        )

    def leader_changed(self, effect: LeaderChanged) -> None:
        """The loop has more to do about this one."""
        log.info("%s: %s leads term %d", self._label, effect.leader or "nobody known", effect.term)
        self._leader_id = effect.leader
        self.leader_changes += bool(effect.leader)
        self._dispatcher.send(signals.leader_changed, leader_id=effect.leader, term=effect.term)

    def _leader_confirmed(self, effect: LeaderConfirmed) -> None:
        self._dispatcher.send(signals.leader_confirmed, term=effect.term)

    def _leader_lost(self, effect: LeaderLost) -> None:
        self._dispatcher.send(signals.leader_lost, term=effect.term, seconds_left=effect.seconds_left)

    def end(self) -> None:
        """The node ends: if it leads, others will."""
        leader = self._engine.raft.leadership
        if leader is not None and leader.confirmed_by:
            seconds_left = max(leader.sole_until_seconds - self._engine.clock(), 0.0)
            self._leader_lost(LeaderLost(term=leader.term, seconds_left=seconds_left))

    def _configuration_changed(self, effect: ConfigurationChanged) -> None:
        def addresses(members: Iterable[Member]) -> dict[str, str]:
            return {member.id: member.address for member in members}

        self._dispatcher.send(
            signals.configuration_changed,
            voters=addresses(effect.configuration.voters),
            learners=addresses(effect.configuration.learners),
            outgoing=addresses(effect.configuration.outgoing),
            index=effect.index,
        )

    def _truncated_to(self, effect: TruncatedTo) -> None:
        log.info("%s: entries after %d.%d gave way to the leader's", self._label, *effect.last)

    def _alarm(self, effect: Alarm) -> None:
        self._alarms.tell(effect.sentence)
