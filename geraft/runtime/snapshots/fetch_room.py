"""FetchRoom: whether a node has the disk space to fetch and install a snapshot, now or after an absence.

A node keeps its old state until the new one is complete, so it needs room for both. The status asks for that room
beside the whole reserve, which takes the entries that follow the snapshot. A fetch that is due may borrow from the
reserve, because only the new state lets the node delete its old state and its log.
"""

from __future__ import annotations

import errno
import math
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from geraft.app import RaftApp
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.files import default_reserve_bytes, disk_space, kept_by_fetch, wait_for_disk
from geraft.replicated.fetch_need import FetchNeed
from geraft.runtime.disk_reserve import COPIES, DiskReserve
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue
from geraft.storage.disk import is_disk_full

KEPT_SHARE = 1 / 16
"""The part of the reserve that a fetch never borrows, so that the node can still vote and record the snapshot."""
SMALL_BYTES = 256 * 1024
"""Size up to which a snapshot is never refused, like the entries that it replaces."""
OVERHEAD_BYTES = 10**6
"""Space that a refusal adds to its figure, for headers, partly used blocks and the record of the snapshot."""
STAT_BLOCK_BYTES = 512
FREEING_PAUSES = 100
FREEING_PAUSE_SECONDS = 0.1
"""An installation waits for at most so many pauses until other threads have deleted the log and the spare snapshot."""


