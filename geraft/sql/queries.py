"""QueryRunner: answers queries on read-only connections beside the one that writes."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic

import msgpack

from geraft.errors import Refused
from geraft.sql import limits
from geraft.sql.authorizers import QueryAuthorizer
from geraft.sql.functions import LinearTextFunctions
from geraft.sql.internal_table import hide_internal_table, rewrite_schema_names
from geraft.sql.result import Result, Row
from geraft.sql.snapshots import connect
from geraft.sql.statements import REFUSED_KEYWORDS, ROWS_MAX, Statement, keyword_of, pack_error, pack_packed_result

QUERY_SECONDS = 60.0
"""Time limit of a query, as few threads answer queries."""
STEPS_PER_CHECK = 1_000_000
"""Steps of SQLite's virtual machine between two checks of the time limit."""
IDLE_CONNECTIONS_MAX = 8
FETCH_ROWS = 15
"""Rows fetched before their size is checked. MessagePack has a header of one byte for up to 15 items."""
TOO_MANY_ROWS = f"an answer has {ROWS_MAX:,} rows at most: add a LIMIT, or read the file of a node (Database.connect)"


def fetch_result(cursor: sqlite3.Cursor, bytes_max: int | None = None) -> Result:
    """Fetch all rows, which ends the statement. Raises Refused for too many rows or bytes.

    bytes_max: limit for the size of all rows, as measured by packed_size; None for no limit.
    """
    fetch_rows = ROWS_MAX + 1 if bytes_max is None else FETCH_ROWS
    try:
        rows = more = cursor.fetchmany(fetch_rows)
        bytes_left = size_max = bytes_max or 0
        while len(more) == fetch_rows and len(rows) <= ROWS_MAX and bytes_left >= 0:
            bytes_left -= packed_size(more)
            more = cursor.fetchmany(fetch_rows)
            rows += more
    except BaseException:
        cursor.close()  # else the statement stays open, and its tables locked, as long as the traceback is referenced
        raise
    if len(rows) > ROWS_MAX:
        cursor.close()
        raise Refused(TOO_MANY_ROWS)
    if size_max and rows and bytes_left < packed_size(more):
        cursor.close()
        raise Refused(limits.TOO_MUCH_ANSWERED)
    return Result(_columns_of(cursor), rows, cursor.rowcount, cursor.lastrowid or None)


def fetch_packed_answer(cursor: sqlite3.Cursor, bytes_max: int) -> bytes:
    """Fetch all rows in the encoding of pack_results, with few rows as Python objects at a time.

    Raises Refused for too many rows or bytes.
    """
    parts, count, bytes_left = [], 0, bytes_max
    pack = msgpack.Packer(buf_size=4096).pack  # allocating the default buffer takes longer than a small answer
    try:
        while more := cursor.fetchmany(FETCH_ROWS):
            packed: bytes = pack(more)
            parts.append(packed[1:])
            count += len(more)
            bytes_left -= len(packed)
            if count > ROWS_MAX:
                raise Refused(TOO_MANY_ROWS)
            if bytes_left < 0:
                raise Refused(limits.TOO_MUCH_ANSWERED)
            if len(more) < FETCH_ROWS:
                break
    except BaseException:
        cursor.close()
        raise
    columns, rowcount, lastrowid = _columns_of(cursor), cursor.rowcount, cursor.lastrowid or None
    return pack_packed_result(pack(columns), parts, count, pack(rowcount), pack(lastrowid))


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
        """longest_call_bytes: returns the size of the longest call so far, for limits.value_limit_bytes."""
        self._path = path
        self._longest_call_bytes = longest_call_bytes
        self._built_in = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)  # for all threads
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
        value_bytes_max = limits.value_limit_bytes(self._longest_call_bytes())
        if authorizer.value_bytes_max != value_bytes_max:
            authorizer.value_bytes_max = value_bytes_max
            limits.apply_limits(connection, value_bytes_max)
        deadline = monotonic() + QUERY_SECONDS
        connection.set_progress_handler(lambda: monotonic() > deadline, STEPS_PER_CHECK)
        try:
            cursor = connection.execute(rewrite_schema_names(query.sql), query.parameters)
            answer = fetch_packed_answer(cursor, value_bytes_max)
        except (sqlite3.Error, OverflowError, Refused) as error:
            code = getattr(error, "sqlite_errorcode", None)
            if authorizer.refusal:
                error = Refused(authorizer.refusal)
            elif code == sqlite3.SQLITE_TOOBIG:
                error = Refused(limits.TOO_BIG)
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
        hide_internal_table(connection)
        LinearTextFunctions(connection, self._built_in)
        connection.execute("PRAGMA query_only = ON")
        connection.execute("PRAGMA foreign_keys = ON")  # so that queries of this PRAGMA return what holds for writes
        authorizer = QueryAuthorizer(connection)
        connection.set_authorizer(authorizer)
        return connection, authorizer

    def close(self) -> None:
        """Close the idle connections. Running queries end first and then close theirs."""
        self._closed = True
        with suppress(IndexError):  # the list is empty; other threads take from it too
            while True:
                self._idle.pop()[0].close()
        self._built_in.close()
