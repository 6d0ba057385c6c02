"""A pool of connections that are kept for later requests.

Django closes its connection after each request. Its persistent connections belong to a thread, so they do not help
under ASGI and gevent, where no thread serves a second request. A new connection has to read the schema, prepare its
statements and fill its page cache, which costs more than most requests.

A connection is kept only if it behaves like a new one, that is, if it has run only queries, row changes and transaction
control. It is closed after anything else, such as a pragma, a temporary table or a new function.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from itertools import chain, islice
from typing import Any, cast
from weakref import WeakSet

from django.core.signals import setting_changed
from django.db.backends.sqlite3.base import SQLiteCursorWrapper

import geraft
import geraft.db

IDLE_MAX = 8
"""Maximum number of idle connections to one database in a process. Each has a page cache of up to 2 MB."""
STATELESS = re.compile(r"[\s(]*(?:SELECT|INSERT|UPDATE|DELETE|WITH|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b", re.IGNORECASE)
"""Matches statements that leave no state in the connection after their transaction."""
STATELESS_ATTRIBUTES = frozenset({"commit", "rollback", "in_transaction", "isolation_level", "getlimit"})

_idle: geraft.PerProcess[dict[Hashable, deque[geraft.db.Connection]]] = geraft.PerProcess(dict)


class FormatCursor(geraft.db.Cursor):
    """A cursor with Django's placeholders, %s and %(name)s. Django's own class works with sqlite3 only."""

    pooled: PooledConnection
    convert_query = SQLiteCursorWrapper.convert_query

    @property
    def connection(self) -> PooledConnection:
        return self.pooled

    def execute(self, query: str, params: Any = None) -> Any:
        if not STATELESS.match(query):
            self.pooled.prevent_reuse()
        if params is None:
            return super().execute(query)
        return super().execute(self._converted(query, params), params)

    def executemany(self, query: str, param_list: Iterable[Any]) -> Any:
        if not STATELESS.match(query):
            self.pooled.prevent_reuse()
        rows = iter(param_list)
        first = list(islice(rows, 1))
        return super().executemany(self._converted(query, first[0] if first else ()), chain(first, rows))

    def executescript(self, script: str) -> Any:
        self.pooled.prevent_reuse()
        return super().executescript(script)

    def _converted(self, query: str, params: Any) -> str:
        converted: str = self.convert_query(query, param_names=list(params) if isinstance(params, Mapping) else None)
        return converted


class PooledConnection:
    """A proxy for a geraft.db.Connection. It records whether the connection can be reused after `close`.

    key: a value that is equal for connections that are interchangeable.
    connect: a function that opens a new connection. It is called if no connection is idle.
    """

    __slots__ = ("_connection", "_cursors", "_idle", "_is_reusable")

    def __init__(self, key: Hashable, connect: Callable[[], geraft.db.Connection]) -> None:
        self._idle = _idle.get().setdefault(key, deque())
        self._is_reusable = True
        self._cursors: WeakSet[FormatCursor] = WeakSet()
        try:
            self._connection: geraft.db.Connection | None = self._idle.pop()
        except IndexError:
            self._connection = None  # for __getattr__, if a debug page shows this object
            self._connection = connect()

    def format_cursor(self) -> FormatCursor:
        cursor = cast(FormatCursor, self._open().cursor(FormatCursor))
        cursor.pooled = self
        self._cursors.add(cursor)
        return cursor

    def is_usable(self) -> bool:
        return self._connection is not None and not self._connection.needs_rollback

    def prevent_reuse(self) -> None:
        self._is_reusable = False

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is None:
            return
        if self._is_reusable and not connection.in_transaction and len(self._idle) < IDLE_MAX:
            for cursor in list(self._cursors):  # an unfinished query would keep its version of the database
                cursor.close()
            self._idle.append(connection)
        else:
            connection.close()

    def _open(self) -> geraft.db.Connection:
        if self._connection is None:
            raise geraft.db.ProgrammingError("Cannot operate on a closed database.")
        return self._connection

    def __getattr__(self, name: str) -> Any:
        if name not in STATELESS_ATTRIBUTES:
            self.prevent_reuse()
        return getattr(self._open(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            super().__setattr__(name, value)
            return
        if name not in STATELESS_ATTRIBUTES:
            self.prevent_reuse()
        setattr(self._open(), name, value)

    def __enter__(self) -> PooledConnection:
        self._open().__enter__()
        return self

    def __exit__(self, *error: Any) -> Any:
        return self._open().__exit__(*error)


def _close_idle(setting: str, **_: Any) -> None:
    """Close the connections to the former node when a test changes the setting GERAFT."""
    if setting == "GERAFT":
        pools = _idle.get()
        while pools:
            for connection in pools.popitem()[1]:
                connection.close()


setting_changed.connect(_close_idle, dispatch_uid=__name__)
