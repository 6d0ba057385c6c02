"""FetchRoom: whether a node has the disk space to fetch and install a snapshot, now or after an absence.

A node keeps its old state until the new one is complete, so it needs room for both. The status asks for that room
beside the whole reserve, which takes the entries that follow the snapshot. A fetch that is due may borrow from the
reserve, because only the new state lets the node delete its old state and its log.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from geraft.app import RaftApp
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.files import default_reserve_bytes, kept_by_fetch, wait_for_disk
from geraft.replicated.space_needs import REMOVES, FetchNeed
from geraft.runtime.disk_reserve import COPIES, DiskReserve
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue

KEPT_SHARE = 1 / 16
"""The part of the reserve that a fetch never borrows, so that the node can still vote and record the snapshot."""
SMALL_BYTES = 256 * 1024
"""Size up to which a snapshot is never refused, like the entries that it replaces."""
FREEING_PAUSES = 100
FREEING_PAUSE_SECONDS = 0.1
"""An installation waits for at most so many pauses until other threads have deleted the log and the spare snapshot."""


class NoRoomToFetch(StorageFailed):
    """The snapshot of the leader does not fit on the disk. Nothing was written."""


class OwnSnapshots(Protocol):
    """The facts about the node's own snapshots, which SnapshotManager provides and documents."""

    catalogue: SnapshotCatalogue
    log_bytes_min: int

    @property
    def is_replacing(self) -> bool: ...

    @property
    def may_compact(self) -> bool: ...

    @property
    def next_size_bytes(self) -> int: ...


class Disk(NamedTuple):
    """A file system of the node. Its size is 0 if it reports none."""

    device: int
    size_bytes: int
    free_bytes: int


def measure_disk(directory: str) -> Disk:
    """Measure the file system of a directory. Raises OSError."""
    found = os.statvfs(directory)
    return Disk(os.stat(directory).st_dev, found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize)


class _Demand(NamedTuple):
    """The space that a fetch takes on one disk.

    stored_bytes: the space for storing the snapshot.
    install_bytes: the further space for installing it, less the spare snapshot, which is deleted in between.
    """

    disk: Disk
    has_log: bool
    stored_bytes: int
    install_bytes: int


