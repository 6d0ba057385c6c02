"""SQL functions that replace built-in ones of SQLite, wherever statements, defaults, triggers or views call them.

DeterministicFunctions return the time of the log and random numbers derived from it, the same on every node.
LinearTextFunctions search in texts in linear time.
"""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

from geraft.app import LogTime

# Time and random numbers ---------------------------------------------------------------------------------------------

BLOB_BYTES_MAX = 1_000_000
"""Size limit of randomblob(). No other thread of the process runs while the bytes are drawn."""
TIME_FUNCTIONS = ("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff")
TIME_ZONE_MODIFIERS = ("localtime", "utc")
"""Modifiers that use the time zone of the machine."""


class DeterministicFunctions:
    """Time and random numbers for the statements of one log entry."""

    def __init__(self) -> None:
        self.refusal = ""
        """Why a function raised last. SQLite drops the message of the exception."""
        self._index = 0
        self._time = LogTime()
        self._now = ""
        self._random: random.Random | None = None

    def begin(self, entry_index: int, time: LogTime) -> None:
        """Use this index and time from now on."""
        self.refusal = ""
        self._index, self._time = entry_index, time
        self._now = ""
        self._random = None

    def close(self) -> None:
        self._built_in.close()

    def install(self, connection: sqlite3.Connection) -> None:
        """Replace the built-in functions of time and chance on the connection."""
        # On this second connection the built-in functions stay callable.
        self._built_in = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        connection.create_function("random", 0, lambda: self._rng().getrandbits(64) - 2**63)
        connection.create_function("randomblob", 1, self._random_blob)
        for name, length in (("current_timestamp", 19), ("current_date", 10)):
            connection.create_function(name, 0, lambda length=length: self.now()[:length])
        connection.create_function("current_time", 0, lambda: self.now()[11:19])
        for name in TIME_FUNCTIONS:
            if self._exists(name):
                # SQLite allows only deterministic functions in an index, such as one on the date of a column.
                connection.create_function(name, -1, self._time_function(name), deterministic=True)

    def install_text_functions(self, connection: sqlite3.Connection) -> None:
        """Replace the built-in functions that search in texts."""
        LinearTextFunctions(connection, self._built_in)

    def _exists(self, name: str) -> bool:
        """Whether this version of SQLite has the function."""
        try:
            self._built_in.execute(f"SELECT {name}('2000-01-01', '2000-01-01')").fetchone()
        except sqlite3.OperationalError as error:
            return "no such function" not in str(error)
        return True

    def now(self) -> str:
        """Date and time of the log in UTC, to the millisecond, in SQLite's format."""
        if not self._now:
            # Divides whole milliseconds: floats are rounded alike on all machines, but not always formatted alike.
            seconds, milliseconds = divmod(int(self._time.wall_seconds * 1000), 1000)
            self._now = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}.{milliseconds:03}"
        return self._now

    def _rng(self) -> random.Random:
        if self._random is None:
            self._random = random.Random(f"{self._time.generation} {self._index}")
        return self._random

    def _random_blob(self, size: Any) -> bytes:
        try:
            size_bytes = max(int(size or 0), 1)
        except ValueError:
            size_bytes = 1
        if size_bytes > BLOB_BYTES_MAX:
            self.refusal = f"randomblob() gives {BLOB_BYTES_MAX:,} bytes at most"
            raise ValueError(self.refusal)
        return self._rng().randbytes(size_bytes)

    def _time_function(self, name: str) -> Callable[..., Any]:
        """Make a replacement that calls the built-in function with the time of the log in place of 'now'."""
        time_values = {"strftime": slice(1, 2), "timediff": slice(0, 2)}.get(name, slice(0, 1))

        def call(*given: Any) -> Any:
            arguments = list(given)
            if len(arguments) == time_values.start:
                arguments.append("now")  # the default
            elif name != "timediff" and _lower(*arguments[time_values.start : time_values.stop]) in (
                "subsec",
                "subsecond",
            ):
                arguments.insert(time_values.start, "now")
            for place in range(*time_values.indices(len(arguments))):
                if _lower(arguments[place]) == "now":
                    arguments[place] = self.now()
            for modifier in arguments[time_values.stop :]:
                if _lower(modifier) in TIME_ZONE_MODIFIERS:
                    self.refusal = (
                        f"{name}(..., '{modifier}') can't be replicated: each machine has a time zone of its own"
                    )
                    raise ValueError(self.refusal)
            return _call(self._built_in, name, arguments)

        return call


def _lower(value: Any = None) -> str:
    return value.lower() if type(value) is str else ""


def _call(connection: sqlite3.Connection, name: str, arguments: Any) -> Any:
    return connection.execute(f"SELECT {name}({', '.join('?' * len(arguments))})", arguments).fetchone()[0]


# Functions that search in texts --------------------------------------------------------------------------------------

TEXT_FUNCTIONS = {"instr": (2,), "replace": (3,), "trim": (1, 2), "ltrim": (1, 2), "rtrim": (1, 2)}
"""Replaced functions, with the numbers of arguments that SQLite has them for."""
BUILT_IN_COST_MAX = 1_000_000
"""Size of the value times size of the searched text, in bytes, up to which the built-in function is fast enough."""
STRIP_CHARACTERS_MAX = 50
"""str.strip compares each of the characters to remove, so a longer list is looked up in a set instead."""


class LinearTextFunctions:
    """Replacements that take linear time and return the same as the built-in functions.

    Those take quadratic time: minutes to search for 40,000 characters in a text of 400,000, and nothing can interrupt
    them. A write that calls one would stop every node, again after each restart.
    """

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
            return _call(self._built_in, "instr", (value, sought))
        return self.instr(self._to_text(value), self._to_text(sought))

    def replace(self, value: Any, sought: Any, replacement: Any) -> Any:
        if not type(value) is type(sought) is type(replacement) is str:
            if _is_cheap(value, sought):
                return _call(self._built_in, "replace", (value, sought, replacement))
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
                return _call(self._built_in, name, (value, characters))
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
