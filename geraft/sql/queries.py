"""QueryRunner: answers queries on read-only connections, concurrently with the writer."""

from __future__ import annotations

import re
import sqlite3
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from time import monotonic

import msgpack

from geraft.errors import Refused
from geraft.sql import limits
from geraft.sql.authorizers import QueryAuthorizer
from geraft.sql.result import Result, Row
from geraft.sql.snapshots import connect
from geraft.sql.statements import (
    BLANK,
    INTERNAL_PREFIX,
    REFUSED_KEYWORDS,
    ROWS_MAX,
    Parameters,
    Statement,
    for_any_python,
    keyword_of,
    pack_error,
    pack_packed_result,
    pragma_of,
)

QUERY_SECONDS = 60.0
"""Time limit of a query. It is needed because only a few threads answer queries."""
STEPS_PER_CHECK = 1_000_000
"""Steps of SQLite's virtual machine between two checks of the time limit."""
IDLE_CONNECTIONS_MAX = 8
TOO_MANY_ROWS = f"an answer has {ROWS_MAX:,} rows at most: add a LIMIT, or read the file of a node (Database.connect)"

_LISTS_OF_TABLES = {"sqlite_master": "tbl_name", "sqlite_schema": "tbl_name", "pragma_table_list": "name"}
"""SQLite's catalog tables that list the node's internal table. Maps each catalog table to its column of table names."""
_WITH = re.compile(rf"{BLANK}with\b(?:{BLANK}recursive\b)?", re.I | re.S)


def fetch_result(cursor: sqlite3.Cursor, bytes_max: int | None = None) -> Result:
    """Fetch all rows, which ends the statement. Raises Refused for too many rows or bytes.

    bytes_max: limit for the size of all rows in an answer; None for no limit.
    """
    rows: list[Row] = []
    if cursor.description is not None:
        _fetch(cursor, sys.maxsize if bytes_max is None else bytes_max, rows)
    return Result(_columns_of(cursor), rows, cursor.rowcount, cursor.lastrowid or None)


def _fetch(cursor: sqlite3.Cursor, bytes_left: int, rows: list[Row] | None = None) -> list[bytes]:
    """Return the encoded rows, and append them to `rows`. Fetches one row at a time, because a single row may be a
    gigabyte in size."""
    parts: list[bytes] = []
    pack = msgpack.Packer(buf_size=4096).pack  # allocating the default buffer takes longer than a small answer
    try:
        for row in islice(cursor, ROWS_MAX):
            parts.append(packed := pack(row))
            bytes_left -= len(packed)
            if bytes_left < 0:
                raise Refused(limits.TOO_MUCH_ANSWERED)
            if rows is not None:
                rows.append(row)
        if cursor.fetchone() is not None:
            raise Refused(TOO_MANY_ROWS)
        if bytes_left < (len(parts) + 14) // 15:  # the limit includes a byte for each 15 rows
            raise Refused(limits.TOO_MUCH_ANSWERED)
    except BaseException:
        cursor.close()  # else the statement stays open, and its tables locked, as long as the traceback is referenced
        raise
    return parts


def _execute(connection: sqlite3.Connection, sql: str, parameters: Parameters) -> sqlite3.Cursor:
    """Start a query, with the node's internal table hidden from SQLite's catalog tables, such as sqlite_master.

    The query is prefixed with common table expressions that shadow the catalog tables, so the rest of its text is
    unchanged. If that fails, for example because the query passes arguments to a catalog table, the query runs on the
    real catalog tables.
    """
    lowered = sql.lower()
    if "sqlite_" in lowered or "table_list" in lowered:
        if pragma_of(sql) == ("table_list", False):
            sql = lowered = "select * from pragma_table_list"
        lists = ", ".join(
            f"{name} AS (SELECT * FROM main.{name} WHERE {column} <> '{INTERNAL_PREFIX}')"
            for name, column in _LISTS_OF_TABLES.items()
            if name in lowered
        )
        if lists:
            own = _WITH.match(sql)
            try:
                return connection.execute(f"WITH {lists} {f', {sql[own.end() :]}' if own else sql}", parameters)
            except sqlite3.OperationalError as error:
                if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_ERROR:
                    raise
    return connection.execute(sql, parameters)


def _columns_of(cursor: sqlite3.Cursor) -> list[str]:
    return [column[0] for column in cursor.description or ()]


def packed_size(rows: Sequence[Row]) -> int:
    """Size of the rows in an answer, in bytes."""
    return len(msgpack.Packer(buf_size=4096).pack(rows))


class QueryRunner:
    """Runs queries on a pool of connections, for any thread.

    Each query sees the state after the last commit, which includes all writes that were answered before.
    """

    def __init__(self, path: str, longest_call_bytes: Callable[[], int]) -> None:
        """Create a runner for the database file at `path`.

        longest_call_bytes: a function that returns the size of the largest call so far, for limits.value_limit_bytes().
        """
        self._path = path
        self._longest_call_bytes = longest_call_bytes
        self._idle: list[tuple[sqlite3.Connection, QueryAuthorizer]] = []
        self._closed = False

    def answer(self, query: Statement) -> bytes:
        """Run the query and return its packed rows, or the packed error."""
        keyword = keyword_of(query.sql)
        if keyword in REFUSED_KEYWORDS:  # VACUUM INTO writes a file even on a read-only connection
            return pack_error(Refused(f"{keyword} is no query"))
        try:
            connection, authorizer = self._idle.pop()  # atomic, so no two threads get the same connection
        except IndexError:
            connection, authorizer = self._connect()
        authorizer.refusal = ""
        deadline = monotonic() + QUERY_SECONDS
        connection.set_progress_handler(lambda: monotonic() > deadline, STEPS_PER_CHECK)
        try:
            cursor = _execute(connection, *for_any_python(query._replace(many=False))[:2])
            rows = _fetch(cursor, limits.value_limit_bytes(self._longest_call_bytes()))
            pack = msgpack.Packer(buf_size=4096).pack
            answer = pack_packed_result(pack(_columns_of(cursor)), rows, pack(cursor.rowcount), pack(None))
        except (sqlite3.Error, OverflowError, Refused) as error:
            code = getattr(error, "sqlite_errorcode", None)
            if authorizer.refusal:
                error = Refused(authorizer.refusal)
            elif code == sqlite3.SQLITE_INTERRUPT:
                error = Refused(
                    f"a query may take {QUERY_SECONDS:.0f} s on a node: for longer ones read its file"
                    " (Database.connect)"
                )
            answer = pack_error(error)
        except BaseException:
            connection.close()
            raise
        if self._closed or len(self._idle) >= IDLE_CONNECTIONS_MAX or connection.in_transaction:
            connection.close()
        else:
            self._idle.append((connection, authorizer))
        return answer

    def _connect(self) -> tuple[sqlite3.Connection, QueryAuthorizer]:
        if self._closed:
            raise RuntimeError("the node has ended")
        connection = connect(self._path, "ro")
        limits.apply_limits(connection, limits.SQLITE_VALUE_BYTES_MAX)
        connection.execute("PRAGMA query_only = ON")
        connection.execute("PRAGMA foreign_keys = ON")  # so that queries of this PRAGMA return what holds for writes
        authorizer = QueryAuthorizer(connection)
        connection.set_authorizer(authorizer)
        return connection, authorizer

    def close(self) -> None:
        """Close the idle connections. A connection that is in use is closed when its query ends."""
        self._closed = True
        with suppress(IndexError):  # the list is empty; other threads take from it too
            while True:
                self._idle.pop()[0].close()
