"""Keeper: renews the leases that a process has in a cluster, in a thread of its own, and tells when one is lost."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import gevent

from geraft import signals
from geraft.common.logs import Logger
from geraft.errors import ConfigError, GeraftError, LeaseLost
from geraft.structures.lease_state import BROKEN, GONE, LeaseCommands, Standing
from geraft.threads.backends import NATIVE, Threads, threads_of_users
from geraft.threads.native import fork_generation, fork_lock, monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter, finish

log = Logger(__name__)

CLOCK_DRIFT_MAX = 0.1
"""The most by which the clocks of two machines may differ in speed, as in Config."""
SURE = (1 - CLOCK_DRIFT_MAX) / (1 + CLOCK_DRIFT_MAX)
"""The part of a lease for which its holder may rely on it: his clock may be slow, and the cluster's fast."""
RENEWALS = 3
"""So often a lease is renewed in the time that it lasts."""
IDLE_SECONDS = 5.0
"""For so long the thread waits for another lease before it ends."""
ATTEMPT_SECONDS = 2.0
"""How long one attempt to renew may take."""


class Token(NamedTuple):
    """A fencing token. Of two holders of the same thing the later one has the higher token, so a store that refuses
    lower ones than it has seen is safe from a holder who does not know yet that his time is over."""

    generation: int
    number: int


class Lease:
    """What a caller claims in a cluster, and for how long he may be sure of it.

    asked_at: when the request began that the cluster acknowledged. Time is counted from there, on a clock that goes on
    while the machine sleeps.
    """

    def __init__(self, kind: str, name: str, seconds: float, exclusive: bool, sender: object) -> None:
        self.kind = kind
        self.exclusive = exclusive
        self.name = name
        self.seconds = seconds
        self.claim = os.urandom(12)
        self.owner = gevent.getcurrent()
        """The thread or greenlet that asked for it."""
        self.depth = 1
        """How often its owner has it, if he may have it more than once."""
        self.sender = sender
        self.token: Token | None = None
        self.gone = False
        self.renew_at = 0.0
        self._sure_until = 0.0
        self._forks = fork_generation()

    def renewed(self, asked_at: float, standing: Standing) -> None:
        """The cluster has acknowledged a request that began at that time."""
        if standing in (GONE, BROKEN):
            self.gone = True
            return
        self.renew_at = asked_at + self.seconds / RENEWALS
        self._sure_until = asked_at + self.seconds * SURE
        if len(standing) == 2:
            self.token = Token(*standing)

    @property
    def holds(self) -> bool:
        """Whether nobody else can have it now. Never in a forked child: it is the parent's."""
        return not self.gone and monotonic() < self._sure_until and self._forks == fork_generation()

    @property
    def seconds_left(self) -> float:
        return self._sure_until - monotonic()

    def check(self) -> None:
        """Raises LeaseLost unless it holds."""
        if not self.holds:
            raise LeaseLost(f"the {self.kind} {self.name!r} may belong to somebody else by now: its lease has ended")


