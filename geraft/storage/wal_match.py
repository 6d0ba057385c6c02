"""Whether a WAL belongs to the file of a SqliteStorage (docs/hazards.md, rule 40). SQLite would apply any WAL.

A write reaches the file only through the WAL, and the WAL starts over only with a later write. So the right WAL has the
file's last write or a later one, and it leaves out no write. The stamps (write_numbers.py) show that. Where they are
against a WAL, a trial decides, because a SQL tool or a crash during a checkpoint can make them mislead.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from itertools import zip_longest
from typing import Final
from urllib.parse import quote

from geraft.errors import StorageCorrupt, StorageError, StorageForeign
from geraft.storage.sqlite_file import PAGE_BYTES, connect
from geraft.storage.write_numbers import WriteNumber, contains_stamp, newest_in, read_chunks

TABLES: Final = ("checkpoint", "ballot", "base", "meta", "terms", "configurations", "snapshots", "log")
"""The tables of a store. Those that differ most often, and cost least to compare, come first."""
SELECT_STAMPS: Final = ("SELECT stamp FROM checkpoint", "SELECT stamp FROM log ORDER BY first_index DESC LIMIT 1")
"""Queries for the two places in which the stamp of the last write can be."""
SELECT_MISSING_COUNT: Final = (
    "SELECT max(last_index) - min(first_index) + 1 - sum(last_index - first_index + 1) FROM log"
)


class WalMatch:
    """Compares the file of a store with its WAL, and changes neither.

    reader: a read-only connection, which sees the file together with the WAL.
    of_file: the newest write in the file alone.
    end: the offset at which the part of the WAL that SQLite accepts ends.
    newest: the highest number of a write to this store in that part; 0 if there is none.
    """

    def __init__(self, path: str, reader: sqlite3.Connection, of_file: WriteNumber, end: int) -> None:
        self._path = path
        self._wal_path = path + "-wal"
        self._reader = reader
        self._of_file = of_file
        self._end = end
        self.newest = newest_in(read_chunks(self._wal_path, 0, end), of_file)

    def is_cut_short(self) -> bool:
        """Return whether the WAL only seems old, because SQLite does not accept its later part."""
        number = self._of_file.number
        return 0 < self.newest < number < newest_in(read_chunks(self._wal_path, self._end), self._of_file)

    def check(self) -> None:
        """Raise StorageError if the WAL is of another log, or too old or too new for the file."""
        if self.newest and self.newest >= self._of_file.number:
            self._check_no_gap()
            if self.newest == self._of_file.number and _passes(self._has_older_schema):
                raise self.wrong_wal(StorageCorrupt)
            return
        has_stamp = self.newest or contains_stamp(read_chunks(self._wal_path, 0, self._end))
        if has_stamp and not _passes(self._is_of_sql_tool):
            raise self.wrong_wal(StorageCorrupt if self.newest else StorageForeign)

    def wrong_wal(self, kind: type[StorageError]) -> StorageError:
        """Return the error for a WAL that is old or of another log."""
        return kind(
            f"{self._wal_path} belongs to another log, or is older than {self._path}, and would overwrite it. If"
            f" {self._path} is the right file, move {self._wal_path} away, and keep it",
            path=self._path,
        )

    def _is_of_sql_tool(self) -> bool:
        """Return whether a SQL tool has added something to the file, and the WAL leaves the store's rows as they are.

        Such a tool gets pages that the store has freed, and so writes old stamps to the WAL.
        """
        with _without_wal(self._path) as alone:
            names = {name for (name,) in self._reader.execute("SELECT name FROM sqlite_master WHERE rootpage")}
            if names <= set(TABLES) and _schema_version(self._reader) <= _schema_version(alone):
                return False
            present = {name for (name,) in alone.execute("SELECT name FROM sqlite_master")}  # fewer in early formats
            for select in (f"SELECT * FROM {table} ORDER BY rowid" for table in TABLES if table in present):
                with contextlib.closing(self._reader.execute(select)) as rows:
                    if any(one != other for one, other in zip_longest(rows, alone.execute(select))):
                        return False
        return _is_intact(self._reader)

    def _has_older_schema(self) -> bool:
        """Return whether a SQL tool has changed the file's schema after the WAL's last write, as VACUUM does too."""
        with _without_wal(self._path) as alone:
            return _schema_version(self._reader) < _schema_version(alone)

    def _check_no_gap(self) -> None:
        """Raise StorageCorrupt if writes between the file's last one and the WAL's first one are missing.

        After a crash during a checkpoint, the tables of the file alone may show too early a write. Then the file has
        a later stamp in another place, or it is intact only together with the WAL.
        """
        of_file = self._of_file
        first = newest_in(read_chunks(self._wal_path, 0, self._first_commit_end()), of_file)
        if of_file.number >= first - 1 or newest_in(read_chunks(self._path), of_file) >= first - 1:
            return
        with _without_wal(self._path) as alone:
            is_torn = not _passes(lambda: _is_intact(alone))
        if not (is_torn and _passes(self._is_whole_log)):
            raise StorageCorrupt(
                f"{self._path} is older than {self._wal_path}, and the writes between them are missing. Put back the"
                f" file that belongs to that WAL. If {self._path} is the right file, move {self._wal_path} away, and"
                " keep it",
                path=self._path,
            )

    def _is_whole_log(self) -> bool:
        """Return whether both files together are intact, lack no entry, and show the WAL's last write."""
        reader = self._reader
        if not _is_intact(reader) or reader.execute(SELECT_MISSING_COUNT).fetchone()[0]:
            return False
        return any(write and write.number >= self.newest for write in last_writes(reader))

    def _first_commit_end(self) -> int:
        """Return the offset at which the first transaction of the WAL ends.

        Source: https://www.sqlite.org/fileformat2.html, section 4.1.
        """
        with open(self._wal_path, "rb") as wal:
            for frame in range(32, self._end, 24 + PAGE_BYTES):
                if any(os.pread(wal.fileno(), 4, frame + 4)):  # only a commit frame has the size of the database
                    return frame + 24 + PAGE_BYTES
        return self._end


def last_writes(reader: sqlite3.Connection) -> Iterator[WriteNumber | None]:
    """Yield the numbers in the two places that the last write may have stamped; None for a damaged one."""
    return (WriteNumber.of(stamp) for select in SELECT_STAMPS for (stamp,) in reader.execute(select))


def last_write_without_wal(path: str) -> WriteNumber | None:
    """Return the newest write in the file alone; None in format 1, or if a crash has left the file unreadable."""
    writes: list[WriteNumber | None] = []
    with contextlib.suppress(sqlite3.Error, UnicodeError), _without_wal(path) as alone:
        alone.execute("PRAGMA writable_schema = ON")  # accepts a file that is still shorter than its header says
        writes.extend(last_writes(alone))  # keeps the first one if the second query fails
    return max(filter(None, writes), default=None)


def _without_wal(path: str) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(connect(f"file:{quote(os.fsencode(path))}?immutable=1", uri=True))


def _schema_version(reader: sqlite3.Connection) -> int:
    return int(reader.execute("PRAGMA schema_version").fetchone()[0])


def _is_intact(reader: sqlite3.Connection) -> bool:
    return reader.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)]


def _passes(trial: Callable[[], bool]) -> bool:
    """Run a trial, which fails if it meets damaged data. Raises the errors of the device."""
    try:
        return trial()
    except UnicodeError:  # SQLite's message quotes damaged text
        return False
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF
        if code not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
            raise
        return False
