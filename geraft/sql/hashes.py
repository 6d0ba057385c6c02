"""Hashes of a database, by which the nodes find out whether theirs differ.

No hook tells which rows a statement changes, so none is kept of them. In its place stand what the statements answered,
and some rows of another place each time: with the checks all of them have their turn. The whole is read only where that
has shown a difference, beside the writes.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable
from zlib import crc32

import msgpack

from geraft.replicated.state_hash import spread
from geraft.sql.statements import OWN_PREFIX

ROWS = 200
"""So many are read for a check that is none of the whole."""
GOLDEN = 2654435769
"""Multiplied with it, indexes are spread evenly over 32 bits."""
SCHEMA = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE tbl_name <> ? AND tbl_name NOT LIKE 'sqlite_stat_'"


def hash_of_all(database: sqlite3.Connection) -> bytes:
    """Read the schema and all rows, in whatever order they come. The connection is used for nothing else."""
    database.text_factory = bytes
    schema = database.execute(SCHEMA, (OWN_PREFIX,)).fetchall()
    counted = _sum_of(schema)
    for table in _tables(schema):
        counted = (counted + _sum_of(database.execute(f"SELECT * FROM {table}"))) * GOLDEN % 2**64
    return counted.to_bytes(8, "big")


def hash_of_some(database: sqlite3.Connection, entry_index: int) -> int:
    """Read the schema and a few rows: the same ones on every node, as the entry says which."""
    given, database.text_factory = database.text_factory, bytes
    try:
        schema = database.execute(SCHEMA, (OWN_PREFIX,)).fetchall()
        tables = _tables(schema)
        counted = _sum_of(schema)
        if tables:
            table, place = divmod(entry_index * GOLDEN % 2**32 * len(tables), 2**32)
            counted += _sum_of(_some_rows(database, tables[table], place))
    finally:
        database.text_factory = given
    return counted


def _some_rows(database: sqlite3.Connection, table: str, place: int) -> Iterable[tuple[object, ...]]:
    """Rows that follow one another. place: where they begin, from the first row to the last, which is 2^32."""
    ends = f"SELECT (SELECT min(rowid) FROM {table}), (SELECT max(rowid) FROM {table})"
    with contextlib.suppress(sqlite3.OperationalError, TypeError):  # a table without, or with a column of that name
        first, last = database.execute(ends).fetchone()
        start = first + (last - first) * place // 2**32
        return database.execute(f"SELECT * FROM {table} WHERE rowid >= ? ORDER BY rowid LIMIT {ROWS}", (start,))
    return database.execute(f"SELECT * FROM {table} LIMIT {ROWS}")


def _tables(schema: Iterable[tuple[bytes | None, ...]]) -> list[str]:
    """Quoted. Those of search indexes and the like have their rows in others, which are among them."""
    names = sorted(
        name
        for kind, name, _, sql in schema
        if kind == b"table" and name is not None and not (sql or b"").upper().startswith(b"CREATE VIRTUAL")
    )
    return ['"' + name.decode(errors="replace").replace('"', '""') + '"' for name in names]


def _sum_of(rows: Iterable[tuple[object, ...]]) -> int:
    return sum(spread(crc32(msgpack.packb(row))) for row in rows)
