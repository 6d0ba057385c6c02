"""SpaceReclaimer: replaces the snapshots on a low disk, so that deleted data frees its space."""

from __future__ import annotations

from collections.abc import Callable

from geraft.replicated.app_extras import AppExtras
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager

FREE_SECONDS = 10.0
"""The shortest time between two attempts to free space."""


class SpaceReclaimer:
    """Starts the snapshots that free space. Writes are refused on a low disk, so none would become due by itself.

    For the node loop only.

    propose_nothing: a function that appends an entry without a command, if this node leads.
    """

    def __init__(
        self,
        disk: DiskReserve,
        snapshot_manager: SnapshotManager,
        extras: AppExtras,
        propose_nothing: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._disk = disk
        self._snapshot_manager = snapshot_manager
        self._extras = extras
        self._propose_nothing = propose_nothing
        self._clock = clock
        self._tried_at = 0.0

    def free_space(self) -> None:
        """Try to free space if it is short. Call this with each measurement of the disk."""
        disk = self._disk
        manager = self._snapshot_manager
        now = self._clock()
        is_short = disk.is_low or disk.has_refused
        if not is_short or now < self._tried_at + FREE_SECONDS:
            return
        self._tried_at = now
        if not manager.is_automatic:
            return
        if disk.has_removed and self._would_snapshot_free_space():
            disk.has_removed = False
            manager.make()
        if disk.has_refused or manager.has_oversized_spare:
            disk.has_refused = False
            self._propose_nothing()  # a node replaces its spare snapshot only at a further entry

    def _would_snapshot_free_space(self) -> bool:
        """Return whether the databases are smaller than the newest snapshot, and the disk has room for a copy."""
        newest = self._snapshot_manager.newest
        page_bytes = sum(database.size_bytes for database in self._extras.database_statuses())
        if newest is None or page_bytes >= newest.size_bytes:
            return False
        return self._disk.space.has_room(max(page_bytes - self._extras.shared_bytes(newest.index), 0))
