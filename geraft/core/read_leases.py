"""Read leases: a server that holds one answers linearizable reads from its own state, without a message.

docs/internals/hazards.md, rule 33, has the argument. The rules are these:

1. A lease counts from a heartbeat round that a quorum has answered, and ends before WAIT_SECONDS have passed since.
2. While a lease may run, the leader commits only entries that its holder has acknowledged.
3. A holder answers only if its app has applied every entry that may be committed (read_index).
4. A lease is valid for one term, one configuration and one process (RaftState drops it).
5. A new leader commits nothing for WAIT_SECONDS, unless every possible holder has answered in its term.
6. Leases are granted only under a committed configuration that switches them on (membership_changes.py).

A follower asks for a lease in its heartbeat replies, and the next heartbeat carries the grant. So leases need no
messages of their own. They do not affect votes, unlike the leases that followers grant to a leader (reads.py).

Source: the idea is that of Paxos Quorum Leases (Moraru, Andersen and Kaminsky, 2014).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from geraft.core.lease_holders import LeaseHolder
from geraft.core.messages import ReadLeaseGrant
from geraft.core.quorum import agreed_value

if TYPE_CHECKING:
    from geraft.core.events import ReadLeaseGivenUp, ReadLeaseWanted
    from geraft.core.leadership import Leadership
    from geraft.core.membership import Member
    from geraft.core.messages import HeartbeatReply, RaftMessage
    from geraft.core.state import RaftState

WAIT_SECONDS = 0.5
"""How long a leader waits for a read lease to end. All releases and all settings must agree on this time."""
MARGIN_SECONDS = 0.02
"""How much earlier a lease ends, besides the drift of the clocks. The core's time may be 10 ms old when a request
arrives, and again when a later leader is elected."""
RENEWAL_SECONDS = 0.1
"""Longest time between two heartbeats while members want leases."""
IN_USE_SECONDS = 10.0
"""How long after the last request the leader keeps to RENEWAL_SECONDS."""

# Every server ---------------------------------------------------------------------------------------------------------


def want(raft: RaftState, _: ReadLeaseWanted) -> None:
    raft.read_lease.wanted_until_seconds = raft.now + raft.settings.read_lease_wanted_seconds


def give_up(raft: RaftState, _: ReadLeaseGivenUp) -> None:
    raft.read_lease.is_given_up = True


def held_until_seconds(raft: RaftState) -> float:
    """Return the end of this server's read lease; -inf if it has none."""
    return -math.inf if raft.app.diverged else raft.read_lease.until_seconds


def read_index(raft: RaftState) -> int:
    """Return the entry that the app must have applied before it answers a read under the lease.

    The leader may have committed any entry that a follower has received, although the follower has not learnt of it.
    """
    if raft.leadership is not None:
        return raft.commit_index
    return max(raft.log.last_entry.index, raft.read_lease.index)


# Follower -------------------------------------------------------------------------------------------------------------


def answer_grant(raft: RaftState, grant: ReadLeaseGrant | None, *, lacks_acknowledged: bool) -> int:
    """Take the grant of a heartbeat, and return the request for the reply; 0 if this server wants no lease.

    A reply without a request ends the leader's wait for this server, so the lease is dropped first.
    """
    lease = raft.read_lease
    if not lease.is_wanted(raft.now) or lacks_acknowledged or raft.lost_data or raft.app.diverged:
        lease.drop()
        lease.is_returned = lease.is_given_up
        return 0
    if grant is not None and lease.has_asked_at(grant.asked_us):
        lease.extend(grant.asked_us / 1e6 + min(grant.seconds, WAIT_SECONDS), grant.commit_index)
    return lease.ask(raft.now)


# Leader ---------------------------------------------------------------------------------------------------------------


def possible_holders(raft: RaftState) -> set[Member]:
    """Return the servers that may hold a lease of an earlier leader, including this one.

    The leases of a configuration have ended once a later configuration is committed.
    """
    in_force_from, _ = raft.log.configuration_at(raft.commit_index)
    return {
        member
        for index, configuration in raft.log.configurations
        if index >= in_force_from and configuration.has_read_leases
        for member in configuration.members.values()
    }


def is_of_other_store(raft: RaftState, leader: Leadership, reply: RaftMessage) -> bool:
    """Return whether a reply must be ignored, because another store with the sender's id may still hold a lease.

    Any store may use the id of a member whose removal has been appended. Its replies say nothing about that lease.
    """
    holder = leader.holders.by_id.get(reply.sender)
    return holder is not None and holder.store_id != reply.sender_store and raft.now < holder.until_seconds


def note_request(raft: RaftState, leader: Leadership, reply: HeartbeatReply) -> None:
    """Record the request in a follower's reply to a new round, or that the follower has returned its lease."""
    holders = leader.holders
    holder = holders.by_id.get(reply.sender)
    if reply.lease_asked_us:
        holders.wanted_at_seconds = raft.now
        if holder is None:
            holder = holders.by_id[reply.sender] = LeaseHolder()
        if holder.asked_us != reply.lease_asked_us:
            holder.store_id = reply.sender_store
            holder.asked_us = reply.lease_asked_us
            holder.asked_at_seconds = raft.now
            holder.owed_index = raft.commit_index
    elif holder is not None:
        holder.asked_us = 0
        if reply.round >= holder.granted_round:  # an earlier reply may precede the request that was granted
            holder.until_seconds = -math.inf


