"""The cursor: it runs statements through its connection's `_run`, and fetches their rows in batches."""

from __future__ import annotations

import sqlite3
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import index, length_hint
from typing import Any, Self, TypeVar

import apsw

from geraft.db.adapter.base import BaseConnection, close_statement
from geraft.db.adapter.callbacks import Tracer
from geraft.db.adapter.errors import copy_error, translate_error
from geraft.db.adapter.row import standard_cursor
from geraft.db.adapter.spill import SpilledRows
from geraft.db.adapter.statements import PARAMETERS_MAX, ParsedStatement, inline_lists, parse_statement, split_script
from geraft.db.adapter.turns import Turns, in_turn
from geraft.db.adapter.values import (
    Converters,
    Description,
    RawColumns,
    RawRow,
    adapt_parameters,
    convert_row,
    describe_columns,
)

T = TypeVar("T")

# A batch ends with the row that reaches one of these limits. Text counts by characters.
BATCH_ROWS = 128
BATCH_BYTES = 256 * 1024

# Errors that the values of one row cause. The cursor delivers the rows before that row first.
_ROW_ERRORS = (apsw.SQLError, apsw.TooBigError, UnicodeDecodeError)
_ALL_ROWS = sys.maxsize

_CLOSED = "Cannot operate on a closed cursor."
_RECURSIVE_USE = "Recursive use of cursors not allowed."
_INTERRUPTED = "an earlier exception ended this result before its last row: execute the statement again"
_TOO_LONG = (
    "a later statement of the connection has ended this result, because its remaining rows exceed {} MiB: read it"
    " through a connection of its own, or within one transaction"
)


