"""Barrier and DoubleBarrier: callers that wait for each other."""

from __future__ import annotations

from collections.abc import Callable
from threading import BrokenBarrierError

from geraft.structures.claim_state import ACTS, ClaimCommands
from geraft.structures.claims import LEASE_SECONDS, Claim, deadline_of
from geraft.structures.handle import ask
from geraft.watches.notifications import wait_for


class Barrier(Claim):
    """Callers wait until there are as many as `parties`, and go on together. It is used as threading.Barrier.

        number = store.barrier("loaded", 3).wait()

    It may be used again and again. If one of them gives up or dies while others wait, it is broken, and all get
    BrokenBarrierError until somebody calls reset.

    action: one of the callers calls it once all are there, before any goes on. Give it everywhere or nowhere. If it
    raises, or its process dies, the barrier is broken.
    """

    kind = "barrier"
    begins_anew = False

    def __init__(
        self,
        store: ClaimCommands,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
        *,
        lease_seconds: float = LEASE_SECONDS,
    ) -> None:
        if parties < 1:
            raise ValueError("parties must be >= 1")
        super().__init__(store, name, lease_seconds=lease_seconds)
        self.limit = self.parties = parties
        self.action = action
        self.timeout = timeout

    def wait(self, timeout: float | None = None) -> int:
        """Block until all are there. Gives a number from 0 to parties - 1, another one to each.

        timeout: in seconds, by default that of the barrier. If it passes the barrier is broken. Raises
        threading.BrokenBarrierError.
        """
        deadline = deadline_of(self.timeout if timeout is None else timeout)
        if not self._take(deadline, None if self.action is None else ACTS):
            raise BrokenBarrierError
        lease = self._lease()
        assert lease.token is not None
        number = lease.token.number % self.parties  # those let through together have numbers in a row
        if self.action is None or number:
            self._keeper.end(lease)
            if self.action is not None:
                self._wait_for_action(lease.token.number - number, deadline)
            return number
        try:
            self.action()
        except BaseException:
            self.abort()
            self._keeper.end(lease)
            raise
        self._give_back(lease)
        return number

    def _wait_for_action(self, actor: int, deadline: float | None) -> None:
        """Until the one with this number has given back his place, which he holds for as long as he acts."""

        def look() -> bool | None:
            holders = ask(self.store.claim_holders, self.kind, self.name)
            return None if any(number == actor for _, _, number, _ in holders) else True

        if not wait_for(look, (self.kind, self.name), deadline):
            self.abort()
        if self.broken:
            raise BrokenBarrierError

    def abort(self) -> None:
        """Break it: who waits, and who comes, gets BrokenBarrierError."""
        ask(self.store.barrier_break, self.name, self.parties)

    def reset(self) -> None:
        """Let it begin anew. Who waits gets BrokenBarrierError."""
        ask(self.store.barrier_reset, self.name)

    @property
    def n_waiting(self) -> int:
        """How many wait just now."""
        return len(ask(self.store.claim_waiting, self.kind, self.name))

    @property
    def broken(self) -> bool:
        return ask(self.store.barrier_broken, self.name)


class DoubleBarrier(Claim):
    """Callers begin something together, and end it together.

        with store.double_barrier("step 1", 3):
            ...

    The block begins once as many as `parties` have come, and is left once all have ended. Who dies has ended.
    """

    kind = "double barrier"
    exclusive = False

    def __init__(self, store: ClaimCommands, name: str, parties: int, *, lease_seconds: float = LEASE_SECONDS) -> None:
        if parties < 1:
            raise ValueError("parties must be >= 1")
        super().__init__(store, name, lease_seconds=lease_seconds)
        self.limit = parties

    def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Block until all have come; whether they did in time. If not, this caller has not come, either."""
        return self._take(deadline_of(timeout_seconds))

    def release(self, timeout_seconds: float | None = None) -> None:
        """End, and block until all have; after timeout_seconds in any case.

        Raises LeaseLost if the others took this process for dead before.
        """
        super().release()
        deadline = deadline_of(timeout_seconds)

        def look() -> bool | None:
            return None if ask(self.store.claim_holders, self.kind, self.name) else True

        wait_for(look, (self.kind, self.name), deadline)

    enter = acquire
    leave = release
