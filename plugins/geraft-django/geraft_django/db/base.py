"""DatabaseWrapper: Django's backend for SQLite, on a database of the site's cluster."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from functools import cache, cached_property, partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeVar

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import request_finished, request_started
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections
from django.db.backends.sqlite3 import _functions, base, features, operations
from django.db.backends.utils import debug_transaction
from django.utils.asyncio import async_unsafe

from geraft.calls.web_requests import present_request
from geraft.errors import GeraftError
from geraft.sites import consistency_of_databases
from geraft.threads.late_imports import late_import
from geraft_django import conf, during_tests
from geraft_django.db import options
from geraft_django.db.client import DatabaseClient
from geraft_django.db.creation import DatabaseCreation

if django.VERSION < (5, 2):
    raise ImproperlyConfigured(f"{options.ENGINE} needs Django 5.2 or later, not {django.__version__}")
try:
    import apsw  # noqa: F401
except ImportError as error:
    raise ImproperlyConfigured(f"{options.ENGINE} needs APSW: install geraft-django with its extra db") from error

import geraft.db
import geraft.structures
import geraft_django
from geraft_django.db import migrating  # noqa: F401  # wraps the command
from geraft_django.db.compiler import LockingCompiler

if TYPE_CHECKING:
    from geraft.db.adapter import SqliteConnection
    from geraft.structures import Structures

AnyConnection = TypeVar("AnyConnection", bound="SqliteConnection")


@cache
def _pool() -> ModuleType:
    """Return the module of the connections. Django loads the backend also for commands that open none."""
    with late_import():
        from geraft_django.db import pool
    return pool


class DatabaseFeatures(features.DatabaseFeatures):  # type: ignore[misc]
    """Feature flags for the SQLite version that geraft.db uses.

    Django derives some flags from the SQLite of the standard library, which this backend does not use.
    """

    @cached_property
    def has_select_for_update(self) -> bool:
        """Return True with read committed. Packages that read this flag would otherwise omit a lock that they need."""
        return options.is_read_committed(self.connection.settings_dict)

    @cached_property
    def supports_aggregate_order_by_clause(self) -> bool:
        return bool(self.connection.get_database_version() >= (3, 44))

    @cached_property
    def supports_json_field(self) -> bool:
        """Return whether SQLite supports JSON, which it always does from version 3.38 on.

        The version is checked first, because Django's own probe uses a transaction, which would wait for the write
        lease.
        """
        return bool(self.connection.get_database_version() >= (3, 38) or super().supports_json_field)


class DatabaseOperations(operations.DatabaseOperations):  # type: ignore[misc]
    def compiler(self, compiler_name: str) -> Any:
        if compiler_name == "SQLCompiler" and options.is_read_committed(self.connection.settings_dict):
            return LockingCompiler
        return super().compiler(compiler_name)

    def _quote_params_for_last_executed_query(self, params: Iterable[Any]) -> tuple[str, ...]:
        """Quote the parameters without a call to the cluster. With DEBUG, Django calls this after each statement, and
        an error here would hide the statement's outcome.
        """
        with closing(sqlite3.Connection(":memory:")) as plain:
            return tuple(plain.execute("SELECT quote(?)", [value]).fetchone()[0] for value in params)


class DatabaseWrapper(base.DatabaseWrapper):  # type: ignore[misc]
    """Django's backend for SQLite on a database of the cluster, or on a local test database."""

    Database = geraft.db
    client_class = DatabaseClient
    creation_class = DatabaseCreation
    features_class = DatabaseFeatures
    ops_class = DatabaseOperations

    _pending_request = ""
    """The method and path of a request that has started in this thread, and has not used the database yet."""
    _is_begun_by_atomic = False
    """Whether atomic() has begun the transaction. Unlike in_atomic_block, this is still true during its rollback."""
    _rollback_error: Exception | None = None
    """The error of that rollback, until atomic() turns autocommit on again."""

    def __init__(self, settings_dict: dict[str, Any], alias: str = DEFAULT_DB_ALIAS) -> None:
        options.prepare(settings_dict)
        super().__init__(settings_dict, alias)

    @property
    def is_replicated(self) -> bool:
        """Whether the database is in the cluster, and not a test database."""
        return not options.is_plain(self.settings_dict)

    def is_in_memory_db(self) -> bool:
        return bool(super().is_in_memory_db()) or options.TEMPORARY_PREFIX in str(self.settings_dict["NAME"])

    def get_connection_params(self) -> dict[str, Any]:
        arguments = options.options_of(self.alias, self.settings_dict)
        del arguments["isolation_level"]  # the argument of sqlite3 with this name has another meaning
        mode = arguments.pop("transaction_mode")
        self.transaction_mode = mode and mode.upper()
        self.init_commands = tuple(filter(None, map(str.strip, arguments.pop("init_command").split(";"))))
        # Django itself checks which threads may use a connection.
        arguments |= {"detect_types": sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES, "check_same_thread": False}
        if not self.is_replicated:
            del arguments["idle_seconds"], arguments["overlap"]
            return {**arguments, "database": self.settings_dict["NAME"]}
        return {**arguments, "name": options.name_of(self.alias, self.settings_dict)}

    @async_unsafe  # type: ignore[untyped-decorator]
    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        is_read_committed = options.is_read_committed(self.settings_dict)
        if not self.is_replicated:
            connection = _pool().PooledConnection(
                None, partial(self._connect_locally, **conn_params), is_read_committed
            )
            connection.prevent_reuse()
            return connection
        store = self.store()
        key = (store.node, self.init_commands, *conn_params.items())
        connection = _pool().PooledConnection(key, partial(self._connect, store, conn_params), is_read_committed)
        if not all(command[:6].upper() == "PRAGMA" for command in self.init_commands):
            connection.prevent_reuse()  # it may have temporary tables
        return connection

    def store(self) -> Structures:
        """Return the site's store, which is opened at its first use."""
        if during_tests.is_cluster_in_memory():
            raise sqlite3.OperationalError(
                f"tests must not use the real database {self.alias!r}, and its test database does not exist at this"
                " point: move the query into a TestCase that uses this database"
            )
        try:
            store = geraft_django.opened.store(geraft.ReplicatedObject)
        except GeraftError as error:  # makemigrations, for one, continues after this class of error
            raise sqlite3.OperationalError(
                f"the node of the database {self.alias!r} can't be opened: {error}"
            ) from error
        if not isinstance(store, geraft.structures.Structures):
            raise ImproperlyConfigured(options.NO_STRUCTURES.format(type(store).__name__))
        return store

    def _connect(self, store: Structures, arguments: dict[str, Any]) -> geraft.db.Connection:
        consistency = consistency_of_databases(conf.read_settings().consistency)
        return self._set_up(geraft.db.connect(store, **arguments, consistency=consistency))

    def _connect_locally(self, database: Any, **arguments: Any) -> Any:
        if options.is_in_memory(database) and database != ":memory:":
            database, arguments["vfs"] = f"/{database}", "memdb"  # which the connections of a process share
        connection = geraft.db.adapter.SqliteConnection(database, **arguments)
        if options.TEMPORARY_PREFIX in str(database):
            connection.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL")
        return self._set_up(connection)

    def _set_up(self, connection: AnyConnection) -> AnyConnection:
        try:
            _functions.register(connection)
            for command in ("PRAGMA foreign_keys = ON", "PRAGMA legacy_alter_table = OFF", *self.init_commands):
                connection.execute(command).close()
        except BaseException:
            connection.close()
            raise
        return connection

    def ensure_connection(self) -> None:
        if description := self._pending_request:
            # Under ASGI the receivers of request_started run in a copy of the context, which the view does not get.
            _clear_pending_request()  # another database must not begin it again, and so forget its commits
            if not present_request().is_block:  # the request of GeraftMiddleware
                geraft.db.begin_request(description)
        super().ensure_connection()

    def create_cursor(self, name: str | None = None) -> Any:
        return self.connection.cursor(_pool().FormatCursor)

    def _start_transaction_under_autocommit(self) -> None:
        begin = f"BEGIN {self.transaction_mode or ''}".strip()
        with debug_transaction(self, begin), self.wrap_database_errors:
            self.connection.deferred.defer(begin)

    def rollback(self) -> None:
        """Roll back. With overlap, this raises unless the rows that the transaction has read are durable (rule 29).

        atomic() would drop that error, so its next and last call, set_autocommit(), raises the error instead.
        """
        try:
            super().rollback()
        except OperationalError as error:
            super().rollback()  # the transaction has ended, but Django still has its flags and on_commit functions
            if not self._is_begun_by_atomic:
                raise
            self._rollback_error = error

    def set_autocommit(self, autocommit: bool, force_begin_transaction_with_broken_autocommit: bool = False) -> None:
        error, self._rollback_error = self._rollback_error, None
        super().set_autocommit(autocommit, force_begin_transaction_with_broken_autocommit)
        self._is_begun_by_atomic = force_begin_transaction_with_broken_autocommit
        if error is not None:
            raise error

    def _set_autocommit(self, autocommit: bool) -> None:
        if autocommit:  # sqlite3 commits here
            self.connection.deferred.discard()
        super()._set_autocommit(autocommit)

    def is_usable(self) -> bool:
        """Return False if the connection has a failed transaction and so rejects all statements. Django then closes
        the connection at the end of the request."""
        # A statement would ask the leader, and block the worker while there is none.
        return self.connection is None or not self.is_replicated or bool(self.connection.is_usable())


def _on_request_started(environ: Any = None, scope: Any = None, **_: Any) -> None:
    description = "a request"
    if environ:
        path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
        description = f"{environ.get('REQUEST_METHOD')} {path}"
    elif scope:
        description = f"{scope.get('method')} {scope.get('path')}"
    for alias, entry in connections.settings.items():
        if entry["ENGINE"] == options.ENGINE:
            connections[alias]._pending_request = description


def _clear_pending_request() -> None:
    for wrapper in connections.all(initialized_only=True):
        if isinstance(wrapper, DatabaseWrapper):
            wrapper._pending_request = ""


def _on_request_finished(**_: Any) -> None:
    _clear_pending_request()
    geraft.db.end_request()


request_started.connect(_on_request_started, dispatch_uid=__name__)
request_finished.connect(_on_request_finished, dispatch_uid=__name__)
