"""Statements, their results and errors as bytes, and the checks of a statement's text before it is sent.

Every node repeats the checks when it applies the entry, so they and their error texts are part of the log format. To
change them, add a new VERSION and keep the present checks for older entries.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import msgpack

from geraft.errors import ArgumentRefused, Refused
from geraft.sql.result import Result

VERSION = 1

Parameters = Sequence[Any] | Mapping[str, Any]


class Statement(NamedTuple):
    """One SQL statement.

    parameters: a list of values, or a dict for named parameters. If `many` is set, `parameters` is a list of such lists
    or dicts, as in executemany().
    """

    sql: str
    parameters: Any = ()
    many: bool = False


class ParameterRefused(ArgumentRefused, sqlite3.ProgrammingError):
    """The parameters are invalid for any statement, for example because of their type. Nothing was sent to the
    cluster."""


class MalformedStatements(ValueError):
    """The bytes don't encode statements."""


# Checks of the text --------------------------------------------------------------------------------------------------

INTERNAL_PREFIX = "_geraft"
"""Name of the node's internal table, and prefix of its temporary tables, views and triggers. These objects differ
between nodes.
"""

ROWS_MAX = 100_000
"""Maximum number of rows in an answer. The limit exists because no other thread of the process runs while the rows
are encoded, not even the one that sends heartbeats."""

BLANK = r"(?>\s|--[^\n]*|/\*.*?(?:\*/|$))*+"
_KEYWORD = re.compile(rf"{BLANK}([a-z]+)", re.I | re.S)
_PRAGMA = re.compile(rf"{BLANK}pragma{BLANK}(?:main{BLANK}\.{BLANK})?([a-z_]+){BLANK}(=|\(|;|$)", re.I | re.S)
NOT_CODE = re.compile(
    r"""'(?:[^']++|'')*+'|"(?:[^"]++|"")*+"|`(?:[^`]++|``)*+`|\[[^\]]*+(?:\]|$)|--[^\n]*+|/\*.*?(?:\*/|$)""", re.S
)
"""Matches string literals, quoted names and comments.

The quantifiers are possessive, because backtracking would need memory of 100 times the size of a long string.
"""
BYTE_ORDER_MARK = "\ufeff"
_NOT_CODE_OR_MARK = re.compile(f"{NOT_CODE.pattern}|{BYTE_ORDER_MARK}", re.S)
_QUOTED_WORD = re.compile(r"[\"'`\[](\w+)[\"'`\]]")
_BLANK = re.compile(BLANK, re.S)
_EMPTY_BEFORE = re.compile(rf"(?:{BLANK};)+", re.S)
_CHANGING = re.compile(r"\b(?:insert|update|delete|replace)\b", re.IGNORECASE)
_DEFERRED = re.compile(r"\binitially\s+deferred\b", re.I)

_WHOLE_CALL = "each call is a transaction of its own: give its statements to transaction(), or to executescript()"
REFUSED_KEYWORDS = {
    **dict.fromkeys(("BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"), _WHOLE_CALL),
    "ATTACH": "other files are not replicated",
    "DETACH": "other files are not replicated",
    "VACUUM": "the file belongs to its node, and copies of it are made by take_snapshot() and geraft backup",
}
STORED_PRAGMAS = frozenset({"application_id", "user_version"})
"""PRAGMAs whose values are stored in the database. Statements may set them."""
SCHEMA_PRAGMAS = frozenset(
    {
        *("foreign_key_check", "foreign_key_list", "index_info", "index_list", "index_xinfo"),
        *("table_info", "table_list", "table_xinfo"),
    }
)
"""PRAGMAs that describe the schema, with the same result on every node. Their argument in parentheses selects what
to describe, and does not set a value."""
DEFER_PRAGMA = "defer_foreign_keys"
"""The PRAGMA that defers the check of foreign keys to the end of the call. The rule native_sql allows it."""


def keyword_of(sql: str) -> str:
    """First word of the statement in capitals; "" if it does not begin with one."""
    found = _KEYWORD.match(sql)
    return found[1].upper() if found else ""


def without_leading_comments(sql: str) -> str:
    """The statement without the white space and comments in front of its first word."""
    found = _BLANK.match(sql)
    return sql[found.end() :] if found else sql


def is_blank(sql: str) -> bool:
    """Whether the text holds nothing but white space and comments."""
    return not without_leading_comments(sql)


