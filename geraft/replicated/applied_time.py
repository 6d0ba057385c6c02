"""Log time as apps see it: the time of the entry applied last."""

from __future__ import annotations

import math

from geraft.app import LogTime
from geraft.common.level_rules import Rules
from geraft.core.entries import INDEX_MAX, NO_TIME, EntryTime
from geraft.pb import geraft_pb2 as pb


class AppliedTime:
    """The log time after an entry. Part of the replicated state: ClusterState holds it."""

    def __init__(self) -> None:
        self.entry = NO_TIME
        self.generation = 0
        self._begins = False  # whether the next entry with a time starts a new generation

    def advance_to(self, time: EntryTime, rules: Rules) -> bool:
        """Advance to the time of the next batch, and return whether the time has changed."""
        later = max(self.entry, time) if rules.date_may_go_back else self.entry.or_later(time)
        if later == self.entry:
            return False
        self.entry = later
        if self._begins:
            self.begin_generation(later.wall_us // 1_000_000)
        return True

    def begin_generation(self, generation: int) -> None:
        """Start a generation, because the cluster was recovered or restored.

        generation: the present Unix time in seconds, so that no two generations are equal.
        """
        self.generation = max(self.generation + 1, generation)
        self._begins = False

    @property
    def log_time(self) -> LogTime:
        """The time as apps get it."""
        return log_time_of(self.entry, self.generation)

    def encode(self) -> pb.AppliedTime | None:
        """Encode the time; None for a log without times."""
        if self.entry == NO_TIME and not self.generation and not self._begins:
            return None
        elapsed_us, wall_us = self.entry
        return pb.AppliedTime(elapsed_us=elapsed_us, wall_us=wall_us, generation=self.generation, begins=self._begins)

    @classmethod
    def decode(cls, record: pb.AppliedTime) -> AppliedTime:
        """Decode the time. An empty record stands for a log without times."""
        time = cls()
        time.entry = EntryTime(record.elapsed_us, record.wall_us)
        time.generation = record.generation
        time._begins = record.begins
        return time


def log_time_of(time: EntryTime, generation: int) -> LogTime:
    """Convert an EntryTime to a LogTime in seconds. Use only this function for that, so that all nodes compute equal
    values."""
    return LogTime(time.elapsed_us / 1_000_000, time.wall_us / 1_000_000, generation)


def due_in_us(elapsed_seconds: float | None) -> int:
    """Return the first whole microsecond at or after that time; 0 for never. Raises ValueError and TypeError."""
    if elapsed_seconds is None or elapsed_seconds * 1_000_000 > INDEX_MAX:
        return 0
    due_us = max(math.ceil(elapsed_seconds * 1_000_000), 1)
    while due_us / 1_000_000 < elapsed_seconds:  # correct a rounding error
        due_us += 1
    return due_us
