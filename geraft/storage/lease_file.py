"""Publishes a node's read lease in shared memory, so that other processes of the machine can check the lease without a
request to the node. A file beside the log identifies the memory that is currently valid.

The record of the lease changes all the time, so it is in anonymous shared memory, the lease memory. A store into a
mapped file would raise SIGBUS on a full disk that copies on write, and would block while the volume is frozen. A reader
receives a descriptor of the memory from the socket log.db.lease.sock, which also works across containers.

The lease file (log.db.lease) holds only a HEADER with the token of the memory. A node writes it once, and never syncs
it. A new process of any release first clears these bytes. So a record counts only while its header is in the file, and
while that file is at its path, because a new process can clear no other file.

Python has no memory fences, so a reader may see a mixture of two records. The checksum reveals that, and the reader
then asks the node instead. Both sides pass through system calls that order their accesses, also on ARM: the node sends
its acknowledgement after it has written the record, and a reader copies the record between its two checks of the file.

The checksum also covers the token and the identity of the clock. So a record is void with the header of another run,
and in a process whose clock has another origin.

The only voter of a cluster shows a second record, which must not outlive its process. So the node also sends a
lifeline: a socket that becomes readable when the node stops or its process ends.
"""

from __future__ import annotations

import _socket
import contextlib
import mmap
import os
import weakref
from select import POLLIN
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from geraft.common.platform import clock_identity, monotonic, short_path
from geraft.files import close_now, open_file, unpatched
from geraft.threads.signal_handlers import raise_interrupt

FORMAT = 2
TOKEN_BYTES = 16
HEADER = Struct(f"<8xIQ{TOKEN_BYTES}s")
"""The format, the inode of the file, and the token. With the inode, a header is void in a copy of the file.

A file that 0.5.0 has left has format 1, and counts as no lease.
"""
FIELDS = Struct("<dQQQQ")
CHECKSUM = Struct("<I")
RECORD_BYTES = FIELDS.size + CHECKSUM.size
COUNTER = Struct("<Q")
COUNTER_AT = 64
"""Position of the number of reads that processes have made under the lease. They add to it without a lock, so it may
miss some reads."""
COUNTER_SLICE = slice(COUNTER_AT, COUNTER_AT + COUNTER.size)
SOLE_VOTER_AT = 80
"""Position of the record of a sole voter."""
MEMORY_BYTES = 128
DESCRIPTOR = Struct("i")
SOCKET_SUFFIX = ".sock"
"""Added to the path of the lease file to name its socket."""
REOPEN_SECONDS = 0.1
"""Interval at which a reader without a valid lease checks whether it must request the memory again."""

_new_poll = unpatched("select", "poll")


class LeaseRecord(NamedTuple):
    """A node's read lease.

    until_seconds: the end of the lease, on the clock `monotonic`.
    run: a random number that the node draws again whenever it has dropped its lease, as in each new term. Within a run,
        no entry up to read_index is replaced. Indexes of different runs may belong to different logs.
    database_index: no later entry that may be committed changes a database.
    commit_index: the last entry that the node knows to be committed.
    read_index: no later entry is committed. On a follower it may be above commit_index.
    """

    until_seconds: float
    run: int
    database_index: int
    commit_index: int
    read_index: int


class LeaseMemory:
    """A mapping of the lease memory. It is closed once nothing refers to it, so no thread closes it under another.

    descriptor: the shared memory. The caller closes it.
    token: the random bytes that identify the memory.
    lifeline: a reader's copy of the node's lifeline, which this object closes; None if the node has sent none.

    Raises OSError.
    """

    def __init__(self, descriptor: int, token: bytes, lifeline: int | None = None) -> None:
        self._lifeline = lifeline
        if lifeline is not None:
            weakref.finalize(self, close_now, lifeline).atexit = False
        clock = clock_identity()
        if not clock:
            raise OSError("this system has no id of its boot")
        self._seed = crc32(token + clock)
        self._mapping = mmap.mmap(descriptor, MEMORY_BYTES)

    def write(self, record: LeaseRecord | None, at: int = 0) -> None:
        """Replace the record; None stands for no lease. Only one thread of the node may call this."""
        fields = FIELDS.pack(*record or (0.0, 0, 0, 0, 0))
        self._mapping[at : at + RECORD_BYTES] = fields + CHECKSUM.pack(crc32(fields, self._seed))

    def read(self, at: int = 0) -> LeaseRecord | None:
        """Return the record if it is whole, and if its lease has not expired."""
        data = self._mapping[at : at + RECORD_BYTES]
        fields = data[: FIELDS.size]
        if data[FIELDS.size :] != CHECKSUM.pack(crc32(fields, self._seed)):
            return None
        record = LeaseRecord._make(FIELDS.unpack(fields))
        return record if monotonic() < record.until_seconds else None

    def has_living_sole_voter(self) -> bool:
        """Return whether the node has shown the record of a sole voter, and has not ended. Raises OSError."""
        if self._lifeline is None or not FIELDS.unpack_from(self._mapping, SOLE_VOTER_AT)[0]:
            return False
        poll = _new_poll()
        poll.register(self._lifeline, POLLIN)
        return not poll.poll(0)

    @property
    def read_count(self) -> int:
        """The number of reads that processes have counted in this run of the node."""
        count: int = COUNTER.unpack_from(self._mapping, COUNTER_AT)[0]
        return count

    def count_read(self) -> None:
        (count,) = COUNTER.unpack_from(self._mapping, COUNTER_AT)  # faster than the property, on the path of each read
        self._mapping[COUNTER_SLICE] = COUNTER.pack((count + 1) % 2**64)


