"""Saves and restores the SQLite counters last_insert_rowid() and changes(), so that statements read the same values on
every node.

A node's internal statements change these counters, and those statements differ between nodes, so the counters have to
be reset. SQLite has no call that sets changes(), so both counters are set by writes to a temporary table.
"""

from __future__ import annotations

import sqlite3

from geraft.sql.statements import INTERNAL_PREFIX

SCRATCH_TABLE = f"{INTERNAL_PREFIX}_nothing"
"""Name of the temporary table that is written to set the counters. Its only column is the rowid."""

RESET_LAST_ID = f"INSERT OR REPLACE INTO temp.{SCRATCH_TABLE} VALUES (0)"
"""Sets last_insert_rowid() to 0, as on a new connection, so that it does not depend on earlier entries."""

RESET_CHANGES = f"DELETE FROM temp.{SCRATCH_TABLE} WHERE id IS NULL"
"""Sets changes() to 0, so that it does not depend on statements of the node itself."""

_CLEAR = f"DELETE FROM temp.{SCRATCH_TABLE}"


def may_read(sql: str) -> bool:
    """Return whether the statement or schema definition may call last_insert_rowid() or changes()."""
    lowered = sql.lower()
    return "changes" in lowered or "last_insert_rowid" in lowered


def read(cursor: sqlite3.Cursor) -> tuple[int, int]:
    """Return last_insert_rowid() and changes()."""
    last_id, changes = cursor.execute("SELECT last_insert_rowid(), changes()").fetchone()
    return last_id, changes


def restore(cursor: sqlite3.Cursor, last_id: int, changes: int) -> None:
    """Set last_insert_rowid() and changes() to values that read() has returned.

    Setting changes() takes time proportional to the value.
    """
    if read(cursor) == (last_id, changes):
        return
    # For an INSERT of many rows SQLite may open a savepoint, at which it flushes the search indexes.
    cursor.execute(_CLEAR)
    ids = ((last_id ^ number,) for number in reversed(range(max(changes, 1))))  # distinct, and last_id is the last
    cursor.executemany(f"INSERT INTO temp.{SCRATCH_TABLE} VALUES (?)", ids)
    cursor.execute(_CLEAR if changes else RESET_CHANGES)
