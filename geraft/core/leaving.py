"""A server that stops takes no new commands, and first learns which of those in its log are committed.

Otherwise a follower could stop with an entry that the leader has answered, and apply it after its restart with edited
code. Ignoring an append is as safe as losing it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.entries import COMMAND_KINDS

if TYPE_CHECKING:
    from geraft.core.messages import AppendEntries
    from geraft.core.state import RaftState


def ignores(raft: RaftState, request: AppendEntries) -> bool:
    """Return whether the append has commands, which a leaving follower does not store. Its commit index counts."""
    if not any(batch.kind in COMMAND_KINDS for batch in request.batches):
        return False
    if raft.log.last_entry.term == request.term:  # so our whole log is a part of the leader's
        raft.commit_to(request.commit_index)
    return True


def is_settled(raft: RaftState) -> bool:
    """Return whether waiting would settle no further entry here, or on the followers of this leader."""
    leader, is_applied = raft.leadership, raft.handed_to_app >= raft.log.last_entry.index
    if leader is None:
        return is_applied or not raft.leader_id
    followers = [progress for id, progress in leader.progress.items() if id in raft.connected]
    are_informed = all(one.applied_index >= min(raft.commit_index, one.match_index) for one in followers)
    return not followers or (is_applied and are_informed)
