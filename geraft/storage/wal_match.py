"""Whether a WAL belongs to the file of a SqliteStorage (docs/hazards.md, rule 40). SQLite would apply any WAL.

The number of a write (write_numbers.py) identifies that write, also among copies of a log that have run separately. So
a WAL continues the file if it has the write that follows the file's last one. A SQL tool stores no number, and a crash
can tear the file, so a trial also reads the whole log.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from itertools import zip_longest
from typing import Final
from urllib.parse import quote
from zlib import crc32

from geraft.errors import StorageCorrupt, StorageError, StorageForeign
from geraft.storage.sqlite_file import PAGE_BYTES, connect
from geraft.storage.sqlite_schema import last_writes
from geraft.storage.write_numbers import SKIP_UNIT, WriteNumber, newest_in, read_chunks

TRIAL_BYTES_MAX: Final = 64 * 1024 * 1024
"""Size above which a file is not read if the WAL continues it, so that a large log does not delay a start."""
COLUMNS: Final = {
    "meta": "cluster_id, node_id, store_id",
    "ballot": "term, voted_for",
    **dict.fromkeys(("checkpoint", "base", "terms", "configurations", "snapshots", "log"), "*"),
}
"""The content of a store by table, without the columns that a migration changes."""


class WalMatch:
    """Compares the file of a store with its WAL, and changes neither.

    reader: a read-only connection, which sees the file together with the WAL.
    of_file: the last write that the tables of the file alone show.
    end: the offset at which the part of the WAL that SQLite accepts ends.
    """

    def __init__(self, path: str, reader: sqlite3.Connection, of_file: WriteNumber, end: int) -> None:
        self._path = path
        self._wal_path = path + "-wal"
        self._reader = reader
        self.of_file = of_file
        self._end = end
        transactions = list(self._read_transactions())
        self._numbers = {number for number, _ in transactions}
        self._page_count = transactions[-1][1] if transactions else 0
        self._newest = max(self._numbers, default=0)

    @classmethod
    def of(cls, path: str, reader: sqlite3.Connection, end: int) -> WalMatch | None:
        """Return None if there is nothing to compare: the WAL is empty, or no table has a stamp, as in format 1."""
        if not end:
            return None
        with _without_wal(path) as alone:
            of_file = _last_write(alone)
        if of_file is None and (of_both := _last_write(reader)):  # a crash has torn the file, or ended its migration
            of_file = WriteNumber(of_both.series, 0)
        return cls(path, reader, of_file, end) if of_file else None

    def is_cut_short(self) -> bool:
        """Return whether the WAL only seems old, because SQLite does not accept its later part."""
        number = self.of_file.number
        return 0 < self._newest < number < newest_in(read_chunks(self._wal_path, self._end), self.of_file)

    def check(self) -> None:
        """Raise StorageError unless the WAL continues the file or is already part of it, and does not damage it."""
        with _without_wal(self._path) as alone:
            is_large = os.path.getsize(self._path) > TRIAL_BYTES_MAX
            if is_large and self._continues(self.of_file.number) and _passes(lambda: self._has_layout_of(alone)):
                return
            number = newest_in(read_chunks(self._path), self.of_file)  # a torn file's tables may hide its last write
            is_whole = _passes(lambda: self._gives_whole_log(alone))
            if number in self._numbers or self._continues(number):
                # Damage that the file has by itself is reported when it is read, as it is without a WAL.
                fits = is_whole or not _passes(lambda: _is_whole(alone))
            elif number < self._newest:
                # A checkpoint that was interrupted may have overwritten the last writes of the file.
                is_same_run = self._first_after(number) - number < SKIP_UNIT
                fits = is_whole and is_same_run and not _passes(lambda: _is_whole(alone))
            else:
                fits = is_whole and _passes(lambda: self._is_of_sql_tool(alone))
        if not fits:
            raise self._refusal(number)

    def _read_transactions(self) -> Iterator[tuple[int, int]]:
        """Yield the highest write number in each transaction, and the number of pages of the database after it.

        The transaction of a SQL tool has no write number, or an old one from a page that was used before.

        Source: https://www.sqlite.org/fileformat2.html, section 4.1.
        """
        with open(self._wal_path, "rb") as wal:
            number = 0
            for offset in range(32, self._end, 24 + PAGE_BYTES):
                frame = os.pread(wal.fileno(), 24 + PAGE_BYTES, offset)
                number = max(number, self.of_file.newest_in(frame))
                if page_count := int.from_bytes(frame[4:8], "big"):  # only the last frame of a transaction has it
                    yield number, page_count
                    number = 0

    def _continues(self, number: int) -> bool:
        """Return whether the WAL has the write that follows this one."""
        return self.of_file._replace(number=number).is_followed_by(self._first_after(number))

    def _first_after(self, number: int) -> int:
        """Return the lowest number in the WAL that is above this one; 0 if there is none."""
        return min((one for one in self._numbers if one > number), default=0)

    def _has_final_size(self) -> bool:
        """Return whether both files together have the size that the WAL's last transaction has left behind."""
        return bool(self._reader.execute("PRAGMA page_count").fetchone() == (self._page_count,))

    def _has_layout_of(self, alone: sqlite3.Connection) -> bool:
        """Return False if a VACUUM or another change of the schema may have moved pages."""
        return self._has_final_size() and _schema_version(self._reader) == _schema_version(alone)

    def _gives_whole_log(self, alone: sqlite3.Connection) -> bool:
        """Return whether both files together are whole, and undo no change of the file's schema."""
        keeps_schema = _schema_version(self._reader) >= _schema_version(alone)
        return keeps_schema and self._has_final_size() and _is_whole(self._reader)

    def _is_of_sql_tool(self, alone: sqlite3.Connection) -> bool:
        """Return whether the WAL has no stamp or extends the schema, and leaves the store's content as it is."""
        reader = self._reader
        names = {name for (name,) in reader.execute("SELECT name FROM sqlite_master WHERE rootpage")}
        if self._newest and names <= COLUMNS.keys() and _schema_version(reader) <= _schema_version(alone):
            return False
        for select in (f"SELECT {columns} FROM {table} ORDER BY rowid" for table, columns in COLUMNS.items()):
            with contextlib.closing(reader.execute(select)) as rows:
                if any(one != other for one, other in zip_longest(rows, alone.execute(select))):
                    return False
        return True

    def _refusal(self, number_of_file: int) -> StorageError:
        advice = f"If {self._path} is the right file, move {self._wal_path} away, and keep it"
        if self._newest > number_of_file:
            return StorageCorrupt(
                f"{self._wal_path} does not continue {self._path}: that file is older, damaged, or from another copy"
                f" of the log. Put back the file that belongs to the WAL. {advice}",
                path=self._path,
            )
        return (StorageCorrupt if self._newest else StorageForeign)(
            f"{self._wal_path} belongs to another log, or is older than {self._path}, and would overwrite it. {advice}",
            path=self._path,
        )


