"""A stopping server accepts no new commands, and waits until the commands in its log are committed and applied.

Otherwise a follower could stop with an entry that the leader has already acknowledged to its caller, and apply that
entry after its restart with edited code. Ignoring an append is as safe as losing it in the network.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.entries import COMMAND_KINDS

if TYPE_CHECKING:
    from geraft.core.messages import AppendEntries
    from geraft.core.state import RaftState


def ignores(raft: RaftState, request: AppendEntries) -> bool:
    """Return whether a stopping follower ignores the append, because it has commands. Its commit index is still
    used."""
    if not any(batch.kind in COMMAND_KINDS for batch in request.batches):
        return False
    if raft.log.last_entry.term == request.term:  # so our whole log is a part of the leader's
        raft.commit_to(request.commit_index)
    return True


def is_settled(raft: RaftState) -> bool:
    """Return whether the server may stop, because waiting would get no further entry applied.

    A leader also waits for its connected followers to apply the committed entries that they hold.
    """
    leader, is_applied = raft.leadership, raft.handed_to_app >= raft.log.last_entry.index
    if leader is None:
        return is_applied or not raft.leader_id
    followers = [progress for id, progress in leader.progress.items() if id in raft.connected]
    are_informed = all(one.applied_index >= min(raft.commit_index, one.match_index) for one in followers)
    return not followers or (is_applied and are_informed)
