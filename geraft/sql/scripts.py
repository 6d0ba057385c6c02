"""Scripts, split into single statements, and dumps of SQLite databases, by which existing databases are imported."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from graphlib import CycleError, TopologicalSorter
from itertools import groupby

from geraft.errors import ArgumentRefused, Refused
from geraft.sql.statements import (
    INTERNAL_PREFIX,
    is_blank,
    keyword_of,
    without_byte_order_marks,
    without_leading_comments,
)

STATEMENT_CHARACTERS_MAX = 1_000_000
"""Longest statement that SQLite accepts in its default build."""

_ENDS = re.compile(
    r"""'(?:[^']++|'')*+'|"(?:[^"]++|"")*+"|`(?:[^`]++|``)*+`|\[[^\]]*+(?:\]|$)|--[^\n]*+|/\*.*?(?:\*/|$)|;""", re.S
)
"""Semicolons, and the texts, names and comments that may contain some. Only the former can end a statement."""
_NAME = r"""("(?:[^"]|"")*"|'(?:[^']|'')*'|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s("'`\[]+)"""
_TABLE = re.compile(rf"CREATE TABLE\s+(?:IF NOT EXISTS\s+)?{_NAME}\s*\(", re.I)
_VIRTUAL_TABLE = re.compile(rf"CREATE VIRTUAL TABLE\s+(?:IF NOT EXISTS\s+)?{_NAME}", re.I)
_SHADOW_SUFFIXES = frozenset(
    ("config", "content", "data", "docsize", "idx", "node", "parent", "rowid", "segdir", "segments", "stat")
)
"""Suffixes of shadow tables, in which virtual tables keep their rows."""
_ROW = re.compile(rf"INSERT INTO {_NAME} VALUES\s*(?=\()", re.I)
_KEYS_OFF = re.compile(r"PRAGMA foreign_keys\s*=\s*OFF\s*;", re.I)
_KEYWORDS = frozenset(
    (
        *("ALTER", "ANALYZE", "ATTACH", "BEGIN", "COMMIT", "CREATE", "DELETE", "DETACH", "DROP", "END", "EXPLAIN"),
        *("INSERT", "PRAGMA", "REINDEX", "RELEASE", "REPLACE", "ROLLBACK", "SAVEPOINT", "SELECT", "UPDATE", "VACUUM"),
        *("VALUES", "WITH"),
    )
)
"""All words with which SQLite statements begin."""
END_OF_FILE = "\x1a"
"""Ctrl-Z, with which some Windows editors end a file."""


class ScriptRefused(ArgumentRefused, sqlite3.OperationalError):
    """A part of the script is not a statement. Nothing was sent."""


def split_script(script: str) -> list[str]:
    """Split a script into statements.

    A dump loses its BEGIN and COMMIT, and its rows are put into an order that satisfies foreign keys. Raises
    ScriptRefused for a part that is not a statement, such as an incomplete one at the end, and Refused for a dump with
    virtual tables.
    """
    if not isinstance(script, str):
        raise ArgumentRefused(f"a script is text, not {script!r}")
    script = without_byte_order_marks(script).rstrip(END_OF_FILE)
    statements, begin = [], 0
    for found in _ENDS.finditer(script):
        if found[0] == ";" and sqlite3.complete_statement(script[begin : found.end()]):  # False within a trigger
            statements.append(script[begin : found.end()].strip())
            begin = found.end()
    begun = script[begin:].strip()
    if begun and not is_blank(begun):
        if not sqlite3.complete_statement(begun + "\n;"):
            raise ScriptRefused(f"the script ends within a statement: {begun[:100]}")
        statements.append(begun)
    statements = [one for one in statements if not is_blank(one.removesuffix(";"))]
    for place, one in enumerate(statements):
        if keyword_of(one) not in _KEYWORDS:
            raise ScriptRefused(_describe_invalid(script, statements, place))
    first = 1 if statements and _KEYS_OFF.match(statements[0]) else 0  # dumps of the sqlite3 shell begin with it
    ends = first + 1 < len(statements) and keyword_of(statements[-1]) in ("COMMIT", "END")
    if ends and keyword_of(statements[first]) == "BEGIN":
        return _parents_first([one for one in statements[first + 1 : -1] if not _is_internal(one)])
    return statements


