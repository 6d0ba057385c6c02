"""The dialects of SQLAlchemy for the URLs sqlite+geraft:// and geraft:// (docs/sites/sqlalchemy.md).

Their name stays "sqlite", so that SQLite's options of tables, `@compiles` rules and Alembic's batch operations apply.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, get_args
from urllib.parse import unquote
from weakref import WeakKeyDictionary

import sqlalchemy
from sqlalchemy import util
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.engine.url import URL, make_url
from sqlalchemy.exc import ArgumentError, InvalidRequestError
from sqlalchemy.pool import Pool, QueuePool

import geraft.db
from geraft.common.urls import without_secrets
from geraft.db.adapter.statements import parse_statement
from geraft.db.link import ReadConsistency
from geraft.db.repeated_reads import RepeatingConnection
from geraft.db.table_races import run_schema_change
from geraft.db.url_nodes import UrlNode
from geraft.errors import ConfigError, NodeStopped
from geraft.sites import consistency_of_databases

_VERSION = tuple(map(int, re.findall(r"\d+", sqlalchemy.__version__)[:3]))
if _VERSION < (1, 4, 45):  # the release that `make test-lowest` installs
    raise ConfigError(f"geraft needs SQLAlchemy 1.4.45 or later, but {sqlalchemy.__version__} is installed: upgrade it")

from sqlalchemy.engine.characteristics import ConnectionCharacteristic  # noqa: E402  # SQLAlchemy 1.3 lacks it

TAKE_LEASE = "PRAGMA main.incremental_vacuum(1)"
"""A statement that acquires the write lease: SQLite counts it as a write, although it changes no data."""
_NEEDS_NO_TRANSACTION = re.compile(r"\s*(?:VACUUM\b|PRAGMA\s+(?:\w+\.)?foreign_keys\s*[=(]\s*['\"]?(\w+))", re.I)


def _seconds(text: str) -> float:
    if not 0 <= float(text) < 1e9:
        raise ValueError("it must be a number of seconds")
    return float(text)


def _one_of(*choices: str) -> Callable[[Any], str]:
    def read(text: Any) -> str:
        if str(text).lower() not in choices:
            raise ValueError(f"it must be {' or '.join(choices)}")
        return str(text).lower()

    return read


PARAMETERS: dict[str, Callable[[str], Any]] = {
    "database": str,
    "timeout": _seconds,
    "idle_seconds": _seconds,
    "consistency": _one_of(*get_args(ReadConsistency)),
    "transaction_mode": _one_of("deferred", "immediate"),
    **dict.fromkeys(("check_same_thread", "overlap"), lambda text: _one_of("true", "false")(text) == "true"),
    "role": _one_of("own", "attach", "spawn"),
    **dict.fromkeys(("app", "id", "members", "tls"), str),
}
"""Functions that convert each parameter of a URL. They raise ValueError.

- database: The name of the database in the cluster. Default: `default`.
- timeout: How many seconds a statement waits for the write lease before it fails with "database is locked". Default:
  30.
- idle_seconds: A transaction that runs no statement for this long is rolled back. Default: 60.
- consistency: The consistency of reads: `linearizable`, `lease`, `request` or `stale`. Default: the site's setting, or
  `linearizable`.
- transaction_mode: With `immediate`, a transaction takes the write lease when it begins, instead of at its first write.
  Default: `deferred`.
- overlap: With `true`, a transaction may begin before the previous commit is on disk (docs/concepts/transactions.md).
  Default: `false`.
- check_same_thread: With `true`, only the thread that opened a connection may use it, as with `sqlite://`. Default:
  `false`.
- app: The node's class, such as `geraft.structures:Structures`. With it, the program may run the node itself
  (docs/sites/sqlalchemy.md).
