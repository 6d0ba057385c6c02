"""PageStore: the file with the pages of one database, which only the applier writes.

It holds committed transactions, and staged pages that no reader sees. The file is not synced at each commit. After a
power failure it may hold an earlier version, and the node applies the missing commits from the log.
"""

from __future__ import annotations

import os
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Literal, NamedTuple

from geraft.errors import StorageCorrupt, StorageError, StorageFailed
from geraft.files import disk_space, make_directory, make_private, sync, wait_for_disk
from geraft.pages.checkpoints import Checkpoints
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES, WHOLE, Delta
from geraft.pages.file import DAMAGED, FORMAT, SCHEMA, StoreFile, checksum_of, remove_store, sealed
from geraft.pages.reader import READ_HEAD, Pages
from geraft.pages.state import Head

SETTINGS = "synchronous = NORMAL", "secure_delete = OFF", "wal_autocheckpoint = 0", f"journal_size_limit = {8 * 2**20}"
WRITE_HEAD = "UPDATE head SET (version, token, entry_index, page_count, checksum, seal) = (?, ?, ?, ?, ?, ?)"
PAGES_SUM = "SELECT sum(checksum) FROM pages"
STAGED_SUM = "SELECT sum(number + checksum) FROM staged"
DELETED_AT_ONCE = 4096
BATCH_COMMITS_MAX = 16
"""Maximum number of commits that are written behind in one transaction."""
STORED_PAGE_BYTES = PAGE_BYTES * 9 // 8
UNUSED_BYTES_MIN = 2**20
UNFINISHED = "-new"
"""Suffix of a page store that is being built."""
UNSYNCED_PAGES_MAX = 2048
"""Number of pages after which a page store that is being built is synced. One large sync at the end would delay the
syncs of the log."""


class StoredPage(NamedTuple):
    slot: int
    data: bytes
    checksum: int


