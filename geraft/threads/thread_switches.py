"""Shortens the interpreter's thread switch interval (sys.setswitchinterval) while the process runs a node or a SQL
statement, to reduce their latency. No other module of geraft changes the interval.

Beside a thread that computes, another thread waits one switch interval whenever it needs the interpreter lock again. A
write needs the lock in several threads of a node, and a query needs it for each call that SQLite makes to its file.
"""

from __future__ import annotations

import os
import sys

DEFAULT_SECONDS = 0.005
"""Python's default. Any other value is a choice of the program, and is kept."""
SHORT_SECONDS = 0.0005
"""The interval while the process runs a node or a statement."""
SCAN_SECONDS = 0.00001
"""The interval while a statement reads many pages, and during late imports. It slows down threads that compute."""
ROUNDING_SECONDS = 1.5e-6
"""Python cuts the interval to microseconds, so a program that saves and restores it may lose one."""


class SwitchInterval:
    """Shortens the switch interval while there are users or scans. Safe in any thread and in signal handlers.

    Each method may be called again with the same argument.
    """

    def __init__(self) -> None:
        self._update_count = 0
        self._users: set[object] = set()
        self._scans: set[object] = set()
        self._seconds = DEFAULT_SECONDS
        """The interval that this object has set last. If the interpreter has another one, the program has set that."""

    def add_user(self, user: object) -> None:
        self._users.add(user)
        self._update()

    def discard_user(self, user: object) -> None:
        self._users.discard(user)
        self._update()

    def add_scan(self, scan: object) -> None:
        self._scans.add(scan)
        self._update()

    def discard_scan(self, scan: object) -> None:
        self._scans.discard(scan)
        self._update()

    def reset_after_fork(self) -> None:
        """Restore the interval in a forked child, where the nodes and statements of the parent do not run."""
        self._users.clear()
        self._scans.clear()
        self._update()

    def _update(self) -> None:
        """Set the interval. A lock here would deadlock a signal handler that waits for another thread's query."""
        while True:
            count = self._update_count
            is_ours = abs(self._seconds - sys.getswitchinterval()) < ROUNDING_SECONDS
            seconds = SCAN_SECONDS if self._scans else SHORT_SECONDS if self._users else DEFAULT_SECONDS
            # No call separates the following lines, so no signal handler or other thread runs between them.
            if count == self._update_count:
                if is_ours:  # one line, because a debugger lets other threads run between lines
                    self._update_count += 1; self._seconds = seconds; sys.setswitchinterval(seconds)  # noqa: E702  # fmt: skip
                elif seconds == DEFAULT_SECONDS:
                    self._seconds = seconds
                return


switch_interval = SwitchInterval()
os.register_at_fork(after_in_child=switch_interval.reset_after_fork)
