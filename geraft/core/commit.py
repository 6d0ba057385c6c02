"""Commitment: what a majority holds is committed, and what waited for that goes on (Raft dissertation 3.5, 3.6.2)."""

from __future__ import annotations

from geraft.core import membership_changes as changes
from geraft.core import reads, replication, transfer
from geraft.core.leadership import Leadership
from geraft.core.messages import AppendEntriesReply
from geraft.core.state import RaftState


def count_append_reply(raft: RaftState, leader: Leadership, reply: AppendEntriesReply) -> None:
    """A follower has answered: commit what a majority holds by now, and send it more if there is more."""
    progress = replication.note_append_reply(raft, leader, reply)
    if progress is None:
        return
    advance(raft, leader)
    if raft.leadership is not leader:
        return  # we were removed, and that is committed
    if progress.next_index <= raft.log.last_entry.index:
        replication.send_entries(raft, leader, reply.sender)
    if leader.transfer is not None:
        transfer.caught_up(raft, leader)
    elif leader.change is not None:
        changes.advance(raft, leader)


def advance(raft: RaftState, leader: Leadership) -> None:
    """Commit what a quorum of the latest configuration holds, if it is of our term (3.6.2).

    We count ourselves like any other: only what is durable here (10.2.1).
    """
    if raft.commit_index == raft.log.last_entry.index:
        return  # the last of them to hold it answers when it is committed already
    index = replication.agreed_index(raft, leader, raft.durable_index)
    if index <= raft.commit_index or raft.log.term_at(index) != raft.term:
        return
    raft.commit_to(index)
    if leader.transfer is not None:
        transfer.caught_up(raft, leader)
    reads.go_on(raft, leader)
    changes.advance(raft, leader)
