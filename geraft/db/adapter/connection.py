"""The public methods of a connection: cursors, callbacks, settings and copies."""

from __future__ import annotations

import os
import sqlite3
import sqlite3.dump
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from operator import index
from typing import Any, NoReturn

import apsw

from geraft.db.adapter import callbacks
from geraft.db.adapter.backup import copy_from_file, copy_to_file
from geraft.db.adapter.base import BaseConnection
from geraft.db.adapter.callbacks import Callback
from geraft.db.adapter.cursor import Cursor
from geraft.db.adapter.errors import call_translating
from geraft.db.adapter.turns import in_turn

_LONGEST_FUNCTION_NAME = 255


class SqliteConnection(BaseConnection):
    """A connection with the interface of `sqlite3.Connection`.

    The exception classes of sqlite3 are also attributes of the connection: `Warning`, `Error`, InterfaceError,
    DatabaseError, DataError, OperationalError, IntegrityError, InternalError, ProgrammingError and NotSupportedError.
    """

    Warning = sqlite3.Warning
    Error = sqlite3.Error
    InterfaceError = sqlite3.InterfaceError
    DatabaseError = sqlite3.DatabaseError
    DataError = sqlite3.DataError
    OperationalError = sqlite3.OperationalError
    IntegrityError = sqlite3.IntegrityError
    InternalError = sqlite3.InternalError
    ProgrammingError = sqlite3.ProgrammingError
    NotSupportedError = sqlite3.NotSupportedError

    # The program's progress handler and its interval, which APSW does not report.
    _progress_handler: tuple[Callable[[], bool] | None, int] = (None, 1)

    def cursor(self, factory: Callable[[Any], Cursor] = Cursor) -> Cursor:
        self._check_usable()
        cursor = factory(self)
        if not isinstance(cursor, Cursor):
            raise TypeError(f"factory must return a cursor, not {type(cursor).__name__}")
        if self.row_factory is not None:
            cursor.row_factory = self.row_factory
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Cursor:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameter_sets: Iterable[Any], /) -> Cursor:
        return self.cursor().executemany(sql, parameter_sets)

    def executescript(self, script: str, /) -> Cursor:
        return self.cursor().executescript(script)

    # Callbacks

    def create_function(self, name: str, narg: int, func: Callback | None, *, deterministic: bool = False) -> None:
        function = None if func is None else callbacks.wrap_function(func)
        flags = apsw.SQLITE_DETERMINISTIC if deterministic else 0
        self._check_signature(name, narg)
        self._define(self._db.create_scalar_function, name, function, narg, flags=flags)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Callback | None) -> None:
        factory = None if aggregate_class is None else partial(callbacks.PlainAggregate, name, aggregate_class)
        self._check_signature(name, n_arg)
        # With create_aggregate_function, APSW would not stop the statement after an error of `finalize`.
        self._define(self._db.create_window_function, name, factory, n_arg)

    def create_window_function(self, name: str, num_params: int, aggregate_class: Callback | None, /) -> None:
        factory = None if aggregate_class is None else partial(callbacks.Window, aggregate_class)
        self._check_signature(name, num_params)
        self._expect_unreported_errors()
        self._define(self._db.create_window_function, name, factory, num_params)

    def create_collation(self, name: str, callback: Callback | None, /) -> None:
        if callback is not None and not callable(callback):
            raise TypeError("parameter must be callable")
        self._expect_unreported_errors()
        self._define(self._db.create_collation, name, None if callback is None else callbacks.wrap_collation(callback))

    def _check_signature(self, name: str, argument_count: int) -> None:
        # SQLite reports these mistakes as misuse, after which APSW 3.50 corrupts memory.
        limit = self.getlimit(apsw.SQLITE_LIMIT_FUNCTION_ARG)
        if not -1 <= index(argument_count) <= limit:
            raise sqlite3.OperationalError(
                f"Error creating function: the number of arguments must be -1 to {limit}, not {argument_count}"
            )
        if len(str.encode(name)) > _LONGEST_FUNCTION_NAME:
            raise sqlite3.OperationalError(f"Error creating function: its name exceeds {_LONGEST_FUNCTION_NAME} bytes")

    @in_turn
    def _define(self, create: Callable[..., None], name: str, *arguments: Any, **options: Any) -> None:
        self._check_usable()
        call_translating(create, name, *arguments, **options)

    @in_turn
    def set_authorizer(self, authorizer_callback: Callback | None) -> None:
        self._check_usable()
        self._db.authorizer = None if authorizer_callback is None else callbacks.wrap_authorizer(authorizer_callback)

    @in_turn
    def set_progress_handler(self, progress_handler: Callback | None, n: int) -> None:
        self._check_usable()
        if progress_handler is None or index(n) < 1:
            handler, n = None, 1
        else:
            handler = callbacks.wrap_progress_handler(progress_handler)
        self._db.set_progress_handler(handler, n)
        self._progress_handler = handler, n

    def set_trace_callback(self, trace_callback: Callback | None) -> None:
        self._check_usable()
        self._trace = trace_callback

    # Extensions

    @in_turn
    def enable_load_extension(self, enable: bool, /) -> None:
        self._check_usable()
        self._db.enable_load_extension(bool(enable))

    def load_extension(self, name: str, /, *, entrypoint: str | None = None) -> None:
        self._define(self._db.load_extension, name, entrypoint)

    # Settings and state

    @property
    @in_turn
    def total_changes(self) -> int:
        self._check_open()
        return self._db.total_changes()

    def interrupt(self) -> None:
        """Abort the running statements. Any thread may call this method."""
        self._check_open()
        self._db.interrupt()

    def getlimit(self, category: int, /) -> int:
        return self.setlimit(category, -1)

    @in_turn
    def setlimit(self, category: int, limit: int, /) -> int:
        self._check_usable()
        previous = self._db.limit(category, limit)
        if previous < 0:
            raise sqlite3.ProgrammingError("'category' is out of bounds")
        return previous

    def getconfig(self, op: int, /) -> bool:
        return self._configure(op, -1)

    def setconfig(self, op: int, enable: bool = True, /) -> None:
        self._configure(op, int(bool(enable)))

    @in_turn
    def _configure(self, op: int, value: int) -> bool:
        self._check_usable()
        if not apsw.SQLITE_DBCONFIG_ENABLE_FKEY <= index(op) <= apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA:
            raise ValueError(f"unknown config 'op': {op}")
        return bool(call_translating(self._db.config, op, value))

    # Copies

    def iterdump(self, **options: Any) -> Iterator[str]:
        """Yield the database as SQL statements. The options are those of this Python's `sqlite3`."""
        self._check_open()
        lines: Iterator[str] = sqlite3.dump._iterdump(self, **options)  # type: ignore[attr-defined]
        return lines

    @in_turn
    def serialize(self, *, name: str = "main") -> bytes:
        self._check_usable()

        def step() -> bytes | None:
            # SQLite reports no reason when it cannot serialize. This statement raises the errors of locking.
            self._db.pragma("page_count", schema=name)
            return self._db.serialize(name)

        return call_translating(self._run, step, "") or b""

    @in_turn
    def backup(
        self,
        target: SqliteConnection | sqlite3.Connection,
        *,
        pages: int = -1,
        progress: Callable[[int, int, int], object] | None = None,
        name: str = "main",
        sleep: float = 0.25,
    ) -> None:
        """Copy the database to the target through a temporary file.

        `pages` and `sleep` take effect only if the target is a `sqlite3.Connection`. Any other target is written in a
        single step.
        """
        self._check_usable()
        if not isinstance(target, SqliteConnection | sqlite3.Connection):
            raise TypeError(f"backup() argument 'target' must be a connection, not {type(target).__name__}")
        if target is self:
            raise ValueError("target cannot be the same connection instance")
        if progress is not None and not callable(progress):
            raise TypeError("progress argument must be a callable")
        if target.in_transaction:
            raise sqlite3.OperationalError("target is in transaction")
        if self._db.txn_state() == apsw.SQLITE_TXN_WRITE:
            raise sqlite3.OperationalError("the source has uncommitted changes: commit or roll back before the backup")
        with tempfile.TemporaryDirectory(dir=self._spill_directory) as directory:
            path = os.path.join(directory, "backup.sqlite3")
            call_translating(self._run, partial(copy_to_file, self._db, name, path), "")
            if not isinstance(target, SqliteConnection):
                with closing(sqlite3.Connection(path)) as copy:
                    copy.backup(target, pages=pages, progress=progress, sleep=sleep)
                return
            page_count = target._replace_with_file(path)
        if progress is not None:
            progress(apsw.SQLITE_DONE, 0, page_count)

    @in_turn
    def _replace_with_file(self, path: str) -> int:
        self._check_usable()
        page_count: int = call_translating(self._run, partial(copy_from_file, path, self._db), "")
        return page_count

    # Not supported

    def blobopen(self, *arguments: object, **options: object) -> NoReturn:
        raise sqlite3.NotSupportedError("blobopen() is not supported: read and write blobs with SQL statements")

    def deserialize(self, *arguments: object, **options: object) -> NoReturn:
        raise sqlite3.NotSupportedError("deserialize() is not supported: it would detach the connection from its file")

    def __reduce__(self) -> Any:
        raise TypeError(f"cannot pickle '{type(self).__name__}' object")
