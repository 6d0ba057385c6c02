"""Role changes: the state that a server drops and sets when it enters a role.

Source: Raft dissertation 3.4, figure 3.1.
"""

from __future__ import annotations

from geraft.core import read_leases
from geraft.core.effects import LeaderChanged, Role
from geraft.core.entries import EntryKind
from geraft.core.leadership import Leadership
from geraft.core.state import RaftState


def become_follower(raft: RaftState, term: int, leader_id: str) -> None:
    """Follow leader_id ("" if unknown) in `term`, which is at least ours."""
    assert term >= raft.term, "a term never falls"
    leadership = raft.leadership
    raft.leadership = None
    old_term = raft.term
    if term > raft.term:
        raft.enter_term(term)
    raft.change_role(Role.FOLLOWER)
    if leadership is not None:
        # Work under the exclusive lease may continue until then, so we help no other server to lead earlier.
        raft.granted_lease.extend_to(leadership.guaranteed_until_seconds)
        for effect in leadership.ended(by_later_term=term > old_term):
            raft.emit(effect)
        raft.watch.detector.restart(raft.now)
        raft.update_peers()
    follow(raft, leader_id)


def follow(raft: RaftState, leader_id: str) -> None:
    """Set the leader of our term; "" if none is known."""
    if leader_id == raft.leader_id:
        return
    raft.leader_id = leader_id
    if leader_id:
        raft.watch.last_leader_id = leader_id
    if leader_id and leader_id != raft.id:
        raft.watch.detector.restart(raft.now)
        raft.campaign.at_seconds = None
    if leader_id and raft.snapshots.fetching is not None and raft.snapshots.fetching.leader != leader_id:
        raft.cancel_fetch()  # snapshots are fetched from the present leader only
    raft.emit(LeaderChanged(leader=leader_id, term=raft.term))
    raft.update_peers()


def become_pre_candidate(raft: RaftState) -> None:
    """Ask whether an election could be won before disturbing the cluster with a new term (9.6)."""
    raft.change_role(Role.PRE_CANDIDATE)
    follow(raft, "")


def become_candidate(raft: RaftState, *, forced_by: str = "") -> None:
    """Enter the next term and request votes (3.4). forced_by: the leader, if it requested the election (3.10)."""
    raft.enter_term(raft.term + 1)
    raft.change_role(Role.CANDIDATE)
    raft.campaign.forced_by = forced_by
    follow(raft, "")
    raft.vote_for(raft.id)


def become_leader(raft: RaftState) -> Leadership:
    """Become the leader of our term, and append a no-op. Committing it commits all entries of earlier terms (3.6.2,
    6.4)."""
    assert raft.role is Role.CANDIDATE, "only a candidate wins an election"
    leader = raft.leadership = Leadership(
        term=raft.term,
        elected_by=raft.campaign.votes,
        peers=raft.peer_ids,
        next_index=raft.log.last_entry.index + 1,
        now_seconds=raft.now,
        log_clock=raft.clock,
        possible_holders=read_leases.possible_holders(raft),
    )
    raft.change_role(Role.LEADER)
    raft.campaign.number_at_leader = raft.campaign.number
    follow(raft, raft.id)
    noop_index = raft.append_own(EntryKind.NOOP, (b"",))
    raft.store_membership.catch_up_to(raft.term, noop_index)
    raft.store_membership.is_counted = True  # last, as other threads may then find us ready
    return leader


def record_leader_contact(raft: RaftState, leader_id: str) -> None:
    """Record a sign of life of the leader of our term, and follow it, even as a candidate (3.4)."""
    if raft.role is not Role.FOLLOWER:
        become_follower(raft, raft.term, leader_id)
    else:
        follow(raft, leader_id)
    raft.watch.record_message(raft.now, raft.settings.election_timeout_seconds)
    raft.watch.patient_until_seconds = raft.now + raft.settings.patience_seconds
    raft.campaign.number_at_leader = raft.campaign.number
    raft.campaign.at_seconds = None
