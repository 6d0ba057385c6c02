"""The tables and views of a SqliteStorage, and migrations from earlier formats.

format 1   writes have no sequence numbers; early stores also lack the tables `base` and `snapshots`
format 2   each write stores its sequence number (stamp); later stores also have the column ballot.silent_seconds
format 3   the same tables, in a cluster below feature level 2
format 4   the same tables; release 0.1.0, which would misapply the entries of higher levels, refuses the store
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from zlib import crc32

from geraft.storage.copy_tags import FIRST_ID, NEXT_ID
from geraft.storage.write_numbers import WriteNumber

FORMAT_VERSION: Final = 4
"""The format version that this release writes. A store keeps its version in PRAGMA user_version."""
SAME_TABLES_FORMAT: Final = 3
"""The oldest format with the present tables. Such a store is checked in full before its migration."""
OLDEST_FORMAT: Final = 1
APPLICATION_ID: Final = 0x67726674
"""PRAGMA application_id of a geraft store: "grft"."""
SELECT_STAMPS: Final = ("SELECT stamp FROM checkpoint", "SELECT stamp FROM log ORDER BY first_index DESC LIMIT 1")
"""Queries for the two places in which the stamp of the last write can be."""
UPDATE_STAMP: Final = f"UPDATE checkpoint SET id = {NEXT_ID}, stamp = :stamp"
"""SQL that stores the sequence number (stamp) of a write in the table `checkpoint`, with a new tag."""


def checksum_of(*values: object) -> int:
    return crc32("\0".join(map(str, values)).encode("utf-8", "surrogatepass"))


def last_writes(reader: sqlite3.Connection) -> Iterator[WriteNumber | None]:
    """Yield the numbers in the two places that the last write may have stamped; None for a damaged one."""
    return (WriteNumber.of(stamp) for select in SELECT_STAMPS for (stamp,) in reader.execute(select))


class Table(NamedTuple):
    """The definition of one table of the store.

    columns: the Python type of each column, by name. The first column is the primary key, and the others are NOT NULL.
    first_row: the row that the table has in a new store. A migration also uses its values for missing columns.
    """

    columns: dict[str, type[Any]]
    first_row: dict[str, Any] = {}  # noqa: RUF012  # never changed


def _tables(stamp: bytes) -> dict[str, Table]:
    """Return the tables of a store. The entries are the last column, so that queries on other columns need not read
    them."""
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
            {"id": FIRST_ID, "last_index": 0, "stamp": stamp, "checksum": checksum_of(0)},
        ),
        "log": Table(
            {
                "first_index": int,
                "last_index": int,
                "term": int,
                "kind": int,
                "checksum": int,
                # Before the entries: behind long ones it would be on another page than the row's beginning.
                "stamp": bytes,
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


# Created with plain SQL, because importing sqlite-utils would delay each new store by a quarter of a second.
TYPES: Final = {int: "INTEGER", float: "REAL", str: "TEXT", bytes: "BLOB"}


@contextmanager
def _transaction_on(connection: sqlite3.Connection) -> Iterator[None]:
    """Run the with block as one transaction."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
    except BaseException:
        connection.execute("ROLLBACK")
        raise
    connection.execute("COMMIT")


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the tables of an empty store, and the views."""
    with _transaction_on(connection):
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
    connection.execute("UPDATE meta SET format_version = ?", (FORMAT_VERSION,))
    _update_checksum(connection, "meta", "format_version, cluster_id, node_id, store_id")


def migrate(connection: sqlite3.Connection) -> str:
    """Migrate a store of an earlier format to FORMAT_VERSION in one transaction. Its contents stay the same.

    Returns "" on success. If the store is damaged, changes nothing and returns a description of the damage. Raises
    sqlite3.Error.
    """
    with _transaction_on(connection):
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
        _update_checksum(connection, "ballot", "term, voted_for, silent_seconds")
        _finish(connection)
        writes = [write for write in last_writes(connection) if write]
        if writes and None not in last_writes(connection):  # a damaged stamp stays, and is reported afterwards
            connection.execute(UPDATE_STAMP, {"stamp": max(writes).next.stamp})
    return ""


def _columns_of(connection: sqlite3.Connection, table: str) -> list[str]:
    return [name for _, name, *_ in connection.execute(f"PRAGMA table_info({table})")]


def _damaged(connection: sqlite3.Connection) -> str:
    """Verify the tables whose checksums a migration rewrites. Return the name of a damaged table; "" if there is
    none."""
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
    """Copy the rows from the table of the earlier format, and drop that table."""
    chosen = ", ".join(column if column in columns else f":{column}" for column in table.columns)
    connection.execute(f"INSERT INTO {name} ({', '.join(table.columns)}) SELECT {chosen} FROM earlier_{name}", missing)
    connection.execute(f"DROP TABLE earlier_{name}")


def _update_checksum(connection: sqlite3.Connection, table: str, columns: str) -> None:
    """Rewrite the checksum of a table's only row."""
    (values,) = connection.execute(f"SELECT {columns} FROM {table}")
    connection.execute(f"UPDATE {table} SET checksum = ?", (checksum_of(*values),))


