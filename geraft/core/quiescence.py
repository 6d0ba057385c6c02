"""Quiescence: the Raft rules for an idle group whose ticks and heartbeats the runtime has stopped.

This module decides when a group is idle. It also builds the heartbeats and replies that the keep-alives between
processes stand for during quiescence.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import read_leases
from geraft.core.effects import Role
from geraft.core.messages import Heartbeat, HeartbeatReply
from geraft.core.progress import ReplicationState
from geraft.core.quorum import is_quorum

if TYPE_CHECKING:
    from geraft.core.events import Quiesced
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState


IDLE_HEARTBEATS = 2
"""Heartbeat interval of an idle leader, as a multiple of the normal one."""


def heartbeat_pause_seconds(raft: RaftState, leader: Leadership) -> float:
    """Return the time until the leader's next heartbeat.

    The time is longer while the group is idle, because heartbeats are most of the cost of an idle cluster. Four
    heartbeats still fit into an election timeout, so losing one is harmless. The time is not extended while leases are
    in use.
    """
    settings = raft.settings
    interval_seconds = settings.heartbeat_interval_seconds
    if read_leases.is_in_use(raft, leader):
        return min(interval_seconds, read_leases.RENEWAL_SECONDS)
    if raft.wants_lease or not is_idle(raft) or quiescent_followers(raft) is None:
        return interval_seconds
    idle_seconds = min(IDLE_HEARTBEATS * interval_seconds, settings.election_timeout_seconds / 4)
    due_in_seconds = leader.clock.due_in_seconds(raft.now)  # by then an entry must advance log time for the app
    return max(interval_seconds, min(idle_seconds, idle_seconds if due_in_seconds is None else due_in_seconds))


def is_idle(raft: RaftState) -> bool:
    """Return whether nothing is under way: the whole log is committed, applied and durable, and no call waits."""
    last_index = raft.log.last_entry.index
    return (
        raft.commit_index == raft.last_applied == raft.app.handed_index == last_index
        and raft.is_durable
        and not raft.configuration.outgoing
        and not raft.cut.step_index
        and raft.cut.target_index <= raft.log.base.index
        and raft.snapshots.fetching is None
        and raft.snapshots.fetched is None
        and (raft.leadership is None or _is_leader_idle(raft.leadership, raft.settings.leader_priority))
        and (raft.leadership is None or raft.now >= raft.leadership.tally.settled_at_seconds)
    )


def _is_leader_idle(leader: Leadership, priority: int) -> bool:
    return (
        leader.transfer is None
        and leader.change is None
        and not leader.departing
        and not leader.reads_waiting
        and not leader.reads_confirming
        and not any(progress.inflight or progress.priority > priority for progress in leader.progress.values())
    )


def drop_exclusive_lease(raft: RaftState, leader: Leadership, _: Quiesced) -> None:
    """End the exclusive lease, because a quiescent leader sends no heartbeats that would renew its leases."""
    leader.exclusive_configuration_index = 0


def quiescent_followers(raft: RaftState) -> list[str] | None:
    """Return the ids of the connected followers, if the idle leader may stop sending heartbeats to them.

    Return None if any of them lacks an entry, or if they and the leader together are not a quorum.
    """
    leader = raft.leadership
    if leader is None:
        return None
    last_index = raft.log.last_entry.index
    reached = [id for id in leader.progress if id in raft.peers.connected]
    for id in reached:
        progress = leader.progress[id]
        if progress.match_index < last_index or progress.state is not ReplicationState.PIPELINE:
            return None
    answering = {raft.id, *reached} - raft.peers.with_lost_data
    return reached if is_quorum(answering, raft.configuration.quorum_groups) else None


def implied_heartbeat_reply(raft: RaftState, id: str) -> HeartbeatReply | None:
    """Return the heartbeat reply that a keep-alive from the idle follower `id` stands for; None if we do not lead
    that server.

    The reply reports that the follower is alive and unchanged. It grants no lease, because leases end with the
    heartbeats.
    """
    leader = raft.leadership
    if leader is None or (progress := leader.progress.get(id)) is None:
        return None
    return HeartbeatReply(
        sender=id,
        sender_store=raft.peers.store_ids.get(id, ""),
        term=raft.term,
        round=progress.acked_round,
        last_applied=progress.applied_index,
        silent_seconds=0.0,
        priority=progress.priority,
        elapsed_us=leader.clock.running_us(raft.now),
    )


def implied_heartbeat(raft: RaftState) -> Heartbeat:
    """Return the heartbeat that a keep-alive from the idle leader stands for. It reports the same leader and no new
    commits."""
    assert raft.role is not Role.LEADER and raft.leader_id, "only a follower receives heartbeats"
    return Heartbeat(
        sender=raft.leader_id,
        sender_store=raft.peers.store_ids.get(raft.leader_id, ""),
        term=raft.term,
        commit_index=raft.commit_index,
        round=0,
        lease_seconds=0.0,
    )