def _describe_invalid(script: str, statements: list[str], place: int) -> str:
    """Error text for a part of the script that does not begin like a statement."""
    code = without_leading_comments(statements[place])
    where = f"line {line_of(script, statements, place)} of the script: {code.partition(chr(10))[0][:100]!r}"
    if code.startswith("."):
        return f"{where} is a command of the sqlite3 shell, not SQL: remove it"
    return f"{where} is not an SQLite statement. Nothing of the script was executed"


def line_of(script: str, statements: list[str], place: int) -> int:
    """Line of the script on which the code of a statement begins, from 1; 0 if the script does not contain the
    statement.

    place: index of the statement in statements.
    """
    statement, position = statements[place], -1
    for _ in range(statements[: place + 1].count(statement)):
        position = script.find(statement, position + 1)
        if position < 0:
            return 0
    return script.count("\n", 0, position + len(statement) - len(without_leading_comments(statement))) + 1


def _is_internal(statement: str) -> bool:
    """Whether the statement creates or fills a node's internal table, which the database file of another cluster
    contains.
    """
    found = _TABLE.match(statement) or _ROW.match(statement)
    return found is not None and _normalized(found[1]) == INTERNAL_PREFIX


def _parents_first(statements: list[str]) -> list[str]:
    """Reorder the statements of a dump so that rows come after the rows that they refer to.

    A dump has its tables in alphabetical order, for a database that does not check foreign keys during the import.
    """
    tables: list[str] = []
    rows: list[tuple[str, str]] = []
    others: list[str] = []
    for one in statements:
        row = _ROW.match(one)
        if _TABLE.match(one) and not others:
            tables.append(one)
        elif row is not None and _normalized(row[1]) != "sqlite_sequence":
            if others:
                return statements  # not a dump, so the order has a meaning
            rows.append((_normalized(row[1]), one))
        elif "writable_schema" in one[:50] or _creates_shadow_table(one, others):
            raise Refused(
                "a dump can't contain virtual tables, such as those of full-text search: drop them in a copy of the"
                " old database, and create them here"
            )
        else:
            others.append(one)
    refer_to = _references(tables)
    if not refer_to:
        return statements
    others_of = {table: parents - {table} for table, parents in refer_to.items()}
    try:
        order = {table: place for place, table in enumerate(TopologicalSorter(others_of).static_order())}
    except CycleError:
        order = {}  # the tables refer to each other: keep the given order, which may be valid for these rows
    rows.sort(key=lambda row: order.get(row[0], 0))
    filled: list[str] = []
    for table, group in groupby(rows, key=lambda row: row[0]):
        of_table = [row for _, row in group]
        filled += _joined(of_table) if table in refer_to.get(table, ()) else of_table
    return [*tables, *filled, *others]


def _creates_shadow_table(statement: str, before: list[str]) -> bool:
    """Whether an earlier CREATE VIRTUAL TABLE has created this table. Dumps of older Python versions contain both."""
    found = _TABLE.match(statement)
    if found is None:
        return False
    name, _, kind = _normalized(found[1]).rpartition("_")
    virtual = (made[1] for one in before if (made := _VIRTUAL_TABLE.match(one)) is not None)
    return kind in _SHADOW_SUFFIXES and name in map(_normalized, virtual)


def _references(tables: list[str]) -> dict[str, set[str]]:
    """For each table, the tables that it refers to, in lower case; empty if SQLite can't create the tables."""
    found: dict[str, set[str]] = {}
    with closing(sqlite3.connect(":memory:")) as schema:
        try:
            for one in tables:
                schema.execute(one)
        except sqlite3.Error:
            return {}  # the nodes will raise the error
        of_each = "SELECT name, \"table\" FROM sqlite_schema, pragma_foreign_key_list(name) WHERE type = 'table'"
        for table, parent in schema.execute(of_each):
            found.setdefault(table.lower(), set()).add(parent.lower())
    return found


def _joined(rows: list[str]) -> list[str]:
    """Join the INSERTs into one, as a row may refer to a later one. Unchanged if the statement would be too long."""
    first, *others = (row.rstrip("; \n") for row in rows)
    whole = ",".join([first, *(_ROW.sub("", row, count=1) for row in others)]) + ";"
    return [whole] if len(whole) <= STATEMENT_CHARACTERS_MAX else rows


def _normalized(name: str) -> str:
    """Table name without quotes, in lower case."""
    quote = {"[": "]"}.get(name[0], name[0])
    return (name[1:-1].replace(2 * quote, quote) if quote in "\"'`]" else name).lower()
