"""Leadership transfer (Raft dissertation 3.10).

The leader refuses writes, brings the target's log up to date, and asks the target to start an election.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import election, exclusive_lease, replication, roles
from geraft.core.effects import RefusalReason, TransferEnded
from geraft.core.leadership import Leadership, LeadershipTransfer
from geraft.core.messages import TimeoutNow
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import TransferRequested
    from geraft.core.state import RaftState


def start(raft: RaftState, leader: Leadership, request: TransferRequested) -> None:
    target = request.target or _best_target(raft, leader, request.applied_index)
    if target == raft.id and leader.transfer is None:
        raft.emit(TransferEnded(token=request.token, reason=None, target=target))
        return
    able = raft.configuration.incoming_ids - raft.peers.with_lost_data
    if leader.transfer is not None or target not in leader.progress or target not in able:
        reason = RefusalReason.TRANSFERRING if leader.transfer is not None else RefusalReason.NO_TARGET
        raft.emit(TransferEnded(token=request.token, reason=reason, target=target))
        return
    _begin(raft, leader, request.token, target)


def _begin(raft: RaftState, leader: Leadership, token: int, target: str) -> None:
    not_before_seconds = exclusive_lease.successor_allowed_at_seconds(raft, leader)
    deadline_seconds = not_before_seconds + raft.settings.election_timeout_seconds
    leader.transfer = LeadershipTransfer(token, target, deadline_seconds, not_before_seconds)
    request_election_when_ready(raft, leader)


def hand_over_after_removal(raft: RaftState, leader: Leadership) -> None:
    """Transfer to the most up-to-date voter, because the change that removed us from the voters is committed
    (4.2.2)."""
    target = _best_target(raft, leader)
    if target:
        _begin(raft, leader, 0, target)
    else:
        roles.become_follower(raft, raft.term, "")


def hand_over_diverged(raft: RaftState, leader: Leadership) -> None:
    """Transfer leadership to the first voter that holds our whole log, because our app's state is wrong.

    A voter whose process stalls, or which is in quarantine too, is chosen only after an election timeout. A leader on
    probation never chooses such a voter, because all servers may be on probation, and one must stay to check them.
    """
    heard, last_index = replication.recently_active(raft, leader), raft.log.last_entry.index
    able = [
        (not progress.starved, progress.priority, progress.applied_index, id)
        for id, progress in leader.progress.items()
        if id in heard and id in raft.configuration.incoming_ids and progress.match_index == last_index
    ]
    if not able:
        return
    best = max(able)
    has_waited = raft.now - leader.began_at_seconds >= raft.settings.election_timeout_seconds
    if best[0] or (has_waited and raft.app.halted):
        _begin(raft, leader, 0, best[3])


def _best_target(raft: RaftState, leader: Leadership, applied_index: int = 0, among: set[str] | None = None) -> str:
    """Return the id of the best target for a transfer: the voter with the most complete log.

    A voter whose process stalls, or whose app lags far behind, is chosen only if there is no other voter.

    applied_index: only voters whose app has applied this entry are considered.
    among: the followers to choose from; by default the followers that have answered recently.
    """
    heard = among or replication.recently_active(raft, leader)
    candidates = [
        (not progress.starved, progress.is_ready(raft.commit_index), progress.match_index, progress.priority, id)
        for id, progress in leader.progress.items()
        if id in raft.configuration.incoming_ids and id in heard and progress.applied_index >= applied_index
    ]
    return max(candidates)[4] if candidates else ""


def request_election_when_ready(raft: RaftState, leader: Leadership) -> None:
    """Ask the target to start an election once it holds our whole log, and the whole log is committed.

    If we stepped down with uncommitted entries, their callers would get an unknown outcome.
    """
    transfer = leader.transfer
    if transfer is None or transfer.asked or raft.now < transfer.not_before_seconds:
        return
    progress = leader.progress.get(transfer.target)
    if progress is not None and progress.match_index == raft.log.last_entry.index == raft.commit_index:
        transfer.asked = True
        leader.lease_broken = True  # the target may be elected before the granted leases end
        raft.send(transfer.target, raft.message(TimeoutNow))


def peer_connected(raft: RaftState, leader: Leadership, id: str) -> None:
    """Send TimeoutNow to the target again after it has reconnected.

    The first request may have been lost with the old connection, and writes are blocked until the transfer ends.
    """
    transfer = leader.transfer
    if transfer is not None and transfer.asked and transfer.target == id:
        raft.send(id, raft.message(TimeoutNow))


def tick(raft: RaftState, leader: Leadership) -> None:
    transfer = leader.transfer
    if transfer is None:
        if raft.app.diverged:
            hand_over_diverged(raft, leader)
        elif leader.lease_broken and raft.process.needs_exclusive_lease:
            _start_new_term(raft)
        elif not _hand_over_unreachable(raft, leader):
            _hand_over_to_preferred(raft, leader)
    elif raft.now >= transfer.deadline_seconds + raft.patience_with(transfer.target):
        leader.transfer = None
        _report(raft, transfer, RefusalReason.UNANSWERED if transfer.asked else RefusalReason.TIMED_OUT)
        if raft.id not in raft.configuration.voter_ids:
            roles.become_follower(raft, raft.term, "")
    else:
        request_election_when_ready(raft, leader)


def _start_new_term(raft: RaftState) -> None:
    """Start an election, so that we lead a new term after a failed transfer.

    The target of that transfer may still act on its TimeoutNow at any time in the present term. So we could never
    regain the exclusive lease in this term. The election makes no call fail, because all our entries are committed.
    """
    roles.become_follower(raft, raft.term, "")
    if election.may_campaign(raft):
        election.start_vote(raft, forced_by=raft.id)


def _hand_over_unreachable(raft: RaftState, leader: Leadership) -> bool:
    """Transfer leadership if a quorum of followers can't connect to us to forward calls. Return whether a transfer
    has begun.

    The vote requests of these followers can't reach us either, so the followers must form a quorum without us. While
    the problem persists, the pause between such transfers doubles each time, because every leader may have the same
    fault.
    """
    cut_off = {id for id, progress in leader.progress.items() if progress.cannot_call}
    if not cut_off or raft.now < raft.transfer_pauses.unreachable_at_seconds:
        return False
    if leader.change is not None or raft.commit_index < leader.noop_index:
        return False
    cut_off &= replication.recently_active(raft, leader)
    if not is_quorum(cut_off, raft.configuration.quorum_groups):
        return False
    raft.transfer_pauses.pause_unreachable(raft.now, raft.settings.election_timeout_seconds)
    _begin(raft, leader, 0, _best_target(raft, leader, among=cut_off))
    return True


def _hand_over_to_preferred(raft: RaftState, leader: Leadership) -> None:
    """Transfer leadership to a preferred voter, once it holds all our entries and its app has applied nearly all of
    them.

    A voter is preferred if it has a higher priority than ours. While this process stalls repeatedly, every voter is
    preferred. But the other voters may stall too, for example on the same machine, so the leader first gives them an
    election timeout to report that.
    """
    settings = raft.settings
    since = raft.process.starved_since_seconds
    starved = since is not None and raft.now - since >= settings.election_timeout_seconds
    least = 0 if starved else settings.leader_priority + 1
    if not any(progress.priority >= least and not progress.starved for progress in leader.progress.values()):
        return
    if raft.now < raft.transfer_pauses.preferred_at_seconds:
        return
    if leader.change is not None or raft.commit_index < leader.noop_index:
        return
    heard = replication.recently_active(raft, leader)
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
        raft.transfer_pauses.pause_preferred(raft.now, settings.election_timeout_seconds)
        _begin(raft, leader, 0, max(rivals)[1])


def _report(raft: RaftState, transfer: LeadershipTransfer, reason: RefusalReason | None) -> None:
    raft.emit(TransferEnded(token=transfer.token, reason=reason, target=transfer.target))


def refuse(raft: RaftState, request: TransferRequested) -> None:
    raft.emit(TransferEnded(token=request.token, reason=RefusalReason.NOT_LEADER, target=request.target))
