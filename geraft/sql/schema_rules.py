"""Rules that keep SQL writes from having different results on different nodes, or from crashing the nodes. This module
has the rules that depend on the schema of the database. They belong to the rule bounded_sql.

SchemaRules enforces these for the writer:

- No row gets the largest possible id. After such a row SQLite draws ids at random, different ones on each node.
- Statements that write can't name shadow tables, in which search indexes and R-trees keep their rows. A trigger, index
  or foreign key that fails there crashes the process, and the entry would crash every node again after each restart.
- Each entry runs with the statistics on disk, as the query planner chooses the order of rows by them.
- Under the rule native_sql, no index or generated column depends on the time (stored_times.py).

This module never adds a trigger to a shadow table, because that would change how the index works, or crash the process.
"""

from __future__ import annotations

import re
import sqlite3
import string
from contextlib import suppress
from typing import Any

from geraft.common.level_rules import RULES, Rules
from geraft.errors import Refused
from geraft.sql import counters
from geraft.sql.functions import DeterministicFunctions
from geraft.sql.light_calls import LIGHT_KEYWORDS, Program, read_program
from geraft.sql.statements import (
    BYTE_ORDER_MARK,
    CACHE_MAX,
    INTERNAL_PREFIX,
    NOT_CODE,
    check_sqlite_reads_the_same,
    code_of,
    is_read_only,
    quoted,
)
from geraft.sql.stored_times import DEFINITIONS, StoredTimes, use_of_now_error

# Shadow tables -------------------------------------------------------------------------------------------------------

SHADOW_TABLE_ERROR = "which belongs to a search index or R-tree: no statement can change it"
_SHADOW_SUFFIXES = {
    "fts3": ("content", "docsize", "segdir", "segments", "stat"),
    "fts5": ("config", "content", "data", "docsize", "idx"),
    "rtree": ("node", "parent", "rowid"),
}
_SHADOW_SUFFIXES |= {
    "fts4": _SHADOW_SUFFIXES["fts3"],
    "rtree_i32": _SHADOW_SUFFIXES["rtree"],
    "geopoly": _SHADOW_SUFFIXES["rtree"],
    "fts5vocab": (),
    "fts4aux": (),
}
"""For each virtual table module, the suffixes of its shadow tables. A shadow table's name is the virtual table's
name, "_" and a suffix."""
_ALL_SHADOW_SUFFIXES = sorted({suffix for suffixes in _SHADOW_SUFFIXES.values() for suffix in suffixes})
_MODULE = re.compile(r"\busing\s+(\w+)", re.I)
_OWN_CONTENT = re.compile(r"\bcontent\s*=(?!.*\bcontentless_u)", re.I | re.S)
"""Matches the `content=` option, with which an FTS4 or FTS5 table has no shadow table for its texts.

If a table with the name of that shadow table exists, it then belongs to the user.
"""
_BEFORE_TABLE = (
    r"\b(?:into|update|or\s+(?:abort|fail|ignore|replace|rollback)|delete\s+from|table|exists|on|references"
    r"|rename\s+to)\s*(?:\bmain\s*\.\s*)?"
)
"""Pattern for the keywords before the name of a table that a statement changes or references. It does not match a table
that is only read.
"""
_ASCII_LOWER = {ord(letter): letter.lower() for letter in string.ascii_uppercase}
_ORDINARY_TABLES = "SELECT name FROM main.sqlite_master WHERE type = 'table' AND rootpage > 0"
"""Query for the names of the ordinary tables.

The query must not touch virtual tables. An FTS4 table derives its settings from the authorizer of the first statement
that uses it on a connection, so that first statement must not be an internal statement of the node.
"""


def shadow_tables(connection: sqlite3.Connection) -> frozenset[str]:
    """Names of all shadow tables in lower case, including optional ones that do not exist yet."""
    virtual = "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND rootpage = 0"
    names: set[str] = set()
    for name, sql in connection.execute(virtual):
        module, options = _module_and_options(sql)
        has_content = module not in ("fts4", "fts5") or _OWN_CONTENT.search(options) is None
        suffixes = _SHADOW_SUFFIXES.get(module, _ALL_SHADOW_SUFFIXES)
        names.update(ascii_lower(f"{name}_{suffix}") for suffix in suffixes if has_content or suffix != "content")
    return frozenset(names)


