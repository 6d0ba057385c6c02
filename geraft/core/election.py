"""Elections: votes, pre-votes and the time of campaigns (Raft dissertation 3.4, 3.6.1, 4.2.3, 9.6)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication, roles
from geraft.core.effects import Role
from geraft.core.entries import INDEX_MAX
from geraft.core.messages import RequestVote, RequestVoteReply, TimeoutNow
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import PeerExited
    from geraft.core.state import RaftState

CATCH_UP_SECONDS = 0.05
"""Delay of a campaign per thousand committed entries that the server's app has not applied yet."""
PATIENCE_PER_CAMPAIGN = 0.25
"""Time that each failed campaign adds to the next one, up to Settings.patience_seconds, as a fraction of the election
timeout."""


def tick(raft: RaftState) -> None:
    """Start a campaign once the leader is suspected, and repeat the campaign until an election is won.

    A random pause precedes each campaign, so that two servers rarely split the votes (3.4). The pause is longer if our
    app lags behind the log, because we could answer no call until the app has caught up, while another server may be
    ready. The pause is longest in quarantine, so a quarantined server wins only if no other server's log is complete
    enough (see answer_vote_request).
    """
    if not may_campaign(raft) or raft.has_rival:
        return
    if raft.campaign.at_seconds is None:
        if raft.role is Role.FOLLOWER and (raft.withholds_votes or not raft.watch.detector.suspects(raft.now)):
            return
        if raft.leader_id and raft.now < raft.watch.patient_until_seconds:
            return
        settings = raft.settings
        gone = raft.watch.detector.has_exited
        pause = settings.heartbeat_interval_seconds if gone else settings.election_timeout_seconds / 2
        unapplied = raft.commit_index - raft.last_applied
        catch_up = min(unapplied // 1000 * CATCH_UP_SECONDS, settings.election_timeout_seconds / 2)
        if raft.app.diverged:
            catch_up = settings.election_timeout_seconds
        raft.campaign.at_seconds = raft.now + catch_up + raft.rng.uniform(0, pause)
    if raft.now >= raft.campaign.at_seconds:
        start_pre_vote(raft)


def peer_exited(raft: RaftState, event: PeerExited) -> None:
    """Allow an election at once if the peer that exited was the leader, because no live leader can be disturbed.

    A lease that we have granted stays valid. The exit may be a false alarm, if only our own connection to the leader is
    blocked. That is harmless: the followers that still receive the leader's messages refuse to vote for us.
    """
    if raft.watch.note_exit(event.peer, raft.now, raft.settings.election_timeout_seconds):
        raft.campaign.number_at_exit = raft.campaign.number


def may_campaign(raft: RaftState) -> bool:
    """Return whether this server may start an election.

    It may if it is a voter, even in quarantine, because the others may need its log (quarantine.py). It also may while
    its removal or demotion is not committed yet, because its log may be needed to commit that change (4.2.2). In that
    case it does not count its own vote.

    It may not after it has learned of its removal, until it is a member again. It never may if its store has lost
    acknowledged data.
    """
    log = raft.log
    if raft.term >= INDEX_MAX:
        return False  # the store could not hold the next term
    if raft.is_removed:
        return False
    if raft.lost_data:
        return False
    if not raft.was_member:
        return False  # a voter with our id in this log is a lost server
    if _has_log_of_lost_only_voter(raft):
        return False
    return bool(log.configuration.voters) and log.votes_since(raft.commit_index, raft.id)


def _has_log_of_lost_only_voter(raft: RaftState) -> bool:
    """Return whether this log names our id as the only voter, but means an earlier server that had the same id.

    This can happen to a server that takes the place of a member whose store id was never recorded. The server is not
    marked as a newcomer, but it receives the log from the first entries on, like a newcomer.

    A real only voter starts each new term itself, and so has voted for itself. If our term is later than our last entry
    and we did not vote for ourselves, the term must have come from the leader of a later configuration. See
    docs/internals/hazards.md, rule 21.
    """
    configuration = raft.configuration
    if configuration.voter_ids != {raft.id} or configuration.members[raft.id].store_id == raft.store_id:
        return False
    return raft.term > raft.log.last_entry.term and raft.voted_for != raft.id


def start_pre_vote(raft: RaftState) -> None:
    """Ask whether an election could be won, before disturbing the cluster with a new term (9.6)."""
    roles.become_pre_candidate(raft)
    raft.campaign.number += 1
    if _own_vote_counts(raft):
        raft.campaign.votes.add(raft.id)
    _schedule_retry(raft)
    if is_quorum(raft.campaign.votes, raft.configuration.quorum_groups):
        start_vote(raft)
        return
    for id in sorted(raft.configuration.voter_ids - {raft.id}):
        raft.send(
            id,
            RequestVote(
                sender=raft.id,
                sender_store=raft.store_id,
                term=raft.term + 1,
                last_entry=raft.log.last_entry,
                pre_vote=True,
                campaign=raft.campaign.number,
            ),
        )


def start_vote(raft: RaftState, *, forced_by: str = "") -> None:
    """Enter the next term, and request votes once our own vote is durable.

    Our own vote also counts only once it is durable (count_own_vote).

    forced_by: the id of the leader, if it requested the election (3.10). That leader receives a vote request even if it
    was removed from the cluster. Its vote then does not count, but the request makes it step down and answer its
    waiting callers. Otherwise it would learn the new term only later, from a heartbeat reply.
    """
    roles.become_candidate(raft, forced_by=forced_by)
    _schedule_retry(raft)
    forced = bool(raft.campaign.forced_by)
    asked = raft.configuration.voter_ids | ({raft.campaign.forced_by} if forced else set())
    for id in sorted(asked - {raft.id}):
        raft.send_when_durable(id, raft.message(RequestVote, last_entry=raft.log.last_entry, forced=forced))


def _schedule_retry(raft: RaftState) -> None:
    """Set the time of the next campaign.

    The next campaign starts soon if the leader has exited, as the other servers may detect the exit a moment later than
    we do.

    A patient server gives each further campaign more time, so that a slow machine completes one in the end. It does not
    use all its patience at once, because it must also repeat a campaign after a split vote or a lost request.
    """
    settings = raft.settings
    timeout = settings.election_timeout_seconds
    if raft.watch.detector.has_exited:
        campaigns = min(raft.campaign.number - raft.campaign.number_at_exit, 10)
        timeout = min(timeout, settings.heartbeat_interval_seconds * 2**campaigns)
    if raft.peers.connected:
        failed_count = max(raft.campaign.number - raft.campaign.number_at_leader - 1, 0)
        timeout += min(failed_count * PATIENCE_PER_CAMPAIGN * timeout, settings.patience_seconds)
    raft.campaign.at_seconds = raft.now + raft.rng.uniform(timeout / 2, timeout)


def _own_vote_counts(raft: RaftState) -> bool:
    return raft.id in raft.configuration.voter_ids


def count_own_vote(raft: RaftState) -> None:
    if _own_vote_counts(raft):
        raft.campaign.votes.add(raft.id)
    _lead_if_elected(raft)


def answer_vote_request(raft: RaftState, request: RequestVote) -> None:
    """Grant at most one vote per term, only to a log at least as complete as ours, and never while a leader is alive.

    Source: Raft dissertation 3.4 (one vote per term), 3.6.1 (election restriction), 4.2.3 (a server that hears a leader
    neither votes nor adopts the term), 9.6 (a pre-vote changes nothing).
    """
    raft.watch.patient_until_seconds = 0.0
    members = raft.configuration.members
    # We may already have adopted the candidate's term from the leader that requested the election.
    is_next = request.term == raft.term + 1 or (request.term == raft.term and not raft.leader_id)
    forced = (
        request.forced
        and not request.pre_vote
        and is_next
        and (request.sender in members or not members)  # a leader transfers only to servers that a quorum has as voters
    )
    if request.term < raft.term or (is_leader_alive(raft) and not forced):
        _answer(raft, request, granted=False)
        return
    up_to_date = request.last_entry >= raft.log.last_entry and not raft.lost_data
    if raft.store_membership.is_newcomer and not raft.was_member:
        up_to_date = False  # the candidate mistakes us for a lost server, whose votes and entries we lack
    if raft.is_only_voter and may_campaign(raft):
        # The only voter elects itself. If the candidate has a later configuration, our store may be an older copy that
        # lacks committed entries (docs/internals/hazards.md, rule 21).
        up_to_date = False
    if request.pre_vote:
        granted = up_to_date and request.term > raft.term
        if granted:
            _defer_to(raft, request)
        elif not up_to_date and raft.role is Role.FOLLOWER:
            # The candidate may need our vote to win, and cannot have it.
            raft.campaign.start_by(raft.now)
        _answer(raft, request, granted=granted)
        return
    if request.term > raft.term:
        roles.become_follower(raft, request.term, "")
    candidate = request.sender
    if raft.refusal_of(request.sender, request.sender_store) is not None:
        candidate += f" {request.sender_store}"  # two stores of one name must not share our vote
    granted = up_to_date and raft.voted_for in ("", candidate)
    if granted:
        if raft.role is not Role.FOLLOWER:
            roles.become_follower(raft, raft.term, "")
        if not raft.voted_for:
            raft.vote_for(candidate)
        raft.watch.voted(raft.now)
        raft.campaign.at_seconds = None
    _answer(raft, request, granted=granted)


def _defer_to(raft: RaftState, request: RequestVote) -> None:
    """Delay our own campaign by a heartbeat interval, so that it does not split the votes with the sender's
    campaign.

    If two servers request each other's votes, the server with the longer log continues. With equal logs, the server
    with the lower id continues.
    """
    campaign_at_seconds = raft.campaign.at_seconds
    if raft.role is Role.PRE_CANDIDATE:
        if request.last_entry == raft.log.last_entry and raft.id < request.sender and not raft.app.diverged:
            return
        roles.become_follower(raft, raft.term, "")
    if campaign_at_seconds is not None:
        raft.campaign.at_seconds = max(campaign_at_seconds, raft.now + raft.settings.heartbeat_interval_seconds)


def refuse_vote(raft: RaftState, request: RequestVote) -> None:
    _answer(raft, request, granted=False)


def is_leader_alive(raft: RaftState) -> bool:
    """Return whether an election would disturb a live leader.

    That is the case if we lead, or have received a message from the leader within an election timeout. After a restart
    we assume that such a message has just arrived, because we may have granted a lease before the restart. A leader
    checks only its role, because it steps down soon after losing its quorum.

    This function does not use the failure detector, which only decides when we campaign ourselves. Otherwise a server
    that receives heartbeats irregularly would refuse votes long after its leader has died.
    """
    if raft.role is Role.LEADER:
        return True
    return raft.withholds_votes


def _answer(raft: RaftState, request: RequestVote, *, granted: bool) -> None:
    index, configuration = raft.log.configuration_at(raft.commit_index)
    removed = bool(configuration.voters) and request.sender not in configuration.members
    reply = RequestVoteReply(
        sender=raft.id,
        sender_store=raft.store_id,
        term=request.term if granted else raft.term,
        granted=granted,
        pre_vote=request.pre_vote,
        removed_at=index if removed else 0,
        wall_us=raft.clock.wall_now_us(raft.now),
        campaign=request.campaign,
        lost_data=raft.lost_data,
    )
    if granted and not request.pre_vote:
        raft.send_when_durable(request.sender, reply)
    else:
        raft.reply(request.sender, reply)


def count_pre_vote(raft: RaftState, reply: RequestVoteReply) -> None:
    if not reply.pre_vote or reply.campaign not in (0, raft.campaign.number):
        return  # of an earlier campaign
    if reply.granted and reply.term != raft.term + 1:
        return  # the same
    if reply.granted:
        raft.campaign.votes.add(reply.sender)
    if is_quorum(raft.campaign.votes, raft.configuration.quorum_groups):
        start_vote(raft)


def count_vote(raft: RaftState, reply: RequestVoteReply) -> None:
    if reply.pre_vote or reply.term != raft.term:
        return  # of an earlier campaign
    raft.clock.record_wall_clock(reply.sender, reply.wall_us, raft.now)
    if reply.granted:
        raft.campaign.votes.add(reply.sender)
    _lead_if_elected(raft)


def _lead_if_elected(raft: RaftState) -> None:
    if is_quorum(raft.campaign.votes, raft.configuration.quorum_groups):
        _start_leading(raft)


def _start_leading(raft: RaftState) -> None:
    """Announce the new leader with heartbeats, and probe how much of our log each follower holds."""
    leader = roles.become_leader(raft)
    replication.send_heartbeats(raft, leader)
    for id in leader.progress:
        replication.send_probe(raft, leader, id)


def answer_timeout_now(raft: RaftState, request: TimeoutNow) -> None:
    """Start the election that the leader of our term requested (3.10), without a pause or a pre-vote.

    A server in quarantine starts no election, as it would only have to transfer leadership again. A server on
    probation does start one, because a leader in quarantine can't check the states.
    """
    if request.sender == raft.leader_id and may_campaign(raft) and not raft.app.halted:
        start_vote(raft, forced_by=request.sender)
