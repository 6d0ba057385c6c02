"""The deferred BEGIN of atomic(), and the isolation level read committed.

No SQLite transaction exists until a statement needs one, so a block holds neither the write lease nor a version before
that. With serializable, each statement needs the transaction. With read committed, only a statement that may write or
that has select_for_update() needs it.
"""

from __future__ import annotations

import re

from geraft.db.adapter import SqliteConnection
from geraft.db.adapter.statements import parse_statement
from geraft_django.db.compiler import FOR_UPDATE

SAVEPOINT = re.compile(r'(?:(RELEASE|ROLLBACK TO) )?SAVEPOINT ("\w+")')
"""Matches the statements for savepoints as Django writes them."""
WRITE_WORD = re.compile(r"\b(?:INTO|UPDATE|DELETE)\b", re.IGNORECASE)
"""Is found in each WITH statement that writes, and in a few that only read."""


class DeferredTransaction:
    """The BEGIN and the savepoints that Django has issued on a connection, and that SQLite has not run yet."""

    def __init__(self, connection: SqliteConnection, is_read_committed: bool) -> None:
        self._connection = connection
        self._is_read_committed = is_read_committed
        self._begin = ""
        self._savepoints: list[str] = []

    @property
    def is_pending(self) -> bool:
        """Whether Django is in a transaction that SQLite has not begun. Without autocommit, Django issues no BEGIN."""
        if self._begin:
            return True
        connection = self._connection
        return self._is_read_committed and connection.isolation_level is not None and not connection.in_transaction

    def defer(self, begin: str) -> None:
        """Keep this BEGIN statement until another statement needs the transaction."""
        if self._connection.in_transaction:  # raw SQL has begun one, so SQLite must report the error now
            self._connection.execute(begin)
        self._begin = begin

    def prepare_for(self, sql: str) -> str:
        """Begin the transaction if the statement needs it. Return the SQL to run, which is empty if it is deferred."""
        if not self.is_pending or (self._is_read_committed and _only_reads(sql)):
            return sql
        if (found := SAVEPOINT.fullmatch(sql)) and self._defer_savepoint(*found.groups()):
            return ""
        self.begin()
        return sql

    def _defer_savepoint(self, action: str | None, name: str) -> bool:
        """Apply the statement to the deferred savepoints. Return False if its name is missing or ambiguous."""
        savepoints = self._savepoints
        if action is None:
            savepoints.append(name)
        elif savepoints.count(name) != 1:
            return False
        elif action == "RELEASE":
            del savepoints[savepoints.index(name) :]
        else:
            del savepoints[savepoints.index(name) + 1 :]
        return True

    def begin(self) -> None:
        """Run the deferred statements, which may wait for the write lease. After an error they are still deferred."""
        if not self.is_pending:
            return
        try:
            self._connection.execute(self._begin or "BEGIN IMMEDIATE")
            for name in self._savepoints:
                self._connection.execute(f"SAVEPOINT {name}")
        except BaseException:
            self._connection.rollback()
            raise
        self.discard()

    def discard(self) -> None:
        self._begin, self._savepoints = "", []


def _only_reads(sql: str) -> bool:
    keyword = parse_statement(sql).keyword
    if keyword == "WITH":
        return not WRITE_WORD.search(sql)
    return keyword == "EXPLAIN" or (keyword in ("SELECT", "VALUES") and FOR_UPDATE not in sql)
