"""Hashes of a database, by which nodes find out whether their states differ.

SQLite does not report which rows a statement changes, so no hash can be updated per write. Most checks therefore hash
the results of the statements and a sample of the rows; the sample moves from check to check, so that it eventually
covers all rows. The whole database is hashed only after a difference, while writes continue.

Nodes with different versions of SQLite are compared too. So the hashes cover the content of search indexes and R-trees,
and not their shadow tables, whose layout depends on the version.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable
from zlib import crc32

import msgpack

from geraft.replicated.state_hash import mix_checksum
from geraft.sql.schema_rules import ascii_lower, module_of, shadow_tables
from geraft.sql.statements import INTERNAL_PREFIX, quoted

SAMPLE_ROWS = 200
VIRTUAL_COLUMN = 2
"""Value of "hidden" in PRAGMA table_xinfo for a generated column that is not stored."""
GOLDEN_RATIO = 2654435769
"""2**32 divided by the golden ratio. Its multiples modulo 2**32 are evenly distributed (Fibonacci hashing)."""
SCHEMA = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE tbl_name <> ? AND tbl_name NOT LIKE 'sqlite_stat_'"
_TERMS = {
    "fts3": "fts4aux(main, {})",
    "fts4": "fts4aux(main, {})",
    "fts5": "fts5vocab(main, {}, 'row')",
}
"""For each full-text search module, the virtual table that lists the terms of an index with their frequencies."""


def hash_database(database: sqlite3.Connection) -> bytes:
    """Hash the schema and all rows, independent of their order. Changes the text_factory of the connection."""
    total, tables, virtual_tables = _read_schema(database)
    database.text_factory = bytes
    for table in tables:
        total = (total + _sum_of_hashes(database.execute(_select_stored(database, table)))) * GOLDEN_RATIO % 2**64
    for table, module in virtual_tables:
        total = (total + _hash_virtual_table(database, table, module)) * GOLDEN_RATIO % 2**64
    return total.to_bytes(8, "big")


def _hash_virtual_table(database: sqlite3.Connection, table: str, module: str) -> int:
    """Hash the terms of a search index or the rows of an R-tree; 0 if the table is damaged or its module is missing."""
    try:
        if module in _TERMS:
            terms = f"temp.{quoted(f'terms of {table}')}"
            database.execute(f"CREATE VIRTUAL TABLE {terms} USING {_TERMS[module].format(table)}")
            table = terms
        return _sum_of_hashes(database.execute(f"SELECT * FROM {table}"))
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode not in (sqlite3.SQLITE_CORRUPT_VTAB, sqlite3.SQLITE_ERROR):
            raise
        return 0


def hash_sample(database: sqlite3.Connection, entry_index: int) -> int:
    """Hash the schema and a sample of the rows. The sample is derived from `entry_index`, so it is the same on every
    node."""
    total, tables, _ = _read_schema(database)
    given, database.text_factory = database.text_factory, bytes
    try:
        if tables:
            table, place = divmod(entry_index * GOLDEN_RATIO % 2**32 * len(tables), 2**32)
            total += _sum_of_hashes(_sample(database, tables[table], place))
    finally:
        database.text_factory = given
    return total


def _sample(database: sqlite3.Connection, table: str, place: int) -> Iterable[tuple[object, ...]]:
    """Read SAMPLE_ROWS consecutive rows of the table.

    place: the relative position at which the sample begins, from 0 for the first row to 2**32 for the last.
    """
    select = _select_stored(database, table)
    ends = f"SELECT (SELECT min(rowid) FROM {table}), (SELECT max(rowid) FROM {table})"
    with contextlib.suppress(sqlite3.OperationalError, TypeError):  # no row id, or another column has its name
        first, last = database.execute(ends).fetchone()
        start = max(
            first, first - SAMPLE_ROWS + (last - first + SAMPLE_ROWS) * place // 2**32
        )  # an empty result is rare
        return database.execute(f"{select} WHERE rowid >= ? ORDER BY rowid LIMIT {SAMPLE_ROWS}", (start,))
    return database.execute(f"{select} LIMIT {SAMPLE_ROWS}")


def _select_stored(database: sqlite3.Connection, table: str) -> str:
    """Return a query for the rows of a table.

    The query omits virtual generated columns, because computing them may fail. The connection's text_factory must be
    bytes.
    """
    columns = database.execute(f"PRAGMA main.table_xinfo({table})")
    names = [quoted(name.decode()) for _, name, *_, hidden in columns if hidden != VIRTUAL_COLUMN]
    return f"SELECT {', '.join(names)} FROM {table}"


def _read_schema(database: sqlite3.Connection) -> tuple[int, list[str], list[tuple[str, str]]]:
    """Read the schema, and return three values:

    - the hash of the schema
    - the quoted names of the tables whose rows are to be hashed
    - the name and the module of each virtual table
    """
    shadows = shadow_tables(database)
    schema = database.execute(f"{SCHEMA} ORDER BY name", (INTERNAL_PREFIX,)).fetchall()
    tables, virtual_tables = [], []
    for kind, name, _, sql in schema:
        if kind == "table" and sql.upper().startswith("CREATE VIRTUAL"):
            virtual_tables.append((quoted(name), module_of(sql)))
        elif kind == "table" and (ascii_lower(name) not in shadows or name.endswith(("_content", "_docsize"))):
            tables.append(quoted(name))
    return _sum_of_hashes(row for row in schema if ascii_lower(row[2]) not in shadows), tables, virtual_tables


def _sum_of_hashes(rows: Iterable[tuple[object, ...]]) -> int:
    return sum(mix_checksum(crc32(msgpack.packb(row))) for row in rows)