def may_grant(raft: RaftState, leader: Leadership) -> bool:
    """Return whether every later leader will wait for our leases, and our commit index covers all earlier terms."""
    configuration = raft.configuration
    return (
        configuration.has_read_leases
        and raft.commit_index >= max(leader.noop_index, raft.log.configuration_index)
        and raft.id in configuration.members
    )


def lease_seconds(raft: RaftState) -> float:
    """Return the length of a read lease, which allows for a holder whose clock is slower than a leader's."""
    return (WAIT_SECONDS - MARGIN_SECONDS) * (1 - raft.settings.clock_drift_max)


def renew_own(raft: RaftState, leader: Leadership) -> None:
    """Extend the leader's own lease to the last heartbeat round that a quorum has answered."""
    if not may_grant(raft, leader):
        return

    def acked_round(id: str) -> int:
        if id == raft.id:
            return leader.round
        progress = leader.progress.get(id)
        return 0 if progress is None or id in raft.peers.with_lost_data else progress.acked_round

    agreed_round = int(agreed_value(acked_round, raft.configuration.quorum_groups))
    leader.holders.confirmed_at_seconds = leader.sent_at_seconds(agreed_round)
    raft.read_lease.extend(leader.holders.confirmed_at_seconds + lease_seconds(raft), raft.commit_index)


def grant(raft: RaftState, leader: Leadership, id: str) -> ReadLeaseGrant | None:
    """Return the grant for a follower's heartbeat in the present round; None if the follower gets no lease.

    The follower counts the lease from its request. If the request arrived after the confirmed round was sent, the lease
    is shorter by that time. So no follower's lease outlasts the leader's own.
    """
    holder = leader.holders.by_id.get(id)
    if holder is None or not holder.asked_us or raft.now < holder.refused_until_seconds:
        return None
    if not may_grant(raft, leader) or id not in raft.configuration.members:
        return None
    if leader.progress[id].match_index < max(holder.owed_index, leader.noop_index):
        return None  # commits would wait until the follower has caught up
    began_at_seconds = min(holder.asked_at_seconds, leader.holders.confirmed_at_seconds)
    until_seconds = began_at_seconds + lease_seconds(raft)
    if until_seconds <= raft.now:
        return None
    holder.until_seconds = max(holder.until_seconds, began_at_seconds + WAIT_SECONDS)
    holder.granted_round = leader.round
    return ReadLeaseGrant(holder.asked_us, until_seconds - holder.asked_at_seconds, raft.commit_index)


def commit_limit(raft: RaftState, leader: Leadership, agreed_index: int) -> int:
    """Return the last entry that read leases allow us to commit. agreed_index: the last entry that a quorum holds."""
    holders = leader.holders
    if holders.inherited and _waits_for_inherited(raft, leader):
        return 0
    limit = agreed_index
    for id, holder in holders.by_id.items():
        if raft.now < holder.until_seconds:
            progress = leader.progress.get(id)
            match_index = progress.match_index if progress is not None else 0
            holder.note_progress(match_index, agreed_index, raft.now)
            limit = min(limit, match_index)
    return limit


def _waits_for_inherited(raft: RaftState, leader: Leadership) -> bool:
    """Return whether a lease of an earlier leader may still run.

    The end of a holder's process proves nothing, because the other processes of its machine may still use the lease.
    """
    holders = leader.holders
    if raft.now >= leader.began_at_seconds + WAIT_SECONDS:
        holders.inherited.clear()
    holders.inherited = {member for member in holders.inherited if not _has_entered_term(raft, leader, member)}
    return bool(holders.inherited)


def _has_entered_term(raft: RaftState, leader: Leadership, member: Member) -> bool:
    """Return whether this very server has answered in our term. After a recovery, another store may have its id."""
    if member.id == raft.id:
        return member.store_id in ("", raft.store_id)
    progress = leader.progress.get(member.id)
    if progress is None or member.store_id not in ("", raft.peers.store_ids.get(member.id)):
        return False
    return bool(progress.match_index or progress.acked_round)


def is_in_use(raft: RaftState, leader: Leadership) -> bool:
    """Return whether a member has recently wanted a lease."""
    return raft.now < leader.holders.wanted_at_seconds + IN_USE_SECONDS


def should_be_on(raft: RaftState, leader: Leadership) -> bool:
    """Return whether the configuration should have read leases: from the first request until they have long been
    unused."""
    wanted_at_seconds = leader.holders.wanted_at_seconds
    if raft.configuration.has_read_leases:
        wanted_at_seconds = max(wanted_at_seconds, leader.began_at_seconds)
    return raft.now < wanted_at_seconds + raft.settings.read_leases_unused_seconds


def tick(raft: RaftState, leader: Leadership) -> None:
    if raft.read_lease.is_wanted(raft.now):
        leader.holders.wanted_at_seconds = raft.now
    leader.holders.tick(raft.now, leader.progress)
