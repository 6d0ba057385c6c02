"""Connections whose transactions fail only on a real conflict, and not whenever another transaction commits.

A SQLAlchemy session does not declare whether it will write, so its transaction begins without the write lease. If
another transaction commits between its first read and its first write, SQLite would fail the write. Instead, the
connection restarts the transaction with the write lease and repeats the reads. If the reads return the same rows as
before, the transaction continues, because it is equivalent to one that began at the restart.
"""

from __future__ import annotations

import marshal
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from copy import copy
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Any, Self, TypeVar

from geraft.db.adapter import Cursor
from geraft.db.adapter.statements import parse_statement
from geraft.db.connection import Connection
from geraft.db.errors import Locked, TransactionAborted
from geraft.db.restarts import start_again
from geraft.db.state import ABORTED

T = TypeVar("T")

READS_MAX = 1000
"""Maximum number of statements that a transaction may repeat. The limit exists because other writers wait meanwhile."""
REPEATABLE = frozenset({"SELECT", "VALUES", "WITH", "PRAGMA", "SAVEPOINT", "RELEASE", "ROLLBACK TO"})


class _Read:
    """A statement, and a hash of the rows that the program has fetched."""

    def __init__(self, sql: str, parameters: Any) -> None:
        self.sql = sql
        self.parameters = copy(parameters) if isinstance(parameters, list | dict) else parameters
        self.hash = sha256()
        self.row_count = 0
        self.has_seen_end = False
        self.may_fetch_more = True

    def add(self, rows: Iterable[Any]) -> None:
        """Hash the rows. Raises ValueError for rows with other types than SQLite's own."""
        for row in rows:
            self.hash.update(marshal.dumps(row, 2))  # later versions encode equal values differently by identity
            self.row_count += 1

    def is_unchanged(self, connection: Connection) -> bool:
        again = _Read(self.sql, ())
        with closing(Cursor(connection)) as cursor:
            rows = cursor.execute(self.sql, self.parameters)
            again.add(islice(rows, self.row_count + self.has_seen_end))
        return again.hash.digest() == self.hash.digest()


class _RecordingCursor(Cursor):
    _connection: RepeatingConnection
    _read: _Read | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        super().execute(sql, parameters)
        reads = self._connection._reads
        if reads is not None and len(reads) < READS_MAX and parse_statement(sql).keyword in REPEATABLE:
            self._read = _Read(sql, parameters)
            self._read.may_fetch_more = self.description is not None
            reads.append(self._read)
        return self

    def _take(self, count: int) -> list[Any]:
        read = self._read
        if read is None:
            return super()._take(count)
        reads, self._connection._reads = self._connection._reads, None  # an error here leaves the reads unknown
        rows = super()._take(count)
        with suppress(ValueError):
            read.add(rows)
            if len(rows) < count:
                read.has_seen_end, read.may_fetch_more = True, False
            self._connection._reads = reads
        return rows

    def _discard_rows(self) -> None:
        if self._read is not None:
            self._read.may_fetch_more = False
            self._read = None
        super()._discard_rows()


class RepeatingConnection(Connection):
    """A connection that repeats the reads of a deferred transaction if they are outdated at its first write.

    The reads can't be repeated if there are more than READS_MAX of them, if a read has failed or has rows left to
    fetch, or if the transaction has changed a temporary table. A query that uses the current time or random() returns
    different rows when it is repeated, so it counts as a conflict.
    """

    _reads: list[_Read] | None = None
    """The statements of the open deferred transaction; None if they can't be repeated."""
    _statement_count = 0
    """Number of statements since BEGIN, including those that `_reads` lacks, such as failed ones."""
    _changes_at_begin = 0

    def cursor(self, factory: Callable[[Any], Cursor] = _RecordingCursor) -> Cursor:
        return super().cursor(factory)

    @property
    def is_transaction_empty(self) -> bool:
        """Whether a transaction is open and has run no statement."""
        return self.in_transaction and self._statement_count == 0

    def _run(self, step: Callable[[], T], keyword: str) -> T:
        if not self._is_in_transaction():
            self._reads = [] if keyword == "BEGIN" else None
            self._statement_count = 0 if keyword.startswith("BEGIN") else 1
            self._changes_at_begin = self.total_changes
            return super()._run(step, keyword)
        if self._lease is not None or keyword in ("COMMIT", "END", "ROLLBACK"):
            self._reads = None
        self._statement_count += 1
        changes = self._db.changes()
        try:
            return super()._run(step, keyword)
        except Locked as error:
            reads = self._reads
            if not (error.is_outdated and reads is not None and self._may_repeat(reads)):
                raise
        self._begin_again(reads)
        return super()._run(partial(start_again, self._db, step, changes), keyword)

    def _may_repeat(self, reads: list[_Read]) -> bool:
        return (
            len(reads) == self._statement_count - 1
            and self.total_changes == self._changes_at_begin  # a statement WITH may have changed a temporary table
            and not any(read.may_fetch_more for read in reads)
        )

    def _begin_again(self, reads: list[_Read]) -> None:
        """Restart the transaction with the write lease, and repeat its reads. After any error, statements fail until
        ROLLBACK."""
        try:
            self._run_sql("ROLLBACK")
            self._run_sql("BEGIN IMMEDIATE")
            self._statement_count += 1
            if not all(read.is_unchanged(self) for read in reads):
                raise Locked(
                    "database is locked: another transaction has changed what this one has read. Roll back and begin"
                    " again, or read with with_for_update()",
                    is_outdated=True,
                )
        except BaseException:
            try:
                with suppress(sqlite3.Error):
                    self.rollback()  # other writers need not wait until the program has handled the error
            finally:
                self._failure = TransactionAborted, "the transaction could not continue on the newest version"
                self._state = ABORTED
            raise