class PageStore(StoreFile):
    """The writer's connection to a page store.

    Each method that writes is one transaction, and may be repeated after an error. All methods raise StorageError.

    head: the database version that the file holds. It lags while commits are postponed: until `write_behind` is
    called, or during a pause (checkpoints.py).
    checksum: the sum of the checksums of that version's pages.
    """

    def __init__(self, path: str) -> None:
        """Open an existing file, and migrate it from format 1. Raises StorageCorrupt if it must be rebuilt."""
        super().__init__(path, is_writable=True)
        self.head, self.checksum = Head(), 0
        self._staged_sum = 0
        """The sum of the numbers and checksums of the staged pages, as they were written."""
        self._checkpoints = Checkpoints()
        self._may_shrink = False
        """Whether a commit has cut pages off or has replaced all of them, or staged pages were dropped. That
        may leave much of the file unused."""
        self._postponed: deque[tuple[Head, Sequence[Delta]]] = deque()
        try:
            self.call(self._prepare)
        except BaseException:
            self.close()
            raise

    def _prepare(self) -> None:
        execute = self.connection.execute
        if os.path.exists(self.path + DAMAGED) or (found := self.query("PRAGMA user_version")[0][0]) not in (1, FORMAT):
            raise StorageCorrupt(f"{self.path} is marked as damaged, or has another format", path=self.path)
        if execute("PRAGMA journal_mode = WAL").fetchall() != [(b"wal",)]:
            raise StorageFailed(f"the file system of {self.path} does not support SQLite's WAL mode", path=self.path)
        for setting in SETTINGS:
            execute(f"PRAGMA {setting}").fetchall()
        self._read_head()
        self._verify_sum()
        self._staged_sum = self._sum(STAGED_SUM)
        self._may_shrink = 3 * self._sum("PRAGMA freelist_count") > 2 * self._sum("PRAGMA page_count")  # after a crash
        if found == 1:
            with self.connection:
                execute("BEGIN IMMEDIATE")
                execute("ALTER TABLE head ADD COLUMN seal")
                execute(f"PRAGMA user_version = {FORMAT}")
                execute(WRITE_HEAD, sealed(*self.head, self.checksum))

    def _read_head(self) -> None:
        self.head, self.checksum = self.verified_header(self.query(READ_HEAD))

    def _verify_sum(self) -> None:
        if self._sum(PAGES_SUM) != self.checksum:
            raise self.mark_damaged("the checksums of its pages do not have the sum in its header row")

    def _write(self, change: Callable[..., Any], *arguments: Any) -> Any:
        if self._checkpoints.is_paused:
            wait_for_disk(self._checkpoints.wait_out_pause)
        self.resume()
        result = self.call(self._transaction, change, *arguments)
        self._checkpoints.after_write(self, self.resume)
        return result

    def _transaction(self, change: Callable[..., Any], *arguments: Any) -> Any:
        try:
            self.connection.execute("BEGIN IMMEDIATE")
            result = change(*arguments)
            self.connection.execute("COMMIT")
            return result
        finally:
            self.connection.rollback()

    def resume(self) -> None:
        """End a pause, and write the postponed commits in one transaction. Any thread."""

        def write() -> None:
            self._checkpoints.is_paused = False
            if commits := list(self._postponed):
                self.checksum = self._transaction(self._commit, commits, 0)
                self.head = commits[-1][0]
                for _ in commits:
                    self._postponed.popleft()

        if self._checkpoints.is_paused or self._postponed:
            self.call(write)

    def write_behind(self) -> None:
        """Write the postponed commits, unless the store pauses. The end of a pause writes them too. Then give
        unused space back to the file system."""
        if self._postponed and not self._checkpoints.is_paused:
            self.resume()
            self._checkpoints.after_write(self, self.resume)
        if self._may_shrink and self._checkpoints.is_idle:
            self._shrink()
        self.empty_wal()

    def _shrink(self) -> None:
        """Rewrite the file if a fifth of it is unused, as soon as the disk has room for that. The file stays the same
        one, because an idle reader would keep the space of a replaced file."""
        with suppress(StorageError, OSError):  # the file is as before, and later commits use its free pages
            self._may_shrink = False
            free_bytes = self._sum("PRAGMA freelist_count") * PAGE_BYTES
            used_bytes = self._sum("PRAGMA page_count") * PAGE_BYTES - free_bytes
            if free_bytes >= max(UNUSED_BYTES_MIN, used_bytes / 4):
                # SQLite copies the content to a temporary file, and from there to the WAL.
                self._may_shrink = not disk_space(self.path).has_room(2 * used_bytes, frees_more=True)
                if not self._may_shrink:
                    self.call(self.connection.execute, "VACUUM")
                    self._checkpoints.wants_empty_wal = True

    def owed_bytes(self) -> int:
        """Estimate by how much the file grows at the next checkpoint. Any thread."""
        with suppress(OSError):  # the file was just replaced
            missing_bytes = self.head.page_count * STORED_PAGE_BYTES - os.path.getsize(self.path)
            return min(max(missing_bytes, 0), os.path.getsize(self.path + "-wal"))
        return 0

    def empty_wal(self) -> None:
        """Complete the shrinking of the file, if no reader prevents that now."""
        self._checkpoints.empty_if_wanted(self)

    def stage(self, deltas: Sequence[Delta]) -> None:
        """Store pages for the next commit as staged pages. Their page numbers must be higher than those of the pages
        staged before."""

        def change() -> int:
            self._delete("staged", "number >= ?", deltas[0].number)  # left by an attempt that failed after its commit
            stored = self._stored_pages([delta for delta in deltas if delta.mask != WHOLE])
            return _insert(self.connection, "staged", _changed(deltas, stored).items())

        self._staged_sum += self._write(change) + sum(delta.number for delta in deltas)

    def drop_staged(self) -> None:
        """Delete the staged pages, in several transactions to keep the WAL short."""
        lowest = "number IN (SELECT number FROM staged ORDER BY number LIMIT ?)"
        while self._write(self._delete, "staged", lowest, DELETED_AT_ONCE):
            self._may_shrink = True
        self._staged_sum = 0

    def commit(self, head: Head, deltas: Sequence[Delta], staged_count: int, may_postpone: bool = False) -> None:
        """Commit the next version, `head`, which consists of the changes in `deltas` or of the staged pages.

        may_postpone: whether the caller calls `write_behind` afterwards.
        """
        if len(self._postponed) >= BATCH_COMMITS_MAX:
            self.write_behind()
        if not staged_count and self._postpone(head, deltas, may_postpone):
            return
        self.checksum = self._write(self._commit, [(head, deltas)], staged_count)
        self._may_shrink |= head.page_count < self.head.page_count or staged_count >= head.page_count
        self.head = head
        if staged_count:
            self._staged_sum = 0

    def _postpone(self, head: Head, deltas: Sequence[Delta], may_postpone: bool) -> bool:
        """Keep the commit in memory if possible. One that cuts pages off can't share a transaction with others."""

        def postpone() -> bool:
            last = self._postponed[-1][0] if self._postponed else self.head
            if is_possible := (may_postpone or self._checkpoints.is_paused) and head.page_count >= last.page_count:
                self._postponed.append((head, deltas))
            return is_possible

        return bool(self.call(postpone) if self._checkpoints.is_paused or self._postponed else postpone())

    def _commit(self, commits: Sequence[tuple[Head, Sequence[Delta]]], staged_count: int) -> int:
        self._read_head()
        head = commits[-1][0]
        if self.head == head:  # an earlier attempt failed after its commit
            return self.checksum
        deltas = list(chain.from_iterable(some for made, some in commits if made.version > self.head.version))
        total, stored = self.checksum, self._stored_pages(deltas)
        if staged_count or head.page_count < self.head.page_count:
            self._verify_sum()
            self._delete("pages", "number > ?", head.page_count)
            if staged_count:
                self._move_staged()
            total = self._sum(PAGES_SUM)
        for number, page in _changed(deltas, stored).items():
            total += self._put(number, page, stored.get(number))
        self.connection.execute(WRITE_HEAD, sealed(*head, total))
        return total

    def _move_staged(self) -> None:
        if self._sum(STAGED_SUM) != self._staged_sum:
            raise self.mark_damaged("staged pages are missing")
        self._delete("pages", "number IN (SELECT number FROM staged)")
        self.connection.execute("INSERT INTO pages SELECT * FROM staged")
        self.connection.execute("DELETE FROM staged")

    def _stored_page(self, number: int) -> StoredPage | None:
        rows = self.query(
            "SELECT slot, data, checksum FROM pages LEFT JOIN slots USING (slot) WHERE number = ?", number
        )
        if not rows:
            return None
        slot, data, checksum = rows[0]
        return StoredPage(slot, self.verified(number, data, checksum), checksum)

    def _stored_pages(self, deltas: Sequence[Delta]) -> dict[int, StoredPage]:
        """Return the verified pages that the deltas change, by number.

        A valid commit may leave a page out, although geraft.db never does. So a missing page counts as lost only if
        the pages that can be found do not have the sum in the header row.
        """
        stored = {number: page for number in {delta.number for delta in deltas} if (page := self._stored_page(number))}
        if any(delta.number <= self.head.page_count and delta.number not in stored for delta in deltas):
            pages = (self._stored_page(number) for (number,) in self.query("SELECT number FROM pages"))
            if sum(page.checksum for page in pages if page) != self.checksum:
                raise self.mark_damaged("pages are missing")
        return stored

    def _put(self, number: int, page: bytes, earlier: StoredPage | None) -> int:
        """Overwrite a page in place; return the amount by which the sum of the page checksums changes."""
        if earlier is None:
            return _insert(self.connection, "pages", [(number, page)])
        checksum = checksum_of(number, page)
        self.connection.execute("UPDATE slots SET data = ? WHERE slot = ?", (page, earlier.slot))
        self.connection.execute("UPDATE pages SET checksum = ? WHERE number = ?", (checksum, number))
        return checksum - earlier.checksum

    def _sum(self, sql: str) -> int:
        return int(self.query(sql)[0][0] or 0)

    def _delete(self, table: str, where: str, *parameters: int) -> int:
        """Delete the matching pages from the table, together with the slots that hold their data; return the number
        of deleted pages."""
        self.connection.execute(f"DELETE FROM slots WHERE slot IN (SELECT slot FROM {table} WHERE {where})", parameters)
        return self.connection.execute(f"DELETE FROM {table} WHERE {where}", parameters).rowcount

    def end(self) -> None:
        """Close the file, once a checkpoint in the background has ended. Postponed commits are dropped, as the log
        has them."""
        self.call(self._postponed.clear)
        self.resume()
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
        self.call(execute, "INSERT INTO head VALUES (?, ?, ?, ?, ?, ?)", sealed(*self._head, self._checksum))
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


def _changed(deltas: Sequence[Delta], stored: dict[int, StoredPage]) -> dict[int, bytes]:
    """Return the pages that result from the deltas, by number. Several deltas may change one page."""
    pages: dict[int, bytes] = {}
    for delta in deltas:
        number = delta.number
        before = pages.get(number) or (stored[number].data if number in stored else EMPTY_PAGE)
        pages[number] = delta.blocks if delta.mask == WHOLE else delta.apply_to(before)
    return pages


def _insert(connection: sqlite3.Connection, table: str, pages: Iterable[tuple[int, bytes]]) -> int:
    """Insert pages into new slots; return the sum of their checksums."""
    rows = [
        (number, connection.execute("INSERT INTO slots VALUES (NULL, ?)", (page,)).lastrowid, checksum_of(number, page))
        for number, page in pages
    ]
    connection.executemany(f"INSERT INTO {table} VALUES (?, ?, ?)", rows)
    return sum(checksum for _, _, checksum in rows)
