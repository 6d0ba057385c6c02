"""Stamp: decides whether two parts of a backup, or a backup and a log, may be joined (docs/internals/hazards.md, rule
30).

A cluster that is reset to older copies of its directories keeps its identity and its generation, and uses indexes and
terms a second time. So an index and a term do not identify an entry. Together with the entry's time, they do.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from geraft.core.entries import EntryBatch, EntryId, EntryTime
from geraft.core.snapshots import Snapshot
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import level_in_session_table, time_in_session_table


class Stamp(NamedTuple):
    """The identity of a log entry: its term, its index and its log time."""

    entry: EntryId
    time: EntryTime

    @classmethod
    def of_batch(cls, batch: EntryBatch) -> Stamp:
        """Return the stamp of the batch's last entry."""
        return cls(batch.last_entry, batch.time)

    @classmethod
    def of_backup(cls, head: pb.BackupHead) -> Stamp:
        last = head.snapshot.last_entry
        return cls._of_state(EntryId(last.term, last.index), head.snapshot.time, head.sessions)

    @classmethod
    def of_snapshot(cls, snapshot: Snapshot) -> Stamp:
        return cls._of_state(snapshot.last_entry, time_in_session_table(snapshot.sessions), snapshot.sessions)

    @classmethod
    def _of_state(cls, entry: EntryId, time: pb.AppliedTime, sessions: bytes) -> Stamp:
        """Return a stamp without elapsed time if the time of the state may not be that of its last entry.

        After a recovery by a release before 0.4.0, the state's time stood still for a while. Its date then precedes
        the generation, except on feature level 1, where only elapsed time stood still.
        """
        is_before_generation = time.wall_us // 1_000_000 < time.generation
        may_stand_still = is_before_generation or (time.generation > 0 and level_in_session_table(sessions) < 2)
        return cls(entry, EntryTime(0 if may_stand_still else time.elapsed_us, time.wall_us))

    @classmethod
    def find(cls, index: int, batches: Iterable[EntryBatch]) -> Stamp | None:
        """Return the stamp of an entry; None if the batches lack it."""
        for batch in batches:
            if batch.first_index <= index <= batch.last_index:
                return cls(EntryId(batch.term, index), batch.time)
        return None

    @property
    def at(self) -> datetime:
        return datetime.fromtimestamp(0, UTC) + timedelta(microseconds=self.time.wall_us)

    def matches(self, other: Stamp) -> bool:
        """Return whether both stamps are of the same entry."""
        return self.entry == other.entry and (self.time == other.time or not self._has_times_with(other))

    def may_precede(self, other: Stamp) -> bool:
        """Return whether one log can have both entries in this order. Terms and elapsed time never decrease."""
        is_in_time = self.time.elapsed_us <= other.time.elapsed_us or not self._has_times_with(other)
        return self.entry.term <= other.entry.term and is_in_time

    def _has_times_with(self, other: Stamp) -> bool:
        """An entry that no leader has stamped, as in a recovery, leaves the state with the time of an earlier one."""
        return bool(self.time.elapsed_us and other.time.elapsed_us)
