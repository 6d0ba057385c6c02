"""The files of a SqliteStorage: creation, checks of their headers, and the locks that protect the WAL."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sqlite3
import struct
from typing import Final

from geraft.common.platform import lock_open_file
from geraft.errors import StorageCorrupt, StorageFailed, StorageForeign
from geraft.files import new_file, open_file
from geraft.storage.disk import RESTORE_ADVICE
from geraft.storage.formats import check_format
from geraft.storage.sqlite_schema import APPLICATION_ID, FORMAT_VERSION, OLDEST_FORMAT, create_tables

PAGE_BYTES: Final = 4096
BUSY_TIMEOUT_SECONDS: Final = 5.0
"""SQLite's busy timeout: how long each statement waits for an external SQL tool that has locked the file."""


def create_store(path: str) -> None:
    """Create an empty store under a temporary name, then rename it: a crash leaves a complete store or none."""
    temporary = path + ".new"
    try:
        for leftover in (temporary + "-journal", temporary + "-wal", temporary + "-shm"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(leftover)
        # SQLite fills the empty file, and creates the files beside it with the same mode.
        with contextlib.ExitStack() as stack, new_file(path, temporary) as descriptor:
            stack.callback(os.close, descriptor)
            with contextlib.closing(connect(temporary)) as connection:
                connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
                create_tables(connection)
                connection.execute("PRAGMA journal_mode = WAL").fetchone()
    except (sqlite3.Error, OSError) as error:
        raise StorageFailed(
            f"can't create {path}: {error}. Check the directory, its free space and its permissions", path=path
        ) from error


def check_header(path: str) -> int:
    """Return the format of the store. Raises StorageError unless the file is a geraft store of a supported format.

    Changes nothing. Source: https://www.sqlite.org/fileformat2.html, section 1.3.
    """
    try:
        with open(path, "rb") as file:
            header = file.read(100)
    except OSError as error:
        raise StorageFailed(f"can't read {path}: {error}", path=path) from error
    if not header:
        raise StorageCorrupt(
            f"{path} is empty, which a geraft store never is. {RESTORE_ADVICE}. If it never was one, delete the file",
            path=path,
        )
    is_sqlite = header[:16] == b"SQLite format 3\0"
    is_ours = header[68:72] == APPLICATION_ID.to_bytes(4, "big")
    if not is_sqlite and (is_ours or os.path.exists(path + ".lock")):
        raise StorageCorrupt(f"{path} is damaged: its header is no longer that of SQLite. {RESTORE_ADVICE}", path=path)
    if not is_ours:
        kind = "a SQLite file of another program" if is_sqlite else "no SQLite file"
        raise StorageForeign(f"{path} is {kind}, not a geraft store: name another path", path=path)
    if len(header) < 100 or header[18:20] != b"\2\2":
        # With other bytes SQLite would ignore the WAL, and with it the newest entries.
        raise StorageCorrupt(f"{path} is damaged: its header does not name the WAL mode. {RESTORE_ADVICE}", path=path)
    version = int.from_bytes(header[60:64], "big")
    check_format(path, version, FORMAT_VERSION, OLDEST_FORMAT)
    return version


def check_no_orphaned_wal(path: str) -> None:
    """Raise StorageCorrupt if the file is missing but its WAL exists: SQLite would apply the WAL to a new file."""
    with contextlib.suppress(OSError):  # other problems of the path are reported when the file is created
        if os.path.getsize(path + "-wal") > 0:
            raise StorageCorrupt(
                f"{path} is gone and {path}-wal, which belongs to it, is still there. {RESTORE_ADVICE}", path=path
            )


def has_wal_checksum(header: bytes) -> bool:
    """Whether the 32 bytes of a WAL header have the right checksum.

    Source: https://www.sqlite.org/walformat.html, section 4.1.
    """
    order = ">" if header[3] & 1 else "<"
    first = second = 0
    for left, right in struct.iter_unpack(order + "II", header[:24]):
        first = (first + left + second) & 0xFFFFFFFF
        second = (second + right + first) & 0xFFFFFFFF
    return header[:3] == b"\x37\x7f\x06" and header[24:] == struct.pack(">II", first, second)


def connect(database: str, *, uri: bool = False) -> sqlite3.Connection:
    return sqlite3.Connection(
        database, timeout=BUSY_TIMEOUT_SECONDS, isolation_level=None, check_same_thread=False, uri=uri
    )


class WalGuard:
    """Locks that keep external SQL tools from deleting the WAL of an open store.

    SQLite's own locks belong to the process, and the system drops them when the process closes any descriptor of the
    file, for example after copying it. The next SQL tool to close the database would then consider itself the last
    user, and delete the WAL that the store still writes to. The locks of this class cover the same bytes, but belong to
    their own file descriptors and so are not dropped.

    Source: https://www.sqlite.org/howtocorrupt.html, section 2.2; fcntl(2), open file description locks.
    """

    def __init__(self, path: str) -> None:
        self._open_state: list[tuple[int, int, int]] = []
        try:
            for name, start, length in ((path, 0x40000002, 510), (path + "-shm", 128, 1)):
                self._open_state.append((open_file(name, os.O_RDONLY), start, length))
            self._set(fcntl.F_RDLCK)
        except BaseException as error:
            self.close()
            if not isinstance(error, OSError) or error.errno != errno.EINVAL:  # a system without such locks
                raise

    def _set(self, kind: int) -> None:
        for descriptor, start, length in self._open_state:
            lock_open_file(descriptor, kind, start, length)

    def release_locks(self) -> None:
        """Release the locks, so that SQLite can delete the WAL.

        The descriptors stay open. Closing them would drop SQLite's own locks, which SQLite needs to delete the WAL.
        """
        with contextlib.suppress(OSError):
            self._set(fcntl.F_UNLCK)

    def close(self) -> None:
        held, self._open_state = self._open_state, []
        for descriptor, _, _ in held:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()
