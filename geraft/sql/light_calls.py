"""Classifies calls as light or costly. The leader executes a costly call before the other nodes do
(replicated/costly_commands.py).

The time and memory that a statement needs grow with the number of steps of SQLite's virtual machine and with the length
of the values. So a light call may take many steps with short values or few steps with long ones.

A budget limits the steps and lowers SQLite's limit for the length of values. It must never change a result. SQLite
raises an error at that limit, with two exceptions, which can be recognised in the compiled statement (see Program):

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
"""A call is light if it stays within one of these budgets. In each of them, value size times steps is about 4 GB."""
NATIVE_BUDGETS = 3
"""Number of LIGHT_BUDGETS that are used under the rule native_sql. Only logs of level 2 use all of them.

The remaining budgets allow such long values that a single call of instr(), replace() or trim() may take hours.
"""
CHECKS = 8
"""Number of times that the progress handler checks a statement's step count over the course of one budget.

SQLite's count for a statement may be off by one check interval.
"""
LEADER_MARGIN = 2
"""Factor by which a call must exceed the budget before the leader classifies it as costly. The margin ensures that
all other nodes also classify the call as costly."""
CONFIRMED_PART = 2
"""Divisor for the share of a budget from which the leader logs its decision about a call.

If a call uses at least 1 / CONFIRMED_PART of a budget, another node may classify it as costly and wait for the leader's
verdict. The leader therefore appends a verdict to the log.
"""

ATTEMPT_SECONDS = 50.0
"""Time limit for a costly call on the leader. All later writes wait meanwhile."""
INTERRUPT_SECONDS = 0.01
"""Interval at which the interrupt of an overdue statement is repeated. Repeating is needed because SQLite ignores an
interrupt that arrives between two statements."""
STUCK_SECONDS = 1.0
"""Interval at which the leader proposes to refuse an overdue statement that keeps running despite interrupts.

A statement can keep running because SQLite can't interrupt it inside a single function call.
"""

LIGHT_KEYWORDS = frozenset({"DELETE", "INSERT", "REPLACE", "SELECT", "UPDATE", "VALUES", "WITH"})
"""Keywords of statements that only read and change rows. Other statements may read whole tables, or long texts of the
schema.
"""

REFUSED_ANSWER = pack_error(
    Refused(
        f"it takes more than {ATTEMPT_SECONDS:.0f} s, or more memory than the leader has: do it in parts, with shorter"
        " values or fewer rows at a time"
    )
)
"""The encoded result of a costly call that the leader has refused. Never change it: every node returns it as the
result of the log entry."""


class CostlyCall(Exception):
    """The call exceeds all budgets for light calls, and has had no effect.

    is_certain: whether every node is certain to classify the call as costly too.
    """

    def __init__(self, is_certain: bool) -> None:
        super().__init__()
        self.is_certain = is_certain


class OverBudget(Exception):
    """The call exceeds one budget, and may be within another. It has had no effect.

    takes_many_steps: True if it exceeded the limit of steps, False if it exceeded the size limit of a value.
    """

    def __init__(self, *, takes_many_steps: bool) -> None:
        super().__init__()
        self.takes_many_steps = takes_many_steps


class TrialEnded(Exception):
    """A trial run has shown that the call is light. The run was undone, because the limits of the budget may have
    changed its outcome."""


class Program(NamedTuple):
    """The features that a compiled statement uses, including those of its triggers, views, defaults and indexes."""

    uses_printf: bool = False
    uses_virtual_table: bool = False


def read_program(connection: sqlite3.Connection, sql: str, parameters: Parameters) -> Program:
    """Compile the statement, and return the features that it uses. Raises the errors of its compilation."""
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
    """Interrupts the statements of a connection once a time limit has passed.

    has_passed: whether the time limit has passed and the interrupts have begun.
    on_stuck: a function that is called repeatedly while a statement keeps running despite the interrupts.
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
        """Cancel the deadline. May be called more than once."""
        with self._interrupting:
            if not self._lifted:
                self._lifted = True
                self._end.release()

    def run(self) -> None:
        """Wait for the deadline, and then interrupt the statements. Runs in a separate thread."""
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
    """Interrupt the statements in the block if it exceeds its time limit."""
    limit = Deadline(connection, seconds, on_stuck)
    with suppress(NodeStopped):  # the process ends and starts no more threads
        start_native_thread(limit.run, name="geraft deadline")
    try:
        yield limit
    finally:
        limit.lift()
