"""The tables of the SQLite store, and how those of earlier formats become today's.

format 1   the log without stamps; at first without base and snapshots, too
format 2   a stamp in each write; later the ballot says how long a silence it promises
format 3   the same tables, under a number that all earlier releases refuse with a sentence
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from zlib import crc32

from geraft.storage.sqlite_views import VIEWS
from geraft.storage.write_numbers import WriteNumber

FORMAT_VERSION: Final = 3
"""PRAGMA user_version."""
OLDEST_FORMAT: Final = 1
APPLICATION_ID: Final = 0x67726674
"""PRAGMA application_id of a geraft store: "grft"."""


def checksum_of(*values: object) -> int:
    return crc32("\0".join(map(str, values)).encode("utf-8", "surrogatepass"))


class Table(NamedTuple):
    """A table of the store. columns: the key first; none of the others may be NULL. first_row: what an empty store has
    there, and how the columns are filled that an earlier format does not have."""

    columns: dict[str, type[Any]]
    first_row: dict[str, Any] = {}  # noqa: RUF012  # never changed


def _tables(stamp: bytes) -> dict[str, Table]:
    """Entries stand last in their row, so that SQL over the other columns need not walk through them."""
    return {
        "meta": Table(
            {"id": int, "format_version": int, "cluster_id": str, "node_id": str, "store_id": str, "checksum": int},
            {
                "id": 1,
                "format_version": FORMAT_VERSION,
                "cluster_id": "",
                "node_id": "",
                "store_id": "",
                "checksum": checksum_of(FORMAT_VERSION, "", "", ""),
            },
        ),
        "ballot": Table(
            {"id": int, "term": int, "voted_for": str, "silent_seconds": float, "checksum": int},
            {"id": 1, "term": 0, "voted_for": "", "silent_seconds": 0.0, "checksum": checksum_of(0, "", 0.0)},
        ),
        "checkpoint": Table(
            {"id": int, "last_index": int, "stamp": bytes, "checksum": int},
            {"id": 1, "last_index": 0, "stamp": stamp, "checksum": checksum_of(0)},
        ),
        "log": Table(
            {
                "first_index": int,
                "last_index": int,
                "term": int,
                "kind": int,
                "checksum": int,
                "stamp": bytes,  # before the entries, or it would stand in another page than the row if they are long
                "entries": bytes,
            }
        ),
        "terms": Table({"first_index": int, "term": int, "checksum": int}),
        "configurations": Table({"entry_index": int, "checksum": int, "configuration": bytes}),
        "base": Table(
            {"id": int, "term": int, "entry_index": int, "snapshots": int, "checksum": int},
            {"id": 1, "term": 0, "entry_index": 0, "snapshots": 0, "checksum": checksum_of(0, 0, 0)},
        ),
        "snapshots": Table(
            {
                "snapshot_index": int,
                "term": int,
                "size_bytes": int,
                "bytes_checksum": int,
                "configuration_index": int,
                "configuration": bytes,
                "sessions": bytes,
                "checksum": int,
            }
        ),
    }


# Made with plain SQL: sqlite-utils takes a quarter of a second to import, for which each new store would wait.
TYPES: Final = {int: "INTEGER", float: "REAL", str: "TEXT", bytes: "BLOB"}


@contextmanager
def _at_once(connection: sqlite3.Connection) -> Iterator[None]:
    """All that is done within, or nothing."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
    except BaseException:
        connection.execute("ROLLBACK")
        raise
    connection.execute("COMMIT")


def create_tables(connection: sqlite3.Connection) -> None:
    """Make all tables of an empty store, and the views for people."""
    with _at_once(connection):
        for name, table in _tables(WriteNumber.first().stamp).items():
            _create(connection, name, table)
            _fill(connection, name, table)
        _finish(connection)


def _create(connection: sqlite3.Connection, name: str, table: Table) -> None:
    key, *others = (f'"{column}" {TYPES[kind]}' for column, kind in table.columns.items())
    columns = ",\n   ".join([f"{key} PRIMARY KEY", *(f"{column} NOT NULL" for column in others)])
    connection.execute(f'CREATE TABLE "{name}" (\n   {columns}\n)')


def _fill(connection: sqlite3.Connection, name: str, table: Table) -> None:
    if table.first_row:
        values = ", ".join(f":{column}" for column in table.columns)
        connection.execute(f"INSERT INTO {name} VALUES ({values})", table.first_row)


def _finish(connection: sqlite3.Connection) -> None:
    for name, select in VIEWS.items():
        connection.execute(f'CREATE VIEW "{name}" AS {select}')
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {FORMAT_VERSION}")


def migrate(connection: sqlite3.Connection) -> str:
    """Make today's store of one of an earlier format, in one transaction; it holds what it held.

    Gives what is wrong with it, and has changed nothing then; "" if all is well. Raises sqlite3.Error.
    """
    with _at_once(connection):
        if damaged := _damaged(connection):
            return f"a checksum in its table {damaged} is wrong"
        for view in VIEWS:
            connection.execute(f"DROP VIEW IF EXISTS {view}")
        stamp = WriteNumber.first().stamp
        for name, table in _tables(stamp).items():
            columns = _columns_of(connection, name)
            if columns == list(table.columns):
                continue
            if columns:
                connection.execute(f"ALTER TABLE {name} RENAME TO earlier_{name}")
            _create(connection, name, table)
            if columns:
                _copy(connection, name, table, columns, {"stamp": stamp, "silent_seconds": 0.0})
            else:
                _fill(connection, name, table)
        _seal(connection, "meta", "cluster_id, node_id, store_id", FORMAT_VERSION)
        connection.execute("UPDATE meta SET format_version = ?", (FORMAT_VERSION,))
        _seal(connection, "ballot", "term, voted_for, silent_seconds")
        _finish(connection)
    return ""


def _columns_of(connection: sqlite3.Connection, table: str) -> list[str]:
    return [name for _, name, *_ in connection.execute(f"PRAGMA table_info({table})")]


def _damaged(connection: sqlite3.Connection) -> str:
    """The small table whose checksum this would hide; "" for none. The others keep theirs."""
    silence = ", silent_seconds" if "silent_seconds" in _columns_of(connection, "ballot") else ""
    for table, columns in (
        ("meta", "format_version, cluster_id, node_id, store_id"),
        ("ballot", f"term, voted_for{silence}"),
    ):
        for *values, checksum in connection.execute(f"SELECT {columns}, checksum FROM {table}"):
            if checksum_of(*values) != checksum:
                return table
    return ""


def _copy(
    connection: sqlite3.Connection, name: str, table: Table, columns: list[str], missing: dict[str, object]
) -> None:
    """Fill the table with the rows of its earlier form, and drop that."""
    chosen = ", ".join(column if column in columns else f":{column}" for column in table.columns)
    connection.execute(f"INSERT INTO {name} ({', '.join(table.columns)}) SELECT {chosen} FROM earlier_{name}", missing)
    connection.execute(f"DROP TABLE earlier_{name}")


def _seal(connection: sqlite3.Connection, table: str, columns: str, *before: object) -> None:
    """Write the checksum of the one row anew. before: what it covers beside the columns."""
    (values,) = connection.execute(f"SELECT {columns} FROM {table}")
    connection.execute(f"UPDATE {table} SET checksum = ?", (checksum_of(*before, *values),))
