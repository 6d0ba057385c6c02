"""Safeguards that apply only to log entries of feature level 2. Do not change them: stored logs must keep their
outcomes.

There are two safeguards. Both can change what a statement computes, which is why level 3 has neither:

- Statements that read SQLite's lists of tables are redirected to temporary views that hide the node's internal table.
- Functions that search in texts are replaced by ones that take linear time, but fail for text that is not UTF-8.

Level 2 also refuses:

- defer_foreign_keys
- an ADD COLUMN for which SQLite checks the stored rows
- values of more than 128 MiB
- sqlite_master in a view or trigger
- rowid in a statement that also names sqlite_sequence
- text that is not UTF-8 in instr, replace and trim

Level 2 treats the names dbstat and sqlite_master as SQLite's tables wherever they appear. Below level 2, the step limit
applies to each statement of a write, and otherwise only SQLite's own limits apply.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

from geraft.sql.functions import call_function
from geraft.sql.statements import BLANK, CACHE_MAX, INTERNAL_PREFIX, pragma_of

# Lists of tables -----------------------------------------------------------------------------------------------------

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
"""The names of SQLite's catalog tables that would reveal the node's internal table."""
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
"""Matches the names of SQLite's catalog tables, such as sqlite_master, unless an argument list follows the name.

It also matches strings and comments, so that rewrite_schema_names() can skip them.
"""

_STORES_DEFINITION = re.compile(rf"{BLANK}(?:alter|drop|create{BLANK}(?!table\b))", re.I | re.S)
"""Matches statements that store SQL without running it. They are not rewritten, because a stored view or trigger
can't refer to a temporary view."""


def hide_internal_table(connection: sqlite3.Connection) -> None:
    """Create the temporary views of SQLite's catalog tables that hide the node's internal table.

    No view is created for a catalog table that this version of SQLite lacks.
    """
    for view, query in _DEFINITIONS.items():
        connection.execute(f"CREATE TEMP VIEW IF NOT EXISTS {view} AS {query}")
        try:
            connection.execute(f"SELECT 1 FROM {view} LIMIT 0")
        except sqlite3.OperationalError:
            connection.execute(f"DROP VIEW temp.{view}")  # ALTER TABLE would fail at a broken view


def show_internal_table(connection: sqlite3.Connection) -> None:
    """Drop the views that hide_internal_table has created."""
    for view in VIEWS:
        connection.execute(f"DROP VIEW IF EXISTS temp.{view}")


def rewrite_schema_names(sql: str) -> str:
    """Rewrite a statement so that it reads the temporary views instead of SQLite's lists of tables."""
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


# Functions that search in texts --------------------------------------------------------------------------------------

TEXT_FUNCTIONS = {"instr": (2,), "replace": (3,), "trim": (1, 2), "ltrim": (1, 2), "rtrim": (1, 2)}
"""The names of the replaced SQL functions, each with the numbers of arguments that SQLite accepts for it."""
BUILT_IN_COST_MAX = 1_000_000
"""Maximum cost up to which SQLite's built-in function is used instead of the linear-time replacement.

The cost is the size of the value times the size of the text to search for, both in bytes.
"""
STRIP_CHARACTERS_MAX = 50
"""Maximum number of characters to remove for which str.strip() is used.

str.strip() compares the text with each of these characters in turn, so a longer list is looked up in a set instead.
"""


class LinearTextFunctions:
    """Linear-time replacements for SQLite's instr(), replace() and trim functions. Once installed on a connection,
    they can't be removed."""

    def __init__(self, connection: sqlite3.Connection, built_in: sqlite3.Connection) -> None:
        """Install the functions on the connection. built_in: a connection that keeps the built-in functions."""
        self._built_in = built_in
        self._bytes_max = partial(connection.getlimit, sqlite3.SQLITE_LIMIT_LENGTH)
        for name, counts in TEXT_FUNCTIONS.items():
            for count in counts:
                connection.create_function(name, count, getattr(self, name), deterministic=True)

    def instr(self, value: Any, sought: Any) -> Any:
        if type(value) is type(sought) and type(value) in (str, bytes):
            return value.find(sought) + 1
        if _is_cheap(value, sought):
            return call_function(self._built_in, "instr", (value, sought))
        return self.instr(self._to_text(value), self._to_text(sought))

    def replace(self, value: Any, sought: Any, replacement: Any) -> Any:
        if not type(value) is type(sought) is type(replacement) is str:
            if _is_cheap(value, sought):
                return call_function(self._built_in, "replace", (value, sought, replacement))
            return self.replace(self._to_text(value), self._to_text(sought), self._to_text(replacement))
        if not sought or sought[0] == "\0":
            return value
        growth = len(replacement) - len(sought)
        if growth > 0 and len(value) + value.count(sought) * growth > self._bytes_max():
            raise OverflowError  # sqlite3 turns it into SQLITE_TOOBIG
        return value.replace(sought, replacement)

    def trim(self, value: Any, characters: Any = " ") -> Any:
        return self._strip("trim", value, characters)

    def ltrim(self, value: Any, characters: Any = " ") -> Any:
        return self._strip("ltrim", value, characters)

    def rtrim(self, value: Any, characters: Any = " ") -> Any:
        return self._strip("rtrim", value, characters)

    def _strip(self, name: str, value: Any, characters: Any) -> Any:
        if not type(value) is type(characters) is str:
            if _is_cheap(value, characters):
                return call_function(self._built_in, name, (value, characters))
            value, characters = self._to_text(value), self._to_text(characters)
        characters = characters.partition("\0")[0]  # SQLite reads them up to the first NUL
        if len(characters) <= STRIP_CHARACTERS_MAX:
            return _STRIPS[name](value, characters)
        removed = frozenset(characters)
        first, end = 0, len(value)
        if name != "rtrim":
            while first < end and value[first] in removed:
                first += 1
        if name != "ltrim":
            while first < end and value[end - 1] in removed:
                end -= 1
        return value[first:end]

    def _to_text(self, value: Any) -> str:
        """Convert a value as SQLite does where it expects a text. Invalid UTF-8 is replaced."""
        if type(value) is bytes:
            return value.decode(errors="replace")
        (text,) = self._built_in.execute("SELECT CAST(? AS TEXT)", (value,)).fetchone()
        return str(text)


_STRIPS: dict[str, Callable[[str, str], str]] = {"trim": str.strip, "ltrim": str.lstrip, "rtrim": str.rstrip}


def _is_cheap(value: Any, sought: Any) -> bool:
    return value is None or sought is None or _length(value) * _length(sought) <= BUILT_IN_COST_MAX


def _length(value: Any) -> int:
    return len(value) if type(value) in (str, bytes) else 20
