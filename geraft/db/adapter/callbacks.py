"""Wrappers that give user callbacks the error handling of the `sqlite3` module.

An Exception fails the statement with SQLite's error, or is ignored where `sqlite3` ignores it. Any other BaseException,
such as KeyboardInterrupt or gevent.Timeout, ends the statement and reaches the caller unchanged.
"""

from __future__ import annotations

import operator
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import update_wrapper
from typing import Any, Protocol

import apsw

from geraft.db.adapter.values import PLAIN_TYPES, is_storable

Callback = Callable[..., Any]


def _report(error: Exception, callback: Callback) -> None:
    """Pass the callback's exception to `sys.unraisablehook` if `sqlite3.enable_callback_tracebacks` is on.

    That setting can't be read, so a callback of the `sqlite3` module raises the exception once more.
    """

    def raise_again() -> None:
        raise error

    traceback = error.__traceback__
    with suppress(Exception), closing(sqlite3.Connection(":memory:")) as connection:
        connection.create_function("raise_again", 0, update_wrapper(raise_again, callback, updated=()))
        connection.execute("SELECT raise_again()")
    error.__traceback__ = traceback


def _failure(error: Exception, message: str) -> Exception:
    if isinstance(error, MemoryError):
        return MemoryError()
    if isinstance(error, OverflowError):
        return apsw.TooBigError("string or blob too big")
    return apsw.SQLError(message)


def _mark_unreported(failure: Exception) -> Exception:
    vars(failure)["is_unreported"] = True
    return failure


def is_marked_unreported(error: BaseException) -> bool:
    """Return whether the error comes from a callback after whose failure SQLite may complete the statement."""
    return "is_unreported" in vars(error)


def _check_result(result: Any) -> Any:
    if isinstance(result, int):
        if not -(2**63) <= result < 2**63:
            raise OverflowError("Python int too large to convert to SQLite INTEGER")
    elif isinstance(result, str):
        if not result.isascii():
            result.encode()  # This rejects surrogates.
    elif type(result) not in PLAIN_TYPES and not (is_storable(result) and _is_contiguous(result)):
        raise TypeError(f"a user-defined function cannot return a value of type {type(result).__name__} to SQLite")
    return result


def _is_contiguous(result: Any) -> bool:
    return isinstance(result, float) or memoryview(result).c_contiguous


def wrap_function(function: Callback) -> Callback:
    def call(*arguments: Any) -> Any:
        try:
            return _check_result(function(*arguments))
        except Exception as error:
            _report(error, function)
            raise _failure(error, "user-defined function raised exception") from error

    return call


class Aggregate:
    """One evaluation of a user's aggregate or window class, with the methods that APSW calls."""

    def __init__(self, user_class: Callback) -> None:
        self._user_class = user_class
        # As in `sqlite3`, the instance is made for the first row, and the result for no rows is NULL.
        self._instance: Any = None
        self._has_failed = False

    def step(self, *arguments: Any) -> None:
        self._call("step", arguments)

    def inverse(self, *arguments: Any) -> None:
        self._call("inverse", arguments)

    def value(self) -> Any:
        return self._call("value", (), has_result=True)

    def final(self) -> Any:
        # SQLite calls this method also to clean up after an error.
        if self._instance is None or self._has_failed:
            return None
        return self._call("finalize", (), has_result=True)

    def _call(self, method: str, arguments: tuple[Any, ...], has_result: bool = False) -> Any:
        self._has_failed = True
        try:
            if self._instance is None:
                self._instance = self._user_class()
            result = getattr(self._instance, method)(*arguments)
            if has_result:
                _check_result(result)
        except Exception as error:
            _report(error, self._user_class)
            if self._instance is None:
                method = "__init__"
            problem = "raised error" if method == "__init__" or hasattr(self._instance, method) else "not defined"
            raise _failure(error, f"user-defined aggregate's '{method}' method {problem}") from error
        self._has_failed = False
        return result


class PlainAggregate(Aggregate):
    """One evaluation of an aggregate that is registered as a window function, but must not be used as one."""

    def __init__(self, name: str, user_class: Callback) -> None:
        super().__init__(user_class)
        self._name = name

    def inverse(self, *arguments: Any) -> None:
        self.value()

    def value(self) -> Any:
        self._has_failed = True
        raise apsw.SQLError(f"{self._name}() may not be used as a window function")


class Window(Aggregate):
    """One evaluation of a user's window class. SQLite may ignore an error of its `finalize`."""

    def final(self) -> Any:
        try:
            return super().final()
        except apsw.Error as failure:
            _mark_unreported(failure)
            raise


def wrap_collation(compare: Callback) -> Callable[[str, str], int]:
    def call(left: str, right: str) -> int:
        try:
            order = operator.index(compare(left, right))
        except Exception as error:
            raise _mark_unreported(_failure(error, "user-defined collation raised exception")) from error
        return (order > 0) - (order < 0)

    return call


def wrap_authorizer(authorize: Callback) -> Callback:
    def call(*arguments: Any) -> int:
        try:
            verdict = authorize(*arguments)
        except Exception as error:
            _report(error, authorize)
            return apsw.SQLITE_DENY
        return verdict if isinstance(verdict, int) and -(2**31) <= verdict < 2**31 else apsw.SQLITE_DENY

    return call


def wrap_progress_handler(handler: Callback) -> Callable[[], bool]:
    def call() -> bool:
        try:
            return bool(handler())
        except Exception as error:
            _report(error, handler)
            return True

    return call


class StatementObserver(Protocol):
    def on_prepared(self, cursor: apsw.Cursor) -> None:
        """Called before each attempt to run a statement."""

    def on_started(self) -> None:
        """Called when a statement that may return rows has reached its first row or its end without an error."""


class Tracer:
    """APSW's execution tracer for one statement. It calls the trace callback only once, even if the statement is
    retried."""

    def __init__(self, callback: Callback | None, observer: StatementObserver | None = None) -> None:
        self.observer = observer
        self._callback = callback
        self.was_prepared = False

    def __call__(self, cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
        is_first, self.was_prepared = not self.was_prepared, True
        if is_first and self._callback is not None and cursor.has_vdbe:
            try:
                self._callback(_expand_sql(cursor))
            except Exception as error:
                _report(error, self._callback)
        if self.observer is not None:
            self.observer.on_prepared(cursor)
        return True


def _expand_sql(cursor: apsw.Cursor) -> str:
    try:
        return cursor.expanded_sql
    except MemoryError, apsw.NoMemError:  # The text with the parameters exceeds SQLITE_LIMIT_LENGTH.
        return cursor.sql
