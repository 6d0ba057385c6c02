"""Splits SQL scripts into statements, and prepares dumps of existing SQLite databases for import."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from graphlib import CycleError, TopologicalSorter
from itertools import chain

from geraft.errors import ArgumentRefused, Refused
from geraft.sql.statements import (
    INTERNAL_PREFIX,
    NOT_CODE,
    code_of,
    is_blank,
    keyword_of,
    pragma_of,
    without_byte_order_marks,
    without_leading_comments,
)

DEFER_KEYS = "PRAGMA defer_foreign_keys = ON; -- the tables of this dump refer to each other"
"""The statement that is put before a dump if no order of its rows is certain to satisfy all foreign keys."""

_ENDS = re.compile(
    r"""'(?:[^']++|'')*+'|"(?:[^"]++|"")*+"|`(?:[^`]++|``)*+`|\[[^\]]*+(?:\]|$)|--[^\n]*+|/\*.*?(?:\*/|$)|;""", re.S
)
"""Matches semicolons, and also strings, quoted names and comments, whose semicolons do not end a statement."""
_NAME = r"""("(?:[^"]|"")*"|'(?:[^']|'')*'|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s("'`\[]+)"""
_TABLE = re.compile(rf"CREATE TABLE\s+(?:IF NOT EXISTS\s+)?{_NAME}\s*\(", re.I)
_VIRTUAL_TABLE = re.compile(rf"CREATE VIRTUAL TABLE\s+(?:IF NOT EXISTS\s+)?{_NAME}", re.I)
_SHADOW_SUFFIXES = frozenset(
    ("config", "content", "data", "docsize", "idx", "node", "parent", "rowid", "segdir", "segments", "stat")
)
"""Suffixes of shadow tables, in which virtual tables keep their rows."""
_ROW = re.compile(rf"INSERT INTO {_NAME} VALUES\s*(?=\()", re.I)
_NOT_LITERAL = re.compile(r"\b(?!(?:x|null|replace|char|unistr)\b)[^\W\d]", re.I)
"""Matches the start of a word that can't be part of a literal value in a dump."""
_CREATE_SEQUENCE_TABLE = "CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);"
_KEYS_OFF = re.compile(r"\s*pragma\s+foreign_keys\s*=\s*off\s*;", re.I)
_BEGIN = re.compile(r"\s*begin(?:\s+(?:deferred|immediate|exclusive))?(?:\s+transaction(?:\s+\w+)?)?\s*;", re.I)
_COMMIT = re.compile(r"\s*(?:commit|end)(?:\s+transaction(?:\s+\w+)?)?\s*;?\s*$", re.I)
_STATISTICS = re.compile(r"\s*(?:analyze\s+sqlite_(?:master|schema)|insert\s+into\s+sqlite_stat\d\s+values)\b", re.I)
_INDEX_OR_VIEW = re.compile(r"\s*create\s+(?:unique\s+index|index|view)\b", re.I)
_UNIQUE_INDEX = re.compile(r"\s*create\s+unique\s+index\b", re.I)
_AFTER_ROWS = re.compile(r"\s*(?:create\s+trigger|(?:delete\s+from|insert\s+into)\s+sqlite_sequence)\b", re.I)
"""Matches the statements of a dump that must run after its rows, because they would affect rows inserted later."""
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


class ScriptTextRefused(ArgumentRefused, sqlite3.ProgrammingError, ValueError):
    """The script has a null character. Nothing was sent.

    sqlite3 raises ProgrammingError for such a statement, and ValueError for such a script.
    """


def _is_complete(script: str, begin: int, end: int, suffix: str = "") -> bool:
    """Return whether this part of the script, followed by the suffix, is a whole statement."""
    if (at := script.find("\0", begin, end)) >= 0:
        line = script.count("\n", 0, at) + 1
        raise ScriptTextRefused(
            f"line {line} of the script contains a null character: pass a text that holds it as a parameter, or decode"
            " the file with its real encoding, such as UTF-16"
        )
    return sqlite3.complete_statement(script[begin:end] + suffix)


def split_script(script: str) -> list[str]:
    """Split a script into statements.

    BEGIN and COMMIT around it are left out. The rows of a dump are put into an order that satisfies foreign keys; any
    other script keeps its order. Raises ScriptRefused for a part that is not a statement, such as an incomplete one at
    the end. Raises Refused for a dump with virtual tables, and for another script that turns foreign keys off.
    """
    if not isinstance(script, str):
        raise ArgumentRefused(f"a script must be text, not {script!r}")
    script = without_byte_order_marks(script).rstrip(END_OF_FILE)
    statements, begin = [], 0
    for found in _ENDS.finditer(script):
        if found[0] == ";" and _is_complete(script, begin, found.end()):  # False within a trigger
            statements.append(script[begin : found.end()].strip())
            begin = found.end()
    begun = script[begin:].strip()
    if begun and not is_blank(begun):
        if not _is_complete(script, begin, len(script), "\n;"):
            raise ScriptRefused(f"the script ends within a statement: {begun[:100]}")
        statements.append(begun)
    statements = [one for one in statements if not is_blank(one.removesuffix(";"))]
    for place, one in enumerate(statements):
        if keyword_of(one) not in _KEYWORDS:
            raise ScriptRefused(_describe_invalid(script, statements, place))
    keys_off = bool(statements and _KEYS_OFF.match(code_of(statements[0])))  # as in dumps of the sqlite3 shell
    inner = statements[keys_off:]
    is_transaction = len(inner) > 1 and _BEGIN.match(code_of(inner[0])) and _COMMIT.match(code_of(inner[-1]))
    if is_transaction:
        inner = inner[1:-1]
        if (dump := _order_dump(_without_sequence_table(inner))) is not None:
            return dump
        _check_no_virtual_tables(inner)
    if keys_off:
        raise Refused(
            "PRAGMA foreign_keys is always on, on every node, and this script is not a dump: with foreign keys it could"
            " delete or change rows that refer to others. Nothing of the script was executed"
        )
    return inner


