"""Translation of APSW's exceptions to those of the `sqlite3` module."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from typing import Any

import apsw

# Any other result code is a plain DatabaseError.
_CLASS_OF_CODE: dict[int, type[sqlite3.Error]] = {
    apsw.SQLITE_INTERNAL: sqlite3.InternalError,
    apsw.SQLITE_NOTFOUND: sqlite3.InternalError,
    apsw.SQLITE_TOOBIG: sqlite3.DataError,
    apsw.SQLITE_CONSTRAINT: sqlite3.IntegrityError,
    apsw.SQLITE_MISMATCH: sqlite3.IntegrityError,
    apsw.SQLITE_MISUSE: sqlite3.InterfaceError,
    apsw.SQLITE_RANGE: sqlite3.InterfaceError,
    **dict.fromkeys(
        (
            *(apsw.SQLITE_ERROR, apsw.SQLITE_PERM, apsw.SQLITE_ABORT, apsw.SQLITE_BUSY, apsw.SQLITE_LOCKED),
            *(apsw.SQLITE_READONLY, apsw.SQLITE_INTERRUPT, apsw.SQLITE_IOERR, apsw.SQLITE_FULL),
            *(apsw.SQLITE_CANTOPEN, apsw.SQLITE_PROTOCOL, apsw.SQLITE_EMPTY, apsw.SQLITE_SCHEMA),
        ),
        sqlite3.OperationalError,
    ),
}
_CODE_OF_CLASS: dict[type[BaseException], int] = {
    **{type(apsw.exception_for(code)): code for code in range(apsw.SQLITE_ERROR, apsw.SQLITE_NOTADB + 1)},
    apsw.ExtensionLoadingError: apsw.SQLITE_ERROR,
}
_BINDING_COUNT = re.compile(r"  (The current statement uses \d+)( and there are \d+ supplied\.).*")


def translate_error(error: apsw.Error) -> Exception:
    """Return the exception that `sqlite3` raises in place of APSW's, with `sqlite_errorcode` and `sqlite_errorname`."""
    primary = _CODE_OF_CLASS.get(type(error))
    if primary is None:
        # APSW itself found the misuse, so there is no result code.
        if isinstance(error, apsw.ConnectionClosedError):
            return sqlite3.ProgrammingError("Cannot operate on a closed database.")
        return sqlite3.ProgrammingError(_BINDING_COUNT.sub(r" \1,\2", str(error)))
    if primary == apsw.SQLITE_NOMEM:
        return MemoryError()
    # An error that a VFS or a callback raised has no such attribute.
    code = getattr(error, "extendedresult", primary)
    name = apsw.mapping_extended_result_codes.get(code) or apsw.mapping_result_codes.get(code, "unknown")
    translated = _CLASS_OF_CODE.get(primary, sqlite3.DatabaseError)(str(error))
    translated.sqlite_errorcode = code
    translated.sqlite_errorname = str(name)
    return translated


def call_translating[T](function: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
    """Call the function, and raise APSW's errors as those of `sqlite3`."""
    try:
        return function(*arguments, **options)
    except apsw.Error as error:
        raise translate_error(error) from error.__cause__


def copy_error(error: Exception) -> Exception:
    """Return a copy without traceback and cause. A stored traceback would keep its connection alive in a cycle."""
    copy = type(error).__new__(type(error))
    copy.args = error.args
    copy.__dict__.update(error.__dict__)
    return copy