def ascii_lower(name: str) -> str:
    """Normalise a name as SQLite compares it: only ASCII letters are case-insensitive."""
    return name.translate(_ASCII_LOWER)


def module_of(sql: str) -> str:
    """Module of the virtual table that a CREATE statement makes, in lower case; "" if it makes none."""
    return _module_and_options(sql)[0]


def _module_and_options(sql: str) -> tuple[str, str]:
    """Return the module of the virtual table that a CREATE statement makes, like module_of(), and the text after the
    module name, without strings and comments."""
    code = code_of(sql)
    found = _MODULE.search(code)
    return (found[1].lower(), code[found.end() :]) if found else ("", "")


class ChangedTables:
    """Searches a statement for any of the given tables that it changes or references, however the table names are
    quoted.

    The names are ignored in strings, in comments and as column names.
    """

    def __init__(self, tables: frozenset[str]) -> None:
        self._tables = tables
        names = "|".join(map(re.escape, sorted(tables)))
        self._pattern = re.compile(rf"{_BEFORE_TABLE}(?:\0([^\0]*)\0|({names})(?![\w$]))", re.I | re.A)

    def first(self, sql: str) -> str:
        """Return the first of the given tables that the statement changes or references, spelt as in the statement;
        "" if there is none."""
        found = self._pattern.search(NOT_CODE.sub(self._mark, sql)) if self._tables else None
        return (found[1] or found[2]) if found else ""

    def _mark(self, found: re.Match[str]) -> str:
        quote = found[0][0]
        if quote in "-/":
            return " "
        name = found[0][1:-1].replace(2 * quote, quote)
        if ascii_lower(name) == "main":
            return " main "
        return f"\0{name}\0" if ascii_lower(name) in self._tables else "''"


def _find_reference(connection: sqlite3.Connection, tables: frozenset[str]) -> str:
    """Describe an index, trigger or foreign key on one of these shadow tables; "" if there is none."""
    on = "SELECT name, tbl_name FROM main.sqlite_master WHERE type IN ('index', 'trigger') AND sql IS NOT NULL"
    found = connection.execute(on).fetchall()
    for (table,) in connection.execute(_ORDINARY_TABLES).fetchall():
        keys = connection.execute("SELECT \"table\" FROM pragma_foreign_key_list(?, 'main')", (table,))
        found += [(table, parent) for (parent,) in keys]
    for name, table in found:
        if ascii_lower(table) in tables:
            return f"{name} refers to {table}, {SHADOW_TABLE_ERROR}"
    return ""


# The largest row id --------------------------------------------------------------------------------------------------

ID_MAX = 2**63 - 1
LARGEST_ID_ERROR = "a row has the largest id there is, after which SQLite draws ids at random on each node"
ID_TRIGGER = f"{INTERNAL_PREFIX}_ids"
"""Name prefix of the triggers that reject a row with the largest possible rowid."""
OWN_IDS_ERROR = "statements that write can't name the ids of rows in tables of SQLite's own"
_FAIL = f"SELECT RAISE(FAIL, '{LARGEST_ID_ERROR}')"  # cheaper than ABORT, and the writer undoes the whole entry anyway
_SUFFIXES_WITH_IDS = ("_content", "_docsize", "_rowid")
"""Suffixes of the shadow tables that assign the rowids of virtual tables."""
_ID_ALIASES = ("rowid", "oid", "_rowid_")
_ID_TRIGGERS = "SELECT name, lower(tbl_name) FROM sqlite_temp_master WHERE type = 'trigger'"
_USER_TABLES = f"""
    SELECT name FROM main.sqlite_master
    WHERE type = 'table' AND rootpage > 0 AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name <> '{INTERNAL_PREFIX}'
"""


