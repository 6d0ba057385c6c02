"""SQL functions that replace built-in ones of SQLite, wherever statements, defaults, triggers or views call them.

They return the time of the log and random numbers derived from it, the same on every node.
"""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

from geraft.app import LogTime
from geraft.common.level_rules import RULES, Rules
from geraft.errors import Refused

BLOB_BYTES_MAX = 1_000_000
"""Maximum size of a result of randomblob(). The limit exists because no other thread of the process runs while the
bytes are generated."""
TIME_FUNCTIONS = ("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff")
TIME_ZONE_MODIFIERS = ("localtime", "utc")
"""Modifiers that use the time zone of the machine."""
NODE_FUNCTIONS = {
    **dict.fromkeys(("fts5_source_id", "sqlite_source_id", "sqlite_version", "total_changes"), 0),
    **dict.fromkeys(("sqlite_compileoption_get", "sqlite_compileoption_used"), 1),
}
"""SQL functions whose results differ between nodes, each with its number of arguments.

They are replaced by functions that fail. The authorizer is not enough, because SQLite does not call it for a function
in a DEFAULT clause.
"""


class DeterministicFunctions:
    """Time and random numbers for the statements of one log entry."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        """The exception that a replacement function has raised in the running statement. It is kept here because SQLite
        drops it.
        """
        self.used_now = False
        """Whether a time function was called with 'now' in the running statement."""
        self.built_in = sqlite3.Connection(":memory:", isolation_level=None, check_same_thread=False)
        """A separate connection without replacements, on which SQLite's built-in functions can still be called."""
        self._index = 0
        self._time = LogTime()
        self._rules = RULES[-1]
        self._now = ""
        self._random: random.Random | None = None

    def begin(self, entry_index: int, time: LogTime, rules: Rules) -> None:
        """Use the index, the time and the rules of this entry from now on."""
        self._index, self._time, self._rules = entry_index, time, rules
        self._now = ""
        self._random = None

    def begin_statement(self) -> None:
        self.error, self.used_now = None, False

    def close(self) -> None:
        self.built_in.close()

    def install(self, connection: sqlite3.Connection) -> None:
        """Replace the built-in functions on the connection."""
        for name, count in NODE_FUNCTIONS.items():
            connection.create_function(name, count, partial(self._describe_node, name))
        connection.create_function("random", 0, lambda: self._rng().getrandbits(64) - 2**63)
        connection.create_function("randomblob", 1, self._random_blob)
        for name, length in (("current_timestamp", 19), ("current_date", 10)):
            connection.create_function(name, 0, lambda length=length: self.now()[:length])
        connection.create_function("current_time", 0, lambda: self.now()[11:19])
        for name in TIME_FUNCTIONS:
            if self._exists(name):
                # SQLite allows only deterministic functions in an index, such as one on the date of a column.
                connection.create_function(name, -1, self._time_function(name), deterministic=True)

    def _refuse(self, reason: str) -> Exception:
        self.error = Refused(reason)
        return self.error

    def _describe_node(self, name: str, *arguments: Any) -> Any:
        if self._rules.native_sql:
            raise self._refuse(f"{name}() can't be replicated: its answer depends on the node")
        return call_function(self.built_in, name, arguments)

    def _exists(self, name: str) -> bool:
        """Whether this version of SQLite has the function."""
        try:
            self.built_in.execute(f"SELECT {name}('2000-01-01', '2000-01-01')").fetchone()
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
            raise self._refuse(f"randomblob() gives {BLOB_BYTES_MAX:,} bytes at most")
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
                    arguments[place], self.used_now = self.now(), True
            for modifier in arguments[time_values.stop :]:
                if _lower(modifier) in TIME_ZONE_MODIFIERS:
                    raise self._refuse(
                        f"{name}(..., '{modifier}') can't be replicated: each machine has a time zone of its own"
                    )
            return call_function(self.built_in, name, arguments)

        return call


def _lower(value: Any = None) -> str:
    """Return a text argument in lower case, as SQLite reads it: a blob counts as text, and a NUL ends the text."""
    if type(value) is bytes:
        value = value[:20].decode("latin-1")
    return value[:20].partition("\0")[0].lower() if type(value) is str else ""


def call_function(connection: sqlite3.Connection, name: str, arguments: Any) -> Any:
    """Call an SQL function of the connection."""
    return connection.execute(f"SELECT {name}({', '.join('?' * len(arguments))})", arguments).fetchone()[0]
