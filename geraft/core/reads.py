"""Linearizable reads without log entries (Raft dissertation 6.4).

Before a read, the leader must confirm that it still leads. It has three ways to do so: a round of heartbeats that all
waiting reads share (ReadIndex), a lease, or a follower's read index request if that follower and the leader together
are a quorum.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING

from geraft.core import read_leases, replication, reply_checks, state_checks
from geraft.core.effects import ReadConfirmed, ReadRefused, RefusalReason
from geraft.core.messages import ReadIndexAnswer
from geraft.core.quorum import agreed_value, is_quorum

if TYPE_CHECKING:
    from geraft.core.events import ReadRequested
    from geraft.core.leadership import Leadership
    from geraft.core.messages import HeartbeatReply
    from geraft.core.progress import FollowerProgress
    from geraft.core.state import RaftState


LEASES_WANTED_SECONDS = 10.0
"""How long after a lease read the leader keeps asking its followers for leases. During this time it takes longer to
replace a dead leader."""


def queue_read(raft: RaftState, leader: Leadership, request: ReadRequested) -> None:
    """Confirm the read at once if the leader's lease allows that. Otherwise queue it for the next heartbeat round.

    All waiting reads share that round. If the cluster does not use read leases (read_leases.py), a lease read also
    makes the round ask each follower to vote for no other server for a while. With a quorum of these grants, the leader
    has the exclusive lease. The grants delay the next election, which a read lease does not.
    """
    if request.lease:
        if not raft.configuration.has_read_leases and not raft.read_lease.is_wanted(raft.now):
            leader.leases_wanted_until_seconds = raft.now + LEASES_WANTED_SECONDS
        has_lease = raft.now < read_leases.held_until_seconds(raft) or holds_lease(raft)
        if raft.commit_index >= leader.noop_index and has_lease:
            raft.emit(ReadConfirmed(tokens=(request.token,), read_index=raft.commit_index))
            return
    leader.reads_waiting.append(request.token)
    start_read_round(raft, leader)


def start_read_round(raft: RaftState, leader: Leadership) -> None:
    """Start a heartbeat round for the waiting reads (6.4, step 1).

    No round starts while another one is running, or before an entry of our term is committed. While our state has
    diverged (quarantine.py), no round starts either, and the reads wait for the next leader.

    The round goes only to as many followers as a quorum needs. They are the followers that answered fastest the last
    time that all followers got a heartbeat.
    """
    if not leader.reads_waiting or leader.reads_confirming:
        return
    if raft.commit_index < leader.noop_index or raft.app.diverged:
        return
    if leader.fastest_quorum:
        replication.send_round(raft, leader, leader.fastest_quorum)
    else:
        replication.send_heartbeats(raft, leader)
    leader.reads_confirming.append((leader.round, tuple(leader.reads_waiting), raft.commit_index))
    leader.reads_waiting.clear()
    confirm_reads(raft, leader)  # at once if we are the only voter


def handle_heartbeat_reply(raft: RaftState, leader: Leadership, reply: HeartbeatReply) -> None:
    """Update the follower's progress. Its reply shows that it had seen no later leader when it answered this round."""
    progress = leader.progress.get(reply.sender)
    if progress is None or reply.round > leader.round or read_leases.is_of_other_store(raft, leader, reply):
        return
    if reply.lacks_acknowledged and progress.match_index:
        replication.restart_replication(raft, leader, reply.sender)
        return
    progress.heard_at_seconds = raft.now
    progress.applied_index = max(progress.applied_index, reply.last_applied)
    progress.priority = reply.priority
    progress.starved = reply.starved
    progress.cannot_call = reply.cannot_call
    progress.disk_space = reply.disk_space
    if reply.round:  # a reply to a heartbeat of an earlier term has no clocks, which would count as agreeing with ours
        leader.clock.record_elapsed(reply.sender, reply.elapsed_us)
        raft.clock.record_wall_clock(reply.sender, reply.wall_us, raft.now)
    if reply.round > progress.acked_round:
        progress.acked_round = reply.round
        if reply.round >= leader.full_round > 0:
            _update_fastest_quorum(raft, leader)
        _extend_lease(raft, leader, progress, reply)
        read_leases.note_request(raft, leader, reply)
        read_leases.renew_own(raft, leader)
        confirm_reads(raft, leader)
    replication.record_store_ids(raft, leader)
    state_checks.handle_reply(raft, leader, reply)
    reply_checks.handle_reply(raft, leader, reply)


