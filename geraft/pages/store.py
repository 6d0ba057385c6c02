"""PageStore: the file with the pages of one database, which only the applier writes.

It holds committed transactions, and staged pages that no reader sees. The file is not synced at each commit. After a
power failure it may hold an earlier version, and the node applies the missing commits from the log.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

from geraft.errors import StorageFailed
from geraft.files import make_directory, make_private, sync, wait_for_disk
from geraft.pages.checkpoints import Checkpoints
from geraft.pages.deltas import EMPTY_PAGE, WHOLE, Delta
from geraft.pages.file import DAMAGED, FORMAT, SCHEMA, StoreFile, checksum_of, remove_store
from geraft.pages.reader import READ_HEAD, READ_PAGE, Pages
from geraft.pages.state import Head

SETTINGS = "synchronous = NORMAL", "secure_delete = OFF", "wal_autocheckpoint = 0", f"journal_size_limit = {8 * 2**20}"
DELETED_AT_ONCE = 4096
UNFINISHED = "-new"
"""Suffix of a page store that is being built."""
UNSYNCED_PAGES_MAX = 2048
"""Number of pages after which a page store that is being built is synced. One large sync at the end would delay the
syncs of the log."""


class PageStore(StoreFile):
    """The writer's connection to a page store.

    Each method that writes is one transaction, and may be repeated after an error. All methods raise StorageError.

    head: the database version that the file holds.
    checksum: the sum of the checksums of that version's pages.
    """

    def __init__(self, path: str) -> None:
        """Open an existing file."""
        super().__init__(path, is_writable=True)
        self.head, self.checksum = Head(), 0
        self._checkpoints = Checkpoints()
        try:
            self.call(self._prepare)
        except BaseException:
            self.close()
            raise

    def _prepare(self) -> None:
        execute = self.connection.execute
        if os.path.exists(self.path + DAMAGED) or execute("PRAGMA user_version").fetchall() != [(FORMAT,)]:
            raise StorageFailed(f"{self.path} is marked as damaged, or has another format", path=self.path)
        if execute("PRAGMA journal_mode = WAL").fetchall() != [("wal",)]:
            raise StorageFailed(f"the file system of {self.path} does not support SQLite's WAL mode", path=self.path)
        for setting in SETTINGS:
            execute(f"PRAGMA {setting}").fetchall()
        self._read_head()

    def _read_head(self) -> None:
        rows = self.connection.execute(READ_HEAD).fetchall()
        if len(rows) != 1:
            raise self.mark_damaged("its header row is missing")
        *head, self.checksum = rows[0]
        self.head = Head(*head)

    def _write(self, change: Callable[..., Any], *arguments: Any) -> Any:
        def transaction() -> Any:
            try:
                self.connection.execute("BEGIN IMMEDIATE")
                result = change(*arguments)
                self.connection.execute("COMMIT")
                return result
            finally:
                self.connection.rollback()

        result = self.call(transaction)
        self._checkpoints.after_write(self)
        return result

    def stage(self, deltas: Sequence[Delta]) -> None:
        """Store pages for the next commit as staged pages. Their page numbers must be higher than those of the pages
        staged before."""

        def change() -> None:
            self._delete("staged", "number >= ?", deltas[0].number)  # left by an attempt that failed after its commit
            _insert(self.connection, "staged", [(delta.number, self._changed(delta)) for delta in deltas])

        self._write(change)

    def drop_staged(self) -> None:
        """Delete the staged pages, in several transactions to keep the WAL short."""
        lowest = "number IN (SELECT number FROM staged ORDER BY number LIMIT ?)"
        while self._write(self._delete, "staged", lowest, DELETED_AT_ONCE):
            pass

    def commit(self, head: Head, deltas: Sequence[Delta], staged_count: int) -> None:
        """Commit the next version, `head`, which consists of the changes in `deltas` or of the staged pages."""
        self.checksum = self._write(self._commit, head, deltas, staged_count)
        self.head = head

    def _commit(self, head: Head, deltas: Sequence[Delta], staged_count: int) -> int:
        execute = self.connection.execute
        self._read_head()
        if self.head == head:  # an earlier attempt failed after its commit
            return self.checksum
        total = self.checksum
        if head.page_count < self.head.page_count:
            total -= self._sum("pages", "number > ?", head.page_count)
            self._delete("pages", "number > ?", head.page_count)
        if staged_count:
            if execute("SELECT count(*) FROM staged").fetchall() != [(staged_count,)]:
                raise self.mark_damaged("staged pages are missing")
            replaced = "number IN (SELECT number FROM staged)"
            total += self._sum("staged", "1") - self._sum("pages", replaced)
            self._delete("pages", replaced)
            execute("INSERT INTO pages SELECT * FROM staged")
            execute("DELETE FROM staged")
        for delta in deltas:
            total += self._put(delta.number, self._changed(delta))
        execute("UPDATE head SET (version, token, entry_index, page_count, checksum) = (?, ?, ?, ?, ?)", (*head, total))
        return total

    def _changed(self, delta: Delta) -> bytes:
        if delta.mask == WHOLE:
            return delta.blocks
        rows = self.connection.execute(READ_PAGE, (delta.number,)).fetchall()
        return delta.apply_to(self.verified(delta.number, *rows[0]) if rows else EMPTY_PAGE)

    def _put(self, number: int, page: bytes) -> int:
        """Overwrite a page in place; return the amount by which the sum of the page checksums changes."""
        execute = self.connection.execute
        rows = execute("SELECT slot, checksum FROM pages WHERE number = ?", (number,)).fetchall()
        if not rows:
            return _insert(self.connection, "pages", [(number, page)])
        slot, earlier = rows[0]
        checksum = checksum_of(number, page)
        execute("UPDATE slots SET data = ? WHERE slot = ?", (page, slot))
        execute("UPDATE pages SET checksum = ? WHERE number = ?", (checksum, number))
        return checksum - int(earlier)

    def _sum(self, table: str, where: str, *parameters: int) -> int:
        rows = self.connection.execute(f"SELECT sum(checksum) FROM {table} WHERE {where}", parameters).fetchall()
        return rows[0][0] or 0

    def _delete(self, table: str, where: str, *parameters: int) -> int:
        """Delete the matching pages from the table, together with the slots that hold their data; return the number
        of deleted pages."""
        self.connection.execute(f"DELETE FROM slots WHERE slot IN (SELECT slot FROM {table} WHERE {where})", parameters)
        return self.connection.execute(f"DELETE FROM {table} WHERE {where}", parameters).rowcount

    def end(self) -> None:
        """Close the file, once a checkpoint in the background has ended."""
        wait_for_disk(self._checkpoints.wait_until_ended)
        wait_for_disk(self.close)

    def remove(self) -> None:
        """Delete the file. Readers finish their transactions in it, and then look for a newer one. Raises OSError."""
        self.end()
        wait_for_disk(remove_store, self.path)


class NewPageStore(StoreFile):
    """Builds a page store under a temporary name. All methods raise StorageError and OSError."""

    def __init__(self, path: str, head: Head) -> None:
        make_directory(os.path.dirname(path))
        remove_store(path + UNFINISHED)
        make_private(path + UNFINISHED)
        super().__init__(path + UNFINISHED, is_writable=True)
        self._final_path, self._head = path, head
        self._checksum = self._unsynced_count = 0
        settings = f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA user_version = {FORMAT};"
        self.call(self.connection.executescript, settings + SCHEMA)

    def add(self, table: Literal["pages", "staged"], pages: Pages) -> None:
        def insert() -> None:
            with self.connection:
                self.connection.execute("BEGIN")
                total = _insert(self.connection, table, pages)
            self._checksum += total if table == "pages" else 0

        self.call(insert)
        self._unsynced_count += len(pages)
        if self._unsynced_count >= UNSYNCED_PAGES_MAX:
            self._unsynced_count = 0
            sync(self.path)

    def finish(self) -> PageStore:
        """Sync the file, rename it durably to its final name, and open it."""
        execute = self.connection.execute
        self.call(execute, "INSERT INTO head VALUES (?, ?, ?, ?, ?)", (*self._head, self._checksum))
        self.call(lambda: execute("PRAGMA journal_mode = WAL").fetchall())
        self.close()
        sync(self.path)
        remove_store(self._final_path)  # SQLite would apply the WAL of an earlier file
        os.rename(self.path, self._final_path)
        sync(os.path.dirname(self.path))
        return PageStore(self._final_path)

    def discard(self) -> None:
        """Delete the file, unless it is finished."""
        self.close()
        remove_store(self.path)


def _insert(connection: sqlite3.Connection, table: str, pages: Iterable[tuple[int, bytes]]) -> int:
    """Insert pages into new slots; return the sum of their checksums."""
    rows = [
        (number, connection.execute("INSERT INTO slots VALUES (NULL, ?)", (page,)).lastrowid, checksum_of(number, page))
        for number, page in pages
    ]
    connection.executemany(f"INSERT INTO {table} VALUES (?, ?, ?)", rows)
    return sum(checksum for _, _, checksum in rows)
