"""A file beside a store that names the directory in which its node has run, so that a copy of the directory can be
told from the original (docs/internals/hazards.md, rule 22).

A directory is named by its inode number and by the generation of that inode, which tells equal numbers on two disks
apart. Both stay the same through a reboot, a rename and a bind mount, unlike the path and the device number.
"""

from __future__ import annotations

import fcntl
import json
import os
import struct
import sys
from contextlib import suppress

from geraft.files import close_now, new_file, open_file, write_all

SUFFIX = ".origin"
BYTES_MAX = 1024
LONG = struct.Struct("l")
FS_IOC_GETVERSION = 0x80007601 | LONG.size << 16
"""Linux's request for the generation of an inode."""


def is_copy(store_path: str) -> bool:
    """Return whether the file names another directory than the one that holds it. Without a readable file, False."""
    path = os.path.abspath(store_path) + SUFFIX
    try:
        with open(path, "rb", opener=open_file) as file:
            recorded = json.loads(file.read(BYTES_MAX))
        # A sandbox may hide the generation from one of the two processes.
        return any(recorded.get(key, value) != value for key, value in _describe(os.path.dirname(path)).items())
    except OSError, ValueError, AttributeError:
        return False


def record_origin(store_path: str) -> None:
    """Make the store's directory the original. The caller must hold the store's lock. Blocks."""
    path = os.path.abspath(store_path) + SUFFIX
    try:
        with new_file(path, f"{path}.new") as descriptor:
            write_all(descriptor, [json.dumps(_describe(os.path.dirname(path))).encode()], 0)
        close_now(descriptor)
    except OSError:  # a full disk must neither stop the node nor keep its processes from the cluster
        with suppress(OSError):
            os.unlink(path)


def record_first_origin(store_path: str) -> bool:
    """Record the store's directory, unless the file exists. Return whether the directory is the original. Blocks."""
    if not os.path.exists(os.path.abspath(store_path) + SUFFIX):
        record_origin(store_path)
    return not is_copy(store_path)


def _describe(directory: str) -> dict[str, int]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        facts = {"inode": os.fstat(descriptor).st_ino}
        if sys.platform == "linux":
            with suppress(OSError):  # tmpfs and overlayfs have no generations
                (facts["generation"],) = LONG.unpack(fcntl.ioctl(descriptor, FS_IOC_GETVERSION, bytes(LONG.size)))
        return facts
    finally:
        close_now(descriptor)