def _create_id_triggers(connection: sqlite3.Connection, shadow_tables: frozenset[str]) -> None:
    """Create triggers that reject the largest possible rowid, on each table that has rowids and no such triggers
    yet.

    The triggers are temporary, so no statement sees them and no snapshot contains them. The tables in `shadow_tables`
    get no triggers.
    """
    triggers = connection.execute(_ID_TRIGGERS).fetchall()
    tables = {table for _, table in triggers}
    number = max((int(name.rpartition("_")[2]) for name, _ in triggers), default=0)
    for (table,) in connection.execute(_USER_TABLES).fetchall():
        if ascii_lower(table) in tables or ascii_lower(table) in shadow_tables:
            continue
        name = quoted(table)
        id, key = _id_columns(connection, table)
        if not id:
            continue
        condition = f"new.{id} = {ID_MAX}"
        if connection.execute(f"SELECT 1 FROM main.{name} WHERE {id} = {ID_MAX}").fetchone() is not None:
            # The row was written on feature level 1. As long as it exists, the table takes no other row.
            condition = f"EXISTS (SELECT 1 FROM main.{name} WHERE {id} = {ID_MAX})"
        for event in ("INSERT", f"UPDATE OF {', '.join([*_ID_ALIASES, *key])}"):
            number += 1
            connection.execute(
                f"CREATE TEMP TRIGGER {ID_TRIGGER}_{number} AFTER {event} ON main.{name} WHEN {condition}"
                f" BEGIN {_FAIL}; END"
            )


def _drop_id_triggers(connection: sqlite3.Connection) -> None:
    for name, _ in connection.execute(_ID_TRIGGERS).fetchall():
        with suppress(sqlite3.OperationalError):  # another connection has dropped the table, and the trigger with it
            connection.execute(f"DROP TRIGGER temp.{name}")


def _id_columns(connection: sqlite3.Connection, table: str) -> tuple[str, list[str]]:
    """Return two values: a name by which statements can access the table's rowid ("" if it has no rowid), and a list
    with the INTEGER PRIMARY KEY column that is an alias of the rowid, if there is one."""
    columns = connection.execute("SELECT name, type, pk FROM pragma_table_xinfo(?, 'main')", (table,)).fetchall()
    taken = {name.lower() for name, _, _ in columns}
    keys = [(name, kind) for name, kind, place in columns if place]
    key = [quoted(name) for name, kind in keys if len(keys) == 1 and kind.lower() == "integer"]
    id = next((name for name in _ID_ALIASES if name not in taken), "")
    if not id:
        return (key[0] if key else ""), key
    try:
        connection.execute(f"SELECT {id} FROM main.{quoted(table)} LIMIT 0")
    except sqlite3.OperationalError:
        return "", []  # WITHOUT ROWID
    return id, key


# The rules -----------------------------------------------------------------------------------------------------------

_NAMES_ROW_ID = re.compile(r"(?<![\w$])(?:rowid|_rowid_|oid)(?![\w$])", re.I | re.A)
_INSERTS_OWN_ROW_ID = re.compile(
    r"\binto\s+(?:main\s*\.\s*)?sqlite_(?:sequence|stat\d)\s*(?:as\b[^(]*+)?\([^()]*\b(?:rowid|_rowid_|oid)\b", re.I
)
_CREATES_TABLE = re.compile(r"\s*create\s+table\b", re.I)
_CALLS_PRINTF = re.compile(r"\b(?:printf|format)\s*\(", re.I)
_PLAIN = Program()
_RELOAD_SCHEMA = (
    "SAVEPOINT forget",
    f"CREATE TABLE temp.{INTERNAL_PREFIX}_forgotten (a)",
    "ROLLBACK TO forget",
    "RELEASE forget",
)
"""Makes SQLite read the schema and the statistics from the database again, as after a restart."""


def _remember(cache: dict[str, Any], sql: str, value: object) -> None:
    if len(sql) < CACHE_MAX:
        if len(cache) >= CACHE_MAX:
            cache.clear()
        cache[sql] = value


def _calls_printf(sql: str) -> bool:
    lowered = sql.lower()
    return ("printf" in lowered or "format" in lowered) and _CALLS_PRINTF.search(code_of(sql)) is not None


