"""Handing leadership over (Raft dissertation 3.10): stop writes, bring the target up to date, let it campaign."""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import election, replication, roles
from geraft.core import exclusive_lease as sole_leader
from geraft.core.effects import Reason, TransferEnded
from geraft.core.leadership import Leadership, Transfer
from geraft.core.messages import TimeoutNow

if TYPE_CHECKING:
    from geraft.core.events import TransferRequested
    from geraft.core.state import RaftState


QUIET_TIMEOUTS = 10
"""A leader hands over to a voter of higher priority once in so many election timeouts at most."""


def start(raft: RaftState, leader: Leadership, request: TransferRequested) -> None:
    target = request.target or _best_target(raft, leader, request.applied_index)
    if target == raft.id and leader.transfer is None:
        raft.emit(TransferEnded(token=request.token, reason=None, target=target))
        return
    able = raft.configuration.incoming_ids - raft.forgetful
    if leader.transfer is not None or target not in leader.progress or target not in able:
        reason = Reason.TRANSFERRING if leader.transfer is not None else Reason.NO_TARGET
        raft.emit(TransferEnded(token=request.token, reason=reason, target=target))
        return
    _begin(raft, leader, request.token, target)


def _begin(raft: RaftState, leader: Leadership, token: int, target: str) -> None:
    not_before_seconds = sole_leader.earliest_successor(raft, leader)
    deadline_seconds = not_before_seconds + raft.settings.election_timeout_seconds
    leader.transfer = Transfer(token, target, deadline_seconds, not_before_seconds)
    caught_up(raft, leader)


def leave(raft: RaftState, leader: Leadership) -> None:
    """We lead and must not: we are no voter any more, which is committed (4.2.2), or our state is wrong.

    Hand over to who is most caught up.
    """
    target = _best_target(raft, leader)
    if target:
        _begin(raft, leader, 0, target)
    else:
        roles.become_follower(raft, raft.term, "")


def _best_target(raft: RaftState, leader: Leadership, applied_index: int = 0) -> str:
    """The voter that holds most of the log, among those heard within an election timeout whose app came so far.

    One whose process stands still again and again, or whose app has much to catch up with, only if there is no other.
    """
    heard = replication.heard_lately(raft, leader)
    candidates = [
        (not progress.starved, progress.is_ready(raft.commit_index), progress.match_index, progress.priority, id)
        for id, progress in leader.progress.items()
        if id in raft.configuration.incoming_ids and id in heard and progress.applied_index >= applied_index
    ]
    return max(candidates)[4] if candidates else ""


def caught_up(raft: RaftState, leader: Leadership) -> None:
    """Tell the target to campaign once it holds all we do, and all of it is committed.

    The second is for our callers' sake: what is not committed when we step down ends as unknown.
    """
    transfer = leader.transfer
    if transfer is None or transfer.asked or raft.now < transfer.not_before_seconds:
        return
    progress = leader.progress.get(transfer.target)
    if progress is not None and progress.match_index == raft.log.last_entry.index == raft.commit_index:
        transfer.asked = True
        leader.lease_broken = True  # the target is excused from waiting out our silence
        raft.send(transfer.target, raft.message(TimeoutNow))


def tick(raft: RaftState, leader: Leadership) -> None:
    transfer = leader.transfer
    if transfer is None:
        if leader.lease_broken and raft.leader_works:
            _lead_anew(raft)
        else:
            _prefer(raft, leader)
    elif raft.now >= transfer.deadline_seconds:
        leader.transfer = None
        _tell(raft, transfer, Reason.UNANSWERED if transfer.asked else Reason.TIMED_OUT)
        if raft.id not in raft.configuration.voter_ids or raft.diverged:
            roles.become_follower(raft, raft.term, "")
    else:
        caught_up(raft, leader)


def _lead_anew(raft: RaftState) -> None:
    """Have ourselves elected for another term: who was asked to campaign in this one may do so as long as it lasts.

    So we could never again be sure to be the only leader in it. Nobody is disturbed: all that we took is committed.
    """
    roles.become_follower(raft, raft.term, "")
    if election.may_campaign(raft):
        election.start_vote(raft, forced_by=raft.id)


def _prefer(raft: RaftState, leader: Leadership) -> None:
    """Hand over to a voter that shall rather lead than we, once it holds all we do, and its app has nearly all of it.

    That is one of a higher priority, and anyone while this process stands still again and again. The others may do so
    as well, on the same machine for example: they have an election timeout to say so.
    """
    settings = raft.settings
    since = raft.starved_since_seconds
    starved = since is not None and raft.now - since >= settings.election_timeout_seconds
    least = 0 if starved else settings.leader_priority + 1
    if not any(progress.priority >= least and not progress.starved for progress in leader.progress.values()):
        return
    if raft.now < raft.transfer_again_at_seconds or leader.change is not None or raft.commit_index < leader.noop_index:
        return
    heard = replication.heard_lately(raft, leader)
    rivals = [
        (progress.priority, id)
        for id, progress in leader.progress.items()
        if id in heard
        and id in raft.configuration.incoming_ids
        and progress.priority >= least
        and not progress.starved
        and progress.match_index >= raft.commit_index
        and progress.is_ready(raft.commit_index)
    ]
    if rivals:
        raft.transfer_again_at_seconds = raft.now + QUIET_TIMEOUTS * raft.settings.election_timeout_seconds
        _begin(raft, leader, 0, max(rivals)[1])


def _tell(raft: RaftState, transfer: Transfer, reason: Reason | None) -> None:
    raft.emit(TransferEnded(token=transfer.token, reason=reason, target=transfer.target))


def refuse(raft: RaftState, request: TransferRequested) -> None:
    raft.emit(TransferEnded(token=request.token, reason=Reason.NOT_LEADER, target=request.target))
