"""OpenFiles: the data files of one version of a database. It reads and verifies their blocks, and marks damage.

The operating system keeps a deleted file for a process that has it open. So a reader opens all files of its version
first, and then needs no lock.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import weakref
from collections.abc import Iterable, Iterator
from struct import Struct

# The same CRC-32 as that of zlib, which would take as long as reading the block.
from zlib_ng.zlib_ng import crc32

from geraft.errors import StorageError, StorageFailed
from geraft.files import make_private, open_file
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.names import MARKER_SUFFIX, data_path
from geraft.runtime.extension import AppFilesDamaged
from geraft.threads.signal_handlers import raise_interrupt

ENTRY = Struct("<QII")
"""The address of a block: the id of its file, its slot in that file, and its CRC-32. The CRC of a page starts from the
page's number, and that of a node of the map from 0."""
NO_ENTRY = bytes(ENTRY.size)
DAMAGE_ERRORS = errno.ENOENT, errno.EIO, errno.EBADMSG
"""The errors that prove the loss of data, unlike a full disk, a missing permission or a lack of descriptors."""


class PagesDamaged(AppFilesDamaged):
    """The files of a database are damaged."""


class File(io.FileIO):
    """An open file that is closed once nothing refers to it, so that no thread closes it under another."""

    # A built-in function, because Python would drop an exception that a signal handler raises in a finalizer.
    __del__ = io.FileIO.close


class OpenFiles:
    """A fixed set of open data files. Safe in any thread. A forked child does not keep them open.

    files: the ids of the files.
    earlier: another set of the same database, whose open files are shared.
    marks_damage: False for files that may have lost unsynced blocks, which is no damage.

    Raises OSError, and FileNotFoundError if a file is missing.
    """

    def __init__(
        self, prefix: str, files: Iterable[int], earlier: OpenFiles | None = None, *, marks_damage: bool = True
    ) -> None:
        self.prefix = prefix
        self._marks_damage = marks_damage
        shared = {} if earlier is None else earlier._files
        self._files: dict[int, File] = {
            file: shared.get(file) or File(open_file(data_path(prefix, file), os.O_RDONLY)) for file in files
        }
        self.descriptors = {file: opened.fileno() for file, opened in self._files.items()}
        _all_sets.add(self)

    def size_of(self, file: int) -> int:
        """Return the number of whole blocks in a file. Raises OSError."""
        return os.fstat(self.descriptors[file]).st_size // PAGE_BYTES

    def read_unverified(self, file: int, slot: int) -> bytes:
        """Return a block, which is shorter if its file is. Raises StorageError."""
        descriptor = self.descriptors.get(file)
        if descriptor is None:
            raise StorageFailed(f"{data_path(self.prefix, file)} is not open in this process", path=self.prefix)
        try:
            return os.pread(descriptor, PAGE_BYTES, slot * PAGE_BYTES)
        except OSError as error:
            raise self.storage_error(file, error) from error

    def read(self, entry: bytes, number: int = 0) -> bytes:
        """Return the verified block of an entry. Raises StorageError.

        number: the number of the page; 0 for a node of the map.
        """
        file, slot, checksum = ENTRY.unpack(entry)
        block = self.read_unverified(file, slot)
        if len(block) != PAGE_BYTES or crc32(block, number) != checksum:
            raise self.damaged(file, f"{f'page {number}' if number else 'the map of pages'} has the wrong checksum")
        return block

    def storage_error(self, file: int, error: OSError) -> StorageError:
        """Convert the error of a read, and mark the file if the error proves damage."""
        raise_interrupt(error)
        path = data_path(self.prefix, file)
        if error.errno in DAMAGE_ERRORS:
            return self.damaged(file, os.strerror(error.errno))
        return StorageFailed(f"{path} can't be used: {error}", path=path)

    def damaged(self, file: int, reason: str) -> PagesDamaged:
        """Mark the file, and return the error to raise."""
        path = data_path(self.prefix, file)
        return mark_damaged(path, reason) if self._marks_damage else damage_error(path, reason)


def damage_error(path: str, reason: str) -> PagesDamaged:
    return PagesDamaged(
        f"{path} is damaged ({reason}). The node fetches the data from another voter by itself. If there is none,"
        " restart the node, which tries its snapshot and log. If the damage remains, restore a backup",
        path=path,
    )


def mark_damaged(path: str, reason: str) -> PagesDamaged:
    """Mark a data file for the node, which then repairs its databases. Return the error to raise."""
    with contextlib.suppress(OSError):  # the node's own reads find the damage too
        make_private(path + MARKER_SUFFIX)
    return damage_error(path, reason)


@contextlib.contextmanager
def storage_errors(path: str) -> Iterator[None]:
    """Convert OSError to StorageFailed."""
    try:
        yield
    except OSError as error:
        raise_interrupt(error)
        raise StorageFailed(f"{path} can't be used: {error}", path=path) from error


@contextlib.contextmanager
def opening_errors(prefix: str) -> Iterator[None]:
    """Convert the errors of opening data files that the node must not have deleted."""
    with storage_errors(prefix):
        try:
            yield
        except FileNotFoundError as error:
            raise mark_damaged(error.filename, "the file is missing") from error


_all_sets: weakref.WeakSet[OpenFiles] = weakref.WeakSet()


def _close_in_child() -> None:
    """Close the inherited files, whose space a long-lived child would keep after the node has deleted them."""
    for files in list(_all_sets):
        files.descriptors.clear()
        files._files.clear()


os.register_at_fork(after_in_child=_close_in_child)