class Cursor:
    """A cursor with the interface of `sqlite3.Cursor`.

    A fetch first returns the rows that the cursor has buffered in memory. Further rows come from the running statement
    or from a temporary file. If an error occurred while the rows were computed, it is raised after the last row.
    """

    arraysize = 1
    row_factory: Callable[..., Any] | None = None

    _connection: BaseConnection
    _rows: deque[RawRow]
    _turns: Turns = {}  # noqa: RUF012
    _open_statement: apsw.Cursor | None = None
    _spilled: SpilledRows | None = None
    _error: Exception | None = None
    _description: Description | None = None
    _converters: Converters | None = None
    _rowcount = -1
    _lastrowid: int | None = None
    # The message of the ProgrammingError that each use raises, or "" while the cursor can be used.
    _refusal = "Base Cursor.__init__ not called."
    # SQLite is computing rows of the open statement, so the caller is one of its user functions.
    _is_stepping = False

    def __init__(self, connection: BaseConnection, /) -> None:
        if not isinstance(connection, BaseConnection):
            raise TypeError(f"a cursor needs a connection of geraft.db, not {type(connection).__name__}")
        self._connection = connection
        self._turns = connection._turns
        self._rows = deque()
        self._refusal = ""

    @property
    def connection(self) -> Any:
        return self._connection

    @property
    def description(self) -> Description | None:
        return self._description

    @property
    def rowcount(self) -> int:
        return self._rowcount

    @property
    def lastrowid(self) -> int | None:
        return self._lastrowid

    @in_turn
    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        """Run one statement. A statement that writes is complete when this method returns, even if it has a RETURNING
        clause.
        """
        connection = self._check_usable()
        self._clear()
        try:
            self._refusal = _RECURSIVE_USE
            statement = parse_statement(sql)
            bindings = adapt_parameters(parameters)
            if len(bindings) > PARAMETERS_MAX and isinstance(bindings, list | tuple):
                statement, bindings = inline_lists(statement, list(bindings))
            if connection._open_cursors:
                connection._prepare_for_statement()
            if statement.is_dml and connection._needs_implicit_begin():
                self._begin_and_run(self._start, statement, bindings)
            else:
                connection._run(partial(self._start, statement, bindings, connection._new_tracer()), statement.keyword)
        except BaseException as error:
            self._clear()
            if isinstance(error, apsw.Error):
                raise translate_error(error) from error.__cause__
            raise
        finally:
            self._refusal = ""
        return self

    def executemany(self, sql: str, parameter_sets: Iterable[Any], /) -> Self:
        """Run one statement that writes, once for each set of parameters. Rows that it returns are discarded."""
        self._check_usable()
        self._clear()
        try:
            self._refusal = _RECURSIVE_USE
            statement = parse_statement(sql)
            changes = 0
            is_first = True
            for parameters in parameter_sets:
                changes += self._run_one_of_many(statement, adapt_parameters(parameters), is_first)
                is_first = False
            if is_first and statement.keyword:
                self._begin_without_running(statement)
            self._rowcount = changes if statement.is_dml else -1
        except apsw.Error as error:
            raise translate_error(error) from error.__cause__
        finally:
            self._refusal = ""
        return self

    @in_turn
    def executescript(self, script: str, /) -> Self:
        """Run the statements of a script. If `autocommit` is LEGACY_TRANSACTION_CONTROL, an open transaction is
        committed first.
        """
        if not isinstance(script, str):
            raise TypeError(f"executescript() argument must be str, not {type(script).__name__}")
        if "\0" in script:
            raise ValueError("embedded null character")
        script.encode()  # This rejects surrogates before the first statement runs.
        connection = self._check_usable()
        self._clear()
        try:
            self._refusal = _RECURSIVE_USE
            connection._commit_implicitly()
            for statement in split_script(script):
                connection._run_to_end(statement)
        finally:
            self._refusal = ""
        return self

    def fetchone(self) -> Any:
        rows = self._take(1)
        return rows[0] if rows else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = index(self.arraysize if size is None else size)
        return self._take(size if size > 0 else _ALL_ROWS)

    def fetchall(self) -> list[Any]:
        return self._take(_ALL_ROWS)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        rows = self._take(1)
        if not rows:
            raise StopIteration
        return rows[0]

    def close(self) -> None:
        if self._refusal == _CLOSED:
            self._connection._check_usable()
            return
        self._check_usable()
        self._refusal = _CLOSED
        self._discard_rows()

    def setinputsizes(self, sizes: object, /) -> None:
        """Do nothing. The DB-API requires this method."""

    def setoutputsize(self, size: object, column: object = None, /) -> None:
        """Do nothing. The DB-API requires this method."""

    def __reduce__(self) -> Any:
        raise TypeError(f"cannot pickle '{type(self).__name__}' object")

    def _check_usable(self) -> BaseConnection:
        if self._refusal:
            raise sqlite3.ProgrammingError(self._refusal)
        connection = self._connection
        connection._check_usable()
        return connection

    # Starting a statement

    @in_turn
    def _run_one_of_many(self, statement: ParsedStatement, bindings: Any, is_first: bool) -> int:
        connection = self._connection
        connection._prepare_for_statement()
        if is_first and statement.is_dml and connection._needs_implicit_begin():
            return self._begin_and_run(self._write, statement, bindings)
        return (
            connection._run(partial(self._write, statement, bindings, connection._new_tracer()), statement.keyword) or 0
        )

    @in_turn
    def _begin_without_running(self, statement: ParsedStatement) -> None:
        connection = self._connection
        with suppress(apsw.BindingsError):  # SQLite has accepted the statement by then.
            connection._run(lambda: _describe_without_running(connection._db.cursor(), statement, ()), "")
        if statement.is_dml and connection._needs_implicit_begin():
            connection._begin()

    def _begin_and_run(
        self, run: Callable[[ParsedStatement, Any, Tracer], T], statement: ParsedStatement, bindings: Any
    ) -> T:
        """Begin a transaction and run the statement. If the statement can't be prepared, roll the transaction back."""
        connection = self._connection
        connection._begin()
        tracer = connection._new_tracer()
        try:
            return connection._run(partial(run, statement, bindings, tracer), statement.keyword)
        except apsw.SQLError, apsw.BusyError, apsw.AuthError:
            # `sqlite3` prepares before BEGIN. Here that order would cost each transaction another call of `_run`.
            if not tracer.was_prepared:
                connection.rollback()
            raise

    def _start(self, statement: ParsedStatement, bindings: Any, tracer: Tracer) -> None:
        """Run the statement and fetch its first batch. After an error, this can be called again."""
        connection = self._connection
        db = connection._db
        rows = self._rows
        if rows or self._open_statement is not None:
            self._clear()
        columns: RawColumns = ()
        raw = db.cursor()
        try:
            if statement.may_return_rows:
                columns = _describe_and_run(raw, statement, bindings, tracer)
            else:
                raw.exec_trace = tracer
                raw.execute(statement.sql, bindings)
            first = next(raw, None)
            if first is not None:
                # Only now is the description certain: SQLite prepares a statement again after a schema change.
                columns = raw.get_description()
                rows.append(first)
                if not raw.is_readonly:
                    rows.extend(raw)
                elif self._read_ahead(raw, rows):
                    self._open_statement = raw
                    connection._add_open_cursor(self, raw)
            elif statement.is_query:
                columns = _describe_without_running(raw, statement, bindings)
        except BaseException as error:
            raw.close(True)
            if isinstance(error, UnicodeDecodeError):
                raise _row_error(error) from None
            raise
        if columns:
            described = describe_columns(columns, connection._detect_types)
            self._description = described.description
            if described.types:
                self._converters = described.find_converters()
        if statement.is_dml:
            self._rowcount = db.changes()
        if statement.keyword:
            self._lastrowid = db.last_insert_rowid()

    def _write(self, statement: ParsedStatement, bindings: Any, tracer: Tracer) -> int:
        """Run the statement for `executemany`. Return the number of changed rows."""
        connection = self._connection
        columns: RawColumns = ()
        raw = connection._db.cursor()
        try:
            if statement.may_return_rows or not statement.is_dml:
                columns = _describe_and_run(raw, statement, bindings, tracer, must_write=True)
            else:
                raw.exec_trace = tracer
                raw.execute(statement.sql, bindings)
            deque(raw, 0)
        finally:
            raw.close(True)
        if columns:
            self._description = describe_columns(columns, connection._detect_types).description
        return connection._db.changes()

    # Fetching

    def _take(self, count: int) -> list[Any]:
        """Return the next `count` rows, or fewer at the end of the result."""
        connection = self._check_usable()
        rows = self._rows
        try:
            self._refusal = _RECURSIVE_USE
            while len(rows) < count and (self._open_statement is not None or self._spilled is not None):
                self._load_rows(count - len(rows))
            if len(rows) > count:
                taken = [rows.popleft()] if count == 1 else [rows.popleft() for _ in range(count)]
            elif self._error is not None and len(rows) < count:
                # A short list would look like the end of the result.
                raise copy_error(self._error)
            else:
                taken = list(rows)
                rows.clear()
            if taken:
                if self._converters or connection.text_factory is not str:
                    converters = self._converters or []
                    taken = [convert_row(row, converters, connection.text_factory) for row in taken]
                if self.row_factory is not None:
                    taken = self._apply_row_factory(self.row_factory, taken)
            return taken
        except BaseException as error:
            self._fail()
            if isinstance(error, apsw.Error):
                raise translate_error(error) from error.__cause__
            raise
        finally:
            self._refusal = ""

    @in_turn
    def _load_rows(self, wanted: int) -> None:
        if self._spilled is not None:
            batch = self._spilled.read()
            self._rows.extend(batch)
            if not batch:
                self._spilled = None
        elif self._open_statement is not None:
            self._connection._fetch(partial(self._fetch_batch, wanted))

    def _apply_row_factory(self, factory: Callable[..., Any], rows: list[RawRow]) -> list[Any]:
        is_row_class = isinstance(factory, type) and issubclass(factory, sqlite3.Row)
        cursor = standard_cursor(self._description) if is_row_class else self
        return [factory(cursor, row) for row in rows]

    def _fetch_batch(self, wanted: int) -> None:
        raw = self._open_statement
        if raw is None:  # `_fetch` has drained or aborted this cursor.
            return
        is_open = False
        try:
            self._is_stepping = True
            is_open = self._read_ahead(raw, self._rows, wanted)
        except BaseException:
            self._fail(is_safe=True)
            raise
        finally:
            self._is_stepping = False
            if not is_open or self._error is not None:
                self._close_statement()

    def _read_ahead(self, raw: apsw.Cursor, rows: deque[RawRow] | list[RawRow], wanted: int = 0) -> bool:
        """Append `wanted` rows and one further batch of rows from `raw` to `rows`. Return whether the statement is
        still open."""
        try:
            if wanted:
                rows.extend(islice(raw, wanted))
            size = 0
            for count, row in enumerate(raw, 1):
                rows.append(row)
                size += sum(map(length_hint, row))
                if count == BATCH_ROWS or size >= BATCH_BYTES:
                    return True
        except _ROW_ERRORS as error:
            self._error = _row_error(error)
            raw.close(True)
        return False

    # Ending a statement

    def _drain(self, bytes_max: int) -> None:
        """Move the remaining rows of the open statement to a buffer of this size, and close the statement."""
        raw = self._open_statement
        if raw is None or self._is_stepping:
            return
        try:
            self._is_stepping = True
            spilled = SpilledRows(self._connection._spill_directory)
            is_open = True
            while is_open and self._error is None:
                batch: list[RawRow] = []
                try:
                    is_open = self._read_ahead(raw, batch)
                except apsw.Error as error:
                    self._error = translate_error(error)
                spilled.write(batch)
                if is_open and spilled.total_bytes > bytes_max:
                    self._error = sqlite3.OperationalError(_TOO_LONG.format(bytes_max >> 20))
            self._spilled = spilled
        except BaseException:
            self._error = sqlite3.OperationalError(_INTERRUPTED)
            raise
        finally:
            self._is_stepping = False
            self._close_statement()

    def _abort(self, error: Exception) -> None:
        """Close the open statement. The cursor first returns its buffered rows, and then raises the error."""
        self._error = copy_error(error)
        if not self._is_stepping:
            self._close_statement()

    @in_turn
    def _fail(self, is_safe: bool = False) -> None:
        """End the result before its last row. Each further fetch raises an error."""
        self._error = self._error or sqlite3.OperationalError(_INTERRUPTED)
        self._spilled = None
        self._close_statement(is_safe)
        self._rows.clear()

    def _close_statement(self, is_safe: bool = True) -> None:
        """Close the open statement.

        If is_safe is False and the connection is executing a statement, only detach the statement from this cursor; the
        connection closes it later. This case occurs when a signal handler calls the method.
        """
        raw = self._open_statement
        if raw is not None:
            connection = self._connection
            # No call separates these assignments, so a signal handler can't leave the statement with this cursor.
            connection._open_cursors[raw] = _no_cursor
            self._open_statement = None
            if is_safe or not connection._is_running:
                close_statement(connection._open_cursors, raw)

    def _discard_rows(self) -> None:
        if self._open_statement is not None or self._spilled is not None:
            self._fail()  # An exception from a signal handler must not leave a part of the result.
        self._rows.clear()
        self._error = None

    def _clear(self) -> None:
        self._discard_rows()
        self._description = self._converters = None
        self._rowcount = -1


