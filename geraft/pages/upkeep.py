"""FileUpkeep: the regular care for the files of a node's databases. It finds damage, and space that snapshots hold."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from geraft.errors import StorageError
from geraft.files import disk_space, wait_for_disk
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.directory import PageStores
from geraft.pages.files.version import Version
from geraft.pages.snapshots.kept import KeptSnapshots
from geraft.pages.snapshots.references import sizes_by_path

PASS_TURNS_MIN = 3600
"""Each turn verifies 1 MiB of pages. A pass over all pages begins at most once in so many turns."""
DEAD_BYTES_MIN = 64 * 2**20
DEAD_BYTES_MIN_ON_LOW_DISK = 8 * 2**20
DEAD_SHARE_MAX = 0.25
"""A snapshot is due when the kept ones hold this share of the data, and DEAD_BYTES_MIN, in files that nothing else
needs. The minimum keeps the history of a small database as long as its log allows."""
FULL_COPIES = 4
"""How often a node with full snapshots stores its data besides the page stores: in three snapshots, and in the log."""


class FileUpkeep:
    """The node calls these methods once a second, on the applier's thread."""

    def __init__(self, files: PageStores, snapshots: KeptSnapshots) -> None:
        self._files = files
        self._snapshots = snapshots
        self._turn = int(time.time())  # so a restarted node continues its pass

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
        return sum(store.head.page_count for store in self._files.stores.values()) * PAGE_BYTES

    def wants_snapshot(self, *, may_refer: bool, is_disk_low: bool) -> bool:
        """Return whether a new snapshot frees much space, or gives a small cluster its second copy of the pages.

        may_refer: whether that snapshot would be a reference.
        """
        if not may_refer:
            return self._has_reference()
        kept = self._snapshots.newest_two()
        data_bytes = self._data_bytes()
        least_bytes = DEAD_BYTES_MIN_ON_LOW_DISK if is_disk_low else max(DEAD_BYTES_MIN, DEAD_SHARE_MAX * data_bytes)
        sizes: dict[str, int] = {}
        for reference in filter(None, kept):
            sizes |= sizes_by_path(self._files.path, reference.roots)
        in_use = set().union(*(store.paths for store in self._files.stores.values()))
        dead_bytes = sum(size for path, size in sizes.items() if path not in in_use) * PAGE_BYTES
        dead_bytes += kept.count(None) * data_bytes
        return dead_bytes >= max(least_bytes, self._snapshots.own_bytes)


def _verify(version: Version, index: int) -> None:
    with suppress(StorageError):  # the next turn finds the marker
        wait_for_disk(version.verify_leaf, index)
