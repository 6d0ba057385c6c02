"""The exclusive lease: while a leader holds it, no other server can lead. Callers are notified before it ends.

Work that only the leader may do depends on this lease. The lease is based on the leases that a quorum has granted (Raft
dissertation 6.4.1). Callers on this node may rely on the lease until the time guaranteed_until_seconds. So the leader
itself must not let another server lead before that time either:

- The target of a transfer is asked to take over only after that time (transfer.py).
- A deposed leader neither votes nor campaigns until that time (roles.py).
- A change of the voters waits if it would let the others elect a leader before that time (allows_voter_change).

RaftNode.lease_seconds runs on any thread. It first reads whether the lease is in use, then its end time, and finally
the clock. That order is safe, because the leader marks the lease as in use only after it has guaranteed the current end
time. It also guarantees each end time that it sets afterwards.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from geraft.core import reads
from geraft.core.effects import Effect, LeaderConfirmed, LeaderLost
from geraft.core.events import Tick
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import Event
    from geraft.core.leadership import Leadership
    from geraft.core.membership import Configuration
    from geraft.core.state import RaftState


def notice_seconds(raft: RaftState) -> float:
    """Return how long before the end of the exclusive lease LeaderLost is emitted: a third of a granted lease."""
    return raft.lease_seconds * (1 - raft.settings.clock_drift_max) / 3


def update_exclusive_lease(raft: RaftState, leader: Leadership, event: Event, effects: list[Effect]) -> None:
    """Start, extend or end the exclusive lease after a step of a leader.

    This runs before the effects of the step are carried out, because they may let another server lead.

    leader: the server's Leadership as it was before the step.
    """
    configuration_index = raft.log.configuration_index
    if raft.leadership is not leader or leader.transfer is not None or leader.is_leaving or raft.app.diverged:
        _end(raft, leader, effects)
        return
    if type(event) is not Tick and leader.exclusive_configuration_index in (0, configuration_index):
        return
    until = reads.lease_until(raft, leader)
    left_seconds = until - raft.now
    if leader.exclusive_configuration_index and left_seconds <= notice_seconds(raft):
        until = max(until, leader.guaranteed_until_seconds)
        leader.exclusive_configuration_index, leader.exclusive_until_seconds = 0, until
        _announce_loss(raft, leader, until, effects)
    elif leader.exclusive_configuration_index or (
        raft.commit_index >= leader.noop_index and left_seconds > 2 * notice_seconds(raft)
    ):
        if not leader.exclusive_configuration_index:
            effects.append(LeaderConfirmed(term=leader.term))
        leader.exclusive_configuration_index, leader.exclusive_until_seconds = configuration_index, until
    if raft.process.needs_exclusive_lease or leader.exclusive_lease_in_use:
        leader.guaranteed_until_seconds = max(leader.guaranteed_until_seconds, leader.exclusive_until_seconds)
        leader.exclusive_lease_in_use = True  # set last: a thread that reads True then reads a guaranteed time


def _end(raft: RaftState, leader: Leadership, effects: list[Effect]) -> None:
    """End the exclusive lease, because we no longer lead or are about to hand over.

    If callers may already have read an end time of the lease, the guarantee still holds until that time.
    """
    was_confirmed = leader.exclusive_configuration_index != 0
    leader.exclusive_configuration_index = 0
    leader.exclusive_until_seconds = -math.inf
    if was_confirmed:
        _announce_loss(raft, leader, leader.guaranteed_until_seconds, effects)


def _announce_loss(raft: RaftState, leader: Leadership, until: float, effects: list[Effect]) -> None:
    """Emit LeaderLost before all other effects of the step."""
    effects.insert(0, LeaderLost(term=leader.term, seconds_left=max(until - raft.now, 0.0)))


def successor_allowed_at_seconds(raft: RaftState, leader: Leadership) -> float:
    """Return the earliest time at which the target of a transfer may lead.

    That is now, unless callers on this node rely on the exclusive lease until a later time.
    """
    return max(raft.now, leader.guaranteed_until_seconds)


def allows_voter_change(raft: RaftState, leader: Leadership, step: Configuration) -> bool:
    """Return whether the voters may be changed now. If not, a later tick tries again.

    A change is allowed if the new voters can't elect another leader while callers rely on the exclusive lease. A change
    that removes this server must wait until the lease has ended, because a single remaining voter could elect itself at
    once.

    step: the next configuration.
    """
    leader.is_leaving = raft.id not in step.voter_ids
    until = leader.guaranteed_until_seconds
    if raft.now >= until:
        return True
    free = {id for id in step.voter_ids if reads.lease_granted_until(raft, leader, id) < until}
    return not leader.is_leaving and not is_quorum(free - {raft.id}, step.quorum_groups)
