"""Rewrites decimal numbers that an older SQLite has stored as another float than APSW's SQLite does.

Django passes a Decimal as text, and SQLite converts that text to a float. APSW's SQLite chooses the nearest float.
SQLite 3.40 and 3.46 round twice on x86, and choose the other neighbour for about one of 4,000 numbers with five or more
decimal places. Without a correction, a query for such a number would not find its row after an import, and a unique
constraint would accept the number again.
"""

from __future__ import annotations

import math
import sqlite3
from fractions import Fraction

import apsw

from geraft.names import printable

ERROR_ULPS_MAX = 0.5 + 1 / 256
"""Largest distance between a text and the float that an older SQLite stores for it, in units in the last place.

Rounding twice goes wrong only for a text that lies almost halfway between two floats; the largest measured distance is
0.5015. The results of arithmetic, such as price * 1.1, are usually further from any short text, and stay unchanged.
"""
DECIMAL_COLUMNS = """SELECT tables.name, columns.name,
        columns.type = 'decimal' AND NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(tables.name) WHERE hidden = 3)
    FROM sqlite_schema AS tables, pragma_table_info(tables.name) AS columns
    WHERE tables.rootpage > 0 AND (columns.type LIKE '%decimal%' OR columns.type LIKE '%numeric%')"""
"""The query for the decimal columns. Views and virtual tables have no root page, and table_info returns nothing for an
index and omits generated columns.

The last value is true if a rewrite is certainly right. Django spells the type in this way. Other programs, such as
SQLAlchemy, may pass floats, which only look misrounded. A rewrite also computes the table's stored generated columns
again, with SQLite's own functions.
"""


def rewrite_misrounded(file: apsw.Connection, *, is_requested: bool) -> None:
    """Rewrite the misrounded decimals in a scratch database.

    is_requested: whether the user has asked for it. If not, a column that may not need it raises DatabaseError.

    It runs no triggers. Equal values stay equal, so foreign keys between decimal columns hold. Raises
    apsw.ConstraintError if two rows would get the same unique key. The file must be discarded after an error.
    """
    file.create_scalar_function("geraft_corrected", _corrected, 1)  # type: ignore[arg-type]  # gets only floats
    file.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    for *names, is_certain in file.execute(DECIMAL_COLUMNS).fetchall():
        table, column = ('"' + str(name).replace('"', '""') + '"' for name in names)
        condition = f"CASE typeof({column}) WHEN 'real' THEN geraft_corrected({column}) IS NOT NULL END"
        # Even an UPDATE of no rows needs the program's own functions, if the schema uses them for this column.
        if file.execute(f"SELECT 1 FROM {table} WHERE {condition} LIMIT 1").fetchall():
            if not (is_certain or is_requested):
                raise sqlite3.DatabaseError(
                    f"nothing was imported, because {printable(f'{table}.{column}')} has numbers that an older SQLite"
                    " may have rounded differently. If your program passes decimals as text, as Django does, add"
                    " --rewrite-decimals (rewrite_decimals=True). If it passes floats, as SQLAlchemy does, add"
                    " --keep-decimals (rewrite_decimals=False)"
                )
            # OR ABORT overrides an ON CONFLICT REPLACE of the schema, which would delete the other row.
            file.execute(f"UPDATE OR ABORT {table} SET {column} = geraft_corrected({column}) WHERE {condition}")


def _corrected(value: float) -> float | None:
    """Return the nearest float of the text of at most 15 digits that was misrounded to this value, or None if there is
    no such text."""
    text = f"{value:.15g}"
    is_misrounded = float(text) != value and abs(Fraction(text) - Fraction(value)) < ERROR_ULPS_MAX * math.ulp(value)
    return float(text) if is_misrounded else None
