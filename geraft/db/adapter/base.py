"""BaseConnection: the part of a connection that cursors use. It opens the database, controls transactions, and
provides hooks for subclasses."""

from __future__ import annotations

import os
import sqlite3
import sqlite3.dump
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from operator import index
from typing import Any, Literal, Self, TypeVar

import apsw
from gevent import getcurrent

from geraft.db.adapter.callbacks import Callback, StatementObserver, Tracer
from geraft.db.adapter.errors import call_translating
from geraft.db.adapter.forks import keep_during_forks, protect_forked_children
from geraft.db.adapter.statements import ParsedStatement, parse_statement
from geraft.db.adapter.turns import Turns, call_if_idle, in_turn
from geraft.threads.native import native_ident

T = TypeVar("T")

LEGACY_TRANSACTION_CONTROL = -1
"""Set `autocommit` to this value to let isolation_level control transactions, as in sqlite3."""

_ISOLATION_LEVELS = ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE")
_LARGEST_INT = 2**31 - 1

protect_forked_children()


class BaseConnection:
    """A connection to a database file, through the default VFS or a named one.

    A subclass overrides `_run`, `_fetch`, `_is_in_transaction` and `_close`. With `autocommit=False`, `__init__`
    already calls `_run`.
    """

    # The directory for temporary files. None is the system's.
    _spill_directory: str | os.PathLike[str] | None = None
    _is_closed = True
    # A signal handler can interrupt `close` after it has set `_is_closed` and before it sets this attribute.
    _is_released = True
    # A subclass sets this while SQLite may be inside a VFS that is written in Python. A signal handler or the garbage
    # collector can run there, and closing a statement would then crash SQLite.
    _is_running = False
    _turns: Turns = {}  # noqa: RUF012
    # The only native thread that may use the connection, or None for any.
    _thread_id: int | None = None
    # A subclass sets this to follow the start of each statement.
    _observer: StatementObserver | None = None

    def __init__(
        self,
        path: str | bytes | os.PathLike[str] | os.PathLike[bytes],
        *,
        vfs: str | None = None,
        timeout: float = 5.0,
        detect_types: int = 0,
        isolation_level: str | None = "",
        check_same_thread: bool = True,
        cached_statements: int = 128,
        autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    ) -> None:
        path = os.fsdecode(path)
        if not isinstance(timeout, int | float):
            raise TypeError(f"timeout must be a number of seconds, not {type(timeout).__name__}")
        timeout_ms = int(min(max(timeout * 1000, 0), _LARGEST_INT))
        cache_size = min(max(index(cached_statements), 0), _LARGEST_INT)
        self._detect_types = index(detect_types)
        self._isolation_level = _check_isolation_level(isolation_level)
        self._autocommit = _check_autocommit(autocommit)
        self._thread_id = native_ident() if check_same_thread else None
        self.row_factory: Callable[..., Any] | None = None
        self.text_factory: Callable[[bytes], Any] = str
        # Each open statement, with a weak reference to its cursor. A statement without a cursor waits to be closed.
        self._open_cursors: dict[apsw.Cursor, Callable[[], Any]] = {}
        self._trace: Callback | None = None
        # The tracer of the last statement, which shows a subclass whether SQLite has prepared that statement yet.
        self._tracer = Tracer(None)
        self._turns = {}
        keep_during_forks(self)
        self._db = call_translating(apsw.Connection, path, vfs=vfs, statementcachesize=cache_size)
        self._db.set_busy_timeout(timeout_ms)
        self._is_closed = self._is_released = False
        if self._autocommit is False:
            self._run_sql("BEGIN")

    # Methods for a subclass

    def _run(self, step: Callable[[], T], keyword: str) -> T:
        """Call `step` and return its result. Subclasses override this hook to wrap each access to the database file.

        step: a function that starts one statement or otherwise accesses the file. It raises APSW's errors, and may be
        called again after BusyError.
        keyword: the kind of the statement, as in `ParsedStatement.keyword`.

        If the statement writes, `step` runs it to completion. A read-only statement stays open, in `_open_cursors`, if
        more rows may follow its first batch of rows. For a ROLLBACK, an override may return None without calling
        `step`. A user-defined SQL function can cause a nested call of this method.
        """
        return step()

    def _fetch(self, step: Callable[[], T]) -> T:
        """Call `step`, a function that fetches the next batch of rows from an open statement, and return its result."""
        return step()

    def _expect_unreported_errors(self) -> None:
        """Prepare for a collation or a window function, whose errors may not stop SQLite."""

    def _is_in_transaction(self) -> bool:
        return self._db.in_transaction

    def _close(self) -> None:
        """Release the database. After an exception, the next `close` calls this method again."""
        self._db.close()

    def _drain_cursors(self, bytes_max: int = _LARGEST_INT) -> None:
        """Buffer the remaining rows of the open statements and close them.

        bytes_max: the limit of each buffer. A cursor with more rows returns the buffered ones, and then raises.

        A statement stays open if this call comes from one of its user functions.
        """
        for cursor in self._prune_open_cursors():
            cursor._drain(bytes_max)

    def _abort_cursors(self, error: Exception) -> None:
        """Close the open statements. Each affected cursor first returns its buffered rows, and then raises a copy of
        the error."""
        for cursor in self._prune_open_cursors():
            cursor._abort(error)

    # Open statements

    def _add_open_cursor(self, cursor: object, raw: apsw.Cursor) -> None:
        """Register the cursor's open statement with the connection.

        The connection keeps its own reference to the statement, because the garbage collector may free the cursor on
        any thread and at any moment.
        """
        turns, close = self._turns, partial(close_statement, self._open_cursors, raw)
        self._open_cursors[raw] = weakref.ref(cursor, lambda _: call_if_idle(turns, close))

    def _prune_open_cursors(self) -> list[Any]:
        """Close the open statements whose cursors were deleted. Return the remaining cursors."""
        cursors = []
        for raw, reference in self._open_cursors.copy().items():
            if (cursor := reference()) is None:
                close_statement(self._open_cursors, raw)
            else:
                cursors.append(cursor)
        return cursors

    def _prepare_for_statement(self) -> None:
        self._check_open()
        if self._open_cursors and not self._is_running:
            self._prune_open_cursors()

    # Closing and running statements

    def close(self) -> None:
        """Close the connection. An open transaction is rolled back."""
        self._check_thread()
        if getcurrent() in self._turns:
            if self._is_closed:
                return  # a signal handler or finalizer has interrupted `close`, which continues afterwards
            raise sqlite3.ProgrammingError("a connection cannot be closed during one of its statements")
        self._release()

    @in_turn
    def _release(self) -> None:
        if self._is_released:
            return
        self._is_closed = True
        try:
            self._abort_cursors(sqlite3.ProgrammingError("Cannot operate on a closed database."))
        finally:
            call_translating(self._close)
        self._is_released = True

    def _check_thread(self) -> None:
        if self._thread_id is not None and self._thread_id != native_ident():
            raise sqlite3.ProgrammingError(
                "SQLite objects created in a thread can only be used in that same thread. The object was created in "
                f"thread id {self._thread_id} and this is thread id {native_ident()}."
            )

    def _check_open(self) -> None:
        if self._is_closed:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")

    def _check_usable(self) -> None:
        if self._is_closed or (self._thread_id is not None and self._thread_id != native_ident()):
            self._check_thread()
            self._check_open()

    def _new_tracer(self) -> Tracer:
        self._tracer = Tracer(self._trace, self._observer)
        return self._tracer

    @in_turn
    def _run_to_end(self, statement: ParsedStatement) -> None:
        """Run a statement without parameters, and discard its rows."""
        self._prepare_for_statement()
        tracer = self._new_tracer()

        def step() -> None:
            raw = self._db.cursor()
            try:
                raw.exec_trace = tracer
                raw.execute(statement.sql)
                if tracer.observer is not None:
                    tracer.observer.on_started()
                deque(raw, 0)
            finally:
                raw.close(True)

        call_translating(self._run, step, statement.keyword)

    def _run_sql(self, sql: str) -> None:
        self._run_to_end(parse_statement(sql))

    # Transactions

    @property
    @in_turn
    def in_transaction(self) -> bool:
        self._check_open()
        return self._is_in_transaction()

    @property
    def isolation_level(self) -> str | None:
        self._check_open()
        return self._isolation_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self._isolation_level = _check_isolation_level(level)
        if level is None:
            self.commit()

    @property
    def autocommit(self) -> bool | int:
        self._check_usable()
        return self._autocommit

    @autocommit.setter
    @in_turn
    def autocommit(self, mode: bool | int) -> None:
        self._check_usable()
        self._autocommit = _check_autocommit(mode)
        if mode is True and self._is_in_transaction():
            self._run_sql("COMMIT")
        elif mode is False and not self._is_in_transaction():
            self._run_sql("BEGIN")

    def commit(self) -> None:
        self._end_transaction("COMMIT")

    def rollback(self) -> None:
        self._end_transaction("ROLLBACK")

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object, /) -> Literal[False]:
        if kind is not None:
            self._end_transaction("ROLLBACK")
            return False
        try:
            self._end_transaction("COMMIT")
        except BaseException:
            self._end_transaction("ROLLBACK")
            raise
        return False

    @in_turn
    def _end_transaction(self, sql: str) -> None:
        self._check_usable()
        if self._autocommit is True:
            return
        try:
            if self._is_in_transaction():
                self._run_sql(sql)
        finally:  # a ROLLBACK that raises has ended the transaction too
            if self._autocommit is False and not self._is_in_transaction():
                self._run_sql("BEGIN")

    def _needs_implicit_begin(self) -> bool:
        return (
            self._isolation_level is not None
            and self._autocommit == LEGACY_TRANSACTION_CONTROL
            and not self._is_in_transaction()
        )

    def _begin(self) -> None:
        self._run_sql(f"BEGIN {self._isolation_level}")

    def _commit_implicitly(self) -> None:
        if self._autocommit == LEGACY_TRANSACTION_CONTROL:
            self._end_transaction("COMMIT")


def close_statement(open_cursors: dict[apsw.Cursor, Any], raw: apsw.Cursor) -> None:
    """Close the APSW cursor `raw`, and remove it from `open_cursors`."""
    raw.close(True)
    open_cursors.pop(raw, None)


def _check_isolation_level(level: object) -> str | None:
    if level is None:
        return None
    if not isinstance(level, str):
        raise TypeError("isolation_level must be str or None")
    if not level.isascii() or str.upper(level) not in _ISOLATION_LEVELS:
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return str.upper(level)


def _check_autocommit(mode: object) -> bool | int:
    if not isinstance(mode, int) or not (isinstance(mode, bool) or mode == LEGACY_TRANSACTION_CONTROL):
        raise ValueError("autocommit must be True, False, or sqlite3.LEGACY_TRANSACTION_CONTROL")
    return mode