def _update_fastest_quorum(raft: RaftState, leader: Leadership) -> None:
    """Record which followers were the first to form a quorum in the last heartbeat round that went to all followers.

    Later rounds for reads go only to these followers.
    """
    voter_ids = raft.configuration.voter_ids - raft.peers.with_lost_data
    answered = [id for id, each in leader.progress.items() if each.acked_round >= leader.full_round and id in voter_ids]
    if is_quorum({raft.id, *answered}, raft.configuration.quorum_groups):
        leader.fastest_quorum, leader.full_round = tuple(answered), 0


def tick(raft: RaftState, leader: Leadership) -> None:
    """Send heartbeats to the slower followers too, if a read has waited for a fifth of a heartbeat interval."""
    if not leader.reads_confirming:
        return
    confirm_reads(raft, leader)  # the missing follower may no longer be a voter
    if not leader.reads_confirming or not leader.fastest_quorum:
        return
    asked_at_seconds = leader.sent_at_seconds(leader.reads_confirming[0][0])
    if raft.now - asked_at_seconds >= raft.settings.heartbeat_interval_seconds / 5:
        others = [id for id in leader.progress if id not in leader.fastest_quorum]
        leader.fastest_quorum = ()
        replication.send_round(raft, leader, others)


def peer_disconnected(raft: RaftState, leader: Leadership) -> None:
    """Determine the fastest followers again, as the disconnected peer may be one of them. Do so at once if a read
    waits."""
    leader.fastest_quorum, leader.full_round = (), 0
    if leader.reads_confirming:
        replication.send_heartbeats(raft, leader)


def confirm_reads(raft: RaftState, leader: Leadership) -> None:
    """Confirm the reads whose round a quorum has answered."""
    if not leader.reads_confirming:
        return
    agreed = agreed_value(lambda id: _acked_round(raft, leader, id), raft.configuration.quorum_groups)
    while leader.reads_confirming and leader.reads_confirming[0][0] <= agreed:
        _, tokens, read_index = leader.reads_confirming.popleft()
        raft.emit(ReadConfirmed(tokens=tokens, read_index=read_index))
    start_read_round(raft, leader)


def _acked_round(raft: RaftState, leader: Leadership, id: str) -> int:
    if id == raft.id:
        return leader.round
    progress = replication.progress_for_quorum(raft, leader, id)
    return progress.acked_round if progress is not None else 0


def confirming_term(raft: RaftState) -> int:
    """Return this follower's term if its read index request is enough to confirm its leader; otherwise 0.

    The request is enough if this follower and the leader together are a quorum. Call this after the read has arrived:
    the result then proves that we had voted for no later leader at that time. The function changes nothing, and any
    thread may call it.

    Another thread reads the term, the leader's id, the term of the last heartbeat, and finally whether the store has
    lost data. That is safe for three reasons:

    - A term only rises, and it rises before the server sends a vote in the new term.
    - When the follower sends the request, it checks that its term has not changed. The leader checks the request in its
      node loop, and accepts it as proof only if it carries the leader's own term.
    - A follower records the term of a heartbeat only after it has checked its store for lost data.
    """
    term, leader_id = raft.term, raft.leader_id
    if raft.store_membership.heartbeat_term != term or raft.lost_data:
        return 0  # our store may have lost a vote in a later term
    return term if leader_id not in ("", raft.id) and _is_quorum_with(raft, leader_id) else 0


