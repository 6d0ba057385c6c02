"""Hashes of a database, by which nodes find out whether their states differ.

SQLite does not report which rows a statement changes, so no hash can be updated per write. Most checks therefore hash
the results of the statements and a sample of the rows; the sample moves from check to check, so that it covers all rows
in time. Only after a difference, the whole database is hashed, beside the writes.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable
from zlib import crc32

import msgpack

from geraft.replicated.state_hash import mix_checksum
from geraft.sql.statements import INTERNAL_PREFIX

SAMPLE_ROWS = 200
GOLDEN_RATIO = 2654435769
"""2**32 divided by the golden ratio. Its multiples modulo 2**32 are evenly distributed (Fibonacci hashing)."""
SCHEMA = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE tbl_name <> ? AND tbl_name NOT LIKE 'sqlite_stat_'"


def hash_database(database: sqlite3.Connection) -> bytes:
    """Hash the schema and all rows, independent of their order. Changes the text_factory of the connection."""
    database.text_factory = bytes
    schema = database.execute(SCHEMA, (INTERNAL_PREFIX,)).fetchall()
    total = _sum_of_hashes(schema)
    for table in _quoted_tables(schema):
        total = (total + _sum_of_hashes(database.execute(f"SELECT * FROM {table}"))) * GOLDEN_RATIO % 2**64
    return total.to_bytes(8, "big")


def hash_sample(database: sqlite3.Connection, entry_index: int) -> int:
    """Hash the schema and a few rows. The index of the log entry selects the same rows on every node."""
    given, database.text_factory = database.text_factory, bytes
    try:
        schema = database.execute(SCHEMA, (INTERNAL_PREFIX,)).fetchall()
        tables = _quoted_tables(schema)
        total = _sum_of_hashes(schema)
        if tables:
            table, place = divmod(entry_index * GOLDEN_RATIO % 2**32 * len(tables), 2**32)
            total += _sum_of_hashes(_sample(database, tables[table], place))
    finally:
        database.text_factory = given
    return total


def _sample(database: sqlite3.Connection, table: str, place: int) -> Iterable[tuple[object, ...]]:
    """Read SAMPLE_ROWS successive rows. place: where they begin, from 0 for the first row to 2**32 for the last."""
    ends = f"SELECT (SELECT min(rowid) FROM {table}), (SELECT max(rowid) FROM {table})"
    with contextlib.suppress(sqlite3.OperationalError, TypeError):  # no row id, or another column has its name
        first, last = database.execute(ends).fetchone()
        start = first + (last - first) * place // 2**32
        return database.execute(f"SELECT * FROM {table} WHERE rowid >= ? ORDER BY rowid LIMIT {SAMPLE_ROWS}", (start,))
    return database.execute(f"SELECT * FROM {table} LIMIT {SAMPLE_ROWS}")


def _quoted_tables(schema: Iterable[tuple[bytes | None, ...]]) -> list[str]:
    """Quoted names of all tables but virtual ones, whose rows are in shadow tables that are listed too."""
    names = sorted(
        name
        for kind, name, _, sql in schema
        if kind == b"table" and name is not None and not (sql or b"").upper().startswith(b"CREATE VIRTUAL")
    )
    return ['"' + name.decode(errors="replace").replace('"', '""') + '"' for name in names]


def _sum_of_hashes(rows: Iterable[tuple[object, ...]]) -> int:
    return sum(mix_checksum(crc32(msgpack.packb(row))) for row in rows)
