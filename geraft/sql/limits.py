"""Limits for the data that one call may read, return and add, and for the memory of SQLite.

A refused call is a result of its log entry, so the limits of writes are the same on every node. They hold for writes
from feature level 2 on, and for queries always. Changing one for writes needs a new feature level.

The memory limit differs between nodes. It never refuses an entry: a node that reaches it retries the entry.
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
"""Size limit of all results of a call. On feature level 2, it also limits each value or row that a write reads or
creates.

The limit rises to twice the size of the longest call so far, so that all stored values can be read and changed.
"""
GROWTH_BYTES_MAX = 512 * MIB
"""Size that a call may add to the database. Changed pages stay in memory until the commit."""
PATTERN_BYTES_MAX = 1000
"""Size limit of patterns for LIKE and GLOB. SQLite compares them at each position, and can't be interrupted there."""

TOO_BIG = f"a value or row may have {VALUE_BYTES_MAX:,} bytes: keep it in parts"
TOO_MUCH_ADDED = f"a call may add {GROWTH_BYTES_MAX:,} bytes to the database: do it in parts"
TOO_MUCH_ANSWERED = f"the results of a call may have {VALUE_BYTES_MAX:,} bytes: ask for them in parts"

SQLITE_VALUE_BYTES_MAX = 1_000_000_000
"""Limit of SQLite in its default build."""
SQLITE_PATTERN_BYTES_MAX = 50_000
"""Limit of SQLite in its default build."""


def value_limit_bytes(longest_call_bytes: int) -> int:
    """Return VALUE_BYTES_MAX, or the higher limit that follows from the size of the longest call so far."""
    return min(max(VALUE_BYTES_MAX, 2 * longest_call_bytes), SQLITE_VALUE_BYTES_MAX)


def apply_limits(connection: sqlite3.Connection, value_bytes_max: int) -> None:
    """Limit values, rows and patterns on the connection."""
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, value_bytes_max)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, PATTERN_BYTES_MAX)


def lift_limits(connection: sqlite3.Connection) -> None:
    """Restore the limits of SQLite, for the node's own statements and those of feature level 1."""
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

    The system would kill the process, and the node would start the same entry again after each restart without logging
    which one it is.
    """
    connection.execute(f"PRAGMA hard_heap_limit = {memory_bytes() * 3 // 4}")


# Growth of the database ----------------------------------------------------------------------------------------------

PAGE_BYTES = 4096
SQLITE_PAGES_MAX = 1_073_741_823
"""Limit of SQLite in its default build."""
COUNT_INTERVAL_SECONDS = 0.01
"""Interval between two counts of the pages. It is so short that calls can't free a quarter of GROWTH_BYTES_MAX within
it.
"""
_COLUMN_INDEX = re.compile(rf"{BLANK}create{BLANK}(?:unique{BLANK})?index\b[^(|]*+\([^(|]*+", re.I | re.S)


def creates_column_index(sql: str) -> bool:
    """Whether the statement creates an index on plain columns.

    Such an index is exempt from the growth limit: it is smaller than its table and can't be created in parts.
    """
    return sql[:200].lstrip()[:1] in "cC/-" and _COLUMN_INDEX.fullmatch(sql) is not None


class GrowthLimit:
    """Limits the growth of the pages in use to GROWTH_BYTES_MAX for each call.

    The number of pages in use is the same on every node, but not the size of the file, which also has free pages.
    SQLite can limit the file only. Most calls therefore run under a coarse limit of the file size, which allows for the
    free pages. A call reaches that limit only after it has added at least half of GROWTH_BYTES_MAX, and then runs again
    under the exact limit.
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
        """Pages of the file, and how many of them are free."""
        (pages,) = self._connection.execute("PRAGMA page_count").fetchone()
        (free,) = self._connection.execute("PRAGMA freelist_count").fetchone()
        return pages, free

    def _limit(self, pages: int) -> None:
        self._is_set = True
        self._connection.execute(f"PRAGMA max_page_count = {pages}").fetchone()