def without_byte_order_marks(sql: str) -> str:
    """Replace each byte-order mark outside of texts, quoted names and comments by a space.

    Editors write a byte-order mark at the beginning of a file, so concatenated files have marks in the middle. SQLite
    treats the marks as white space; regular expressions do not.
    """
    if BYTE_ORDER_MARK not in sql:
        return sql
    return _NOT_CODE_OR_MARK.sub(lambda found: " " if found[0] == BYTE_ORDER_MARK else found[0], sql)


def check_sqlite_reads_the_same(sql: str) -> None:
    """Raise Refused for text that SQLite would parse differently from check_replicable. Used under the rule
    bounded_sql.
    """
    if without_leading_comments(sql).startswith(";"):
        raise Refused("a statement can't begin with a semicolon")
    if without_byte_order_marks(sql) != sql:
        raise Refused("a byte-order mark can only stand in texts, names and comments")


def pragma_of(sql: str) -> tuple[str, bool]:
    """Return the name of the PRAGMA in lower case, and whether the statement gives it a value. The name is "" if the
    statement is not a PRAGMA."""
    found = _PRAGMA.match(sql)
    return (found[1].lower(), found[2] in ("=", "(")) if found else ("", False)


_passed: dict[str, str] = {}
"""Cache of the statements that have passed check_replicable, with their keywords. Programs often repeat a statement
with other parameters.
"""
CACHE_MAX = 1000
"""Maximum number of statements in each cache. It is also a length limit: statements of CACHE_MAX characters or more
are not cached."""


def check_replicable(sql: str) -> str:
    """Return the statement's keyword. Raises Refused for statements whose text shows that they can't be replicated.

    WriteAuthorizer detects the remaining cases.
    """
    known = _passed.get(sql)
    if known is not None:
        return known
    keyword = keyword_of(sql)
    _check(sql, keyword)
    if len(sql) < CACHE_MAX:
        if len(_passed) >= CACHE_MAX:
            _passed.clear()
        _passed[sql] = keyword
    return keyword


def _check(sql: str, keyword: str) -> None:
    if keyword in REFUSED_KEYWORDS:
        raise Refused(f"{keyword} can't be replicated: {REFUSED_KEYWORDS[keyword]}")
    if keyword == "PRAGMA":
        name, _ = pragma_of(sql)
        if name == "foreign_keys":
            raise Refused("PRAGMA foreign_keys is always on, on every node")
        if name not in STORED_PRAGMAS | SCHEMA_PRAGMAS | {DEFER_PRAGMA}:
            raise pragma_refusal(name)
    lowered = sql.lower()
    if INTERNAL_PREFIX in lowered:
        raise Refused(
            f"names that begin with {INTERNAL_PREFIX} belong to the node; pass a text that holds it as a parameter"
        )
    if "initially" in lowered and "deferred" in lowered and _DEFERRED.search(_without_texts(sql)):
        raise Refused(
            "INITIALLY DEFERRED can't be replicated: many calls are committed at once, and a key that is missing at the"
            " end would take all of them along"
        )


def pragma_refusal(name: str) -> Refused:
    return Refused(f"PRAGMA {name} can't be replicated: it would change one connection of one node, if anything")


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def code_of(sql: str) -> str:
    """Return the statement without comments and string literals. A quoted text that is a single word is kept,
    because it may be a name."""

    def unquoted(found: re.Match[str]) -> str:
        name = _QUOTED_WORD.fullmatch(found[0])
        return f" {name[1]} " if name else " "

    return NOT_CODE.sub(unquoted, sql)


def _without_texts(sql: str) -> str:
    return NOT_CODE.sub(lambda _: " ", sql)  # a function lets other threads run between its calls; a string does not


def is_read_only(sql: str) -> bool:
    """Whether the statement certainly changes nothing, so that it needs no log entry."""
    keyword = keyword_of(sql)
    if keyword == "PRAGMA":
        name, is_given_value = pragma_of(sql)
        return name in SCHEMA_PRAGMAS or (bool(name) and not is_given_value)
    if keyword == "WITH":
        return not _CHANGING.search(_without_texts(sql))
    return keyword in ("SELECT", "VALUES", "EXPLAIN")


# Values --------------------------------------------------------------------------------------------------------------