def _describe_invalid(script: str, statements: list[str], place: int) -> str:
    """Error text for a part of the script that does not begin like a statement."""
    code = without_leading_comments(statements[place])
    where = f"line {line_of(script, statements, place)} of the script: {code.partition(chr(10))[0][:100]!r}"
    if code.startswith("."):
        return f"{where} is a command of the sqlite3 shell, not SQL: remove it"
    return f"{where} is not an SQLite statement. Nothing of the script was executed"


def line_of(script: str, statements: list[str], place: int) -> int:
    """Return the line of the script on which a statement begins, starting at 1; 0 if the script does not contain it.

    place: the index of the statement in `statements`.
    """
    statement, position = statements[place], -1
    for _ in range(statements[: place + 1].count(statement)):
        position = script.find(statement, position + 1)
        if position < 0:
            return 0
    return script.count("\n", 0, position + len(statement) - len(without_leading_comments(statement))) + 1


def _without_sequence_table(statements: list[str]) -> list[str]:
    """Return the statements without those that create sqlite_sequence.

    Recent versions of the sqlite3 shell put such statements into dumps, but SQLite creates that table by itself.
    """
    others = [one for one in statements if one != _CREATE_SEQUENCE_TABLE]
    if len(others) == len(statements):
        return statements
    return [one for one in others if pragma_of(one)[0] != "writable_schema"]


def _check_no_virtual_tables(statements: list[str]) -> None:
    """Raise Refused for a dump that writes the schema entry or the shadow tables of a virtual table."""
    virtual_tables: set[str] = set()
    for one in map(without_leading_comments, statements):
        if found := _VIRTUAL_TABLE.match(one):
            virtual_tables.add(_normalized(found[1]))
        owner, _, suffix = _normalized(found[1]).rpartition("_") if (found := _TABLE.match(one)) else ("", "", "")
        if pragma_of(one)[0] == "writable_schema" or (owner in virtual_tables and suffix in _SHADOW_SUFFIXES):
            raise Refused(
                "a dump can't contain virtual tables, such as those of full-text search: drop them in a copy of the"
                " old database, and create them here"
            )


def _order_dump(statements: list[str]) -> list[str] | None:
    """Return the statements of a dump, reordered so that each row follows the rows that it refers to. Returns None
    if the script is not a dump.

    A script counts as a dump if it inserts only into tables that it creates, only literal values, and only before the
    tables' triggers exist. Reordering its tables or checking foreign keys therefore can't change its result.

    A dump of another cluster's database file contains geraft's internal table, which is left out.
    """
    tables: dict[str, str] = {}
    rows: dict[str, list[str]] = {}
    others: list[str] = []
    has_all_rows = False
    for one in statements:
        bare = without_leading_comments(one)
        if (table := _TABLE.match(bare)) and (name := _normalized(table[1])) not in tables:
            tables[name], rows[name] = one, []
        elif (row := _ROW.match(bare)) and (name := _normalized(row[1])) in tables:
            if has_all_rows or _NOT_LITERAL.search(NOT_CODE.sub(" ", bare[row.end() :])):
                return None
            rows[name].append(one)
        elif _AFTER_ROWS.match(code := code_of(one)):
            has_all_rows = True
            others.append(one)
        elif _STATISTICS.match(code) or _INDEX_OR_VIEW.match(code):
            others.append(one)
        else:
            return None
    internal = {tables.pop(INTERNAL_PREFIX, ""), *rows.pop(INTERNAL_PREFIX, ())}
    refer_to = _references(list(tables.values()))
    if not refer_to:
        return [one for one in statements if one not in internal]
    parents = {name: sorted(refer_to.get(name, set()) & tables.keys() - {name}) for name in tables}
    try:
        first, order = [], list(TopologicalSorter(parents).static_order())
    except CycleError:
        first, order = [DEFER_KEYS], list(tables)
    filled = (_joined(rows[name]) if name in refer_to.get(name, ()) else rows[name] for name in order)
    keys = [one for one in others if _UNIQUE_INDEX.match(code_of(one))]  # a foreign key may refer to their columns
    others = [one for one in others if not _UNIQUE_INDEX.match(code_of(one))]
    return [*first, *tables.values(), *keys, *chain.from_iterable(filled), *others]


def _references(tables: list[str]) -> dict[str, set[str]]:
    """Return a dict from each table's name to the tables that its foreign keys refer to, all in lower case.

    tables: the CREATE TABLE statements. The result is empty if SQLite can't execute them.
    """
    found: dict[str, set[str]] = {}
    with closing(sqlite3.Connection(":memory:")) as schema:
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
    """Join the INSERT statements into one statement, because a row may have a foreign key to a later row."""
    if len(rows) < 2:
        return rows
    first, *others = (without_leading_comments(row).removesuffix(";") for row in rows)
    return [",".join([first, *(_ROW.sub("", row, count=1) for row in others)]) + ";"]


def _normalized(name: str) -> str:
    """Table name without quotes, in lower case."""
    quote = {"[": "]"}.get(name[0], name[0])
    return (name[1:-1].replace(2 * quote, quote) if quote in "\"'`]" else name).lower()
