"""Entries without a command, by which the app hears the time though nobody writes: something is due to expire."""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication
from geraft.core.entries import EntryKind
from geraft.core.log_time import BEHIND_US

if TYPE_CHECKING:
    from geraft.core.events import DeadlineTold
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState


def note_deadline(raft: RaftState, told: DeadlineTold) -> None:
    """The app says when it wants to hear of the time again: every server knows it, as any of them may lead next."""
    raft.clock.known(told.time)
    raft.clock.due_us = told.due_us


def tick(raft: RaftState, leader: Leadership) -> None:
    """Append an entry if the time is due, at most one a heartbeat."""
    clock = raft.clock
    if clock.wall_behind_us > BEHIND_US and not leader.told_of_wall_clock:
        leader.told_of_wall_clock = True
        raft.alarm(
            f"the wall clock of {raft.id}, or those of a majority, are {clock.wall_behind_us // 1_000_000} s behind the"
            " log: date and time stand still for the app until they have caught up. Set them right"
        )
    if raft.now < leader.tick_again_at_seconds or leader.transfer is not None:
        return
    if clock.is_due(raft.now, raft.configuration):
        leader.tick_again_at_seconds = raft.now + raft.settings.heartbeat_interval_seconds
        raft.append_own(EntryKind.NOOP, (b"",))
        for id in leader.progress:
            replication.send_entries(raft, leader, id)
