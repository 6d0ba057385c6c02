"""Limits for the data that one call may read, return and add, and for the memory of SQLite.

The refusal of a write is the result of its log entry, so the limits for writes must be the same on every node. The
limits apply to queries, and to all writes except those in logs of feature level 1. Changing a limit for writes needs a
new feature level.

The memory limit differs between nodes. It never causes a refusal: a node that reaches this limit retries the entry.
"""

from __future__ import annotations

import os
import re
import sqlite3
from contextlib import suppress
from pathlib import Path
from time import monotonic

from geraft.sql.statements import BLANK

MIB = 1024 * 1024

VALUE_BYTES_MAX = 128 * MIB
"""Size limit of all results of a call. In logs of level 2, it also limits each value or row that a write reads or
creates.

The limit rises to twice the size of the longest call so far, so that all stored values can be read and changed.
"""
GROWTH_BYTES_MAX = 512 * MIB
"""Maximum number of bytes that one call may add to the database. The limit exists because changed pages stay in
memory until the commit."""
PATTERN_BYTES_MAX = 1000
"""Maximum size of a LIKE or GLOB pattern. SQLite compares the pattern at each position of the text, and can't be
interrupted while it does so."""

TOO_BIG = f"a value or row may have {VALUE_BYTES_MAX:,} bytes: keep it in parts"
TOO_MUCH_ADDED = f"a call may add {GROWTH_BYTES_MAX:,} bytes to the database: do it in parts"
TOO_MUCH_ANSWERED = f"the results of a call may have {VALUE_BYTES_MAX:,} bytes: ask for them in parts"

SQLITE_VALUE_BYTES_MAX = 1_000_000_000
"""Maximum size of a value in SQLite's default build."""
SQLITE_PATTERN_BYTES_MAX = 50_000
"""Maximum size of a LIKE or GLOB pattern in SQLite's default build."""


def value_limit_bytes(longest_call_bytes: int) -> int:
    """Return VALUE_BYTES_MAX, or the higher limit that follows from the size of the longest call so far."""
    return min(max(VALUE_BYTES_MAX, 2 * longest_call_bytes), SQLITE_VALUE_BYTES_MAX)


def apply_limits(connection: sqlite3.Connection, value_bytes_max: int) -> None:
    """Limit values, rows and patterns on the connection."""
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, value_bytes_max)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, PATTERN_BYTES_MAX)


def lift_limits(connection: sqlite3.Connection) -> None:
    """Restore SQLite's default limits. They apply to the node's internal statements, and to all statements in logs
    of feature level 1."""
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, SQLITE_VALUE_BYTES_MAX)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, SQLITE_PATTERN_BYTES_MAX)


# Memory --------------------------------------------------------------------------------------------------------------


def memory_bytes() -> int:
    """Memory of the machine, or the limit of this process's control group if that is lower."""
    of_machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with suppress(OSError, ValueError):  # there is no control group, or its limit is "max"
        group = Path("/proc/self/cgroup").read_text().rpartition("::")[2].strip()
        return min(of_machine, int(Path(f"/sys/fs/cgroup{group}/memory.max").read_text()))
    return of_machine


def limit_memory(connection: sqlite3.Connection) -> None:
    """Limit the memory of SQLite in this process, so that a statement raises MemoryError before the system runs out.

    Without the limit, the system would kill the process. After each restart the node would then run the same entry
    again, and never log which entry is the cause.
    """
    connection.execute(f"PRAGMA hard_heap_limit = {memory_bytes() * 3 // 4}")


# Growth of the database ----------------------------------------------------------------------------------------------

PAGE_BYTES = 4096
SQLITE_PAGES_MAX = 1_073_741_823
"""Maximum number of pages of a database in SQLite's default build."""
COUNT_INTERVAL_SECONDS = 0.01
"""Interval at which the database's pages are counted again.

The interval is short enough that calls can't free a quarter of GROWTH_BYTES_MAX between two counts.
"""
_COLUMN_INDEX = re.compile(rf"{BLANK}create{BLANK}(?:unique{BLANK})?index\b[^(|]*+\([^(|]*+", re.I | re.S)


def creates_column_index(sql: str) -> bool:
    """Whether the statement creates an index on plain columns.

    Such an index is exempt from the growth limit: it is smaller than its table and can't be created in parts.
    """
    return sql[:200].lstrip()[:1] in "cC/-" and _COLUMN_INDEX.fullmatch(sql) is not None


class GrowthLimit:
    """Limits the growth of the database's used pages to GROWTH_BYTES_MAX for each call.

    The number of used pages is the same on every node. The file size is not, because the file also has free pages.
    SQLite, however, can limit only the file size. Most calls therefore run under a coarse limit of the file size, which
    takes the free pages into account. A call reaches the coarse limit only after it has added at least half of
    GROWTH_BYTES_MAX. It then runs again under the exact limit.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._counted_at = 0.0
        self._is_set = False
        self.needs_exact_limit = False
        """Whether the next calls need the exact limit, because the file has too many free pages for the coarse one."""

    def begin(self) -> None:
        """Set the coarse limit for the next call."""
        now = monotonic()
        if now - self._counted_at > COUNT_INTERVAL_SECONDS:
            self._counted_at = now
            pages, free = self._count()
            growth_max = GROWTH_BYTES_MAX // PAGE_BYTES
            self.needs_exact_limit = free > growth_max // 4
            self._limit(pages + max(growth_max // 2 - free, 0))

    def begin_exactly(self) -> int:
        """Set the exact limit for the next call. Return the number of pages that may be in use after it."""
        pages, free = self._count()
        pages_max = pages - free + GROWTH_BYTES_MAX // PAGE_BYTES
        self._limit(pages_max)
        return pages_max

    def is_within(self, pages_max: int) -> bool:
        """Whether the pages in use are within the limit from begin_exactly. The next call gets a new limit."""
        self._counted_at = 0.0
        pages, free = self._count()
        return pages - free <= pages_max

    def lift(self) -> bool:
        """Remove the limit for the node's own statements. Return whether one was set."""
        was_set, self._is_set = self._is_set, False
        self._counted_at = 0.0
        if was_set:
            self._connection.execute(f"PRAGMA max_page_count = {SQLITE_PAGES_MAX}").fetchone()
        return was_set

    def _count(self) -> tuple[int, int]:
        """Return the number of pages in the file, and how many of them are free."""
        (pages,) = self._connection.execute("PRAGMA page_count").fetchone()
        (free,) = self._connection.execute("PRAGMA freelist_count").fetchone()
        return pages, free

    def _limit(self, pages: int) -> None:
        self._is_set = True
        self._connection.execute(f"PRAGMA max_page_count = {pages}").fetchone()
