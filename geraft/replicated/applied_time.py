"""AppliedTime: what time it is for the app, which is that of the entry applied last."""

from __future__ import annotations

import math

from geraft.app import LogTime
from geraft.core.entries import INDEX_MAX, NO_TIME, EntryTime
from geraft.pb import geraft_pb2 as pb


class AppliedTime:
    """The time of the log after some entry: a part of the replicated state, as the table of sessions that holds it."""

    def __init__(self) -> None:
        self.entry = NO_TIME
        self.generation = 0
        self._begins = False  # another generation, with the next entry that has a time

    def pass_to(self, time: EntryTime) -> bool:
        """Go on to the time of the next batch; whether that is later."""
        later = self.entry.or_later(time)
        if later == self.entry:
            return False
        self.entry = later
        if self._begins:
            self.begin_generation(later.wall_us // 1_000_000)
        return True

    def begin_generation(self, generation: int) -> None:
        """The cluster is made anew here. generation: Unix time in seconds, so that it differs each time."""
        self.generation = max(self.generation + 1, generation)
        self._begins = False

    @property
    def log_time(self) -> LogTime:
        """As apps are told it."""
        return log_time_of(self.entry, self.generation)

    def encode(self) -> pb.AppliedTime | None:
        """None for the time of a log without times."""
        if self.entry == NO_TIME and not self.generation and not self._begins:
            return None
        elapsed_us, wall_us = self.entry
        return pb.AppliedTime(elapsed_us=elapsed_us, wall_us=wall_us, generation=self.generation, begins=self._begins)

    @classmethod
    def decode(cls, record: pb.AppliedTime) -> AppliedTime:
        """The time again; of an empty record that of a log without times."""
        time = cls()
        time.entry = EntryTime(record.elapsed_us, record.wall_us)
        time.generation = record.generation
        time._begins = record.begins
        return time


def log_time_of(time: EntryTime, generation: int) -> LogTime:
    """The one place where seconds are made of it: equal on all nodes."""
    return LogTime(time.elapsed_us / 1_000_000, time.wall_us / 1_000_000, generation)


def due_in_us(elapsed_seconds: float | None) -> int:
    """The first whole microsecond that is not before that time; 0 for never. Raises ValueError and TypeError."""
    if elapsed_seconds is None or elapsed_seconds * 1_000_000 > INDEX_MAX:
        return 0
    due_us = max(math.ceil(elapsed_seconds * 1_000_000), 1)
    while due_us / 1_000_000 < elapsed_seconds:  # it was rounded away
        due_us += 1
    return due_us
