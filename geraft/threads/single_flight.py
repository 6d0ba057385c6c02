"""Concurrent callers that need the same work done share one execution of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.errors import ReentrantCall
from geraft.threads.native import fork_generation, fork_lock
from geraft.threads.runner import Runner
from geraft.threads.waiters import Waiter, finish


class _Flight(NamedTuple):
    generation: int
    runner: Runner
    waiters: list[Waiter]


class SingleFlight:
    """Runs work once for all concurrent callers: the first caller runs it, the others wait. Safe in any thread or
    greenlet.

    No lock is held during the work, to avoid a deadlock: the work may switch to another greenlet of the same thread,
    and that greenlet could block the thread on the lock. A forked child starts the work again.
    """

    def __init__(self) -> None:
        self._flight: _Flight | None = None

    def run(self, work: Callable[[], object], patience_seconds: float | None = None) -> bool:
        """Run the work and return True. If another caller is already running it, wait for that caller and return
        False.

        False does not mean that the work succeeded: an exception of the work is raised only in the caller that runs it.

        patience_seconds: the longest wait for the other caller; None for no limit.

        Raises ReentrantCall if a signal handler has interrupted the work.
        """
        waiter = Waiter()
        mine: _Flight | None = None
        try:
            with fork_lock():
                generation = fork_generation()
                # An execution of another generation belongs to the parent process.
                if self._flight is None or self._flight.generation != generation:
                    mine = self._flight = _Flight(generation, Runner(), [])
                elif self._flight.runner.is_interrupted:
                    raise ReentrantCall()
                else:
                    self._flight.waiters.append(waiter)
            if mine is not None:
                work()
                return True
        finally:
            if mine is not None:
                self._land(mine)
        waiter.wait(patience_seconds)
        return False

    def _land(self, flight: _Flight) -> None:
        with fork_lock():
            if self._flight is flight:
                self._flight = None
        finish(flight.waiters, [None] * len(flight.waiters))