class SchemaRules:
    """Enforces the rules of this module on the connection of the writer.

    The writer calls begin() before each entry. It calls check() and program_of() before each statement, and
    check_result() after each statement.
    """

    def __init__(self, connection: sqlite3.Connection, functions: DeterministicFunctions) -> None:
        self._connection = connection
        self._functions = functions
        self._stored_times = StoredTimes(connection, functions, f"{ID_TRIGGER}_time")
        self._rules = RULES[-1]  # replaced by enable() before the first use
        self._is_current = False  # whether the fields below describe the present schema
        self._has_triggers = False
        self._schema_changed = False  # whether the running entry has changed the schema
        self._statistics_changed = False
        self._schema_reads = 0
        self.table_names: frozenset[str] = frozenset()
        """Names of all tables and views in lower case."""
        self.reads_counters = False
        """Whether a trigger, view or default may call last_insert_rowid() or changes()."""
        self._shadow_tables: frozenset[str] = frozenset()
        self._changed_tables = ChangedTables(self._shadow_tables)
        self._id_tables: list[str] = []  # quoted names of the shadow tables that draw ids
        self._had_largest_id = False  # whether such a table has a row with that id from feature level 1
        self._rows_before: dict[str, int] = {}  # their row counts before the running statement
        self._calls_printf = False
        self._checked: dict[str, bool] = {}  # statements that passed, and whether they change statistics
        self._programs: dict[str, Program] = {}

    @property
    def is_outdated(self) -> bool:
        """Whether the schema has to be read again, either by begin() or by SQLite for the next statement."""
        return self._statistics_changed or not self._is_current

    def begin(self) -> None:
        """Reset the connection to the state that it has after a restart, so that earlier entries can't affect the next
        one.
        """
        self._schema_changed = False
        if self._statistics_changed:
            # The query planner chooses the order of rows by the statistics, and with it the ids of new rows.
            for statement in _RELOAD_SCHEMA:
                self._connection.execute(statement)
            self._statistics_changed = False
        if not self._is_current:
            self._read_schema()

    def check(self, sql: str, keyword: str) -> None:
        """Raise Refused for a statement whose text breaks a rule."""
        changes_statistics = self._checked.get(sql)
        if changes_statistics is None:
            changes_statistics = self._check(sql, keyword)
            _remember(self._checked, sql, changes_statistics)
        if changes_statistics:
            self._statistics_changed = True
        if self._had_largest_id:
            self._rows_before = self._count_beside_largest_id()
        if keyword == "ALTER":
            self._schema_changed = True
            _drop_id_triggers(self._connection)  # ALTER would parse each of them

    def _check(self, sql: str, keyword: str) -> bool:
        """Check the text of the statement like `check`, and return whether the statement may change statistics."""
        if not keyword or BYTE_ORDER_MARK in sql:
            check_sqlite_reads_the_same(sql)
        if self._shadow_tables and not is_read_only(sql) and (table := self._changed_tables.first(sql)):
            raise Refused(f"{table}, {SHADOW_TABLE_ERROR}")
        lowered = sql.lower()
        names_statistics = "sqlite_stat" in lowered
        if (names_statistics or "sqlite_sequence" in lowered) and not is_read_only(sql):
            code, names_id = (sql, _NAMES_ROW_ID) if self._rules.rewritten_sql else (code_of(sql), _INSERTS_OWN_ROW_ID)
            if names_id.search(code):
                raise Refused(OWN_IDS_ERROR)
            if keyword == "CREATE" and "sqlite_stat" in code.lower() and "trigger" in code.lower():
                raise Refused("a trigger can't write the statistics of SQLite")
        return names_statistics or keyword == "ANALYZE"

    def program_of(self, sql: str, keyword: str, parameters: Any, many: bool) -> Program:
        """Return the features that the compiled statement uses.

        Call this while the statement's authorizer is active, because compiling may connect virtual tables.

        As a side effect, changes() is reset to 0 if SQLite has to compile the statement. Whether that happens depends
        on the statements that this node has run before.
        """
        if (program := self._programs.get(sql)) is not None:
            return program
        if keyword not in LIGHT_KEYWORDS:
            return Program(uses_virtual_table=bool(self._shadow_tables))
        program = _PLAIN
        if self._shadow_tables or self._calls_printf or _calls_printf(sql):
            try:
                # SQLite does not prepare an EXPLAIN again after a change of the schema, so the text changes with it.
                versioned = f"/* {self._schema_reads} */ {sql}"
                program = read_program(self._connection, versioned, next(iter(parameters), ()) if many else parameters)
            except sqlite3.Error, OverflowError, TypeError, ValueError:
                return Program(uses_virtual_table=True)  # the statement is going to fail, or to do nothing
        _remember(self._programs, sql, program)
        return program

    def check_result(self, sql: str, keyword: str, program: Program, *, creates_tables: bool) -> None:
        """Raise an error if the effect of the statement that just ran breaks a rule."""
        is_definition = keyword in ("CREATE", "ALTER", "DROP")
        if creates_tables or is_definition:
            self._schema_changed = True
            before = self._shadow_tables
            self._read_schema()
            new = self._shadow_tables - before
            if new and (reference := _find_reference(self._connection, new)):
                raise Refused(reference)
        builds_index = keyword in ("CREATE", "ALTER", "REINDEX")
        if (
            self._functions.used_now
            and builds_index
            and self._rules.native_sql
            and not _CREATES_TABLE.match(code_of(sql))
        ):
            raise use_of_now_error()
        if program.uses_virtual_table and not is_definition:
            for table, rows in self._count_beside_largest_id().items():
                if rows > self._rows_before.get(table, 0):
                    raise Refused(LARGEST_ID_ERROR)

    def _count_beside_largest_id(self) -> dict[str, int]:
        """Return the number of rows by table name, for each shadow table that contains the largest possible rowid."""
        count = f"SELECT (SELECT count(*) FROM main.{{0}}) FROM main.{{0}} WHERE rowid = {ID_MAX}"
        return {table: rows for table in self._id_tables for (rows,) in self._connection.execute(count.format(table))}

    def entry_undone(self) -> None:
        """Note that the entry was rolled back, and its changes of the schema with it."""
        if self._schema_changed:
            self._is_current = False

    def enable(self, rules: Rules) -> None:
        """Follow the rules of this feature level, and read the schema again before the next entry."""
        self._rules = rules
        self._is_current = False

    def disable(self) -> None:
        """Stop enforcing the rules and drop all their triggers, because logs of feature level 1 have none."""
        self._is_current = False
        if self._has_triggers:
            self._has_triggers = False
            _drop_id_triggers(self._connection)

    def close(self) -> None:
        self._stored_times.close()

    def _read_schema(self) -> None:
        self._shadow_tables = shadow_tables(self._connection)
        self._changed_tables = ChangedTables(self._shadow_tables)
        self._checked.clear()
        self._programs.clear()
        self._schema_reads += 1
        schema = self._connection.execute(DEFINITIONS).fetchall()
        self.table_names = frozenset(ascii_lower(name) for kind, name, _, _ in schema if kind in ("table", "view"))
        self.reads_counters = any(counters.may_read(sql) for *_, sql in schema)
        self._calls_printf = any(_calls_printf(sql) for *_, sql in schema)
        existing = self._shadow_tables & {ascii_lower(name) for (name,) in self._connection.execute(_ORDINARY_TABLES)}
        self._id_tables = [quoted(name) for name in existing if name.endswith(_SUFFIXES_WITH_IDS)]
        self._rows_before = self._count_beside_largest_id()
        self._had_largest_id = bool(self._rows_before)
        self._has_triggers = True
        self._stored_times.drop_triggers()
        _create_id_triggers(self._connection, self._shadow_tables)
        if self._rules.native_sql:
            self._stored_times.create_triggers(schema)
        statistics = "SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_stat1'"
        if self._schema_changed and self._connection.execute(statistics).fetchone() is not None:
            self._statistics_changed = True
        self._is_current = True
