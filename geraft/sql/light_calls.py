"""Light calls: how much a call may cost before the leader has to execute it first (replicated/costly_commands.py).

A statement takes time and memory for each step of SQLite's virtual machine and for the length of the values, so a light
call may take many steps with short values or few steps with long ones.

A budget lowers SQLite's limit for the length of values, and must not change a result. SQLite raises an error at that
limit, with two exceptions, which the program of a statement shows (see Program):

- printf() returns NULL instead. A call that uses it is costly.
- Search indexes store NULL in place of a long part of the index. A call that uses a virtual table runs under a budget
  only as a trial, which is undone. Then it runs without one.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from geraft.errors import NodeStopped, Refused
from geraft.sql.statements import Parameters, pack_error
from geraft.threads.native import monotonic, native_lock, start_native_thread


class Budget(NamedTuple):
    """Limits of a light call: the size of each value and row in bytes, and the steps of all statements."""

    value_bytes: int
    steps: int


LIGHT_BUDGETS = tuple(Budget(16 * 1024 << 3 * n, 250_000 >> 3 * n) for n in range(5))
"""A call is light if it stays within one of these. Their products are equal: 4 GB that are read or written in steps."""
LEVEL_3_BUDGETS = 3
"""Number of budgets that hold from feature level 3 on. For longer values a single call of instr(), replace() or trim()
may take hours."""
CHECKS = 8
"""Checks of the steps within a budget, for each statement of a call. SQLite counts a check too many or too few for a
statement."""
LEADER_MARGIN = 2
"""A leader finds a call costly only beyond so many times the budget, so that every other node does so, too."""
CONFIRMED_PART = 2
"""From this part of a budget on, a leader appends a verdict, because another node may find the call costly."""

ATTEMPT_SECONDS = 50.0
"""Time that a leader gives to a costly call. All later writes wait meanwhile."""
INTERRUPT_SECONDS = 0.01
"""Interval at which an overdue statement is interrupted: SQLite ignores an interrupt between two statements."""
STUCK_SECONDS = 1.0
"""Interval at which the refusal of an overdue statement is proposed: SQLite can't interrupt a single function."""

LIGHT_KEYWORDS = frozenset({"DELETE", "INSERT", "REPLACE", "SELECT", "UPDATE", "VALUES", "WITH"})
"""Statements that only read and change rows. Others may read whole tables, or long texts of the schema."""

REFUSED_ANSWER = pack_error(
    Refused(
        f"it takes more than {ATTEMPT_SECONDS:.0f} s, or more memory than the leader has: do it in parts, with shorter"
        " values or fewer rows at a time"
    )
)
"""Part of the log format, as every node gives this answer."""


class TooCostly(Exception):
    """The call is not light. It has had no effect. is_certain: whether every node finds so."""

    def __init__(self, is_certain: bool) -> None:
        super().__init__()
        self.is_certain = is_certain


class OverBudget(Exception):
    """The call exceeds one budget, and may be within another. It has had no effect.

    takes_many_steps: whether it exceeds the steps, and not the size of a value.
    """

    def __init__(self, *, takes_many_steps: bool) -> None:
        super().__init__()
        self.takes_many_steps = takes_many_steps


class TrialEnded(Exception):
    """The call is light, but the budget may have changed its outcome. It has had no effect."""


class Program(NamedTuple):
    """What a statement uses, with its triggers, views, defaults and indexes."""

    uses_printf: bool = False
    uses_virtual_table: bool = False


def read_program(connection: sqlite3.Connection, sql: str, parameters: Parameters) -> Program:
    """Have SQLite compile the statement. Raises what the statement would raise before it begins."""
    connection.text_factory = bytes  # the program contains the blobs of the statement as texts
    try:
        steps = [(step[1], step[5]) for step in connection.execute(f"EXPLAIN {sql}", parameters)]
    finally:
        connection.text_factory = str
    return Program(
        uses_printf=any(b"Func" in code and (name or b"").startswith((b"printf(", b"format(")) for code, name in steps),
        uses_virtual_table=any(code in (b"VOpen", b"VUpdate") for code, _ in steps),
    )


class Deadline:
    """Interrupts the statements of a connection from a certain time on. has_passed: whether it has begun to.

    on_stuck: called again and again while a statement does not react.
    """

    def __init__(self, connection: sqlite3.Connection, seconds: float, on_stuck: Callable[[], None]) -> None:
        self._on_stuck = on_stuck
        self._connection = connection
        self._seconds = seconds
        self._end = native_lock()  # held until the deadline is lifted
        self._end.acquire()
        self._interrupting = native_lock()
        self._lifted = False
        self.has_passed = False

    def lift(self) -> None:
        """Interrupt nothing from now on. May be repeated."""
        with self._interrupting:
            if not self._lifted:
                self._lifted = True
                self._end.release()

    def run(self) -> None:
        """Wait, and interrupt. On a thread of its own."""
        seconds, stuck_at = self._seconds, monotonic() + self._seconds + STUCK_SECONDS
        while not self._end.acquire(timeout=seconds):
            seconds = INTERRUPT_SECONDS
            with self._interrupting:
                if self._lifted:
                    return
                self.has_passed = True
                self._connection.interrupt()
                if monotonic() >= stuck_at:
                    stuck_at = monotonic() + STUCK_SECONDS
                    self._on_stuck()


@contextmanager
def deadline(connection: sqlite3.Connection, seconds: float, on_stuck: Callable[[], None]) -> Iterator[Deadline]:
    """Interrupt the statements in the block if it takes longer."""
    limit = Deadline(connection, seconds, on_stuck)
    with suppress(NodeStopped):  # the process ends and starts no more threads
        start_native_thread(limit.run, name="geraft deadline")
    try:
        yield limit
    finally:
        limit.lift()
