"""Answers queries on connections of their own, beside the one that writes."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from time import monotonic

from geraft.errors import Refused
from geraft.sql.authorizers import ReadingGuard
from geraft.sql.result import Result
from geraft.sql.snapshots import connect
from geraft.sql.statements import REFUSED_KEYWORDS, ROWS_MAX, Statement, keyword_of, pack_error, pack_results

QUERY_SECONDS = 60.0
"""For so long a query may take one of the few threads that answer queries."""
STEPS = 1_000_000
"""After so many steps of SQLite's machine it is looked how long the query has taken."""
IDLE_MAX = 8
"""So many connections are kept for the next queries."""


def result_of(cursor: sqlite3.Cursor) -> Result:
    """All that the cursor gives, which so has ended. Raises Refused if that is too much for an answer."""
    try:
        rows = cursor.fetchmany(ROWS_MAX + 1)
    except BaseException:
        cursor.close()  # or the statement would stay under way, and lock its tables, as long as somebody has the error
        raise
    if len(rows) > ROWS_MAX:
        cursor.close()
        raise Refused(
            f"an answer has {ROWS_MAX:,} rows at most: add a LIMIT, or read the file of a node (Database.connect)"
        )
    columns = [column[0] for column in cursor.description or ()]
    return Result(columns, rows, cursor.rowcount, cursor.lastrowid or None)


class Queries:
    """Any thread. Each query sees the state after the last commit, which holds all that was answered before."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._idle: list[tuple[sqlite3.Connection, ReadingGuard]] = []
        self._closed = False

    def answer(self, query: Statement) -> bytes:
        """The rows, or SQLite's error, as bytes."""
        keyword = keyword_of(query.sql)
        if keyword in REFUSED_KEYWORDS:  # VACUUM INTO writes a file, even on a connection that only reads
            return pack_error(Refused(f"{keyword} is no query"))
        try:
            connection, guard = self._idle.pop()  # a list gives each of its items to one thread
        except IndexError:
            connection, guard = self._connect()
        deadline = monotonic() + QUERY_SECONDS
        connection.set_progress_handler(lambda: monotonic() > deadline, STEPS)
        try:
            answer = pack_results([result_of(connection.execute(query.sql, query.parameters))])
        except (sqlite3.Error, OverflowError, Refused) as error:
            code = getattr(error, "sqlite_errorcode", None)
            if code == sqlite3.SQLITE_AUTH:
                error = Refused(guard.refusal)
            elif code == sqlite3.SQLITE_INTERRUPT:
                error = Refused(
                    f"a query may take {QUERY_SECONDS:.0f} s on a node: for more read its file (Database.connect)"
                )
            answer = pack_error(error)
        except BaseException:
            connection.close()
            raise
        if self._closed or len(self._idle) >= IDLE_MAX or connection.in_transaction:
            connection.close()
        else:
            self._idle.append((connection, guard))
        return answer

    def _connect(self) -> tuple[sqlite3.Connection, ReadingGuard]:
        if self._closed:
            raise RuntimeError("the node has ended")
        connection = connect(self._path, "ro")
        connection.execute("PRAGMA query_only = ON")
        connection.execute("PRAGMA foreign_keys = ON")  # so that who asks hears how it is for writes
        guard = ReadingGuard()
        connection.set_authorizer(guard)
        return connection, guard

    def close(self) -> None:
        """Queries that run go on to their end."""
        self._closed = True
        close_all(lambda: self._idle.pop()[0])


def close_all(take: Callable[[], sqlite3.Connection]) -> None:
    while True:
        try:
            take().close()
        except IndexError:
            return