- role: Which process runs the node: `spawn`, `own` or `attach`. Default: GERAFT_ROLE.
- members: The member list, in the form `n1=host:port,n2=host:port`. Default: GERAFT_MEMBERS.
- id: The name of the node in the cluster. Default: GERAFT_ID, or detected.
- tls: The directory that holds the node's certificate. Use it instead of GERAFT_SECRET. Default: GERAFT_TLS_DIR.
"""


def _read_parameter(name: str, value: Any) -> Any:
    if name not in PARAMETERS:
        raise ArgumentError(f"a geraft:// URL has no parameter {name!r}; it has {', '.join(PARAMETERS)}")
    if isinstance(value, tuple):
        raise ArgumentError(f"the URL has the parameter {name} more than once")
    try:
        return PARAMETERS[name](value)
    except ValueError as error:
        raise ArgumentError(f"{name}={value} is not valid: {error}") from None


def _directory_of(url: URL) -> str:
    """Return the absolute path in the URL; "" if it has none. SQLAlchemy has removed the first slash of the path."""
    if url.username or url.password or url.port or url.host not in (None, "localhost"):
        raise ArgumentError(
            f"{without_secrets(unquote(str(url)))} must name the directory of this machine's node with three slashes,"
            f" as in {url.drivername}:///srv/n1"
        )
    path = url.database or ""
    if make_url("geraft:///%20").database != " ":  # SQLAlchemy decodes the path only from 2.1 on
        path = unquote(path)
    return os.path.normpath(f"/{path.lstrip('/')}") if path else ""


class LocalPool(QueuePool):
    """A QueuePool with higher limits. Connections are local and therefore cheap, and writers that wait for the write
    lease must not use up the pool and block readers."""

    def __init__(self, creator: Any, pool_size: int = 10, max_overflow: int = 90, **options: Any) -> None:
        super().__init__(creator, pool_size, max_overflow, **options)


class _Connection(RepeatingConnection, sqlite3.Connection):  # type: ignore[misc]
    """A connection that passes the test with which listeners recognise SQLite, for example to turn foreign keys on.

    It uses no code of sqlite3.Connection.
    """


class _Compiler(SQLiteCompiler):
    locks_rows = False
    """Whether the statement has with_for_update(), for which SQLite has no clause."""

    def for_update_clause(self, select: Any, **options: Any) -> str:
        self.locks_rows = True
        return ""


class _TransactionMode(ConnectionCharacteristic):
    """The execution option transaction_mode, which lasts until the connection returns to the pool."""

    transactional = True

    def set_characteristic(self, dialect: Any, dbapi_conn: Any, value: Any) -> None:
        dialect._mode_of[dbapi_conn] = _read_parameter("transaction_mode", value)

    def reset_characteristic(self, dialect: Any, dbapi_conn: Any) -> None:
        dialect._mode_of.pop(dbapi_conn, None)

    def get_characteristic(self, dialect: Any, dbapi_conn: Any) -> Any:
        return dialect._mode_of.get(dbapi_conn, dialect._mode)


class Dialect(SQLiteDialect_pysqlite):
    """SQLAlchemy's SQLite dialect over geraft.db, with transactions that include reads, savepoints and DDL.

    In connect_args, `store` may be the store or a function that returns it. Connections that are made by `creator=`
    work, but do not repeat outdated reads (see repeated_reads.py). The pool keeps 10 connections and opens up to 100.

    VACUUM and PRAGMA foreign_keys work as the first statement of a transaction. Later in a transaction the dialect
    rejects PRAGMA foreign_keys, because SQLite would silently ignore it.
    """

    driver = "geraft"
    supports_statement_cache = True
    statement_compiler = _Compiler
    connection_characteristics = util.immutabledict(
        {**SQLiteDialect_pysqlite.connection_characteristics, "transaction_mode": _TransactionMode()}
    )

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._node = UrlNode()
        self._mode = ""
        self._mode_of: WeakKeyDictionary[Any, str] = WeakKeyDictionary()

    @classmethod
    def import_dbapi(cls) -> Any:
        return geraft.db

    if _VERSION < (2,):  # SQLAlchemy 1.4 calls the method by this name, about which later versions warn
        dbapi: Any = import_dbapi

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> NoReturn:
        """Refuse create_async_engine(), with the class of error that SQLAlchemy raises for any blocking driver."""
        raise InvalidRequestError(
            f"geraft's calls block, so {url.drivername}:// has no async engine. Use create_engine() and an ordinary"
            " Session, and run each unit of work in a thread, as in `await asyncio.to_thread(function)`"
        )

    @classmethod
    def get_pool_class(cls, url: URL) -> type[Pool]:
        return LocalPool

    @classmethod
    def engine_created(cls, engine: Any) -> None:
        engine._run_ddl_visitor = partial(run_schema_change, engine)  # SQLAlchemy has no hook around create_all()

    # Connections

    def create_connect_args(self, url: URL) -> tuple[list[Any], dict[str, Any]]:
        options = {name: _read_parameter(name, value) for name, value in url.query.items()}
        self._mode = options.pop("transaction_mode", "")
        self._node = UrlNode(_directory_of(url), *(options.pop(name, "") for name in UrlNode._fields[1:]))
        return [], {"name": options.pop("database", "default"), "check_same_thread": False, **options}

    def connect(self, *arguments: Any, **options: Any) -> Any:
        """Connect to the `store` among the connect_args, or else to the node of the URL."""
        store = options.pop("store", None)
        if store is None:
            store, consistency = self._node.get()
            options.setdefault("consistency", consistency_of_databases(consistency))
        elif callable(store):
            store = store()
        return _Connection(store, **options)

    def stop_node(self) -> None:
        """Stop using the node directory of the URL in this process, unless a Flask site has opened that directory.

        Another process then takes the node over, as it does when this process ends.
        """
        self._node.stop()

    def is_disconnect(self, e: Any, connection: Any, cursor: Any) -> bool:
        """Return whether the error has made the connection unusable.

        A connection stays usable after a leader election, and after another process has taken the node over. It becomes
        unusable when its node object is stopped.
        """
        return super().is_disconnect(e, connection, cursor) or isinstance(e.__cause__, NodeStopped)

    # Transactions

    def do_begin(self, dbapi_connection: Any) -> None:
        """Begin the transaction at once. The driver would begin it only at the first INSERT, UPDATE or DELETE, which
        can lose updates.
        """
        connection = dbapi_connection.dbapi_connection
        if connection.isolation_level is not None and not connection.in_transaction:
            self._begin(connection)

    def _begin(self, connection: Any) -> None:
        connection.execute(f"BEGIN {self._mode_of.get(connection) or self._mode or connection.isolation_level}")

    def do_commit(self, dbapi_connection: Any) -> None:
        try:
            dbapi_connection.commit()
        except BaseException:
            # SQLAlchemy takes the transaction as ended. SQLite keeps it open, and with it the write lease.
            # The rollback raises if a deferred constraint has failed because of a lost commit (rule 29).
            with suppress(sqlite3.ProgrammingError):  # the connection is closed
                dbapi_connection.rollback()
            raise

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        connection = cursor.connection
        if _locks_rows(context) and connection.in_transaction:
            connection.execute(TAKE_LEASE).close()
        elif _locks_rows(context) and connection.isolation_level is not None:
            # No transaction is open before the first write of sqlite+geraft://, or before begin() in SQLAlchemy 1.4.
            connection.execute("BEGIN IMMEDIATE")
        found = _NEEDS_NO_TRANSACTION.match(statement)
        if found and getattr(connection, "is_transaction_empty", False):
            connection.rollback()
            try:
                cursor.execute(statement, parameters)
            finally:
                self._begin(connection)
            return
        turns_keys_off = found and (found[1] or "").lower() in ("0", "off", "no", "false")
        if turns_keys_off and connection.in_transaction and connection.execute("PRAGMA foreign_keys").fetchall()[0][0]:
            # The rebuild of a table that usually follows would delete the rows that refer to it.
            raise sqlite3.OperationalError(
                "SQLite ignores PRAGMA foreign_keys within a transaction: run it before all other statements, or in a"
                " migration within op.get_context().autocommit_block()"
            )
        cursor.execute(statement, parameters)

    def do_execute_no_params(self, cursor: Any, statement: str, context: Any = None) -> None:
        self.do_execute(cursor, statement, (), context)


class SqliteDialect(Dialect):
    """The dialect for sqlite+geraft://, whose transactions begin where those of sqlite:// do: at the first write.

    Reads before it hold nothing, and each of them sees the newest commit. SAVEPOINT and with_for_update() count as
    writes, because a transaction that has read an older version could not write any more.
    """

    supports_statement_cache = True

    def do_begin(self, dbapi_connection: Any) -> None:
        if self._mode_of.get(dbapi_connection.dbapi_connection) or self._mode:
            super().do_begin(dbapi_connection)

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        connection = cursor.connection
        is_outside = connection.isolation_level is not None and not connection.in_transaction
        super().do_execute(cursor, statement, parameters, context)
        if is_outside and parse_statement(statement).keyword == "SAVEPOINT":
            connection.execute(TAKE_LEASE).close()


def _locks_rows(context: Any) -> bool:
    return getattr(getattr(context, "compiled", None), "locks_rows", False)
