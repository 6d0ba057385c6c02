"""Lock, RLock, RWLock and Semaphore: locks with the interfaces of `threading`, for all processes that use a cluster."""

from __future__ import annotations

import gevent

from geraft.structures.base.handle import call_store
from geraft.structures.coordination.claim_state import ClaimCommands
from geraft.structures.coordination.claims import LEASE_SECONDS, ClaimHandle, deadline_after
from geraft.structures.coordination.lease_renewer import Lease


class Lock(ClaimHandle):
    """A distributed lock with the interface of threading.Lock: one holder at a time, in any process.

        with store.lock("report") as lock:
            write_report(token=lock.token)

    Waiters get the lock in FIFO order. The holder has a claim lease: a right to the lock that expires unless it is
    renewed. A thread of the process renews the claim lease for as long as the lock is held. If the process dies, the
    lock is released after lease_seconds. If the cluster can't be reached for most of lease_seconds, this process loses
    the lock. The attribute `lost` is then true, and geraft sends its signal lease_lost. Calling check() or leaving the
    `with` block raises LeaseLost.

    A process relies on its lock for only 82% of lease_seconds, counted from just before it asked to acquire or renew
    the lock. This margin keeps the lock safe even if the speeds of the machines' clocks differ by 10%.

    Some exceptions can arrive at any moment, such as Ctrl-C, gevent.Timeout or the time limit of a task queue. A `with`
    block releases the lock no matter when such an exception arrives. Without a `with` block, your code has to handle
    exceptions that arrive just after acquire() and just before release(). If an exception interrupts acquire(), the
    cluster may already have granted the lock. So acquire() spends up to a second releasing the lock before it raises
    the exception.
    """

    kind = "lock"
    not_held = "release unlocked lock"

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Wait for the lock for at most `timeout` seconds, and return whether it was acquired. A timeout of -1 means no
        limit.

        The timeout limits the wait for other holders. The wait for the cluster's answer has the usual time limit of a
        call (5 s by default). That limit also applies with blocking=False, because a leader may have to be elected
        first. If the cluster does not answer, the lock is not acquired, and the method raises the same errors as any
        write, such as NoLeader.
        """
        if not blocking and timeout != -1:
            raise ValueError("can't specify a timeout for a non-blocking call")
        if timeout < 0 and timeout != -1:
            raise ValueError("timeout value must be a non-negative number")
        return self._take(deadline_after(None if timeout == -1 else timeout) if blocking else 0.0)

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return bool(call_store(self.store.claim_holders, self.kind, self.name))


class RLock(Lock):
    """A reentrant lock with the interface of threading.RLock: the thread or greenlet that holds it may acquire it
    again.

    store.rlock(name) and store.lock(name) refer to the same lock.
    """

    thread_bound = True
    not_held = "cannot release un-acquired lock"

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        lease = self._own()
        if lease is None:
            return super().acquire(blocking, timeout)
        lease.check()
        self._keep_past_blocks()
        lease.depth += 1
        return True


class Semaphore(ClaimHandle):
    """A lock for up to `value` holders at a time, with the interface of threading.BoundedSemaphore.

    All callers must pass the same `value` (the number of permits) for one semaphore.
    """

    kind = "semaphore"
    exclusive = False

    def __init__(
        self, store: ClaimCommands, name: str, value: int = 1, *, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        if value < 1:
            raise ValueError("semaphore initial value must be >= 1")
        super().__init__(store, name, lease_seconds=lease_seconds)
        self.limit = value

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Block until a permit is acquired, for at most `timeout` seconds; return whether it was acquired."""
        if not blocking and timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        self._keep_past_blocks()
        return self._take(deadline_after(timeout) if blocking else 0.0)

    def release(self, n: int = 1) -> None:
        """Release n permits of this process. Raises ValueError if it holds fewer, and LeaseLost if a permit
        was lost.
        """
        if n < 1:
            raise ValueError("n must be one or more")
        taken: list[Lease] | None = None
        try:
            taken = self._releasable_leases()
            if len(taken) >= n:
                for lease in taken[:n]:
                    self._give_back(lease)
        except BaseException:
            for lease in (taken or self._releasable_leases())[:n]:
                self._renewer.end(lease)
            raise
        if len(taken) < n:
            raise ValueError("Semaphore released too many times")


class _Reader(Lock):
    """The read side of an RWLock: shared, and reentrant for a thread."""

    kind = "rwlock"
    exclusive = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        this = gevent.getcurrent()
        if any(one.owner is this for one in self._renewer.of(self.kind, self.name, True)):
            raise RuntimeError(
                f"deadlock: this thread holds the write lock of {self.name!r} and would wait for itself to get the read"
                " lock. Do not acquire the read lock: a writer may read without it"
            )
        lease = next((one for one in self._leases() if one.owner is this), None)
        if lease is None:
            return super().acquire(blocking, timeout)
        lease.check()
        self._keep_past_blocks()
        lease.depth += 1  # a new claim would queue behind a writer that waits for this thread: a deadlock
        return True


class _Writer(Lock):
    """The write side of an RWLock: exclusive."""

    kind = "rwlock"

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        reads = self._renewer.of(self.kind, self.name, False)
        if any(one.owner is gevent.getcurrent() for one in reads):
            raise RuntimeError(
                f"deadlock: this thread holds the read lock of {self.name!r} and would wait for itself to get the write"
                " lock. Release the read lock first"
            )
        return super().acquire(blocking, timeout)


class RWLock:
    """A lock for many readers or one writer.

        lock = store.rwlock("catalogue")
        with lock.reader:
            ...
        with lock.writer:
            ...

    `reader` and `writer` both have the interface of Lock. Waiters are served in FIFO order, so a steady stream of
    readers does not starve writers. A thread that holds the read side must release it before it acquires the write
    side.
    """

    def __init__(self, store: ClaimCommands, name: str, *, lease_seconds: float = LEASE_SECONDS) -> None:
        self.reader: Lock = _Reader(store, name, lease_seconds=lease_seconds)
        self.writer: Lock = _Writer(store, name, lease_seconds=lease_seconds)

    def __repr__(self) -> str:
        return f"<geraft rwlock {self.reader.name!r}>"
