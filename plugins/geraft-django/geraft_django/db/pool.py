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
from functools import cache
from itertools import chain, islice
from typing import Any, cast
from weakref import WeakSet

from django.core.signals import setting_changed
from django.db.backends.sqlite3.base import SQLiteCursorWrapper

import geraft
import geraft.db
from geraft_django.db.transactions import DeferredTransaction

IDLE_MAX = 8
"""Maximum number of idle connections to one database in a process. Each has a page cache of up to 2 MB."""
STATELESS = re.compile(r"[\s(]*(?:SELECT|INSERT|UPDATE|DELETE|WITH|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b", re.IGNORECASE)
"""Matches statements that leave no state in the connection after their transaction."""
STATELESS_ATTRIBUTES = frozenset({"isolation_level", "getlimit"})

_idle: geraft.PerProcess[dict[Hashable, deque[geraft.db.Connection]]] = geraft.PerProcess(dict)


class PooledCursor(geraft.db.Cursor):
    """A cursor that begins the deferred transaction when a statement needs it, and reports statements with state."""

    pooled: PooledConnection

    @property
    def connection(self) -> PooledConnection:
        return self.pooled

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return super().execute(self.pooled.prepare_for(sql), parameters)

    def executemany(self, sql: str, parameter_sets: Iterable[Any], /) -> Any:
        return super().executemany(self.pooled.prepare_for(sql), parameter_sets)

    def executescript(self, script: str, /) -> Any:
        self.pooled.prevent_reuse()
        self.pooled.commit()  # as sqlite3 does before a script
        return super().executescript(script)


@cache
def _pooled_subclass(factory: type) -> type[PooledCursor]:
    return factory if issubclass(factory, PooledCursor) else type(factory.__name__, (PooledCursor, factory), {})


class FormatCursor(PooledCursor):
    """A cursor with Django's placeholders, %s and %(name)s. Django's own class works with sqlite3 only."""

    convert_query = SQLiteCursorWrapper.convert_query

    def execute(self, query: str, params: Any = None) -> Any:
        if params is None:
            return super().execute(query)
        return super().execute(self._converted(query, params), params)

    def executemany(self, query: str, param_list: Iterable[Any]) -> Any:
        rows = iter(param_list)
        first = list(islice(rows, 1))
        return super().executemany(self._converted(query, first[0] if first else ()), chain(first, rows))

    def _converted(self, query: str, params: Any) -> str:
        converted: str = self.convert_query(query, param_names=list(params) if isinstance(params, Mapping) else None)
        return converted


class PooledConnection:
    """A proxy for a geraft.db.Connection. It records whether the connection can be reused after `close`.

    key: a value that is equal for connections that are interchangeable.
    connect: a function that opens a new connection. It is called if no connection is idle.
    is_read_committed: whether queries run before the deferred transaction begins.
    """

    __slots__ = ("_connection", "_cursors", "_idle", "_is_reusable", "deferred")

    def __init__(self, key: Hashable, connect: Callable[[], geraft.db.Connection], is_read_committed: bool) -> None:
        self._idle = _idle.get().setdefault(key, deque())
        self._is_reusable = True
        self._cursors: WeakSet[PooledCursor] = WeakSet()
        try:
            self._connection: geraft.db.Connection | None = self._idle.pop()
        except IndexError:
            self._connection = None  # for __getattr__, if a debug page shows this object
            self._connection = connect()
        self.deferred = DeferredTransaction(self._connection, is_read_committed)

    def cursor(self, factory: type = geraft.db.Cursor) -> PooledCursor:
        if factory is not FormatCursor:
            self.prevent_reuse()
        cursor = cast(PooledCursor, self._open().cursor(_pooled_subclass(factory)))
        cursor.pooled = self
        self._cursors.add(cursor)
        return cursor

    # These methods only call `cursor`, so their statements are part of the deferred transaction too.
    execute = geraft.db.Connection.execute
    executemany = geraft.db.Connection.executemany
    executescript = geraft.db.Connection.executescript

    def prepare_for(self, sql: str) -> str:
        """Return the SQL that a cursor must run for this statement. May wait for the write lease."""
        self._open()  # the connection may already serve another request
        if not STATELESS.match(sql):
            self.prevent_reuse()
        return self.deferred.prepare_for(sql)

    @property
    def in_transaction(self) -> bool:
        return self._open().in_transaction or self.deferred.is_pending

    def commit(self) -> None:
        self.deferred.discard()
        self._open().commit()

    def rollback(self) -> None:
        self.deferred.discard()
        self._open().rollback()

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
        self.deferred.discard()
        return self._open().__exit__(*error)


def _close_idle(setting: str, **_: Any) -> None:
    """Close the connections to the former node when a test changes the setting GERAFT."""
    if setting == "GERAFT":
        pools = _idle.get()
        while pools:
            for connection in pools.popitem()[1]:
                connection.close()


setting_changed.connect(_close_idle, dispatch_uid=__name__)
