"""The locks that cache.lock returns, with the interface of redis-py's lock, and their errors."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Self

import gevent
from gevent.local import local

from geraft.errors import LeaseLost
from geraft.structures import Lock, Structures
from geraft.structures.base.handle import call_store, checked_seconds
from geraft.structures.base.state import SECONDS_MAX
from geraft.structures.coordination.block_exit import pending
from geraft.structures.coordination.claims import answer_deadline, retry_idempotent
from geraft.structures.coordination.lease_renewer import Lease
from geraft.threads.native import fork_generation, monotonic
from geraft.watches.notifications import wait_for


class LockError(RuntimeError, ValueError):
    """A `with` block could not acquire the lock in time, or the caller does not hold the lock."""


class LockNotOwnedError(LockError, LeaseLost):
    """The caller has acquired the lock, but its timeout or its lease has ended."""


class ViewLock(Lock):
    """A lock for use in views: it raises an error while the cluster can't be reached. An ordinary Lock would wait,
    and could block all threads of a site."""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if blocking and timeout == -1 and super().acquire(blocking=False):
            return True
        return super().acquire(blocking, timeout)


class CacheLock(ViewLock):
    """A lock without a timeout: it is held until it is released, or until lease_seconds after its holder has died.

    Waiters get the lock in the order of their arrival, and before the waiters for a lock with a timeout. Within the
    holder's process, any lock object for the same key can release the lock.

    blocking, blocking_timeout: the defaults of acquire(), which also apply to a `with` block.
    thread_local: whether only the thread that has acquired the lock owns it.
    """

    def __init__(
        self,
        store: Structures,
        name: str,
        *,
        lease_seconds: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        super().__init__(store, name, lease_seconds=lease_seconds)
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = thread_local

    def acquire(
        self,
        blocking: bool | None = None,
        timeout: float = -1,
        *,
        blocking_timeout: float | None = None,
        sleep: float | None = None,
    ) -> bool:
        """Block until the lock is held, for at most blocking_timeout seconds; return whether it is held.

        timeout: an alias of blocking_timeout, for compatibility with threading.Lock.
        sleep: ignored, because a release wakes the waiters.
        """
        if timeout != -1 and blocking_timeout is not None:
            raise ValueError("give timeout or blocking_timeout, not both")
        if blocking is None:
            blocking = self.blocking
        if blocking_timeout is None:
            blocking_timeout = self.blocking_timeout
        if blocking and timeout == -1 and blocking_timeout is not None and not blocking_timeout > SECONDS_MAX:
            timeout = max(float(blocking_timeout), 0.0)
        if timeout != timeout:
            raise ValueError("the time to wait for a lock must be a number, not nan")
        return super().acquire(blocking, timeout)

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockError(f"the lock {self.name!r} has another holder, which did not release it in time")
        pending.end = None
        return self

    def release(self) -> None:
        """Release the lock. Raises LockError if it was not acquired, and LockNotOwnedError if it was lost since."""
        try:
            super().release()
        except LeaseLost as error:
            raise LockNotOwnedError(str(error)) from None
        except RuntimeError as error:
            if type(error) is not RuntimeError:  # such as the time limit of a task, raised by a signal handler
                raise
            raise LockError(str(error)) from None

    def owned(self) -> bool:
        """Return whether this object has acquired the lock, and still holds it."""
        lease = self._own()
        if lease is None or lease.sender is not self or (self.thread_local and lease.owner is not gevent.getcurrent()):
            return False
        latest = self.store.with_options(consistency="linearizable")
        return len(call_store(latest.claim_standing, self.name, lease.claim)) == 2

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        raise LockError(f"the lock {self.name!r} has no timeout to extend")

    def reacquire(self) -> bool:
        raise LockError(f"the lock {self.name!r} has no timeout to reset")


class TimedLock(CacheLock):
    """A lock with a timeout: its lease lasts lease_seconds, and is not renewed even if the holder is alive.

    Only the object that has acquired the lock can release it, because after the timeout another object in the same
    process may hold it.

    Waiters do not queue. A place in the queue would need lease renewals, and a renewal that arrives after the lock was
    granted would change the timeout.
    """

    def __init__(
        self,
        store: Structures,
        name: str,
        *,
        lease_seconds: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        super().__init__(
            store.with_options(consistency="linearizable"),
            name,
            lease_seconds=checked_seconds(lease_seconds, "timeout"),
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )
        self._held = local() if thread_local else SimpleNamespace()
        """The state of the last acquisition. `lease`: its lease. `ends_at`: the end of the lease on the monotonic
        clock. `forks`: the fork_generation of the process that acquired it.
        """

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add additional_time seconds to the lock's remaining time. With replace_ttl, set the remaining time to that
        value.

        Raises the same errors as release().
        """
        lease = self._own()
        if lease is None:
            raise LockError(f"the lock {self.name!r} can't be extended, as the caller has not acquired it")
        left_seconds = 0.0 if replace_ttl else max(self._held.ends_at - monotonic(), 0.0)
        seconds, token = checked_seconds(left_seconds + additional_time, "the time of a lock"), lease.token
        if lease.gone or not self._hold(lease, seconds) or lease.token != token:
            lease.gone = True
            self._renewer.end(lease)  # a new token means that the command has acquired the free lock again
            raise LockNotOwnedError(f"the lock {self.name!r} can't be extended: its timeout has passed")
        return True

    def reacquire(self) -> bool:
        """Reset the lock's remaining time to its full timeout. Raises the same errors as release()."""
        return self.extend(self.lease_seconds, replace_ttl=True)

    def _leases(self) -> list[Lease]:
        lease: Lease | None = getattr(self._held, "lease", None)
        return [lease] if lease is not None and lease.depth and self._held.forks == fork_generation() else []

    def _take(self, deadline: float | None, about: object = None) -> bool:
        def is_free() -> bool | None:
            return None if self.locked() else True

        lease = Lease(self.kind, self.name, self.lease_seconds, self.exclusive, self)
        try:
            while not self._hold(lease, self.lease_seconds):
                may_wait = monotonic() < (math.inf if deadline is None else deadline)
                if not may_wait or not wait_for(is_free, (self.kind, self.name), deadline, self.store):
                    return False
            self._held.forks, self._held.lease = fork_generation(), lease
            return True
        except BaseException as error:
            self._renewer.end_failed([lease], error)
            raise

    def _hold(self, lease: Lease, seconds: float) -> bool:
        """Acquire or keep the lock for `seconds` from now. Return False if it has another holder."""
        asked_at = monotonic()
        status = retry_idempotent(
            lambda: call_store(self.store.claim, self.kind, self.name, lease.claim, seconds, True, 0, False, None),
            answer_deadline(self.store, 0.0),
        )
        if status:
            lease.renewed(asked_at, status, seconds)
            self._held.ends_at = asked_at + seconds
        return bool(status)

    def _give_back(self, lease: Lease) -> None:
        """Release the lock in the cluster, without first checking locally whether the lease has expired.

        The local estimate of the lease ends early, so only the cluster can decide whether the timeout has passed.
        """
        if lease.gone:
            lease.check()
        self._end_claim(lease)
