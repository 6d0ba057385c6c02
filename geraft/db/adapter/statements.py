"""Splitting and classification of SQL text. APSW would run all statements of a text, so it must get one at a time."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import apsw

PARAMETERS_MAX = 32_766
"""The limit that is compiled into APSW's SQLite. Debian's SQLite allows 250,000 parameters."""

_LONGEST_CACHED_SQL = 16_384

_COMMENT = r"--[^\n]*|/\*.*?(?:\*/|\Z)"
_BLANK = re.compile(rf"(?:[ \t\n\f\r\ufeff]+|{_COMMENT})*", re.DOTALL)
_WORD = re.compile(r"[\w$]*")
# A semicolon, or a token that can contain one: a literal, a quoted name, a comment, or a parameter such as $a(b).
_SEMICOLON_OR_QUOTED = re.compile(
    rf"""; | '[^']*'? | "[^"]*"? | `[^`]*`? | \[[^\]]*\]? | {_COMMENT} | (?:[@:\#]|\$(?<![\w$]\$))\w+\([^\s)]*""",
    re.DOTALL | re.VERBOSE,
)
# A list of two or more parameters, a single one, or a token that can contain a question mark.
_PARAMETERS_OR_QUOTED = re.compile(
    rf"(?P<list> \( \s*\?\s* (?: ,\s*\?\s* )++ \) ) | \?\d* | {_SEMICOLON_OR_QUOTED.pattern}", re.DOTALL | re.VERBOSE
)
_RETURNING = re.compile(r"\bRETURNING\b", re.IGNORECASE)
_BEFORE_TRIGGER = {"EXPLAIN", "QUERY", "PLAN", "CREATE", "TEMP", "TEMPORARY"}


@dataclass(slots=True)
class ParsedStatement:
    """One SQL statement."""

    sql: str
    # The first word in upper case, "ROLLBACK TO", "BEGIN IMMEDIATE" (also for EXCLUSIVE), or "" without a statement.
    keyword: str
    # It opens a transaction implicitly and sets `rowcount`.
    is_dml: bool
    # It may have columns, and preparing it a second time has no effect.
    is_query: bool
    # It may have columns, but is no query: a pragma, or a write with RETURNING.
    may_return_rows: bool


def parse_statement(sql: str) -> ParsedStatement:
    """Return the only statement of the text. Raise ProgrammingError if there are more."""
    if not isinstance(sql, str):
        raise TypeError(f"the SQL statement must be str, not {type(sql).__name__}")
    return _parse_cached(sql) if len(sql) <= _LONGEST_CACHED_SQL else _parse(sql)


def inline_lists(statement: ParsedStatement, values: list[Any]) -> tuple[ParsedStatement, list[Any]]:
    """Replace the parameters in lists such as `(?, ?)` by literals. Return the statement and the remaining values.

    A literal in a list means the same as a parameter, which does not hold everywhere: consider `ORDER BY 1`. If the
    question marks do not match the values one by one, both are returned unchanged, for SQLite to reject.
    """
    parts: list[str] = []
    bound: list[Any] = []
    end = used = 0
    for token in _PARAMETERS_OR_QUOTED.finditer(statement.sql):
        is_list = token["list"] is not None
        if is_list or token[0] == "?":
            count = token[0].count("?")
            taken, used = values[used : used + count], used + count
            texts = [_literal_of(value) if is_list else "?" for value in taken]
            bound += (value for value, text in zip(taken, texts, strict=True) if text == "?")
            parts += statement.sql[end : token.start()], f"({','.join(texts)})" if is_list else "?"
            end = token.end()
        elif token[0].startswith("?"):  # the number of this parameter would refer to another value
            return statement, values
    if used != len(values):
        return statement, values
    return replace(statement, sql="".join(parts) + statement.sql[end:]), bound


def _literal_of(value: object) -> str:
    """Return an SQL literal with exactly this value; "?" if there is none."""
    if isinstance(value, int):
        return int.__repr__(value) if -(2**63) <= value < 2**63 else "?"
    if value is None or type(value) is bytes or (type(value) is float and value):  # the literal of -0.0 has no sign
        return apsw.format_sql_value(value)
    return apsw.format_sql_value(value) if isinstance(value, str) and "\0" not in value else "?"


def split_script(script: str) -> Iterator[ParsedStatement]:
    """Yield the statements of a script, in time linear in its length."""
    start = 0
    while (first := _skip_empty_statements(script, start)) < len(script):
        end = _find_end(script, first)
        yield _classify(script[start:end], first - start)
        start = end


def _parse(sql: str) -> ParsedStatement:
    if "\0" in sql:
        raise sqlite3.ProgrammingError("the query contains a null character")
    first = _skip_empty_statements(sql, 0)
    end = _find_end(sql, first) if ";" in sql else len(sql)
    if _skip_blank(sql, end) < len(sql):
        raise sqlite3.ProgrammingError("You can only execute one statement at a time.")
    return _classify(sql[:end], first)


_parse_cached = lru_cache(maxsize=512)(_parse)


def _classify(sql: str, first: int) -> ParsedStatement:
    words = _words(sql, first)
    keyword = next(words, "")
    if keyword == "ROLLBACK" and "TO" in words:
        keyword = "ROLLBACK TO"
    elif keyword == "BEGIN" and next(words, "") in ("IMMEDIATE", "EXCLUSIVE"):
        keyword = "BEGIN IMMEDIATE"
    is_dml = keyword in ("INSERT", "UPDATE", "DELETE", "REPLACE")
    may_return_rows = keyword in ("PRAGMA", "EXPLAIN") or (
        (is_dml or keyword == "WITH") and _RETURNING.search(sql) is not None
    )
    is_query = keyword in ("SELECT", "VALUES", "WITH") and not may_return_rows
    return ParsedStatement(sql, keyword, is_dml, is_query, may_return_rows)


def _find_end(sql: str, first: int) -> int:
    """Return the position after the statement whose first word is at `first`."""
    is_trigger = next((word for word in _words(sql, first) if word not in _BEFORE_TRIGGER), "") == "TRIGGER"
    # The body of a trigger contains semicolons, and ends with "; END".
    in_body = is_trigger
    for token in _SEMICOLON_OR_QUOTED.finditer(sql, first):
        if token[0] == ";":
            if not in_body:
                return token.end()
            in_body = next(_words(sql, token.end()), "") != "END"
    return len(sql)


def _words(sql: str, position: int) -> Iterator[str]:
    """Yield words in upper case, up to the first token that is neither a word, a quoted name nor a comment."""
    while True:
        position = _skip_blank(sql, position)
        token = _WORD.match(sql, position)
        if token is None or not token[0]:
            token = _SEMICOLON_OR_QUOTED.match(sql, position)
        if token is None or token[0] == ";":
            return
        yield token[0].upper()
        position = token.end()


def _skip_blank(sql: str, position: int) -> int:
    blank = _BLANK.match(sql, position)
    return blank.end() if blank else position


def _skip_empty_statements(sql: str, position: int) -> int:
    while sql.startswith(";", position := _skip_blank(sql, position)):
        position += 1
    return position
