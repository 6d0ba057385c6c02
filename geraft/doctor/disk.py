"""Checks the data directory of a node: the duration of a sync, the file system, and the free space."""

from __future__ import annotations

import errno
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from geraft.common.platform import file_systems, sync_content
from geraft.doctor.findings import Finding, with_unit

SYNCS = 40
SYNC_SECONDS_MAX = 2.0
"""Time limit of all syncs together."""
SLOW_SYNC_SECONDS = 0.03
FASTEST_SYNC_SECONDS = 5e-6
"""Shortest sync time of any real disk. A faster sync has not written anything."""
FREE_BYTES_MIN = 1e9
FREE_SHARE_MIN = 0.05
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "fuse.sshfs", "fuse.s3fs", "davfs"}
)


class DiskReport(NamedTuple):
    """Measurements of a directory, or of its nearest existing parent."""

    directory: Path
    filesystem: str
    sync_seconds: float
    """Median duration of a sync."""
    slowest_seconds: float
    free_bytes: int
    total_bytes: int
    files_free: int | None
    """Number of files that can still be created; None for a file system without a limit."""
    mode: int | None
    """Permissions; None if the directory does not exist yet."""


def probe(directory: Path) -> DiskReport:
    """Write and sync a temporary file in the directory, for up to two seconds. Raises OSError."""
    if directory.exists() and not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), directory)
    mode = directory.stat().st_mode & 0o777 if directory.exists() else None
    existing = next(path for path in (directory, *directory.absolute().parents) if path.is_dir())
    seconds = _measure_syncs(existing)
    usage, limits = shutil.disk_usage(existing), os.statvfs(existing)
    return DiskReport(
        directory=directory,
        filesystem=filesystem_of(existing),
        sync_seconds=statistics.median(seconds),
        slowest_seconds=max(seconds),
        free_bytes=usage.free,
        total_bytes=usage.total,
        files_free=limits.f_favail if limits.f_files else None,
        mode=mode,
    )


def _measure_syncs(directory: Path) -> list[float]:
    seconds: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        while len(seconds) < SYNCS and sum(seconds) < SYNC_SECONDS_MAX:
            file.write(b"x" * 4096)
            began = time.perf_counter()
            sync_content(file.fileno())
            seconds.append(time.perf_counter() - began)
    return seconds


def check(disk: DiskReport) -> Iterator[Finding]:
    """Yield the problems that the report shows."""
    place, sync = str(disk.directory), with_unit(disk.sync_seconds, "s")
    if disk.filesystem in MEMORY_FILE_SYSTEMS:
        yield Finding(
            "disk",
            f"{place} is in memory ({disk.filesystem}): its files are lost when the machine restarts",
            "choose a directory on a disk",
        )
    elif disk.filesystem in NETWORK_FILE_SYSTEMS:
        yield Finding(
            "disk",
            f"{place} is on a network file system ({disk.filesystem}), whose locks and syncs are not reliable enough"
            " for a log",
            "choose a disk of this machine; the other members have the copies",
        )
    elif disk.sync_seconds < FASTEST_SYNC_SECONDS:
        yield Finding(
            "disk",
            f"a sync in {place} takes {sync}, which no disk can do: it returns before the data is on the disk",
            "look for libeatmydata in LD_PRELOAD, and for a virtual disk whose cache ignores syncs",
        )
    elif disk.sync_seconds > SLOW_SYNC_SECONDS:
        yield Finding(
            "disk",
            f"a sync in {place} takes {sync}, and each write waits for one; the slowest took"
            f" {with_unit(disk.slowest_seconds, 's')}",
            "use a solid-state disk, or one without other load",
        )
    if disk.free_bytes < max(FREE_BYTES_MIN, FREE_SHARE_MIN * disk.total_bytes):
        yield Finding(
            "disk",
            f"only {with_unit(disk.free_bytes, 'B')} of {with_unit(disk.total_bytes, 'B')} are free for {place}: full"
            " disks refuse new data",
            "free some space, or choose another disk",
        )
    if disk.files_free is not None and disk.files_free < 1000:
        yield Finding(
            "disk",
            f"the file system of {place} has room for {disk.files_free} more files: a node stops when it can't create"
            " one",
            "delete small files that are not needed, or choose another disk",
        )
    if disk.mode is not None and disk.mode & 0o007:
        yield Finding(
            "disk",
            f"every user of this machine has access to {place}, which holds all data of the node",
            f"chmod 700 {place}",
            serious=bool(disk.mode & 0o002),
        )


def filesystem_of(path: Path) -> str:
    """Type of the file system that holds the path, such as ext4; "" if unknown."""
    kinds, real = file_systems(), path.resolve()
    return next((kinds[str(one)] for one in (real, *real.parents) if str(one) in kinds), "")
