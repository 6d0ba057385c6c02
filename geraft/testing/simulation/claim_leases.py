"""The check that no claim lease, such as that of a lock, ends early (docs/internals/hazards.md, rule 15).

A lease begins with the log time of one entry, and ends with that of a later one. Its holder counts on its own clock,
from a moment before the first entry was stamped. So no lease ends early if, between any two applied entries, log time
advances no further than the fastest clock. This covers leases of every length, whatever the app does.
"""

from __future__ import annotations

from typing import NamedTuple

from geraft.core.entries import EntryId, EntryTime
from geraft.core.invariants import InvariantBroken
from geraft.runtime.loop.node_loop import TICK_RESOLUTION_SECONDS

SLACK_SECONDS = 2 * TICK_RESOLUTION_SECONDS
"""Tolerated error. The core's time may be one resolution old when a leader stamps an entry, and again when the next
leader starts its clock."""


class _Stamp(NamedTuple):
    """The log time of an entry, and the time of the fastest possible clock when a leader appended that entry."""

    entry_index: int
    log_seconds: float
    clock_seconds: float


class ClaimLeases:
    """Compares log time with the clock of a holder, for a lease that may begin at any entry."""

    def __init__(self) -> None:
        self._appended_at_seconds: dict[EntryId, float] = {}
        self._start: _Stamp | None = None  # the applied entry whose log time is furthest behind the clock

    def appended(self, entry: EntryId, clock_seconds: float) -> None:
        """Record that a leader has stamped the entry at this time of the fastest possible clock."""
        self._appended_at_seconds[entry] = clock_seconds

    def applied(self, entry: EntryId, time: EntryTime) -> None:
        """Raise InvariantBroken if the entry's time ends a lease early."""
        clock_seconds = self._appended_at_seconds.pop(entry, None)
        if clock_seconds is None or (self._start is not None and entry.index < self._start.entry_index):
            return  # the entry has founded the cluster, or another server has applied it before
        end = _Stamp(entry.index, time.elapsed_us / 1e6, clock_seconds)
        start = self._start or end
        counted_seconds = end.log_seconds - start.log_seconds
        passed_seconds = end.clock_seconds - start.clock_seconds
        if counted_seconds > passed_seconds + SLACK_SECONDS:
            raise InvariantBroken(
                f"a lease of {counted_seconds:.3f} s from entry {start.entry_index} ends early: at entry {entry.index},"
                f" after {passed_seconds:.3f} s of the fastest clock"
            )
        if counted_seconds <= passed_seconds:
            self._start = end