class NoRoomToFetch(StorageFailed):
    """The snapshot of the leader does not fit on the disk. The present state is unchanged."""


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
        """The index of the last snapshot that did not fit; 0 once a snapshot is stored."""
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
        if self._is_writing or snapshots.catalogue.is_fetch_pending:
            passing_bytes = missing_bytes
        elif was_replacing or snapshots.is_replacing:
            passing_bytes = need.snapshot_bytes + need.install_bytes
        self.missing_bytes = max(missing_bytes - passing_bytes, min(missing_bytes, self.missing_bytes))

    def _missing_on(self, demand: _Demand) -> int:
        needed_bytes = demand.stored_bytes + demand.install_bytes
        return _space_to_add(demand.disk, needed_bytes, partial(self._margin_bytes, demand))

    def _margin_bytes(self, demand: _Demand, disk_bytes: int) -> int:
        """Return the reserve, but at least the room for the entries between two snapshots."""
        default_bytes = default_reserve_bytes(disk_bytes)
        reserve_bytes = self._reserve.wanted_bytes or default_bytes
        if not demand.has_log:
            return max(min(reserve_bytes, default_bytes), self._kept_bytes(disk_bytes))
        return max(reserve_bytes, min(COPIES * self._snapshots.log_bytes_min, default_bytes))

    def _demands(self, need: FetchNeed) -> list[_Demand]:
        """Divide a need between the disk of the log and that of the snapshots, if these are local. Raises OSError."""
        if not self._log_path:
            return []
        disk = measure_disk(os.path.dirname(self._log_path))
        demands = [_Demand(disk, True, need.file_bytes, need.install_bytes)]
        if os.path.isdir(directory := self._app.snapshots_directory):
            of_snapshots = measure_disk(directory)
            by_repository, by_file_system = self._compression(directory)
            snapshot_bytes = int(need.snapshot_bytes * by_repository * by_file_system)
            if of_snapshots.device == disk.device:
                install_bytes = max(need.install_bytes - self._spare_bytes() * by_repository, 0) * by_file_system
                demands = [_Demand(disk, True, need.file_bytes + snapshot_bytes, int(install_bytes))]
            else:
                demands.append(_Demand(of_snapshots, False, snapshot_bytes, 0))
        return [one for one in demands if one.disk.size_bytes and one.stored_bytes + one.install_bytes]

    def _compression(self, directory: str) -> tuple[float, float]:
        """Return the factors by which the repository and the file system shrink the node's snapshots; 1 if unknown."""
        recorded_bytes = self._unshared_bytes(self._snapshots.catalogue.kept)
        files = _files_in(directory) if recorded_bytes > SMALL_BYTES else []
        written_bytes = sum(file.st_size for file in files)
        if not written_bytes or any(stat.S_ISDIR(file.st_mode) for file in files):
            return 1, 1
        allocated_bytes = sum(file.st_blocks for file in files) * STAT_BLOCK_BYTES or written_bytes
        return min(written_bytes / recorded_bytes, 1), min(allocated_bytes / written_bytes, 1)

    def _spare_bytes(self) -> int:
        """Return the size of the older of the two kept snapshots."""
        return self._unshared_bytes(self._snapshots.catalogue.kept[:-1])

    def _unshared_bytes(self, snapshots: list[Snapshot]) -> int:
        return sum(one.size_bytes - self._extension.shared_bytes(one.index) for one in snapshots)

    # A fetch. On the applier's thread.

    def save(self, snapshot: Snapshot, chunks: Iterator[bytes]) -> None:
        """Pass a snapshot to the app's save_snapshot. Raises NoRoomToFetch, and the errors of the app."""
        self._offered, chunks = self._extension.before_fetch(snapshot.size_bytes, chunks)
        demands = self._measure_demands(self._offered)
        if snapshot.size_bytes > SMALL_BYTES:
            # A repository may compress, so only an attempt shows whether a snapshot fits there.
            needs_files = self._offered.file_bytes or self._offered.install_bytes
            if (needs_files or snapshot.index == self.refused_index) and any(map(self._missing_for_fetch, demands)):
                raise self._refuse(snapshot, demands)
            if not needs_files:
                chunks = self._while_room_is_left(chunks)
        try:
            with self._writing(demands):
                self._app.save_snapshot(chunks, snapshot.index)
        except Exception as error:
            if is_disk_full(error):
                raise self._refuse(snapshot, demands) from error
            raise
        self.refused_index = 0

    def _while_room_is_left(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the chunks. Raises OSError at the limit, which an app that writes its own files does not check."""
        directory = self._app.snapshots_directory
        is_local = self._log_path and wait_for_disk(os.path.isdir, directory)
        for chunk in chunks:
            if is_local and not wait_for_disk(disk_space, directory).has_room(len(chunk)):
                raise OSError(errno.ENOSPC, "the rest of the disk is kept for the log")
            yield chunk

    def _refuse(self, snapshot: Snapshot, demands: list[_Demand]) -> NoRoomToFetch:
        """Note the missing space for the status, and return the error. If no lack was foreseen, ask for the size."""
        self._snapshots.catalogue.collect()  # the last run may have ended before it has deleted a third snapshot
        missing_bytes = sum(map(self._missing_for_fetch, demands)) or snapshot.size_bytes
        self.refused_missing_bytes = missing_bytes + OVERHEAD_BYTES
        self.refused_index = snapshot.index
        return NoRoomToFetch(
            f"the disk has no room for the snapshot of {math.ceil(snapshot.size_bytes / 1e6)} MB beside the present"
            f" data. Add {math.ceil(self.refused_missing_bytes / 1e6)} MB, and the node fetches it by itself"
        )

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

    def _missing_for_fetch(self, demand: _Demand) -> int:
        """Return the space to add for a fetch that is due. The log is deleted before the installation."""
        frees_log = demand.has_log and os.path.isdir(self._log_path)  # a log in one file keeps its space for reuse
        freed_bytes = sum(file.st_size for file in wait_for_disk(_files_in, self._log_path)) if frees_log else 0
        needed_bytes = demand.stored_bytes + max(demand.install_bytes - freed_bytes, 0)
        return _space_to_add(demand.disk, needed_bytes, self._kept_bytes)

    def _usable_bytes(self, disk: Disk) -> int:
        return disk.free_bytes - self._kept_bytes(disk.size_bytes)

    def _kept_bytes(self, disk_bytes: int) -> int:
        reserve_bytes = self._reserve.wanted_bytes or default_reserve_bytes(disk_bytes)
        return max(int(KEPT_SHARE * reserve_bytes), SMALL_BYTES)

    @contextmanager
    def _writing(self, demands: list[_Demand]) -> Iterator[None]:
        """Give the same limit to the code that writes the files, as another program may fill the disk meanwhile."""
        token = kept_by_fetch.set(min((self._kept_bytes(one.disk.size_bytes) for one in demands), default=None))
        self._is_writing = True
        try:
            yield
        finally:
            self._is_writing = False
            kept_by_fetch.reset(token)


def _space_to_add(disk: Disk, needed_bytes: int, margin_of: Callable[[int], int]) -> int:
    """Return the missing space. It also suffices if the disk is enlarged, which raises the default reserve.

    margin_of: a function that returns the space that must stay free on a disk of a given size.
    """
    added_bytes = 0
    while (missing_bytes := needed_bytes + margin_of(disk.size_bytes + added_bytes) - disk.free_bytes) > added_bytes:
        added_bytes = missing_bytes
    return added_bytes


def _files_in(directory: str) -> list[os.stat_result]:
    files = []
    for path in Path(directory).glob("*"):
        with suppress(OSError):  # it was deleted meanwhile
            files.append(path.stat())
    return files