# Views ----------------------------------------------------------------------------------------------------------------
#
# For people with a SQL tool: `batches` has one row per batch, `entries` one row per entry with its command. geraft does
# not read them. A batch is protobuf. The length of the fields before its commands follows from the other columns, and
# each command stands behind a tag and a length, so SQL can walk from one to the next.

KIND_NAME: Final = (
    "CASE kind WHEN 1 THEN 'noop' WHEN 2 THEN 'command' WHEN 3 THEN 'configuration'"
    " WHEN 4 THEN 'session' WHEN 5 THEN 'level' ELSE 'kind ' || kind END"
)

BATCHES: Final = f"""
SELECT first_index, last_index, last_index - first_index + 1 AS entry_count, term, {KIND_NAME} AS kind,
    length(entries) AS size_bytes
FROM log
ORDER BY first_index
"""


def _varint_bytes(number: str) -> str:
    """Return SQL for the number of bytes that the column `number` takes as a protobuf varint."""
    sizes = " ".join(f"WHEN {number} < {1 << 7 * size} THEN {size}" for size in range(1, 9))
    return f"(CASE {sizes} ELSE 9 END)"


def _byte(number: int) -> str:
    """Return SQL for byte `number`, counted from 1, of the hexadecimal digits in `length_hex`."""
    digits = [f"instr('0123456789ABCDEF', substr(length_hex, {2 * number - half}, 1)) - 1" for half in (1, 0)]
    return f"(({digits[0]}) * 16 + {digits[1]})"


def _length() -> tuple[str, str]:
    """Return two SQL expressions for the varint at the beginning of `length_hex`: its size in bytes, and its value.

    The varint may have up to four bytes.
    """
    first, second, third, fourth = (_byte(number) for number in range(1, 5))
    size = f"(CASE WHEN {first} < 128 THEN 1 WHEN {second} < 128 THEN 2 WHEN {third} < 128 THEN 3 ELSE 4 END)"
    two = f"{first} % 128 + {second} % 128 * 128"
    value = (
        f"(CASE {size} WHEN 1 THEN {first} WHEN 2 THEN {two} WHEN 3 THEN {two} + {third} % 128 * 16384"
        f" ELSE {two} + {third} % 128 * 16384 + {fourth} * 2097152 END)"
    )
    return size, value


# LIMIT -1 has no effect on the rows, but keeps SQLite from dropping the ORDER BY, which gives them the order of the
# log.
_SIZE, _VALUE = _length()
_HEAD = f"4 + {_varint_bytes('term')} + {_varint_bytes('first_index')}"  # three tags, the kind, and two numbers

ENTRIES: Final = f"""
WITH RECURSIVE walk (entry_index, first_index, last_index, tag_at, length_hex) AS (
    SELECT first_index, first_index, last_index, 1 + {_HEAD}, hex(substr(entries, 2 + {_HEAD}, 4))
    FROM log
    UNION ALL
    SELECT entry_index + 1, walk.first_index, walk.last_index, tag_at + 1 + {_SIZE} + {_VALUE},
        hex(substr(entries, tag_at + 2 + {_SIZE} + {_VALUE}, 4))
    FROM walk CROSS JOIN log ON log.first_index = walk.first_index
    WHERE entry_index < walk.last_index
    ORDER BY 1 LIMIT -1
)
SELECT entry_index, term, {KIND_NAME} AS kind, {_VALUE} AS size_bytes,
    substr(entries, tag_at + 1 + {_SIZE}, {_VALUE}) AS command
FROM walk CROSS JOIN log ON log.first_index = walk.first_index
"""

VIEWS: Final = {"batches": BATCHES, "entries": ENTRIES}
