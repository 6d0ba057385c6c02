"""Snapshots of a database that is written meanwhile: a copy of its file in steps, and back into it.

A copy begins with a read transaction. It sees the state of that moment, whatever is written since, and SQLite's backup
goes on from page to page without starting again. Back into the database goes a copy as one transaction of it: who reads
the file meanwhile, in whatever process, has the state of before until then, and the new one with his next look.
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
from geraft.sql.hashes import hash_of_all
from geraft.sql.statements import OWN_PREFIX

STEP_PAGES = 1000
"""Copied at a time: so long the disk and the processor are not shared."""
CHUNK_BYTES = 256 * 1024
BUSY_SECONDS = 30.0
"""For so long a connection waits while another program has locked the database."""
OWN_TABLE = OWN_PREFIX
"""What the node keeps beside the state."""


def connect(path: str, mode: str = "rwc") -> sqlite3.Connection:
    """A connection whose transactions are the caller's. mode: "ro", "rw", or "rwc" to make the file if need be."""
    uri = f"file:{quote(os.path.abspath(path))}?mode={mode}"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False, timeout=BUSY_SECONDS)


class Copy:
    """The database at path as it is now. Made between two transactions; the rest is for any other thread."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._source = connect(path, "ro")
        try:
            self._source.execute("BEGIN")
            self._source.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchone()  # from now on it sees no change
        except BaseException:
            self._source.close()
            raise

    def __del__(self) -> None:
        if hasattr(self, "_source"):
            self._source.close()  # it may be outdated before anybody wants its bytes

    def hash(self) -> bytes:
        """A hash of all that it holds. In place of the chunks."""
        with contextlib.closing(self._source):
            return hash_of_all(self._source)

    def chunks(self) -> Iterator[bytes]:
        """The bytes of a database file of its own, without what the node keeps beside the state. To be used once."""
        temporary = f"{self._path}-copy"
        remove(temporary)
        try:
            with contextlib.closing(self._source), open_new(temporary) as target:
                target.execute("PRAGMA synchronous = OFF")
                wait_for_disk(lambda: self._source.backup(target, pages=STEP_PAGES, sleep=0.001))
                target.execute("PRAGMA journal_mode = DELETE").fetchone()
                target.execute(f"DELETE FROM {OWN_TABLE} WHERE name NOT LIKE 'app/%'")
            descriptor = open_file(temporary, os.O_RDONLY)
            try:
                while chunk := wait_for_disk(os.read, descriptor, CHUNK_BYTES):
                    yield chunk
            finally:
                os.close(descriptor)
        finally:
            remove(temporary)


def install(chunks: Iterable[bytes], path: str, database: sqlite3.Connection) -> None:
    """Let the database at path, to which the connection belongs, become the copy that the chunks give."""
    temporary = f"{path}-install"
    remove(temporary)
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
        remove(temporary)


@contextlib.contextmanager
def open_new(path: str) -> Iterator[sqlite3.Connection]:
    """A connection to a new file, which belongs to its owner alone."""
    os.close(open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))
    with contextlib.closing(connect(path, "rw")) as connection:
        yield connection


def remove(path: str) -> None:
    """The database file, and what SQLite puts beside it; none there is no error."""
    for name in (path, f"{path}-journal", f"{path}-wal", f"{path}-shm"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


def items_of(snapshot: bytes) -> dict[str, tuple[Any, ...]]:
    """The rows in a snapshot, by table and number, and the schema: for who compares two of them."""
    items: dict[str, tuple[Any, ...]] = {}
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.deserialize(snapshot)
        schema = database.execute("SELECT type, name, sql FROM sqlite_schema WHERE name <> ?", (OWN_TABLE,)).fetchall()
        for kind, name, sql in schema:
            items[f"{kind} {name}"] = (sql,)
            if kind == "table":
                quoted = name.replace('"', '""')
                for number, row in enumerate(database.execute(f'SELECT * FROM "{quoted}"'), 1):
                    items[f"{name}, row {number}"] = row
    return items