def _no_cursor() -> None:
    return None


def _row_error(error: Exception) -> Exception:
    if isinstance(error, apsw.Error):
        return translate_error(error)
    return sqlite3.OperationalError(f"Could not decode to UTF-8: {error}. Select the column with CAST(... AS BLOB).")


def _describe_and_run(
    raw: apsw.Cursor, statement: ParsedStatement, bindings: Any, tracer: Tracer, must_write: bool = False
) -> RawColumns:
    """Run the statement up to its first row. Return the description of its columns, as read before the execution."""
    columns: RawColumns = ()

    def describe(cursor: apsw.Cursor, sql: str, values: object) -> bool:
        nonlocal columns
        if must_write and cursor.is_readonly:
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
        # APSW caches `get_description()` apart from this property, so that one is still fresh after the first step.
        columns = cursor.description
        return tracer(cursor, sql, values)

    raw.exec_trace = describe
    raw.execute(statement.sql, bindings)
    if tracer.observer is not None:
        tracer.observer.on_started()
    return columns


def _describe_without_running(raw: apsw.Cursor, statement: ParsedStatement, bindings: Any) -> RawColumns:
    """Return the columns of a query without running it. APSW can't describe a statement that has already finished."""
    columns: RawColumns = ()

    def describe(cursor: apsw.Cursor, sql: str, values: object) -> bool:
        nonlocal columns
        columns = cursor.get_description()
        return False

    raw.exec_trace = describe
    try:
        raw.execute(statement.sql, bindings)
    except apsw.ExecTraceAbort:
        raw.close(True)
    return columns
