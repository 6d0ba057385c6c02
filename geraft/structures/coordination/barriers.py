"""Barrier and DoubleBarrier: callers that wait for each other."""

from __future__ import annotations

from collections.abc import Callable
from threading import BrokenBarrierError

from geraft.structures.base.handle import call_store
from geraft.structures.coordination.claim_state import HAS_ACTION, ClaimCommands
from geraft.structures.coordination.claims import LEASE_SECONDS, ClaimHandle, deadline_after
from geraft.structures.coordination.lease_renewer import Lease
from geraft.watches.notifications import wait_for


class Barrier(ClaimHandle):
    """A barrier with the interface of threading.Barrier. Callers block until their number reaches `parties`.

        number = store.barrier("loaded", 3).wait()

    A barrier is reusable. If a caller gives up or dies while others wait, the barrier is broken: all callers get
    BrokenBarrierError until `reset` is called.

    action: a function that one caller runs once all callers have arrived, before any of them continues. Pass an action
    in all processes or in none. If the action raises, or its process dies, the barrier is broken.
    """

    kind = "barrier"
    retakes_lost_place = False
    thread_bound = True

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
        """Block until all parties have arrived. Returns a number from 0 to parties - 1, different for each caller.

        timeout: the longest wait in seconds; the default is the barrier's timeout. When the timeout expires, the
        barrier is broken.

        Raises threading.BrokenBarrierError if the barrier is broken.
        """
        deadline = deadline_after(self.timeout if timeout is None else timeout)
        try:
            if not self._take(deadline, None if self.action is None else HAS_ACTION):
                raise BrokenBarrierError
            lease = self._lease()
            number = self._number_of(lease)
            if self.action is not None and not number:
                self.action()
                self.release()
            else:
                self._renewer.end(lease)
        except BaseException:  # also one that a signal handler raises here, such as a time limit
            own = self._own()
            if own is not None:
                if self.action is not None and not self._number_of(own):
                    self.abort()
                self._renewer.end(own)
            raise
        if self.action is not None and number:
            assert lease.token is not None
            self._wait_for_action(lease.token.number - number, deadline)
        return number

    def _number_of(self, lease: Lease) -> int:
        """Return the caller's number, from 0 to parties - 1.

        The number is derived from the fencing token, because callers that are released together have consecutive
        tokens.
        """
        assert lease.token is not None
        return lease.token.number % self.parties

    def _wait_for_action(self, actor: int, deadline: float | None) -> None:
        """Block until the barrier's action has ended.

        actor: the token number of the caller that runs the action. That caller releases its claim when the action has
        ended.
        """

        def look() -> bool | None:
            holders = call_store(self.store.claim_holders, self.kind, self.name)
            return None if any(number == actor for _, _, number, _ in holders) else True

        if not wait_for(look, (self.kind, self.name), deadline, self.store):
            self.abort()
        if self.broken:
            raise BrokenBarrierError

    def abort(self) -> None:
        """Break the barrier: waiting and later callers get BrokenBarrierError."""
        call_store(self.store.barrier_break, self.name, self.parties)

    def reset(self) -> None:
        """Make the barrier usable again. Callers that are waiting get BrokenBarrierError."""
        call_store(self.store.barrier_reset, self.name)

    @property
    def n_waiting(self) -> int:
        """The number of callers that are waiting."""
        return len(call_store(self.store.claim_waiting, self.kind, self.name))

    @property
    def broken(self) -> bool:
        """Whether the barrier is broken."""
        return call_store(self.store.barrier_broken, self.name)


class DoubleBarrier(ClaimHandle):
    """Lets callers enter a `with` block together, and leave it together.

        with store.double_barrier("step 1", 3):
            ...

    Callers enter the `with` block when their number reaches `parties`. They leave it when all of them have finished or
    died.
    """

    kind = "double barrier"
    exclusive = False

    def __init__(self, store: ClaimCommands, name: str, parties: int, *, lease_seconds: float = LEASE_SECONDS) -> None:
        if parties < 1:
            raise ValueError("parties must be >= 1")
        super().__init__(store, name, lease_seconds=lease_seconds)
        self.limit = parties

    def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Block until all parties have arrived; return whether they did in time. After a timeout, this caller no longer
        counts as arrived.
        """
        return self._take(deadline_after(timeout_seconds))

    def release(self, timeout_seconds: float | None = None) -> None:
        """Leave the barrier, and block until all other parties have left, for at most timeout_seconds.

        Raises LeaseLost if this process had already lost its place in the barrier.
        """
        super().release()
        deadline = deadline_after(timeout_seconds)

        def look() -> bool | None:
            return None if call_store(self.store.claim_holders, self.kind, self.name) else True

        wait_for(look, (self.kind, self.name), deadline, self.store)

    enter = acquire
    """Another name of the method acquire()."""
    leave = release
    """Another name of the method release()."""
