"""AbsenceAllowance: how much of the log a node may keep for a member that is absent, or lags far behind."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from geraft.core.entries import INDEX_MAX
from geraft.core.events import AbsenceAllowed
from geraft.core.settings import TRAILING_ENTRIES

if TYPE_CHECKING:
    from geraft.runtime.applying.applier import Applier
    from geraft.runtime.disk_reserve import DiskReserve
    from geraft.runtime.extension import NodeExtension
    from geraft.runtime.snapshots.snapshot_manager import SnapshotManager

ENTRY_COST_BYTES = 4096
"""Applying an entry counts as much as fetching this size of a snapshot."""
SPARE_SHARE = 1 / 2
"""The log that is kept may be as large as this part of the free space above the disk's reserve."""
MARKS_MAX = 64


class Mark(NamedTuple):
    """A place in the log: an entry, the size of the entries up to it, and the size that they have written."""

    entry_index: int
    applied_bytes: int
    written_bytes: int

    def cost_until(self, later: Mark) -> int:
        size_bytes = max(later.applied_bytes - self.applied_bytes, later.written_bytes - self.written_bytes)
        return size_bytes + ENTRY_COST_BYTES * (later.entry_index - self.entry_index)


class AbsenceAllowance:
    """Reports to the core from which entry on the log is cheaper than a snapshot, and the disk can spare it.

    The node knows only the size of the entries that it has applied since its start, so it allows no earlier ones. It
    allows none while the extension is_editable: the member may return with edited code, and a snapshot spares it
    running old entries with that code (docs/internals/hazards.md, rule 20).

    update: a function that passes the event to the core.
    trailing_entries: Config.trailing_entries. A value below the default asks for a short log, so nothing is allowed.
    """

    def __init__(
        self,
        applier: Applier,
        extension: NodeExtension,
        snapshots: SnapshotManager,
        disk: DiskReserve,
        update: Callable[[AbsenceAllowed], None],
        trailing_entries: int,
    ) -> None:
        self._applier = applier
        self._extension = extension
        self._snapshots = snapshots
        self._disk = disk
        self._update = update
        self.trailing_entries = trailing_entries
        self._marks: list[Mark] = []

    def measure(self) -> None:
        """Report the allowance. On the log writer's thread, after each measurement of the disk."""
        allowed_bytes = self._allowed_bytes()
        now = Mark(self._applier.applied_index, self._applier.applied_bytes, self._extension.written_bytes())
        marks = self._marks = [mark for mark in self._marks if mark.cost_until(now) < allowed_bytes]
        if allowed_bytes and (not marks or marks[-1].cost_until(now) >= allowed_bytes / MARKS_MAX):
            marks.append(now)
        self._update(AbsenceAllowed(after=marks[0].entry_index if marks else INDEX_MAX))

    def _allowed_bytes(self) -> float:
        newest = self._snapshots.newest
        if newest is None or self.trailing_entries < TRAILING_ENTRIES or self._extension.is_editable:
            return 0
        free_bytes, reserve_bytes = self._disk.space
        return min(newest.size_bytes, SPARE_SHARE * max(free_bytes - reserve_bytes, 0))
