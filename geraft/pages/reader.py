"""PageReader: reads one version of a database from its page store, in any process of the machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, Literal

from geraft.errors import StorageError, StorageFailed
from geraft.files import wait_for_disk
from geraft.pages.file import StoreFile, checksum_of
from geraft.pages.state import Head
from geraft.threads.signal_handlers import raise_interrupt

PAGES_AT_ONCE = 64
READ_HEAD = "SELECT * FROM head"
READ_PAGE = "SELECT data, checksum FROM pages LEFT JOIN slots USING (slot) WHERE number = ?"

Pages = list[tuple[int, bytes]]
"""Pages with their numbers."""


class PageReader(StoreFile):
    """Reads pages from a page store. Between `begin` and `end` it sees one version, despite later commits. All methods
    raise StorageError.
    """

    def __init__(self, path: str) -> None:
        self._inode = _inode_of(path)
        super().__init__(path, is_writable=False)
        self._head, self._checksum = Head(), 0
        self._verified_rows: list[Any] | None = None

    def begin(self) -> Head | None:
        """Begin to read the newest version, and return it; None if the node has deleted this file."""
        self.end()  # an exception may have prevented the last call
        try:
            self.query("BEGIN")
            rows = self.query(READ_HEAD)
        except StorageError:
            if not self._is_replaced():
                raise
            return None
        if self._is_replaced():  # checked last, as the node deletes the WAL with the file
            return None
        if rows != self._verified_rows:
            (self._head, self._checksum), self._verified_rows = self.verified_header(rows), rows
        return self._head

    def _is_replaced(self) -> bool:
        return _inode_of(self.path) != self._inode or not self._inode

    def end(self) -> None:
        """End the read transaction that begin() has started. Until then, the file's WAL grows with each commit."""
        with self.lock:
            if self.is_open and self.connection.in_transaction:
                self.query("ROLLBACK")

    def page(self, number: int) -> bytes:
        """Return the page with this number, which must be within the version's page count.

        A missing page means that the file is damaged, because writers send every new page.
        """
        rows = self.query(READ_PAGE, number)
        if not rows:
            raise self.mark_damaged(f"page {number} is missing")
        return self.verified(number, *rows[0])

    def all_pages(self) -> Iterator[Pages]:
        """Yield all stored pages in batches. Damage may be detected only after the last batch."""
        total = 0
        for rows in self._rows("pages"):
            yield [(row[0], self.verified(*row)) for row in rows]
            total += sum(checksum for _, _, checksum in rows)
        if total != self._checksum:
            raise self.mark_damaged("pages are missing")

    def staged_pages(self, count: int) -> Iterator[Pages]:
        """Yield the staged pages, like all_pages. count: the expected number of pages."""
        for rows in self._rows("staged"):
            count -= len(rows)
            yield [(row[0], self.verified(*row)) for row in rows]
        if count:
            raise StorageFailed(f"{self.path} does not have the staged pages of this entry", path=self.path)

    def sum_checksums(self) -> int:
        """Return the sum of the page checksums, recomputed from the data on disk. Damaged pages are included, and
        mark the file."""
        pages = (row for rows in self._rows("pages") for row in rows)
        total = sum(checksum_of(number, page) for number, page, _ in pages if type(page) is bytes)
        if total != self._checksum:
            self.mark_damaged("pages are wrong")
        return total

    def _rows(self, table: Literal["pages", "staged"]) -> Iterator[list[Any]]:
        sql = (
            f"SELECT number, data, checksum FROM {table} LEFT JOIN slots USING (slot)"
            " WHERE number > ? ORDER BY number LIMIT ?"
        )
        last = 0
        while rows := wait_for_disk(self.query, sql, last, PAGES_AT_ONCE):
            if rows[-1][0] <= last:
                raise self.mark_damaged("its pages are out of order")
            last = rows[-1][0]
            yield rows


def _inode_of(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except OSError as error:
        raise_interrupt(error)
        return 0
