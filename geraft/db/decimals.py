"""Finds and rewrites decimal numbers that an older SQLite has stored as another float than APSW's SQLite does.

Django passes a Decimal as text, and SQLite converts that text to a float. APSW's SQLite chooses the nearest float.
SQLite 3.40 and 3.46 round twice on x86, and choose the other neighbour for about one of 4,000 numbers with five or more
decimal places. After an import, a query for such a number does not find its row, and a unique constraint accepts the
number again.
"""

from __future__ import annotations

import math
import warnings
from fractions import Fraction

import apsw

from geraft.names import printable

ERROR_ULPS_MAX = 0.5 + 1 / 256
"""Largest distance between a text and the float that an older SQLite stores for it, in units in the last place.

Rounding twice goes wrong only for a text that lies almost halfway between two floats; the largest measured distance is
0.5015. The results of arithmetic, such as price * 1.1, are usually further from any short text, and stay unchanged.
"""
DECIMAL_COLUMNS = """SELECT tables.name, columns.name
    FROM sqlite_schema AS tables, pragma_table_info(tables.name) AS columns
    WHERE tables.rootpage > 0 AND (columns.type LIKE '%decimal%' OR columns.type LIKE '%numeric%')"""
"""The query for the decimal columns. Views and virtual tables have no root page, and table_info returns nothing for an
index and omits generated columns."""


def check_decimals(file: apsw.Connection, *, rewrite: bool) -> None:
    """Warn the caller of import_file of misrounded decimals in a scratch database, or rewrite them.

    A rewrite runs no triggers. Equal values stay equal, so foreign keys between decimal columns hold. It raises
    apsw.ConstraintError if two rows would get the same unique key. The file must be discarded after an error.
    """
    file.create_scalar_function("geraft_corrected", _corrected, 1)  # type: ignore[arg-type]  # gets only floats
    file.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    found = []
    try:
        for names in file.execute(DECIMAL_COLUMNS).fetchall():
            table, column = ('"' + str(name).replace('"', '""') + '"' for name in names)
            condition = f"CASE typeof({column}) WHEN 'real' THEN geraft_corrected({column}) IS NOT NULL END"
            if rewrite:  # OR ABORT overrides an ON CONFLICT REPLACE of the schema, which would delete the other row
                file.execute(f"UPDATE OR ABORT {table} SET {column} = geraft_corrected({column}) WHERE {condition}")
            elif count := file.execute(f"SELECT count(*) FROM {table} WHERE {condition}").get:
                found.append(printable(f"{count} in {table}.{column}"))
    except (apsw.SQLError, UnicodeDecodeError) as error:  # for a collation of the file's program, or a name in Latin-1
        if rewrite:
            raise
        warnings.warn(printable(f"some decimal columns could not be checked for rounding: {error}"), stacklevel=3)
    if found:
        warnings.warn(
            f"the file's SQLite has rounded some decimals differently than geraft's: {', '.join(found)}. Queries do"
            " not find these values, so get_or_create adds their rows again. Before anything writes to the database,"
            " repeat the import with --replace --rewrite-decimals (replace=True, rewrite_decimals=True)",
            stacklevel=3,
        )


def _corrected(value: float) -> float | None:
    """Return the nearest float of the text of at most 15 digits that was misrounded to this value, or None if there is
    no such text."""
    text = f"{value:.15g}"
    is_misrounded = float(text) != value and abs(Fraction(text) - Fraction(value)) < ERROR_ULPS_MAX * math.ulp(value)
    return float(text) if is_misrounded else None