class MemoryRequest:
    """A connection on which the node sends its lease memory. It never blocks, and is closed once nothing refers to it.

    Raises OSError.
    """

    def __init__(self, socket_path: str, token: bytes) -> None:
        self._token = token
        self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
        weakref.finalize(self, self._socket.close)
        self._socket.setblocking(False)
        path = os.path.abspath(socket_path)
        directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
        try:
            with short_path(path, directory) as short:
                self._socket.connect(short)
        finally:
            close_now(directory)

    def receive(self) -> LeaseMemory | None:
        """Return the memory; None if it has not arrived, or if another thread or a forked process has taken it."""
        flags = getattr(_socket, "MSG_CMSG_CLOEXEC", 0)
        try:
            _, attached, _, _ = self._socket.recvmsg(1, _socket.CMSG_LEN(2 * DESCRIPTOR.size), flags)
        except BlockingIOError, ConnectionError:
            return None
        if not attached:
            return None
        descriptor, *lifeline = memoryview(attached[0][2]).cast("i")
        try:
            return LeaseMemory(descriptor, self._token, *lifeline)
        finally:
            close_now(descriptor)


class LeaseFile:
    """A reader's open lease file, for one run of the node. It is closed once nothing refers to it.

    memory: the memory that the file names; None until `read` has received it.

    Raises OSError, also if the file has no header or if its node has ended.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._descriptor = descriptor = open_file(path, os.O_RDONLY)
        weakref.finalize(self, os.close, descriptor).atexit = False
        self._inode = os.fstat(descriptor).st_ino
        self._header = os.pread(descriptor, HEADER.size, 0)
        token = self._header[-TOKEN_BYTES:]
        if self._header != HEADER.pack(FORMAT, self._inode, token):
            raise OSError(f"{path} names no lease memory")
        self.memory: LeaseMemory | None = None
        self._request: MemoryRequest | None = MemoryRequest(path + SOCKET_SUFFIX, token)

    def read(self, at: int = 0) -> LeaseRecord | None:
        """Return the record at this position if it is valid now. Raises OSError."""
        if (request := self._request) is not None and (received := request.receive()) is not None:
            self.memory, self._request = received, None
        if self.memory is None or (at == SOLE_VOTER_AT and not self.memory.has_living_sole_voter()):
            return None
        record = self.memory.read(at) if self._has_header() else None
        return record if record is not None and self._is_at_path() else None

    def is_usable(self) -> bool:
        """Return whether the memory has arrived, and the file at the path still names it. Raises OSError."""
        return self.memory is not None and self._has_header() and self._is_at_path()

    def _has_header(self) -> bool:
        return os.pread(self._descriptor, HEADER.size, 0) == self._header

    def _is_at_path(self) -> bool:
        return os.stat(self._path).st_ino == self._inode


class LeaseFileReader:
    """Reads the lease of a node, which may not run yet, across its restarts. Safe in any thread, and after a fork.

    path: the path of the lease file; "" if the store has none.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._file: LeaseFile | None = None
        self._reopen_at_seconds = 0.0

    def read(self) -> LeaseRecord | None:
        """Return the node's lease; None if it has none now, or if its memory is not available.

        Never waits for the node, so the first call for each run of the node only requests the memory.
        """
        return self._read(0)

    def read_sole_voter(self) -> LeaseRecord | None:
        """Like `read`, for the record that the node shows while it is the only voter."""
        return self._read(SOLE_VOTER_AT)

    def _read(self, at: int) -> LeaseRecord | None:
        try:
            file = self._file
            record = file.read(at) if file is not None else None
            if record is None and self._path and monotonic() >= self._reopen_at_seconds:
                self._reopen_at_seconds = monotonic() + REOPEN_SECONDS
                if file is None or not file.is_usable():
                    self._file = LeaseFile(self._path)
        except OSError as error:
            raise_interrupt(error)
            return None
        return record

    def count_read(self) -> None:
        """Count a read under the lease that `read` has returned. The node keeps its lease while the count rises."""
        file = self._file
        if file is not None and file.memory is not None:
            file.memory.count_read()


def write_lease_file(path: str, token: bytes) -> None:
    """Name the node's memory in the file, and create the file if needed. Raises OSError."""
    descriptor = open_file(path, os.O_WRONLY | os.O_CREAT)
    try:
        os.pwrite(descriptor, HEADER.pack(FORMAT, os.fstat(descriptor).st_ino, token), 0)
    finally:
        os.close(descriptor)


def remove_lease_socket(path: str) -> None:
    """Delete the socket of the lease file at this path, if that is possible."""
    with contextlib.suppress(OSError):
        os.unlink(path + SOCKET_SUFFIX)


def clear_lease_file(path: str) -> None:
    """End the lease that the file names, if there is a file. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        descriptor = open_file(path, os.O_WRONLY)
        try:
            os.pwrite(descriptor, bytes(HEADER.size), 0)
        finally:
            os.close(descriptor)