def answer_follower(raft: RaftState, sender: str, sender_store: str, term: int) -> ReadIndexAnswer:
    """Return the answer to a follower's read index request, without changing any state.

    The request shows that the follower was still in `term` after its reads had arrived. If we still lead that term, and
    the follower and we together are a quorum, no later leader existed when the reads arrived. The request then replaces
    the round of heartbeats (6.4, step 3). So the sender must meet the same conditions as a follower that answers such a
    round.
    """
    leader = raft.leadership
    if leader is None or term != raft.term or not has_matched(raft, sender_store):
        return ReadIndexAnswer(term)
    is_confirmed = (
        leader.noop_index <= raft.commit_index
        and not raft.app.diverged
        and raft.peers.store_ids.get(sender) == sender_store
        and replication.progress_for_quorum(raft, leader, sender) is not None
        and _is_quorum_with(raft, sender)
    )
    return ReadIndexAnswer(term, raft.commit_index, raft.commit_index if is_confirmed else 0)


def has_matched(raft: RaftState, store_id: str) -> bool:
    """Return whether we lead, and the follower with this store has accepted a probe of ours.

    Only then is an index of our log known to mean the same entry in its log (docs/internals/hazards.md, rule 48).
    """
    progress = raft.leadership.progress if raft.leadership is not None else {}
    return any(each.match_index and raft.peers.store_ids.get(id) == store_id for id, each in progress.items())


def _is_quorum_with(raft: RaftState, other: str) -> bool:
    return is_quorum((raft.id, other), raft.configuration.quorum_groups)


def _extend_lease(raft: RaftState, leader: Leadership, progress: FollowerProgress, reply: HeartbeatReply) -> None:
    """Extend the lease that the follower has granted, counting from the time when we sent the heartbeat.

    That is safe, because the follower counts from the later time when it received the heartbeat. We allow for its clock
    running faster by clock_drift_max. The length of the lease comes from the reply, because the follower's election
    timeout may differ from ours while settings are being changed.
    """
    settings = raft.settings
    silent_seconds = min(reply.silent_seconds, settings.election_timeout_seconds) * (1 - settings.clock_drift_max)
    silent_until_seconds = leader.sent_at_seconds(reply.round) + silent_seconds
    progress.lease_until_seconds = max(progress.lease_until_seconds, silent_until_seconds)


def holds_lease(raft: RaftState) -> bool:
    """Return whether we lead, and no other leader can exist yet."""
    leader = raft.leadership
    return leader is not None and raft.now < lease_until(raft, leader)


def lease_until(raft: RaftState, leader: Leadership) -> float:
    """Return the time until which no other leader can exist, according to the leases of a quorum; -inf if unknown.

    The result allows for clocks that differ in speed by clock_drift_max. There are three special cases:

    - Once we have asked another server to start an election, we have no lease for the rest of our term.
    - A removed leader has no lease, because a single remaining voter could restart and elect itself at once.
    - Even the lease of a cluster's only voter has an end, because other voters may be added.
    """
    if raft.app.diverged or leader.lease_broken or raft.id not in raft.configuration.voter_ids:
        return -math.inf
    return agreed_value(partial(lease_granted_until, raft, leader), raft.configuration.quorum_groups)


def lease_granted_until(raft: RaftState, leader: Leadership, id: str) -> float:
    """Return the time, by our clock, until which the voter votes for no other server. The voter may be this server."""
    if id == raft.id:
        return raft.now + raft.lease_seconds
    progress = replication.progress_for_quorum(raft, leader, id)
    return progress.lease_until_seconds if progress is not None else -math.inf


def refuse_read(raft: RaftState, request: ReadRequested) -> None:
    raft.emit(ReadRefused(tokens=(request.token,), reason=RefusalReason.NOT_LEADER))
