"""Keeper: the thread that renews the write leases of a process, and ends its idle transactions."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from typing import Protocol

from geraft.db.kept_lease import KeptLease
from geraft.db.slow_writers import warn_if_slow
from geraft.db.write_lease import (
    ENDED,
    GRANTED,
    IN_MEMORY,
    LOG_LOCATIONS,
    MEMORY_LOCATIONS,
    NOWHERE,
    WAITING,
    WriteLease,
)
from geraft.errors import GeraftError
from geraft.pages.commands import LEASE_SECONDS, Kind, encode_request
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter

RENEW_SECONDS = LEASE_SECONDS / 4
"""Interval at which a lease in the log is renewed."""
TICK_SECONDS = 0.1
"""Interval at which any other lease is renewed. It is short, as a restarted node learns of the lease only that way."""
LOOP_TICK_SECONDS = 0.02
"""Interval at which the keeper looks for an unused spare lease, for which other writers may be waiting."""
SLEEP_SECONDS = 1.0
"""Interval at which a sleeping keeper checks that all writers still wait, in case an exception has prevented `wake`."""
LINGER_SECONDS = 2.0
"""How long the keeper's thread keeps running while there is no transaction."""


class Owner(Protocol):
    """The interface of a connection that the keeper uses."""

    _lease: WriteLease | None
    """The write lease that the connection holds or waits for.

    No other field records the lease. So wherever an exception interrupts the connection, the keeper either renews the
    lease or releases it.
    """
    _is_closed: bool
    """Whether the connection is closed. `_lease` may still be set, if an exception has interrupted `close`."""

    def _keeps_lease_for(self, seconds: float) -> bool:
        """Return whether the transaction is certain to stay open if its own greenlet waits for this long."""

    def _end_if_idle(self) -> bool:
        """End the transaction if it has been idle for too long. Return True if no transaction is open. Never waits."""


