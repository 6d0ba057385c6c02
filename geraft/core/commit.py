"""The commit rule: an entry of the leader's term is committed once a majority holds it durably.

Source: Raft dissertation 3.5, 3.6.2. Followers learn the commit index from appends, commit notices and heartbeats
(replication.py), and from the answers to their read index requests (reads.py).
"""

from __future__ import annotations

from geraft.core import membership_changes, read_leases, reads, replication, transfer
from geraft.core.events import CommitReported
from geraft.core.leadership import Leadership
from geraft.core.messages import AppendEntriesReply
from geraft.core.state import RaftState


def handle_append_reply(raft: RaftState, leader: Leadership, reply: AppendEntriesReply) -> None:
    """Update the follower's progress, commit the entries that a majority holds, and send the follower more entries."""
    progress = replication.note_append_reply(raft, leader, reply)
    if progress is None:
        return
    advance_commit_index(raft, leader)
    if raft.leadership is not leader:
        return  # the entry that removed us was committed, so we no longer lead
    if progress.next_index <= raft.log.last_entry.index:
        replication.send_entries(raft, leader, reply.sender)
    if raft.app.diverged and leader.transfer is None:
        transfer.hand_over_diverged(raft, leader)
    if leader.transfer is not None:
        transfer.request_election_when_ready(raft, leader)
    elif leader.change is not None:
        membership_changes.advance(raft, leader)


def advance_commit_index(raft: RaftState, leader: Leadership) -> None:
    """Commit the entries that a quorum of the latest configuration holds, if the last of them is of our term
    (3.6.2).

    The leader counts towards the quorum only for entries that are durable on its own disk, like any other voter
    (10.2.1). The holders of read leases must hold the entries too.
    """
    if raft.commit_index == raft.log.last_entry.index:
        return  # all is committed already: this is the reply of a slower follower
    index = replication.agreed_index(raft, leader, raft.writes.durable_index)
    if leader.holders.by_id or leader.holders.inherited:
        index = read_leases.commit_limit(raft, leader, index)
    if index <= raft.commit_index or raft.log.term_at(index) != raft.term:
        return
    raft.commit_to(index)
    if leader.transfer is not None:
        transfer.request_election_when_ready(raft, leader)
    reads.start_read_round(raft, leader)
    membership_changes.advance(raft, leader)


def tick(raft: RaftState, leader: Leadership) -> None:
    """Commit the entries that have waited for a read lease, which may have ended by now."""
    if leader.holders.by_id or leader.holders.inherited:
        advance_commit_index(raft, leader)


def adopt_reported(raft: RaftState, reported: CommitReported) -> None:
    """Adopt the commit index that a leader has reported, if our last entry is of that leader's term.

    In that case our whole log is a prefix of the leader's log (3.5).
    """
    if raft.log.last_entry.term == reported.term:
        raft.commit_to(reported.index)
