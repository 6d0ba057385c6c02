"""No-op entries that advance log time while no client writes: for the app's deadlines, and to set back a wrong date.

The applier calls the app's time_passed before the commands of a batch, and asks the app for its next deadline. If the
deadline passes and no entry has that time or a later one, the leader appends an entry without a command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.core import replication
from geraft.core.effects import AlarmCause
from geraft.core.entries import EntryKind

if TYPE_CHECKING:
    from geraft.core.events import DeadlineUpdated, TimeHoldChanged
    from geraft.core.leadership import Leadership
    from geraft.core.state import RaftState


def update_deadline(raft: RaftState, updated: DeadlineUpdated) -> None:
    """Store the log time of the app's next deadline. Every server stores it, as any server may be the next leader."""
    raft.clock.record_applied(updated.time)
    raft.clock.due_us = updated.due_us


def change_hold(raft: RaftState, event: TimeHoldChanged) -> None:
    """Hold or release the time of new entries. A hold ends with the leadership."""
    if (leader := raft.leadership) is not None:
        leader.clock.held = leader.clock.hold(raft.now, raft.configuration) if event.is_held else None


def tick(raft: RaftState, leader: Leadership) -> None:
    """Append a no-op entry if the app's deadline is due, or if the log's date and time must be set back.

    At most one such entry is appended per heartbeat.
    """
    clock = leader.clock
    returns = clock.must_step_back(raft.now, raft.configuration)
    ahead_us = clock.ahead_us(raft.now)
    if raft.now < leader.next_time_entry_at_seconds or leader.transfer is not None:
        return
    if returns:
        raft.alarm(
            f"date and time of the cluster go back by {ahead_us / 1e6:.0f} s, to the wall clocks of a majority: these"
            " were ahead before, or are wrong now",
            AlarmCause.WALL_CLOCK,
        )
    if returns or clock.is_due(raft.now, raft.configuration):
        leader.next_time_entry_at_seconds = raft.now + raft.settings.heartbeat_interval_seconds
        raft.append_own(EntryKind.NOOP, (b"",))
        for id in leader.progress:
            replication.send_entries(raft, leader, id)
