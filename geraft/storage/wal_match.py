"""Whether a WAL belongs to the file of a SqliteStorage (docs/internals/hazards.md, rule 40). SQLite would apply any
WAL.

A WAL continues the file if it names the file's tag (copy_tags.py), and has the file's last write (write_numbers.py) or
the one after it. A SQL tool stores neither tags nor numbers, and a crash can tear the file. So if this evidence is
incomplete, a trial reads the whole log.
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
from geraft.storage.copy_tags import tags_in_page, tags_of_id
from geraft.storage.sqlite_file import PAGE_BYTES, connect
from geraft.storage.sqlite_schema import last_writes
from geraft.storage.write_numbers import WriteNumber, newest_in, read_chunks

FRAME_BYTES: Final = 24 + PAGE_BYTES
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
        self._of_file = of_file
        self._end = end
        self._numbers: set[int] = set()
        """The highest write number in each transaction. That of a SQL tool has none, or an old one in a reused page."""
        self._tags: set[int] = set()
        self._has_header = False
        self._page_count = 0
        """The number of pages of the database after the last transaction."""
        self._read_frames()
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

    @property
    def last_write(self) -> WriteNumber | None:
        """The last write in the part of the WAL that SQLite accepts; None if only a SQL tool has written to it."""
        return self._of_file._replace(number=self._newest) if self._newest else None

    def is_cut_short(self) -> bool:
        """Return whether the WAL only seems old, because SQLite does not accept its later part."""
        number = self._of_file.number
        return 0 < self._newest < number < newest_in(read_chunks(self._wal_path, self._end), self._of_file)

    def check(self) -> None:
        """Raise StorageError unless the WAL continues the file or is already part of it, and does not damage it."""
        with _without_wal(self._path) as alone:
            tag = _current_tag(alone)
            if self._tags and tag is not None and tag not in self._tags:
                raise self._refusal(self._of_file.number)
            # The tag 0 proves nothing, because all copies of a store from before 0.8.0 share it.
            is_continued = tag != 0 and tag in self._tags and self._continues(self._of_file.number)
            if is_continued and _passes(lambda: self._has_layout_of(alone) and self._agrees_on_last_write(alone)):
                return
        self.check_by_trial()

    def check_by_trial(self) -> None:
        """Read the whole log, and raise StorageError if the WAL leaves a gap in it or damages it."""
        with _without_wal(self._path) as alone:
            number = newest_in(read_chunks(self._path), self._of_file)  # a torn file's tables may hide its last write
            is_whole = _passes(lambda: self._gives_whole_log(alone))
            if self._continues(number):
                # Damage that the file has by itself is reported when it is read, as it is without a WAL.
                fits = is_whole and _passes(lambda: self._agrees_on_last_write(alone))
                fits = fits or not _passes(lambda: _is_whole(alone))
            elif number < self._newest:
                # A checkpoint that was interrupted may have overwritten the last writes of the file.
                fits = is_whole and not _passes(lambda: _is_whole(alone))
            else:
                fits = is_whole and _passes(lambda: self._is_of_sql_tool(alone))
        if not fits:
            raise self._refusal(number)

    def _read_frames(self) -> None:
        """Collect what the WAL shows. Source: https://www.sqlite.org/fileformat2.html, section 4.1."""
        with open(self._wal_path, "rb") as wal:
            number = 0
            for offset in range(32, self._end, FRAME_BYTES):
                frame = os.pread(wal.fileno(), FRAME_BYTES, offset)
                number = max(number, self._of_file.newest_in(frame))
                self._tags.update(tags_in_page(frame[24:]))
                self._has_header |= int.from_bytes(frame[:4], "big") == 1
                if page_count := int.from_bytes(frame[4:8], "big"):  # only the last frame of a transaction has it
                    self._numbers.add(number)
                    self._page_count, number = page_count, 0

    def _continues(self, number: int) -> bool:
        """Return whether the WAL has this write or the next one."""
        return number in self._numbers or number + 1 in self._numbers

    def _agrees_on_last_write(self, alone: sqlite3.Connection) -> bool:
        """Return False if the WAL has the number of the file's last write for another write.

        Tags may not show this after the checkpoint of a SQL tool, because an append stores none.
        """
        stamp = self._of_file.stamp
        if not self._of_file.number or self._of_file.number not in self._numbers:
            return True
        if alone.execute("SELECT stamp FROM checkpoint").fetchone() == (stamp,):
            return bool(self._tags)
        (checksum,) = alone.execute("SELECT checksum FROM log ORDER BY first_index DESC LIMIT 1").fetchone() or (None,)
        if not isinstance(checksum, int):
            return False
        # A row has the stamp directly behind the checksum, which takes no bytes for leading zeros, or if it is 1.
        columns = checksum.to_bytes(8, "big", signed=True).lstrip(b"\0\1") + stamp
        with open(self._wal_path, "rb") as wal:
            return any(columns in os.pread(wal.fileno(), FRAME_BYTES, at) for at in range(32, self._end, FRAME_BYTES))

    def _has_final_size(self) -> bool:
        """Return whether both files together have the size that the WAL's last transaction has left behind."""
        return bool(self._reader.execute("PRAGMA page_count").fetchone() == (self._page_count,))

    def _has_layout_of(self, alone: sqlite3.Connection) -> bool:
        """Return False if a VACUUM, a SQL tool or a later checkpoint may have used pages that the WAL does not show."""
        return (
            self._has_header
            and _schema_version(self._reader) == _schema_version(alone)
            and not _has_foreign_tables(alone)
            and os.path.getsize(self._path) <= self._page_count * PAGE_BYTES
        )

    def _gives_whole_log(self, alone: sqlite3.Connection) -> bool:
        """Return whether both files together are whole, and undo no change of the file's schema."""
        keeps_schema = _schema_version(self._reader) >= _schema_version(alone)
        return keeps_schema and self._has_final_size() and _is_whole(self._reader)

    def _is_of_sql_tool(self, alone: sqlite3.Connection) -> bool:
        """Return whether the WAL has no stamp or extends the schema, and leaves the store's content as it is."""
        reader = self._reader
        if self._newest and not _has_foreign_tables(reader) and _schema_version(reader) <= _schema_version(alone):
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


def _current_tag(reader: sqlite3.Connection) -> int | None:
    """Return the tag in the table `checkpoint`; None if its row is torn or damaged."""
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        for row_id, stamp in reader.execute("SELECT id, stamp FROM checkpoint").fetchall():
            if WriteNumber.of(stamp) and (tags := tags_of_id(row_id)):
                return tags[-1]
    return None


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


def _has_foreign_tables(reader: sqlite3.Connection) -> bool:
    """Return whether a SQL tool has added a table or an index."""
    return not {name for (name,) in reader.execute("SELECT name FROM sqlite_master WHERE rootpage")} <= COLUMNS.keys()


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