def _last_write(reader: sqlite3.Connection) -> WriteNumber | None:
    """Return the last write that the tables show; None in format 1, or if they are unreadable."""
    writes: list[WriteNumber | None] = []
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        writes.extend(last_writes(reader))  # keeps the first one if the second query fails
    return max(filter(None, writes), default=None)


@contextlib.contextmanager
def _without_wal(path: str) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(connect(f"file:{quote(os.fsencode(path))}?immutable=1", uri=True)) as alone:
        alone.execute("PRAGMA writable_schema = ON")  # accepts a file that is still shorter than its header says
        yield alone


def _is_whole(reader: sqlite3.Connection) -> bool:
    """Return whether SQLite finds no damage, and no entry is missing or has a wrong checksum."""
    if reader.execute("PRAGMA quick_check(1)").fetchall() != [("ok",)]:
        return False
    next_index = None
    select = "SELECT first_index, last_index, checksum, entries FROM log ORDER BY first_index"
    with contextlib.closing(reader.execute(select)) as rows:
        for first_index, last_index, checksum, entries in rows:
            if next_index not in (None, first_index) or not isinstance(entries, bytes) or crc32(entries) != checksum:
                return False
            next_index = last_index + 1
    return True


def _schema_version(reader: sqlite3.Connection) -> int:
    return int(reader.execute("PRAGMA schema_version").fetchone()[0])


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
