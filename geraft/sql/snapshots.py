"""Snapshots of a database: copies of its file, made while the database is written, and installed as one transaction.

A copy begins with a read transaction. It therefore holds the state of that moment, and later writes never force
SQLite's backup to restart. While a snapshot is installed, readers of the file in any process see the earlier state;
after the commit they see the new one.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import quote

from geraft.errors import StorageFailed
from geraft.files import open_file, wait_for_disk, write_all
from geraft.replicated.fetch_need import FetchNeed
from geraft.sql.hashes import hash_database
from geraft.sql.statements import INTERNAL_PREFIX

STEP_PAGES = 1000
"""Number of pages that are copied between two pauses, which leave the disk and the processor to other work."""
CHUNK_BYTES = 256 * 1024
BUSY_SECONDS = 30.0
"""Time that a connection waits while another program has locked the database."""
READERS_MILLISECONDS = 1000
"""Time that an installation waits for the readers of the WAL. After that, it appends to the WAL."""
INTERNAL_TABLE = INTERNAL_PREFIX
"""Name of the table with the node's own records. Snapshots contain only the records whose names begin with "app/"."""


def connect(path: str, mode: str = "rwc") -> sqlite3.Connection:
    """Open a connection without implicit transactions. mode: "ro", "rw", or "rwc" to create a missing file."""
    uri = f"file:{quote(os.path.abspath(path))}?mode={mode}"
    return sqlite3.Connection(uri, uri=True, isolation_level=None, check_same_thread=False, timeout=BUSY_SECONDS)


class DatabaseCopy:
    """A copy of the database at `path`, as it is when this object is created. Create the object between two
    transactions.

    Afterwards, any thread may call either hash() or chunks(), but only once.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._source = connect(path, "ro")
        try:
            self._source.execute("BEGIN")
            self._source.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchone()  # starts the read transaction
        except BaseException:
            self._source.close()
            raise

    def __del__(self) -> None:
        if hasattr(self, "_source"):
            self._source.close()  # neither method was called

    def hash(self) -> bytes:
        """Hash the schema and all rows."""
        with contextlib.closing(self._source):
            return hash_database(self._source)

    def chunks(self) -> Iterator[bytes]:
        """Yield the bytes of a database file with the state, without the node's own records."""
        temporary = f"{self._path}-copy"
        remove_database(temporary)
        try:
            with contextlib.closing(self._source), create_database(temporary) as target:
                target.execute("PRAGMA synchronous = OFF")
                wait_for_disk(lambda: self._source.backup(target, pages=STEP_PAGES, sleep=0.001))
                target.execute("PRAGMA journal_mode = DELETE").fetchone()
                target.execute(f"DELETE FROM {INTERNAL_TABLE} WHERE name NOT LIKE 'app/%'")
            descriptor = open_file(temporary, os.O_RDONLY)
            try:
                while chunk := wait_for_disk(os.read, descriptor, CHUNK_BYTES):
                    yield chunk
            finally:
                os.close(descriptor)
        finally:
            remove_database(temporary)


def install_copy(chunks: Iterable[bytes], path: str, database: sqlite3.Connection) -> None:
    """Replace the content of the database at path by a copy. database: an open connection to it."""
    temporary = f"{path}-install"
    remove_database(temporary)
    wait_for_disk(_truncate_wal, path)
    try:
        descriptor = open_file(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            offset = 0
            for chunk in chunks:
                wait_for_disk(write_all, descriptor, [chunk], offset)
                offset += len(chunk)
        finally:
            os.close(descriptor)
        with contextlib.closing(connect(temporary, "ro")) as source:
            wait_for_disk(lambda: source.backup(database))
    except OSError as error:
        raise StorageFailed(f"the snapshot could not be written to {temporary}: {error}", path=temporary) from error
    finally:
        remove_database(temporary)


def _truncate_wal(path: str) -> None:
    """Free the space of the WAL, which room_to_install() counts on. After a crash, SQLite would not reuse it."""
    with contextlib.closing(connect(path, "rw")) as connection:
        connection.execute(f"PRAGMA busy_timeout = {READERS_MILLISECONDS}")
        with contextlib.suppress(sqlite3.DatabaseError):  # the copy may be the replacement for a damaged file
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def room_to_install(size_bytes: int, path: str) -> FetchNeed:
    """Return the room for a snapshot, and for install_copy(), which writes it to a temporary file and to the WAL."""
    wal_bytes = size_bytes + size_bytes // 100  # each page has a header there, and an entry in the index
    return FetchNeed(size_bytes, install_bytes=size_bytes + max(wal_bytes - _size_of(f"{path}-wal"), 0))


def copy_bytes(path: str, estimated_bytes: int) -> int:
    """Return the size of a copy of the database. The estimate decides how much of the WAL counts as new pages."""
    file_bytes = _size_of(path)
    return max(file_bytes, min(file_bytes + _size_of(f"{path}-wal"), estimated_bytes))


def _size_of(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


@contextlib.contextmanager
def create_database(path: str) -> Iterator[sqlite3.Connection]:
    """Create a file that only its owner can read, and connect to it. Raises FileExistsError."""
    os.close(open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))
    with contextlib.closing(connect(path, "rw")) as connection:
        yield connection


def remove_database(path: str) -> None:
    """Remove the database file, if there is one, and the journal and WAL that belong to it."""
    for name in (path, f"{path}-journal", f"{path}-wal", f"{path}-shm"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


def items_of(snapshot: bytes) -> dict[str, tuple[Any, ...]]:
    """Return the schema and the rows of a snapshot as a dict, keyed by table and row number, for showing where two
    snapshots differ."""
    items: dict[str, tuple[Any, ...]] = {}
    with contextlib.closing(sqlite3.Connection(":memory:")) as database:
        database.deserialize(snapshot)
        columns = "SELECT type, name, sql FROM sqlite_schema WHERE name <> ?"
        for kind, name, sql in database.execute(columns, (INTERNAL_TABLE,)).fetchall():
            items[f"{kind} {name}"] = (sql,)
            if kind == "table":
                quoted = name.replace('"', '""')
                for number, row in enumerate(database.execute(f'SELECT * FROM "{quoted}"'), 1):
                    items[f"{name}, row {number}"] = row
    return items
