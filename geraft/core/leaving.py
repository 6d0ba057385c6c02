"""A stopping server accepts no new commands, and waits until the commands in its log are committed and applied.

Otherwise a follower could stop before applying an entry that the leader has already acknowledged to its caller. If the
app's code is edited before the restart, the follower would then apply that entry with different code than the leader
did. Ignoring an append is as safe as losing it in the network.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core.entries import COMMAND_KINDS

if TYPE_CHECKING:
    from geraft.core.events import ProcessStopping
    from geraft.core.messages import AppendEntries
    from geraft.core.state import RaftState


def begin(raft: RaftState, _: ProcessStopping) -> None:
    """Accept no further commands, neither from callers nor from the leader."""
    raft.process.is_leaving = True


def ignores(raft: RaftState, request: AppendEntries) -> bool:
    """Return whether a stopping follower ignores the append request, which it does if the request contains commands.

    The commit index of an ignored request is still adopted.
    """
    if not any(batch.kind in COMMAND_KINDS for batch in request.batches):
        return False
    if raft.log.last_entry.term == request.term:  # so our whole log is a part of the leader's
        raft.commit_to(request.commit_index)
    return True


def is_settled(raft: RaftState) -> bool:
    """Return whether a stopping server may stop now, because no further entry would be applied if it waited.

    A leader also waits until its connected followers have applied the committed entries that they hold.
    """
    leader = raft.leadership
    is_applied = raft.app.handed_index >= raft.log.last_entry.index
    if leader is None:
        return is_applied or not raft.leader_id
    followers = [progress for id, progress in leader.progress.items() if id in raft.peers.connected]
    are_informed = all(one.applied_index >= min(raft.commit_index, one.match_index) for one in followers)
    return not followers or (is_applied and are_informed)