class Keeper:
    """Renews the write leases of one process in one cluster, and ends idle transactions. Thread-safe.

    The keeper holds only weak references to connections. Its thread sleeps while all transactions wait in the leader's
    queue, because they renew their places themselves.

    send: a function that writes a list of commands, and waits at most the given number of seconds until they are
    applied.
    commit: a function that writes one command without waiting until it is applied. It therefore also works while the
    leader is busy applying other commands.
    tell: a function that renews or releases a lease which is not in the log.
    """

    def __init__(
        self,
        send: Callable[[list[bytes], float], object],
        commit: Callable[[bytes, float], object],
        send_lease_call: Callable[[WriteLease, pb.LeaseAction.ValueType], object],
        kept: KeptLease,
    ) -> None:
        self._send = send
        self._commit = commit
        self._send_lease_call = send_lease_call
        self._kept = kept
        self._leases: dict[WriteLease, weakref.ref[Owner]] = {}
        self._transactions: dict[object, weakref.ref[Owner]] = {}
        self._running = native_lock()
        """A lock that the keeper's thread holds while it runs."""
        self._is_started = False
        self._asleep = native_lock()
        """A lock that the keeper's thread takes before each tick, and again in order to sleep. `wake` releases it."""

    def keep(self, lease: WriteLease, owner: Owner) -> None:
        """Keep renewing the lease as long as it is `owner._lease`, and release it afterwards."""
        self._leases[lease] = weakref.ref(owner)
        self._start()

    def is_blocked_by_caller(self, seconds: float) -> bool:
        """Return whether a wait of this length for the lease would be a wait for the caller's own transaction."""
        for lease, reference in self._leases.copy().items():
            if lease.phase is ENDED or lease.location is NOWHERE or (owner := reference()) is None:
                continue
            if _is_in_use(lease, owner) and lease.runner.is_interrupted and owner._keeps_lease_for(seconds):
                return True
        return False

    def watch(self, owner: Owner) -> object:
        """Start watching the owner's transaction, and end it if it is idle for too long. Returns a key for
        `unwatch`."""
        key = object()
        self._transactions[key] = weakref.ref(owner)
        self._start()
        return key

    def unwatch(self, key: object) -> None:
        self._transactions.pop(key, None)

    def wake(self) -> None:
        """End the sleep of the keeper's thread, or prevent it after the next tick. Call this when a wait has ended."""
        if self._asleep.locked():
            with contextlib.suppress(RuntimeError):  # another thread was faster
                self._asleep.release()

    def _start(self) -> None:
        self.wake()
        if not self._is_started:  # set by the thread, so that an exception here does not prevent the next start
            start_native_thread(self._run, name="geraft database leases")

    def _run(self) -> None:
        while (self._leases or self._transactions) and self._running.acquire(False):
            try:
                self._is_started = True
                needed_at = monotonic()
                while monotonic() < needed_at + LINGER_SECONDS:
                    self._asleep.acquire(False)
                    Waiter().wait(LOOP_TICK_SECONDS if self._kept.may_need_spare else TICK_SECONDS)
                    if (spare := self._kept.take_unused()) is not None:
                        with contextlib.suppress(GeraftError):
                            self._send_lease_call(spare, pb.LEASE_ACTION_RELEASE)
                    if self._leases or self._transactions:
                        self._tick()
                        while self._do_all_wait() and not self._asleep.acquire(True, SLEEP_SECONDS):
                            pass
                        needed_at = monotonic()
            finally:
                self._is_started = False
                self._running.release()

    def _do_all_wait(self) -> bool:
        """Return whether there are writers that wait in the leader's queue, and nothing else needs the keeper."""
        leases = self._leases.copy()
        if not leases or self._transactions or self._kept.has_spare:
            return False
        return all(
            lease.phase is WAITING and lease.location is IN_MEMORY and _is_in_use(lease, reference())
            for lease, reference in leases.items()
        )

    def _tick(self) -> None:
        for key, reference in self._transactions.copy().items():
            if _has_ended(reference):
                self.unwatch(key)
        commands: list[bytes] = []
        now = monotonic()
        for lease, reference in self._leases.copy().items():
            if lease.phase is ENDED or not _is_in_use(lease, reference()):
                del self._leases[lease]
                self._release(lease, commands)
            elif lease.location in MEMORY_LOCATIONS:
                self._renew_in_memory(lease, now)
            else:
                self._renew_in_log(lease, now, commands)
        for lease in self._leases.copy():
            warn_if_slow(lease, self._kept.send)
        if commands:
            with contextlib.suppress(GeraftError):  # a lease that is not released expires
                self._send(commands, RENEW_SECONDS)

    def _release(self, lease: WriteLease, commands: list[bytes]) -> None:
        """Release the lease in each queue in which it may have a place. A release in the log is added to `commands`."""
        is_left_in_memory = lease.location in MEMORY_LOCATIONS and lease.phase is not ENDED
        if is_left_in_memory or lease.was_renewed:
            with contextlib.suppress(GeraftError):
                self._send_lease_call(lease, pb.LEASE_ACTION_RELEASE)
        is_left_in_log = lease.location in LOG_LOCATIONS and lease.phase is not ENDED
        if is_left_in_log:
            commands.append(encode_request(Kind.RELEASE, lease.name, lease.token))

    def _renew_in_memory(self, lease: WriteLease, now: float) -> None:
        """Renew a granted lease if that is due. A waiting writer renews its place by asking again."""
        if lease.phase is GRANTED and now >= lease.renewed_at + TICK_SECONDS:
            lease.renewed_at = now
            lease.was_renewed = True
            with contextlib.suppress(GeraftError):
                self._send_lease_call(lease, pb.LEASE_ACTION_RENEW)

    def _renew_in_log(self, lease: WriteLease, now: float, commands: list[bytes]) -> None:
        """Renew the lease if that is due. The renewal of a waiting writer is added to `commands`."""
        if now < lease.renewed_at + RENEW_SECONDS:
            return
        lease.renewed_at = now
        renewal = encode_request(Kind.RENEW, lease.name, lease.token)
        if lease.phase is GRANTED:  # a waiting writer that loses its place only has to queue again
            with contextlib.suppress(GeraftError):
                self._commit(renewal, RENEW_SECONDS)
        else:
            commands.append(renewal)


def _is_in_use(lease: WriteLease, owner: Owner | None) -> bool:
    return owner is not None and owner._lease is lease and not owner._is_closed


def _has_ended(reference: weakref.ref[Owner]) -> bool:
    owner = reference()
    return owner is None or owner._end_if_idle()
