"""PlainDatabase: sqlite3 without geraft, as one more replica; and the refusals that docs/data/sql.md lists."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from differential.sql_expressions import WORDS

LISTED_REFUSALS = {
    "`SAVEPOINT`": r"\bSAVEPOINT\b",
    "`ATTACH`": r"\bATTACH\b",
    "`VACUUM`": r"\bVACUUM\b",
    "temporary tables": r"\bCREATE TEMP\b",
    "any `PRAGMA` but": r"\bPRAGMA cache_size\b",
    "`PRAGMA foreign_keys=OFF` in an SQL script, unless the script is a dump": (
        r"\bPRAGMA foreign_keys=OFF;.*\bDROP TABLE\b"
    ),
    "`DEFERRABLE INITIALLY DEFERRED`": r"\bINITIALLY DEFERRED\b",
    "`'localtime'`": r"'localtime'",
    "`sqlite_version()`": r"\bsqlite_version\(",
    "`total_changes()`": r"\btotal_changes\(",
    "9223372036854775807": r"\b9223372036854775807\b",
}
"""By words of docs/data/sql.md: the pattern of the generated calls that geraft may refuse although sqlite3 runs
them."""
SHADOW_TABLE = re.compile(r"(search\d|boxes)_")


class SqlCall(NamedTuple):
    """A call of a method of Database. statements: text and parameters; for executemany a list of parameters."""

    method: str
    statements: list[tuple[str, Any]]

    @property
    def text(self) -> str:
        return "; ".join(sql for sql, _ in self.statements)


def is_listed(call: SqlCall) -> bool:
    """Return whether docs/data/sql.md says that this call is refused."""
    return any(re.search(pattern, call.text, re.DOTALL) for pattern in LISTED_REFUSALS.values())


def is_listed_error(call: SqlCall, error: Exception) -> bool:
    """Return whether this is the error that docs/data/sql.md lists for text that is not UTF-8 beside 'now'."""
    values = repr([parameters for _, parameters in call.statements])
    is_of_function = repr(error) == "OperationalError('user-defined function raised exception')"
    return is_of_function and "'now'" in call.text and "\\xff" in values


class PlainDatabase:
    """Runs each call as one transaction, with foreign keys, and with log time as the present time."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        self.connection.execute("PRAGMA foreign_keys = ON")
        self.connection.create_function("current_timestamp", 0, lambda: self._now)
        self._now = ""

    def run(self, call: SqlCall, wall_seconds: float) -> list[Any] | sqlite3.Error:
        """Return the rows and the rowcount of each statement, nothing for a script; or the error."""
        self._now = f"{datetime.fromtimestamp(int(wall_seconds), UTC):%Y-%m-%d %H:%M:%S}"
        connection = self.connection
        try:
            if call.method == "executescript":
                self._run_script(call.text)
                return []
            connection.execute("BEGIN")
            results = []
            for sql, parameters in call.statements:
                is_definition = sql.startswith("CREATE")
                with closing(connection.cursor()) as cursor:  # ends a statement whose rows can't be decoded
                    execute = cursor.executemany if call.method == "executemany" else cursor.execute
                    execute(sql if is_definition else sql.replace("'now'", f"'{self._now}'"), parameters)
                    results.append((cursor.fetchall(), cursor.rowcount))
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            connection.rollback()
            return error
        return results

    def depends_on_triggers(self, call: SqlCall) -> bool:
        """Return whether SQLite's result of the call differs with a trigger on its table (docs/data/sql.md)."""
        if re.search(r"REPLACE INTO parents [^;]*SELECT [^;]*FROM children", call.text):
            return True
        with suppress(sqlite3.Error):
            return bool(self.connection.execute("PRAGMA foreign_key_check").fetchall())
        return False

    def _run_script(self, script: str) -> None:
        """Run the script as it is written, and restore the database if a statement fails."""
        connection = self.connection
        with closing(sqlite3.connect(":memory:")) as before:
            connection.backup(before)
            try:
                if script.startswith("BEGIN TRANSACTION;"):  # iterdump() relies on SQLite's default
                    connection.execute("PRAGMA foreign_keys = OFF")
                connection.executescript(script)
            except sqlite3.Error:
                connection.rollback()
                before.backup(connection)
                raise
            finally:
                connection.execute("PRAGMA foreign_keys = ON")


def read_database(source: sqlite3.Connection) -> dict[str, Any]:
    """Return schema, rows, search results and the results of integrity checks, all by SQLite's own functions."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as copy:
        source.backup(copy)  # the check of a search index is a write
        schema = copy.execute("SELECT type, name, sql FROM sqlite_schema WHERE tbl_name <> '_geraft'").fetchall()
        copy.text_factory = bytearray  # a text may be invalid UTF-8, and must differ from a blob

        def rows(sql: str) -> list[str]:
            try:
                return sorted(map(repr, copy.execute(sql)))
            except sqlite3.Error as error:
                return [repr(error)]

        state = {"schema": sorted(map(repr, schema)), "user_version": rows("PRAGMA user_version")}
        damage = [row for row in rows("PRAGMA integrity_check") if row != repr((bytearray(b"ok"),))]
        for kind, name, sql in sorted(schema):
            if kind != "table" or SHADOW_TABLE.match(name):
                continue
            has_ids = "WITHOUT ROWID" not in sql and not name.startswith("sqlite_")
            state[name] = rows(f'SELECT {"rowid, " * has_ids}* FROM "{name}"')
            if "USING fts" in sql:
                state[f"{name} matches"] = [rows(f"SELECT rowid FROM {name}('{word}*')") for word in WORDS[:3]]
                damage += rows(f"INSERT INTO {name} ({name}) VALUES ('integrity-check')")
    # Like the shadow tables themselves, their statistics depend on the layout of an index, which may differ by node.
    statistics = [row for row in state.get("sqlite_stat1", ()) if not SHADOW_TABLE.search(row)]
    return {**state, "sqlite_stat1": statistics, "damage": damage}


def shared_with_plain(state: dict[str, Any]) -> dict[str, Any]:
    """Leave out random values."""
    return {**state, "chance": None}
