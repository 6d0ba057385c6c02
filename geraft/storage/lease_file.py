"""The lease file (log.db.lease), in which a node shows its read lease to the other processes of its machine.

The node writes one record through a mapping, so its hub does not wait for the disk. Python has no memory fences, so a
reader may see a mixture of two records. The checksum reveals that, and the reader then asks the node instead. Both
sides pass through system calls that order their accesses, also on ARM: the node sends its acknowledgement after it has
written the record, and a reader gets the record from pread before it opens a version of a database.

The checksum also covers the identities of the file and of the clock. So a record is void in a copy of the directory,
after a reboot, and in a process whose clock has another origin. Nothing in the file is ever synced or needed again.

A record counts only while its file is at its path, because a new process of the node can clear no other file.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from geraft.common.platform import clock_identity, monotonic
from geraft.files import open_file
from geraft.threads.signal_handlers import raise_interrupt

FIELDS = Struct("<dQQQ")
CHECKSUM = Struct("<I")
RECORD_BYTES = FIELDS.size + CHECKSUM.size
COUNTER = Struct("<Q")
COUNTER_AT = 64
"""Position of the number of reads that processes have made under the lease. They add to it without a lock, so it may
miss some reads."""
FILE_BYTES = 128
FORMAT = b"geraft lease 1"
REOPEN_SECONDS = 0.1
"""Interval at which a reader without a valid lease checks whether the file has been created or replaced."""


class LeaseRecord(NamedTuple):
    """A node's read lease.

    until_seconds: the end of the lease, on the clock `monotonic`.
    run: a random number that the node draws at each start. Indexes of different runs may belong to different logs.
    database_index: no later entry that may be committed changes a database.
    commit_index: the last entry that the node knows to be committed.
    """

    until_seconds: float
    run: int
    database_index: int
    commit_index: int


class LeaseFile:
    """An open lease file. It is closed once nothing refers to it, so no thread closes it under another.

    create: whether to create the file, and to clear its record. Only the node's process may pass True.

    Raises OSError.
    """

    def __init__(self, path: str, *, create: bool = False) -> None:
        self._path = path
        self._descriptor = descriptor = open_file(path, os.O_RDWR | (os.O_CREAT if create else 0))
        weakref.finalize(self, os.close, descriptor).atexit = False
        if create:
            os.pwrite(descriptor, bytes(FILE_BYTES), 0)  # in place, as other processes may have the file open
        found = os.fstat(descriptor)
        if found.st_size < FILE_BYTES:
            raise OSError(f"{path} is incomplete")
        self._inode = found.st_ino
        clock = clock_identity()
        self._is_usable = bool(clock)
        self._seed = crc32(b"%s %d %s" % (FORMAT, found.st_ino, clock))
        self._mapping = mmap.mmap(descriptor, FILE_BYTES)

    def write(self, record: LeaseRecord | None) -> None:
        """Replace the record; None stands for no lease. Only one thread of the node may call this."""
        fields = FIELDS.pack(*record or (0.0, 0, 0, 0))
        if self._has_page():
            self._mapping[:RECORD_BYTES] = fields + CHECKSUM.pack(crc32(fields, self._seed))

    def _has_page(self) -> bool:
        """Return whether the mapping may be used. If the file has been emptied, that would end the process (SIGBUS)."""
        return self._mapping.size() > 0

    def is_at_path(self) -> bool:
        """Return False if another file has replaced this one. Raises OSError if there is none."""
        return os.stat(self._path).st_ino == self._inode

    def read(self) -> LeaseRecord | None:
        """Return the record if its lease is valid now. Raises OSError."""
        data = os.pread(self._descriptor, RECORD_BYTES, 0)
        fields = data[: FIELDS.size]
        if not self._is_usable or data[FIELDS.size :] != CHECKSUM.pack(crc32(fields, self._seed)):
            return None
        record = LeaseRecord._make(FIELDS.unpack(fields))
        return record if monotonic() < record.until_seconds and self.is_at_path() else None

    @property
    def read_count(self) -> int:
        """The number of reads that processes have counted since the node opened the file."""
        return int.from_bytes(os.pread(self._descriptor, COUNTER.size, COUNTER_AT), "little")  # 0 if it was emptied

    def count_read(self) -> None:
        """Call this only just after `read` has returned a record, which shows that the file is not empty."""
        (count,) = COUNTER.unpack_from(self._mapping, COUNTER_AT)
        self._mapping[COUNTER_AT : COUNTER_AT + COUNTER.size] = COUNTER.pack((count + 1) % 2**64)


class LeaseFileReader:
    """Reads the lease file of a node, which may not exist yet. Safe in any thread, and after a fork.

    path: the path of the file; "" if the store has none.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._file: LeaseFile | None = None
        self._reopen_at_seconds = 0.0

    def read(self) -> LeaseRecord | None:
        """Return the node's lease; None if it has none now, or if the file can't be used. Never waits for the node."""
        try:
            file = self._file
            record = file.read() if file is not None else None
            if record is None and self._path and monotonic() >= self._reopen_at_seconds:
                self._reopen_at_seconds = monotonic() + REOPEN_SECONDS
                if file is None or not file.is_at_path():
                    file = self._file = LeaseFile(self._path)
                    record = file.read()
        except OSError as error:
            raise_interrupt(error)
            return None
        return record

    def count_read(self) -> None:
        """Count a read under the lease that `read` has returned. The node keeps its lease while the count rises."""
        if self._file is not None:
            self._file.count_read()


def clear_lease_file(path: str) -> None:
    """End the lease in the file, if there is a file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        descriptor = open_file(path, os.O_WRONLY)
        try:
            os.pwrite(descriptor, bytes(RECORD_BYTES), 0)
        finally:
            os.close(descriptor)
