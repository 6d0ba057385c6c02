"""FileUpkeep: the maintenance policy for a node's database files. It finds damage, deletes unused files, and decides
when cleaning or a snapshot should free disk space. FileCare (file_care.py) schedules this work.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from geraft.errors import StorageError
from geraft.files import DiskSpace, disk_space, wait_for_disk
from geraft.pages.deltas import HEAD, PAGE_BYTES
from geraft.pages.directory import PageStores
from geraft.pages.files.cleaning import CleaningBudget
from geraft.pages.files.version import Version
from geraft.pages.room import SNAPSHOTS_KEPT, room_for_cleaning, room_for_snapshots, snapshot_sizes
from geraft.pages.snapshots.kept import KeptSnapshots
from geraft.pages.snapshots.references import sizes_by_path
from geraft.replicated.space_needs import UpkeepRoom

PASS_TURNS_MIN = 3600
"""Each turn verifies 1 MiB of pages. A pass over all pages begins at most once in so many turns."""
DEAD_BYTES_MIN = 64 * 2**20
DEAD_SHARE_MAX = 0.25
"""A snapshot is due when the kept ones hold this share of the data, and DEAD_BYTES_MIN, in files that nothing else
needs. The minimum keeps the history of a small database as long as its log allows."""
FULL_COPY_BYTES_MIN = 8 * 2**20
"""From this size of the data on, a node replaces its full snapshots as soon as it may make references."""
FULL_COPIES = 4
"""How often a node with full snapshots stores its data besides the page stores: in three snapshots, and in the log."""


class FileUpkeep:
    """The node calls these methods once a second, on the applier's thread.

    snapshots_path: the directory of the snapshots; "" if they are not beside the log.
    """

    def __init__(self, files: PageStores, snapshots: KeptSnapshots, snapshots_path: str) -> None:
        self._files = files
        self._snapshots = snapshots
        self._snapshots_path = snapshots_path
        self._turn = int(time.time())  # so a restarted node continues its pass
        self._may_refer = True
        self._space = DiskSpace()
        """The last measurement of the disk, with the default reserve."""
        self._budget = CleaningBudget()
        self._unused_bytes = 0
        """The last result of _pinned_bytes()."""
        self._plain_snapshots = 0
        """The number of full snapshots in a row that have no staged pages. Those of earlier runs do not count."""

    def room(self) -> UpkeepRoom:
        """Return the free space that cleaning and snapshots need. Any thread."""
        stores = self._files.stores.copy().values()
        if not stores:
            return UpkeepRoom()
        cleaning = room_for_cleaning(stores)
        snapshot_bytes = self._room_for_snapshots()
        return UpkeepRoom(
            cleaning.working_bytes + snapshot_bytes, cleaning.planned_bytes + snapshot_bytes, snapshot_bytes
        )

    def _room_for_snapshots(self) -> int:
        if not self._snapshots_path:
            return 0
        sizes = snapshot_sizes(self._snapshots_path)
        return room_for_snapshots(self._snapshot_bytes(), sizes, self._space.reserve_bytes)

    def _snapshot_bytes(self) -> int:
        """Return the size of a snapshot after the present transactions, if the structures keep their size."""
        stores = () if self._may_refer else self._files.stores.copy().values()
        return self._snapshots.own_bytes + sum(store.future_page_count for store in stores) * (HEAD.size + PAGE_BYTES)

    def plan(self, *, may_refer: bool = True, reserve_bytes: int = 0) -> None:
        """Renew the budget of cleaning: the space that no write needs, or else that of one file at a time.

        may_refer: whether the next snapshot would be a reference.
        reserve_bytes: Config.disk_reserve_bytes.
        """
        self._may_refer = may_refer
        budget = self._budget
        stores = self._files.stores.values()
        for store in stores:
            store.budget = budget
        with suppress(OSError):
            self._space = disk_space(self._files.path) if stores else DiskSpace()
        self._unused_bytes = self._pinned_bytes()
        borrowed_bytes = max(budget.taken_bytes, self._unused_bytes)
        if not any(store.is_cleaning for store in stores):
            budget.taken_bytes = 0

        free_bytes = self._space.free_bytes if self._space.reserve_bytes else math.inf
        cleaning = room_for_cleaning(stores)
        snapshot_bytes = self._room_for_snapshots()
        reserves_bytes = self._space.reserve_bytes + max(reserve_bytes, self._space.reserve_bytes)
        spare_bytes = free_bytes - reserves_bytes - cleaning.planned_bytes - snapshot_bytes
        budget.is_tight = spare_bytes < 2 * cleaning.working_bytes
        budget.left_bytes = max(spare_bytes, cleaning.working_bytes - borrowed_bytes)
        if may_refer:  # only new snapshots release the emptied files
            budget.left_bytes = min(budget.left_bytes, free_bytes - snapshot_bytes)

    def _pinned_bytes(self) -> int:
        """Return the size of the files that only a checkpoint or snapshots need, also those that are being sent."""
        size_bytes = 0
        for path in self._snapshots.needed_paths() - self._paths_in_use():
            with suppress(OSError):
                size_bytes += os.path.getsize(path)
        return size_bytes

    def _paths_in_use(self) -> set[str]:
        return set().union(*(store.paths for store in self._files.stores.values()))

    def tidy(self) -> None:
        """Delete the files that only deleted snapshots needed, repair root files, and go on with cleaning that has
        lacked space. Raises StorageError, and PagesDamaged if a file is missing or marked."""
        self._files.delete_unused()
        self._files.check_for_damage()
        for store in self._files.stores.values():
            store.repair_root_file()
            store.clean()

    def next_verification(self) -> Callable[[], None] | None:
        """Return a function that reads the next pages of the pass, and marks a damaged file. Any thread may call it."""
        versions = [store.version() for _, store in sorted(self._files.stores.items())]
        self._turn += 1
        index = self._turn % max(sum(version.leaf_count for version in versions), PASS_TURNS_MIN)
        for version in versions:
            if index < version.leaf_count:
                return partial(_verify, version, index)
            index -= version.leaf_count
        return None

    def can_leave_references(self) -> bool:
        """Return False if the newest snapshot is a reference, and the disk lacks room for full snapshots.

        Such a disk was sized for references. It must not fill up while a machine of its cluster is replaced.
        """
        if not self._has_reference():
            return True
        with suppress(OSError):
            space = disk_space(self._files.path)
            return not space.reserve_bytes or space.free_bytes >= space.reserve_bytes + FULL_COPIES * self._data_bytes()
        return True

    def _has_reference(self) -> bool:
        return any(self._snapshots.newest_two()[-1:])

    def _data_bytes(self) -> int:
        return sum(store.head.page_count for store in self._files.stores.copy().values()) * PAGE_BYTES

    def wants_snapshot(self, log_bytes: float) -> bool:
        """Return whether a new snapshot frees enough space, or gives a small cluster its second copy of the pages.

        log_bytes: the size of the log after the older of the kept snapshots.
        """
        if self._budget.is_tight and self._is_history_too_large(log_bytes):
            return True
        if not self._may_refer:
            return self._has_reference()
        kept = self._snapshots.newest_two()
        data_bytes = self._data_bytes()
        if None in kept and data_bytes >= max(FULL_COPY_BYTES_MIN, self._snapshots.own_bytes):
            return True
        sizes: dict[str, int] = {}
        for reference in filter(None, kept):
            sizes |= sizes_by_path(self._files.path, reference.roots)
        in_use = self._paths_in_use()
        dead_bytes = sum(size for path, size in sizes.items() if path not in in_use) * PAGE_BYTES
        dead_bytes += kept.count(None) * data_bytes
        if self._budget.is_tight:
            return dead_bytes > 0
        return dead_bytes >= max(DEAD_BYTES_MIN, DEAD_SHARE_MAX * data_bytes, self._snapshots.own_bytes)

    @property
    def is_tight(self) -> bool:
        return self._budget.is_tight

    def wants_checkpoint(self, log_bytes: int, bytes_min: int, *, has_one: bool) -> bool:
        """Return whether a new checkpoint is worth its size, and the disk has room to spare for it. Any thread.

        log_bytes: the size of the log that a start would apply. has_one: whether it would begin at a checkpoint.
        bytes_min: the least size that the new checkpoint must spare that start.
        """
        own_bytes = self._snapshots.own_bytes
        if self._budget.is_tight or self._budget.left_bytes < 2 * (own_bytes + min(log_bytes, bytes_min)):
            return False
        data_bytes = self._data_bytes()
        is_wasteful = self._unused_bytes >= max(DEAD_BYTES_MIN, DEAD_SHARE_MAX * data_bytes, own_bytes)
        return is_wasteful or max(log_bytes, 0 if has_one else data_bytes) >= max(bytes_min, own_bytes)

    def note_full_snapshot(self) -> None:
        self._plain_snapshots = 0 if self._has_staged_pages() else self._plain_snapshots + 1

    def _has_staged_pages(self) -> bool:
        return any(store.has_staged_pages for store in self._files.stores.values())

    def _is_history_too_large(self, log_bytes: float) -> bool:
        """Return whether the log or the full snapshots exceed their share of a tight disk, and a new snapshot fits."""
        size_bytes = self._snapshot_bytes()
        is_log_long = log_bytes >= (self._space.reserve_bytes + size_bytes) / 8
        if self._may_refer or not self._snapshots_path:
            return is_log_long
        if self._has_staged_pages():  # they would only move from the log to the snapshot
            return False
        has_outdated_pages = self._plain_snapshots < SNAPSHOTS_KEPT
        return (is_log_long or has_outdated_pages) and self._space.has_room(size_bytes)


def _verify(version: Version, index: int) -> None:
    with suppress(StorageError):  # the next turn finds the marker
        wait_for_disk(version.verify_leaf, index)
