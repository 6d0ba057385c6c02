"""SpaceReclaimer: makes new snapshots when disk space is low, so that the older ones, which still hold deleted data,
can be removed."""

from __future__ import annotations

from collections.abc import Callable

from geraft.files import DiskSpace
from geraft.runtime.disk_reserve import EMPTY_ENTRY, DiskReserve
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager

FREE_SECONDS = 10.0
"""The shortest time between two attempts to free space."""
EMPTY_ENTRIES = 120
"""Number of empty entries that follow a write on a low disk, one a second. A node makes a snapshot only at a new entry.
It keeps two snapshots, so it can delete a data file only after two new ones that do not refer to that file."""


class SpaceReclaimer:
    """Starts the snapshots that free space. Writes are refused on a low disk, so none would become due by itself.

    For the node loop only.

    propose_nothing: a function that appends an entry without a command, if this node leads.
    """

    def __init__(
        self,
        disk: DiskReserve,
        snapshot_manager: SnapshotManager,
        extension: NodeExtension,
        propose_nothing: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._disk = disk
        self._snapshot_manager = snapshot_manager
        self._extension = extension
        self._propose_nothing = propose_nothing
        self._clock = clock
        self._tried_at = 0.0
        self._entries_left = 0

    def free_space(self) -> None:
        """Try to free space if it is short. Call this with each measurement of the disk."""
        disk = self._disk
        manager = self._snapshot_manager
        if not manager.is_automatic:
            return
        if disk.has_met_shortage:
            disk.has_met_shortage = False
            self._entries_left = EMPTY_ENTRIES
        if self._entries_left and disk.report.has_room(EMPTY_ENTRY):
            self._entries_left -= 1
            self._propose_nothing()
        now = self._clock()
        if not disk.is_low or now < self._tried_at + FREE_SECONDS:
            return
        self._tried_at = now
        if disk.has_removed and self._would_snapshot_free_space():
            disk.has_removed = False
            manager.make()
        if manager.has_oversized_spare:
            self._propose_nothing()  # a node replaces its spare snapshot only at a further entry

    def _would_snapshot_free_space(self) -> bool:
        """Return whether the app's own files are smaller than the newest snapshot, and the disk has room for a copy."""
        newest = self._snapshot_manager.newest
        file_bytes = self._extension.file_bytes()
        if newest is None or file_bytes >= newest.size_bytes:
            return False
        space = DiskSpace(self._disk.report.free_bytes, self._disk.report.reserve_bytes)
        return space.has_room(max(file_bytes - self._extension.shared_bytes(newest.index), 0))
