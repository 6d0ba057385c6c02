"""Concurrent callers that need the same work done share one execution of it."""

from __future__ import annotations

from collections.abc import Callable

from geraft.threads.native import fork_generation, fork_lock
from geraft.threads.waiters import Waiter, finish


class SingleFlight:
    """Runs work once for all concurrent callers: the first caller runs it, the others wait. Safe in any thread or
    greenlet.

    No lock is held during the work, to avoid a deadlock: the work may switch to another greenlet of the same thread,
    and that greenlet could block the thread on the lock. A forked child starts the work again.
    """

    def __init__(self) -> None:
        self._flight: tuple[int, list[Waiter]] | None = None

    def run(self, work: Callable[[], object], patience_seconds: float | None = None) -> bool:
        """Run the work and return True. If another caller is already running it, wait for that caller and return
        False.

        False does not mean that the work succeeded: an exception of the work is raised only in the caller that runs it.

        patience_seconds: the longest wait for the other caller; None for no limit.
        """
        waiter = Waiter()
        mine: tuple[int, list[Waiter]] | None = None
        try:
            with fork_lock():
                generation = fork_generation()
                # An execution of another generation belongs to the parent process.
                if self._flight is None or self._flight[0] != generation:
                    mine = self._flight = generation, []
                else:
                    self._flight[1].append(waiter)
            if mine is not None:
                work()
                return True
        finally:
            if mine is not None:
                self._land(mine)
        waiter.wait(patience_seconds)
        return False

    def _land(self, flight: tuple[int, list[Waiter]]) -> None:
        with fork_lock():
            if self._flight is flight:
                self._flight = None
        finish(flight[1], [None] * len(flight[1]))