def _value(value: Any) -> Any:
    """Convert a parameter as sqlite3 does. Raises ParameterRefused, and OverflowError as sqlite3 does."""
    kind = type(value)
    if value is None or kind in (str, float, bytes):
        return value
    if kind is int:
        if not -(2**63) <= value < 2**63:
            raise OverflowError("Python int too large to convert to SQLite INTEGER")
        return value
    adapted = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    if adapted is not value:
        return _value(adapted)
    if isinstance(value, int):
        return _value(int(value))
    if isinstance(value, float):
        return float(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise ParameterRefused(
        f"a parameter is a {kind.__name__}, which SQLite can't store: give None, int, float, str or bytes, or register"
        " an adapter (sqlite3.register_adapter)"
    )


def _parameters(given: Any) -> list[Any] | dict[str, Any]:
    if isinstance(given, Mapping):
        return {str(name): _value(value) for name, value in given.items()}
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise ParameterRefused(f"parameters must be a list or a dict, not {given!r}: write [{given!r}]")
    return [_value(value) for value in given]


def make_statement(sql: str, parameters: Any = (), *, many: bool = False) -> Statement:
    """Make a Statement with converted parameters. Raises Refused, ArgumentRefused, OverflowError."""
    if not isinstance(sql, str):
        raise ArgumentRefused(f"a statement must be text, not {sql!r}")
    sql = without_byte_order_marks(sql)
    if not sql[:1].isalpha() and (empty := _EMPTY_BEFORE.match(sql)) is not None:
        sql = sql[empty.end() :].lstrip()
    return Statement(sql, [_parameters(row) for row in parameters] if many else _parameters(parameters), many)


_IN_NAME = r"[\w$\x80-\U0010ffff]"
_PLACEHOLDER = re.compile(
    rf"{NOT_CODE.pattern}|(\?\d*|(?:[:@#]|(?<!{_IN_NAME})\$)(?:{_IN_NAME}|::)++(?:\([^\s)]*+\))?)", re.S | re.A
)


def for_any_python(statement: Statement) -> Statement:
    """Rewrite a statement so that every version of Python binds its parameters as Python 3.11 does.

    Python 3.14 rejects a list of parameters for named placeholders, which earlier versions bind by position.
    """
    sql, parameters, many = statement
    if not (":" in sql or "@" in sql or "$" in sql or "#" in sql):
        return statement
    rows = parameters if many else [parameters]
    if not any(row and type(row) is list for row in rows):
        return statement
    sql, keys = (_cached_keys if len(sql) < CACHE_MAX else _keys_of)(sql)
    if keys:
        rows = [
            dict(zip(keys, row, strict=True)) if type(row) is list and len(row) == len(keys) else row for row in rows
        ]
    return Statement(sql, rows if many else rows[0], many)


def _keys_of(sql: str) -> tuple[str, list[str]]:
    """Return the statement, and the names of its named placeholders in order.

    If a dict of parameters can't fill all placeholders, the returned statement has numbered placeholders instead, and
    the list is empty.
    """
    names = dict.fromkeys(found[1] for found in _PLACEHOLDER.finditer(sql) if found[1])
    keys = [name[1:] for name in names if name[0] != "?"]
    if not keys or len(set(keys)) == len(names):
        return sql, keys
    numbers: dict[str, int] = {}
    highest = 0

    def numbered(found: re.Match[str]) -> str:
        nonlocal highest
        name = found[1]
        if name and name[0] == "?":
            highest = max(highest, int(name[1:100] or highest + 1))
        elif name:
            if name not in numbers:
                numbers[name] = highest = highest + 1
            return f"?{numbers[name]}"
        return found[0]

    return _PLACEHOLDER.sub(numbered, sql), []


_cached_keys = lru_cache(CACHE_MAX)(_keys_of)


# Bytes ---------------------------------------------------------------------------------------------------------------


def _pack(value: Any) -> bytes:
    try:
        packed: bytes = msgpack.packb(value)
    except (ValueError, UnicodeError) as error:  # a lone surrogate, or too many bytes
        raise ArgumentRefused(f"this can't be sent: {error}") from None
    return packed


LOCAL_SQLITE_VERSION = sqlite3.sqlite_version_info[0] * 1_000_000 + sqlite3.sqlite_version_info[1] * 1000
"""The major and minor version of this process's SQLite, as one number. The patch version is left out, because patch
releases only fix bugs."""


def pack_statements(statements: Iterable[Statement], sqlite: int = 0) -> bytes:
    """Encode the statements. sqlite: LOCAL_SQLITE_VERSION if a node runs in this process, else 0."""
    return _pack([VERSION, sqlite, *(list(one) if one.many else list(one[:2]) for one in statements)])


def read_statements(packed: bytes) -> list[Statement]:
    """Decode the SQL statements in `item.command` of a feed item. Raises ValueError if the command does not come from
    geraft.sql.
    """
    return unpack_statements(packed)[1]


def unpack_statements(packed: bytes) -> tuple[int, list[Statement]]:
    """Decode what pack_statements encoded: the SQLite version and the statements.

    Raises MalformedStatements with a text that is the same on every node.
    """
    try:
        version, *statements = msgpack.unpackb(packed, strict_map_key=True)
        if version != VERSION:
            raise MalformedStatements(f"statements of version {version}, and this node knows {VERSION}")
        sqlite = statements.pop(0) if statements and type(statements[0]) is int else 0
        read = [Statement(*one) for one in statements]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedStatements(f"no statements: {error}") from None
    if not all(type(one.sql) is str and isinstance(one.parameters, list | dict) for one in read):
        raise MalformedStatements("no statements")
    return sqlite, read


PEEKED_STATEMENTS_MAX = 20_000
PEEKED_CHARACTERS_MAX = 1_000_000
"""Limit for the keywords of a command and the comments in front of them, all together."""


def peek_keywords(packed: bytes) -> set[str] | None:
    """Return the keywords of the statements in a command, so quickly that a node's hub may call this.

    It decodes no parameters. Returns None for a command beyond the two limits above. Raises MalformedStatements.
    """
    unpacker = msgpack.Unpacker(read_size=1024, max_buffer_size=0, max_array_len=0, max_map_len=0)
    unpacker.feed(packed)
    keywords = set()
    characters_left = PEEKED_CHARACTERS_MAX
    try:
        count = unpacker.read_array_header() - 1
        if unpacker.unpack() != VERSION:
            raise ValueError("another version")
        if count and packed[unpacker.tell()] not in _BEGINS_LIST:  # the version of SQLite
            unpacker.skip()
            count -= 1
        if count > PEEKED_STATEMENTS_MAX:
            return None
        for _ in range(count):
            fields = unpacker.read_array_header()
            if not 1 <= fields <= len(Statement._fields) or type(sql := unpacker.unpack()) is not str:
                raise ValueError("a list that is no statement")
            found = _KEYWORD.match(sql, 0, characters_left)
            characters_left -= found.end() if found else len(sql)
            if characters_left <= 0:
                return None
            keywords.add(found[1].upper() if found else "")
            for _ in range(fields - 1):
                unpacker.skip()
    except (ValueError, IndexError, msgpack.UnpackException) as error:
        raise MalformedStatements(f"no statements: {error}") from None
    return keywords


_BEGINS_LIST = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_RESULTS, _ERROR = 0, 1
_ERRORS: dict[str, type[Exception]] = {
    kind.__name__: kind
    for kind in (
        *(sqlite3.Error, sqlite3.DatabaseError, sqlite3.DataError, sqlite3.IntegrityError, sqlite3.InterfaceError),
        *(sqlite3.InternalError, sqlite3.NotSupportedError, sqlite3.OperationalError, sqlite3.ProgrammingError),
        *(OverflowError, Refused),
    )
}


def pack_results(results: Iterable[Result]) -> bytes:
    return _pack([_RESULTS, *((one.columns, one.rows, one.rowcount, one.lastrowid) for one in results)])


def pack_packed_result(columns: bytes, rows: list[bytes], rowcount: bytes, lastrowid: bytes) -> bytes:
    """Encode one result as pack_results does, from parts that are encoded already."""
    length = msgpack.Packer(buf_size=16).pack_array_header(len(rows))
    return b"".join([bytes([0x92, _RESULTS, 0x94]), columns, length, *rows, rowcount, lastrowid])


def pack_error(error: Exception, place: int = 0) -> bytes:
    """Encode the error.

    place: the number of the failed statement in the call, starting at 1; 0 if the call has a single statement.
    """
    kind = next(kind.__name__ for kind in type(error).__mro__ if _ERRORS.get(kind.__name__) is kind)
    code, name = getattr(error, "sqlite_errorcode", None), getattr(error, "sqlite_errorname", None)
    return _pack([_ERROR, kind, str(error).encode(errors="replace").decode(), code, name, place])


def read_results(packed: bytes, name_of: Callable[[int], str] | None = None) -> list[Result]:
    """Decode the SQL results in `item.result` of a feed item. If the command failed, this function raises its error.

    name_of: a function that takes a statement's number in the call and returns a description of that statement. The
    description is used in a note on the raised error.
    """
    what, *rest = msgpack.unpackb(packed, use_list=False)
    if what == _RESULTS:
        return [Result(*one) for one in rest]
    kind, message, code, name, place = rest
    error = _ERRORS.get(kind, sqlite3.DatabaseError)(message)
    if code is not None:
        error.sqlite_errorcode, error.sqlite_errorname = code, name  # type: ignore[attr-defined]
    if place or name_of is not None:
        name = name_of(place or 1) if name_of is not None else f"statement {place} of the call"
        error.add_note(f"{name} failed, and nothing of the call was executed")
    raise error
