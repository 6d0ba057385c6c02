"""Keeps 'now' out of indexes and generated columns, as SQLite does. This belongs to the rule native_sql.

An index entry that was computed from 'now' can't be found later. SQLite's own time functions detect when an index calls
them with 'now', but geraft's replacements (functions.py) can't. So once a statement has used 'now', each row that it
writes to a table with such an index or column is also written to an empty copy of the table. That copy uses the
built-in functions, which raise the error.
"""

from __future__ import annotations

import re
import sqlite3
from typing import Any

from geraft.sql.functions import TIME_FUNCTIONS, DeterministicFunctions
from geraft.sql.statements import INTERNAL_PREFIX, code_of, quoted

DEFINITIONS = "SELECT type, name, tbl_name, sql FROM main.sqlite_master WHERE sql IS NOT NULL"
_CALLS_TIME = re.compile(rf"\b(?:{'|'.join(TIME_FUNCTIONS)})\s*\(", re.I)
_NAMES_NOW = re.compile(
    rf"""['"]now['"]|\b(?:{"|".join(TIME_FUNCTIONS)})\s*\(\s*\)|\bstrftime\s*\(\s*'[^']*'\s*\)""", re.I
)
"""Matches 'now', and calls of time functions without a time argument, which default to 'now'."""
_GENERATES = re.compile(r"\bas\s*\(", re.I)
_USED_NOW, _ADD_VALUE, _CHECK_ROW = (f"{INTERNAL_PREFIX}_{name}" for name in ("used_now", "add_value", "check_row"))


def use_of_now_error() -> sqlite3.OperationalError:
    """Return the error to raise if a new index or generated column used 'now' while SQLite computed it for the
    existing rows."""
    error = sqlite3.OperationalError("non-deterministic use of 'now' in an index, a generated column or a constraint")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_ERROR, "SQLITE_ERROR"
    return error


def _may_store_time(kind: str, sql: str) -> bool:
    if kind not in ("index", "table") or sql.startswith("CREATE VIRTUAL"):
        return False
    code = code_of(sql)
    return bool(_CALLS_TIME.search(code) and (kind == "index" or _GENERATES.search(code)))


def has_index_on_now(connection: sqlite3.Connection) -> bool:
    """Return whether the definition of any index uses 'now'. Such an index may contain entries that were stored
    before feature level 3."""
    schema = connection.execute(DEFINITIONS).fetchall()
    return any(kind == "index" and _may_store_time(kind, sql) and _NAMES_NOW.search(sql) for kind, _, _, sql in schema)


class StoredTimes:
    """Detects 'now' in indexes and generated columns, by temporary triggers and empty copies of the tables.

    The triggers are on the writer's connection, and their names begin with `prefix`.
    """

    def __init__(self, connection: sqlite3.Connection, functions: DeterministicFunctions, prefix: str) -> None:
        self._connection = connection
        self._functions = functions
        self._prefix = prefix
        self._copies: sqlite3.Connection | None = None
        self._inserts: list[tuple[str, int]] = []  # for each copy: the statement and its number of values
        self._values: list[Any] = []
        connection.create_function(_USED_NOW, 0, lambda: functions.used_now)
        connection.create_function(_ADD_VALUE, 1, self._values.append)  # a function has fewer arguments than a table
        connection.create_function(_CHECK_ROW, 1, self._check_row)

    def create_triggers(self, schema: list[tuple[str, str, str, str]]) -> None:
        """Create the triggers for the tables whose indexes or generated columns call time functions.

        schema: the rows that the query DEFINITIONS returns.
        """
        for table in sorted({table for kind, _, table, sql in schema if _may_store_time(kind, sql)}):
            if self._copies is None:
                self._copies = sqlite3.Connection(":memory:", isolation_level=None, check_same_thread=False)
                self._copies.executescript("PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON")
            for wanted in ("table", "index"):
                for kind, _, of_table, sql in schema:
                    if kind == wanted and of_table == table:
                        self._copies.execute(sql)
            stored = self._copies.execute("SELECT name FROM pragma_table_info(?)", (table,))
            columns = [quoted(name) for (name,) in stored]
            number = len(self._inserts)
            self._inserts.append(
                (f"INSERT INTO {quoted(table)} VALUES ({', '.join('?' * len(columns))})", len(columns))
            )
            values = ", ".join(f"{_ADD_VALUE}(new.{column})" for column in columns)
            for place, event in enumerate(("INSERT", "UPDATE")):
                self._connection.execute(
                    f"CREATE TEMP TRIGGER {self._prefix}_{2 * number + place} AFTER {event} ON main.{quoted(table)}"
                    f" WHEN {_USED_NOW}() BEGIN SELECT {values}; SELECT {_CHECK_ROW}({number}); END"
                )

    def drop_triggers(self) -> None:
        named = "SELECT name FROM sqlite_temp_master WHERE type = 'trigger' AND instr(name, ?)"
        for (name,) in self._connection.execute(named, (self._prefix,)).fetchall():
            self._connection.execute(f"DROP TRIGGER temp.{name}")
        self.close()

    def close(self) -> None:
        self._inserts.clear()
        if self._copies is not None:
            self._copies.close()
            self._copies = None

    def _check_row(self, number: int) -> None:
        assert self._copies is not None, "the triggers are dropped with the copies"
        insert, count = self._inserts[number]
        row = self._values[-count:]  # a statement that failed may have left earlier values
        self._values.clear()
        self._copies.execute("BEGIN")
        try:
            self._copies.execute(insert, row)
        except sqlite3.Error as error:
            self._functions.error = error
            raise
        finally:
            self._copies.rollback()