class Held:
    """Something that a caller has for as long as his process renews its lease."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def token(self) -> Token:
        """The fencing token: whoever has the same thing later has a higher one."""
        assert self._lease.token is not None
        return self._lease.token

    def check(self) -> None:
        """Raises LeaseLost if somebody else may have it by now. Asks nobody."""
        self._lease.check()


class Keeper:
    """All leases of a process in one cluster. Any thread.

    One command renews all that are due. The thread ends some seconds after the last lease.
    """

    def __init__(self, store: LeaseCommands) -> None:
        self._store = store
        self._lock = native_lock()
        self._leases: dict[bytes, Lease] = {}
        self._ending: list[Lease] = []
        self._sleeper: Waiter | None = None
        self._wakes_at = 0.0
        self._runs = False
        self.forks = fork_generation()
        self._threads: Threads = NATIVE

    def add(self, lease: Lease) -> None:
        """Renew it from now on."""
        self._begin(lambda: self._leases.update({lease.claim: lease}), lease.renew_at)

    def forget(self, lease: Lease) -> None:
        self._leases.pop(lease.claim, None)

    def end(self, lease: Lease) -> None:
        """Give it up soon, beside what the caller does."""
        self.forget(lease)
        self._begin(lambda: self._ending.append(lease), 0.0)

    def of(self, kind: str, name: str, exclusive: bool) -> list[Lease]:
        """What this process holds of that name, the latest first."""
        place = kind, name, exclusive
        leases = [one for one in [*self._leases.values()] if one.token is not None]
        return [one for one in reversed(leases) if (one.kind, one.name, one.exclusive) == place]

    def _begin(self, change: Callable[[], None], due_at: float) -> None:
        """Make the change, and see to it that the thread runs and looks at it in time."""
        try:
            self._threads = threads_of_users()
        except ConfigError:
            pass  # then the thread of an earlier caller tells of losses
        with self._lock:
            change()
            begins, self._runs = not self._runs, True
            sleeper = None
            if due_at < self._wakes_at:
                sleeper, self._sleeper = self._sleeper, None
        if sleeper is not None:
            finish([sleeper], [None])
        if begins:
            start_native_thread(self._run, name="geraft leases")

    def _run(self) -> None:
        idle_since = monotonic()
        while True:
            with self._lock:
                now = monotonic()
                live = [one for one in [*self._leases.values()] if not one.gone]
                if live or self._ending:
                    idle_since = now
                elif now - idle_since >= IDLE_SECONDS:
                    self._runs = False
                    return
                pause_seconds = min([*[one.renew_at for one in live], now + IDLE_SECONDS]) - now
                sleeper = None
                if pause_seconds > 0 and not self._ending:
                    sleeper = self._sleeper = Waiter()
                    self._wakes_at = now + pause_seconds
            if sleeper is not None:
                sleeper.wait(pause_seconds)
            try:
                self._end_some()
                self._renew([one for one in [*self._leases.values()] if not one.gone and one.renew_at <= monotonic()])
            except Exception:
                log.exception("leases can't be renewed")
                Waiter().wait(1.0)

    def _end_some(self) -> None:
        ending, self._ending = self._ending, []
        for lease in ending:
            try:
                self._quickly(ATTEMPT_SECONDS).claim_end(lease.name, lease.claim)
            except GeraftError as error:
                log.info("the %s %r is free when its lease has ended: %s", lease.kind, lease.name, error)

    def _renew(self, due: list[Lease]) -> None:
        if not due:
            return
        asked_at = monotonic()
        left_seconds = min(one.seconds_left for one in due)
        standings: Iterable[Standing | None]
        try:
            store = self._quickly(min(max(left_seconds, 0.1), ATTEMPT_SECONDS))
            standings = store.claims_renew([(one.name, one.claim, one.seconds) for one in due])
        except GeraftError as error:
            log.info("%d leases could not be renewed, which is tried again: %s", len(due), error)
            standings = [None] * len(due)
        for lease, standing in zip(due, standings, strict=True):
            if standing is not None:
                lease.renewed(asked_at, standing)
            else:
                lease.renew_at = monotonic() + min(lease.seconds / 20, 1.0)
            if not lease.holds and lease.claim in self._leases:
                lease.gone = True  # it stays here until its holder gives it back, and is told
                if lease.token is not None:
                    self._tell(lease)

    def _quickly(self, timeout_seconds: float) -> LeaseCommands:
        return self._store.with_options(timeout_seconds=timeout_seconds)

    def _tell(self, lease: Lease) -> None:
        log.warning("the %s %r is lost: its lease has ended", lease.kind, lease.name)
        if signals.lease_lost.receivers:
            told: dict[str, Any] = {"kind": lease.kind, "name": lease.name, "token": lease.token}

            def send() -> None:
                signals.lease_lost.send(lease.sender, **told)

            self._threads.start(send, name="geraft lease lost")


def keeper_of(store: LeaseCommands) -> Keeper:
    """The one for all objects that reach the same cluster by the same node or client."""
    kept = store._geraft_kept()
    keeper: Keeper | None = kept.get("keeper")
    if keeper is None or keeper.forks != fork_generation():  # the leases are the parent's, and so was the thread
        with fork_lock():
            keeper = kept.get("keeper")
            if keeper is None or keeper.forks != fork_generation():
                keeper = kept["keeper"] = Keeper(store)
    return keeper