class FetchRoom:
    """Foresees a lack of room for the status, and refuses a fetch that does not fit.

    log_path: the location of the log store; "" if it has none. Such a node is never short of room.
    """

    def __init__(
        self, app: RaftApp, extension: NodeExtension, reserve: DiskReserve, snapshots: OwnSnapshots, log_path: str
    ) -> None:
        self._app = app
        self._extension = extension
        self._reserve = reserve
        self._snapshots = snapshots
        self._log_path = log_path and os.path.abspath(log_path)
        self._offered = FetchNeed()  # of the last snapshot that the leader has begun to send
        self._is_writing = False
        self.refused_index = 0
        """The index of that snapshot if it did not fit; else 0."""
        self.refused_missing_bytes = 0
        """The space that was missing for the refused snapshot."""
        self.missing_bytes = 0
        """The space that is missing for a snapshot of the present state. Any thread may read these three."""

    # The forecast. On the log writer's thread.

    def measure(self) -> None:
        """Renew missing_bytes. Raises OSError."""
        snapshots = self._snapshots
        if not snapshots.may_compact:
            self.missing_bytes = 0
            return
        was_replacing = snapshots.is_replacing
        need = self._extension.fetch_need(snapshots.next_size_bytes)
        if self._extension.is_editable:  # the node replaces its spare snapshot as it stops
            growth_bytes = max(need.snapshot_bytes - self._spare_bytes(), 0)
            need = need._replace(snapshot_bytes=need.snapshot_bytes + growth_bytes)
        missing_bytes = sum(map(self._missing_on, self._demands(need)))
        # A snapshot in the making takes space that is free again afterwards, also after a crash.
        passing_bytes = 0
        if self._is_writing or (snapshots.catalogue.is_fetch_pending):
            passing_bytes = missing_bytes
        elif was_replacing or snapshots.is_replacing:
            passing_bytes = need.snapshot_bytes + need.install_bytes
        self.missing_bytes = max(missing_bytes - passing_bytes, min(missing_bytes, self.missing_bytes))

    def _missing_on(self, demand: _Demand) -> int:
        """Return the space to add. It also suffices if the disk is enlarged, which raises the default reserve."""
        lacking_bytes = demand.stored_bytes + demand.install_bytes - demand.disk.free_bytes
        added_bytes = 0
        while (missing_bytes := lacking_bytes + self._margin_bytes(demand, added_bytes)) > added_bytes:
            added_bytes = missing_bytes
        return added_bytes

    def _margin_bytes(self, demand: _Demand, added_bytes: int) -> int:
        """Return the reserve, but at least the room for the entries between two snapshots."""
        default_bytes = default_reserve_bytes(demand.disk.size_bytes + added_bytes)
        reserve_bytes = self._reserve.wanted_bytes or default_bytes
        if not demand.has_log:
            return min(reserve_bytes, default_bytes)
        return max(reserve_bytes, min(COPIES * self._snapshots.log_bytes_min, default_bytes))

    def _demands(self, need: FetchNeed) -> list[_Demand]:
        """Divide a need between the disk of the log and that of the snapshots, if these are local. Raises OSError."""
        if not self._log_path:
            return []
        disk = measure_disk(os.path.dirname(self._log_path))
        demands = [_Demand(disk, True, need.file_bytes, need.install_bytes)]
        if os.path.isdir(directory := self._app.snapshots_directory):
            of_snapshots = measure_disk(directory)
            if of_snapshots.device == disk.device:
                install_bytes = max(need.install_bytes - self._spare_bytes(), 0)
                demands = [_Demand(disk, True, need.file_bytes + need.snapshot_bytes, install_bytes)]
            else:
                demands.append(_Demand(of_snapshots, False, need.snapshot_bytes, 0))
        return [one for one in demands if one.disk.size_bytes and one.stored_bytes + one.install_bytes]

    def _spare_bytes(self) -> int:
        """Return the space of the older of the two kept snapshots."""
        spares = self._snapshots.catalogue.kept[:-1]
        return sum(spare.size_bytes - self._extension.shared_bytes(spare.index) for spare in spares)

    # A fetch. On the applier's thread.

    def save(self, snapshot: Snapshot, chunks: Iterator[bytes]) -> None:
        """Pass a snapshot to the app's save_snapshot. Raises NoRoomToFetch, and the errors of the app."""
        self._offered, chunks = self._extension.before_fetch(snapshot.size_bytes, chunks)
        demands = self._measure_demands(self._offered)
        if snapshot.size_bytes > SMALL_BYTES and not all(map(self._fits, demands)):
            self._snapshots.catalogue.collect()  # the last run may have ended before it has deleted a third snapshot
            self.refused_missing_bytes = sum(map(self._missing_on, demands))
            self.refused_index = snapshot.index
            raise NoRoomToFetch(
                f"the disk has no room for the snapshot of {math.ceil(snapshot.size_bytes / 1e6)} MB beside the present"
                f" data. Add {math.ceil(self.refused_missing_bytes / 1e6)} MB, and the node catches up by itself"
            )
        self.refused_index = 0
        with self._writing(demands):
            self._app.save_snapshot(chunks, snapshot.index)

    def install(self, snapshot: Snapshot, pause: Callable[[float], None]) -> None:
        """Call the app's install_snapshot, once the space that `save` has counted on is free.

        pause: a function that sleeps for so many seconds.
        """
        need = FetchNeed(file_bytes=self._offered.install_bytes if snapshot.size_bytes > SMALL_BYTES else 0)
        with self._writing(self._measure_demands(need)):
            for _ in range(FREEING_PAUSES):
                if all(one.stored_bytes <= self._usable_bytes(one.disk) for one in self._measure_demands(need)):
                    break
                pause(FREEING_PAUSE_SECONDS)
            self._app.install_snapshot(snapshot.index)

    def _measure_demands(self, need: FetchNeed) -> list[_Demand]:
        with suppress(OSError):  # the app reports a directory that can't be used
            if self._log_path:
                return wait_for_disk(self._demands, need)
        return []

    def _fits(self, demand: _Demand) -> bool:
        log_bytes = wait_for_disk(_size_of, self._log_path) if demand.has_log else 0
        freed_bytes = log_bytes if os.path.isdir(self._log_path) else 0  # a log in one file keeps its space for reuse
        if demand.stored_bytes + max(demand.install_bytes - freed_bytes, 0) > self._usable_bytes(demand.disk):
            return False
        # Growth is not borrowed. It must leave the part of the reserve without which the node counts for no write.
        state_bytes = max([self._extension.file_bytes(), *(one.size_bytes for one in self._snapshots.catalogue.kept)])
        growth_bytes = demand.stored_bytes - state_bytes - log_bytes
        if growth_bytes <= 0 or not demand.has_log:
            return True
        reserve_bytes = self._reserve.wanted_bytes or default_reserve_bytes(demand.disk.size_bytes)
        return demand.disk.free_bytes - growth_bytes >= REMOVES.reserve_share * reserve_bytes

    def _usable_bytes(self, disk: Disk) -> int:
        return disk.free_bytes - self._kept_bytes(disk)

    def _kept_bytes(self, disk: Disk) -> int:
        default_bytes = default_reserve_bytes(disk.size_bytes)
        return max(int(KEPT_SHARE * min(self._reserve.wanted_bytes or default_bytes, default_bytes)), SMALL_BYTES)

    @contextmanager
    def _writing(self, demands: list[_Demand]) -> Iterator[None]:
        """Give the same limit to the code that writes the files, as another program may fill the disk meanwhile."""
        token = kept_by_fetch.set(min((self._kept_bytes(one.disk) for one in demands), default=None))
        self._is_writing = True
        try:
            yield
        finally:
            self._is_writing = False
            kept_by_fetch.reset(token)


def _size_of(path: str) -> int:
    """Return the size of a file, or of the files in a directory."""
    size_bytes = 0
    for file in Path(path).glob("*") if os.path.isdir(path) else [Path(path)]:
        with suppress(OSError):
            size_bytes += file.stat().st_size
    return size_bytes
