"""A leader that is sure to be the only one, and hears in time when that is about to end.

Work of which only the leader may do any rests on it. It stands on what leases stand on: a quorum has promised to help
nobody else (Raft dissertation 6.4.1). So the time that it tells of was fixed before another server could even ask.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from geraft.core import reads
from geraft.core.effects import Effect, LeaderConfirmed, LeaderLost
from geraft.core.events import Tick

if TYPE_CHECKING:
    from geraft.core.events import Event
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState


def notice_seconds(raft: RaftState) -> float:
    """So long before another server can lead we tell that it soon may: a third of a lease."""
    return raft.lease_seconds * (1 - raft.settings.clock_drift_max) / 3


def judge(raft: RaftState, leader: Leadership, event: Event, effects: list[Effect]) -> None:
    """After a step that the leader took: tell whether it is still the only one, before the step lets another lead.

    leader: our state as such, from before the step.
    """
    configuration_index = raft.log.configuration_index
    leads_on = raft.leadership is leader and leader.transfer is None
    runs_out = not leader.confirmed_by and raft.now < leader.sole_until_seconds
    if leads_on and type(event) is not Tick and leader.confirmed_by in (0, configuration_index) and not runs_out:
        return
    until = reads.lease_until(raft, leader) if leads_on else -math.inf
    left_seconds = until - raft.now
    hands_over = raft.leadership is leader and (not leads_on or raft.id not in raft.configuration.voter_ids)
    if not leader.confirmed_by:
        if leads_on and raft.commit_index >= leader.noop_index and left_seconds > 2 * notice_seconds(raft):
            leader.confirmed_by, leader.sole_until_seconds = configuration_index, until
            effects.append(LeaderConfirmed(term=leader.term))
        elif runs_out and hands_over and (sooner := earliest_successor(raft, leader)) < leader.sole_until_seconds:
            _lose(raft, leader, sooner, effects)
    elif left_seconds > notice_seconds(raft):
        leader.confirmed_by, leader.sole_until_seconds = configuration_index, until
    else:
        if hands_over:
            until = min(earliest_successor(raft, leader), leader.sole_until_seconds)
        _lose(raft, leader, until, effects)


def _lose(raft: RaftState, leader: Leadership, until: float, effects: list[Effect]) -> None:
    """Tell until when we are still the only one, before anything else that the step does."""
    leader.confirmed_by, leader.sole_until_seconds = 0, until
    effects.insert(0, LeaderLost(term=leader.term, seconds_left=max(until - raft.now, 0.0)))


def earliest_successor(raft: RaftState, leader: Leadership) -> float:
    """When the one may lead to whom we hand over: at once, unless somebody here has to end his work first.

    Who was removed hands over as well. If it leaves a single voter behind, that one waits for nobody.
    """
    if leader.transfer is not None:
        return leader.transfer.not_before_seconds
    if not raft.leader_works or any(len(group) < 2 for group in raft.configuration.quorum_groups):
        return raft.now
    return raft.now + notice_seconds(raft) if leader.confirmed_by else max(raft.now, leader.sole_until_seconds)
