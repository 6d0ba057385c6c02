"""Hides the node's internal table, in which it keeps its records, from the statements of users.

SQLite has no access rights for single rows of its schema. Statements therefore read temporary views that leave the
internal table out: rewrite_schema_names replaces the names of SQLite's schema tables by those of the views. The
authorizers (authorizers.py) deny every other way to the table.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress
from functools import lru_cache

from geraft.sql.statements import BLANK, CACHE_MAX, INTERNAL_PREFIX, pragma_of

SCHEMA_VIEW, TABLES_VIEW, PAGES_VIEW = (f"{INTERNAL_PREFIX}_{name}" for name in ("schema", "tables", "pages"))
VIEWS = frozenset({SCHEMA_VIEW, TABLES_VIEW, PAGES_VIEW})
_VIEW_OF = {
    "sqlite_master": SCHEMA_VIEW,
    "sqlite_schema": SCHEMA_VIEW,
    "pragma_table_list": TABLES_VIEW,
    "dbstat": PAGES_VIEW,
}
SCHEMA_TABLES = frozenset({"sqlite_master", "sqlite_schema"})
LISTS_OF_TABLES = frozenset(_VIEW_OF) | {"sqlite_temp_master", "sqlite_temp_schema"}
"""Tables of SQLite that would list the internal table."""
_DEFINITIONS = {
    SCHEMA_VIEW: f"SELECT * FROM main.sqlite_master WHERE tbl_name <> '{INTERNAL_PREFIX}'",
    TABLES_VIEW: (
        f"SELECT * FROM main.pragma_table_list WHERE substr(name, 1, {len(INTERNAL_PREFIX)}) <> '{INTERNAL_PREFIX}'"
    ),
    PAGES_VIEW: f"SELECT *, schema, aggregate FROM main.dbstat WHERE instr(name, '{INTERNAL_PREFIX}') = 0",
}

_NAME = "|".join(_VIEW_OF)
_SCHEMA_NAMES = re.compile(
    rf"""
    (?: (?:\bmain|"main"|`main`|\[main\]) \s*+\.\s*+ )?+
    (?: "(?P<quoted>{_NAME})" | `(?P<ticked>{_NAME})` | \[(?P<bracketed>{_NAME})\] | \b(?P<plain>{_NAME})\b )
    (?! \s*+\( )
    | '(?:[^']++|'')*+' | "(?:[^"]++|"")*+" | `(?:[^`]++|``)*+` | \[[^\]]*+\] | --[^\n]*+ | /\*.*?(?:\*/|$)
    """,
    re.I | re.S | re.X,
)
"""Names of lists of tables, unless called with arguments. Also matches texts and comments, which stay as they are."""

_STORES_DEFINITION = re.compile(rf"{BLANK}(?:alter|drop|create{BLANK}(?!table\b))", re.I | re.S)
"""Statements that store SQL without running it. A stored view or trigger can't name a temporary view."""


def hide_internal_table(connection: sqlite3.Connection) -> None:
    """Create the views, except those of tables that this SQLite does not have."""
    for view, query in _DEFINITIONS.items():
        connection.execute(f"CREATE TEMP VIEW IF NOT EXISTS {view} AS {query}")
        try:
            connection.execute(f"SELECT 1 FROM {view} LIMIT 0")
        except sqlite3.OperationalError:
            connection.execute(f"DROP VIEW temp.{view}")  # ALTER TABLE would fail at a broken view


def show_internal_table(connection: sqlite3.Connection) -> None:
    """Drop the views."""
    for view in VIEWS:
        with suppress(sqlite3.OperationalError):
            connection.execute(f"DROP VIEW IF EXISTS temp.{view}")


def rewrite_schema_names(sql: str) -> str:
    """Replace the names of SQLite's lists of tables by those of the views."""
    return _cached(sql) if len(sql) < CACHE_MAX else _rewrite(sql)


def _rewrite(sql: str) -> str:
    lowered = sql.lower()
    if "sqlite_" not in lowered and "table_list" not in lowered and "dbstat" not in lowered:
        return sql
    if _STORES_DEFINITION.match(sql):
        return sql
    if pragma_of(sql) == ("table_list", False):
        return f"SELECT * FROM {TABLES_VIEW}"
    return _SCHEMA_NAMES.sub(_replacement, sql)


_cached = lru_cache(CACHE_MAX)(_rewrite)


def _replacement(found: re.Match[str]) -> str:
    name = found[found.lastgroup] if found.lastgroup else ""
    return _VIEW_OF.get(name.lower(), found[0])
