"""Claim: what locks, semaphores, elections and parties share at their callers. Taking, waiting, giving back."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import TracebackType
from typing import Any, ClassVar, Self, TypeVar

import gevent

from geraft.client.retry import retry_until
from geraft.errors import LeaseLost, NodeStopped, NothingHappened, OutcomeUnknown
from geraft.structures.claim_state import ClaimCommands
from geraft.structures.handle import Handle, ask, checked_time
from geraft.structures.lease_renewer import Keeper, Lease, Token, keeper_of
from geraft.structures.lease_state import WAITS, Standing
from geraft.structures.state import Frame
from geraft.threads.native import monotonic
from geraft.watches.notifications import wait_for

R = TypeVar("R")
Commands = TypeVar("Commands", bound=Frame)

LEASE_SECONDS = 15.0
"""How long what a process holds stays its own after it has died."""
CALL_SECONDS = 5.0
"""How long a call may take if nobody says so."""
RELEASE_SECONDS = 5.0
"""So long who releases waits for the cluster; then it is done beside what he does next."""


class Claim(Handle[ClaimCommands]):
    """Something that a caller can hold, under a lease that a thread of this process renews.

    All objects of one name in a process that came from one store know what their threads hold.
    """

    exclusive: ClassVar[bool] = True
    """Whether nobody else can hold it beside."""
    of_one_thread: ClassVar[bool] = False
    """Whether other threads of the process may not give back what one took."""
    begins_anew: ClassVar[bool] = True
    """Whether who has lost his place while he waited takes another one."""
    limit = 0
    """How many can hold it side by side, as the nodes are told."""

    def __init__(self, store: ClaimCommands, name: str, *, lease_seconds: float = LEASE_SECONDS) -> None:
        super().__init__(store, name)
        self.lease_seconds = checked_time(lease_seconds, "lease_seconds")

    @property
    def token(self) -> Token:
        """The fencing token of what the caller holds. Raises LeaseLost if that is not sure any more, as check does."""
        lease = self._lease()
        lease.check()
        assert lease.token is not None
        return lease.token

    @property
    def lost(self) -> bool:
        """Whether the caller took it, has not given it back, and can't rely on it any more."""
        lease = self._own()
        return lease is not None and not lease.holds

    def check(self) -> None:
        """Raises LeaseLost if the caller can't rely any more on what he took, RuntimeError if he took nothing.

        Asks nobody. For work of many steps: call it before each that must not be done beside another holder.
        """
        self._lease().check()

    def acquire(self) -> bool:
        """Hold it; blocks until that is so."""
        return self._take(None)

    def release(self) -> None:
        """Give it back. Raises RuntimeError if it is not held, LeaseLost if it was lost."""
        self._give_back(self._lease())

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Raises LeaseLost if it was lost meanwhile, unless the block raised something itself."""
        try:
            self.release()
        except RuntimeError:  # LeaseLost is one; and in a forked child it is not held at all
            if error is None:
                raise

    # For the kinds

    @property
    def _keeper(self) -> Keeper:
        return keeper_of(self.store)

    def _leases(self) -> list[Lease]:
        """What this process has taken of it, the latest first."""
        return self._keeper.of(self.kind, self.name, self.exclusive)

    def _own(self) -> Lease | None:
        """What this thread or greenlet took last, else what another one did."""
        leases = self._leases()
        caller = gevent.getcurrent()
        others = leases if leases and not self.of_one_thread else [None]
        return next((one for one in leases if one.owner is caller), others[0])

    def _lease(self) -> Lease:
        lease = self._own()
        if lease is None:
            raise RuntimeError(f"this process does not hold the {self.kind} {self.name!r}")
        return lease

    def _take(self, deadline: float | None, about: Any = None) -> bool:
        """Hold it; whether that came true until the deadline. None: there is none; 0: don't wait at all."""
        claim = b""
        while True:
            lease = Lease(self.kind, self.name, self.lease_seconds, self.exclusive, self)
            lease.claim = claim or lease.claim  # else what it has there already would keep it out
            try:
                found = self._claim(lease, deadline, about)
            except BaseException:
                self._keeper.end(lease)  # as nobody may be told that it is held
                raise
            if found is not None:
                return found
            if not self.begins_anew:
                self._keeper.end(lease)
                return False
            self._keeper.forget(lease)
            claim = lease.claim

    def _claim(self, lease: Lease, deadline: float | None, about: Any) -> bool | None:
        """None: its place was lost while it waited, and it is to begin anew."""
        wait = deadline is None or deadline > monotonic()
        quick = in_time(self.store, deadline)

        def claim() -> None:
            asked_at = monotonic()
            parts = (self.kind, self.name, lease.claim, lease.seconds, self.exclusive, self.limit, wait, about)
            lease.renewed(asked_at, ask(quick.claim, *parts))

        retried(claim, math.inf if deadline is None else deadline)
        if lease.gone:
            return False
        self._keeper.add(lease)
        if lease.token is not None:
            return True if lease.holds else None  # the answer may have come too late
        # Once any node says that it is held, it is. That it is gone may only mean that the node lags.
        store = self.store.with_options(consistency="stale") if self.begins_anew else self.store

        def look() -> bool | None:
            if lease.token is None and not lease.gone:
                standing = ask(store.claim_standing, lease.name, lease.claim)
                if len(standing) == 2:
                    lease.token = Token(*standing)
                elif standing != WAITS and not self.begins_anew:
                    lease.gone = True
            return True if lease.token is not None or lease.gone else None

        if not wait_for(look, lease.claim, deadline):
            try:
                standing = ask(self.store.claim_end, lease.name, lease.claim, True)
            except (NothingHappened, OutcomeUnknown):
                standing = []
            if len(standing) < 2:
                self._keeper.end(lease)
                return False
            lease.token = Token(*standing)  # its turn came in the last moment
        return True if lease.holds else None

    def _give_back(self, lease: Lease) -> None:
        """Raises LeaseLost if it was not held to the end."""
        self._keeper.forget(lease)
        if not lease.holds:
            self._keeper.end(lease)  # the nodes may not have noticed yet
            lease.check()
        attempts = 0

        def end() -> Standing:
            nonlocal attempts
            attempts += 1
            return ask(self.store.claim_end, lease.name, lease.claim, False)

        try:
            standing = retried(end, monotonic() + RELEASE_SECONDS)
        except (NothingHappened, OutcomeUnknown):
            self._keeper.end(lease)
            return
        if not standing and attempts == 1:  # a later one may find what an earlier one has done
            raise LeaseLost(f"the {self.kind} {self.name!r} was taken away before it was given back")


def retried(attempt: Callable[[], R], deadline: float) -> R:
    """The attempt, again until the deadline while its outcome is unknown: for commands that do nothing twice."""

    def may_retry(error: BaseException) -> bool:
        return isinstance(error, NothingHappened | OutcomeUnknown) and not isinstance(error, NodeStopped)

    return retry_until(deadline, attempt, may_retry)


def in_time(store: Commands, deadline: float | None) -> Commands:
    """The store for calls that end at the deadline, if that is near."""
    left_seconds = CALL_SECONDS if not deadline else deadline - monotonic()
    return store if left_seconds >= CALL_SECONDS else store.with_options(timeout_seconds=max(left_seconds, 0.01))


def deadline_of(timeout_seconds: float | None) -> float | None:
    """None, which is for ever, stays None; and 0, which is not to wait for anybody, stays 0: the cluster may answer."""
    return monotonic() + timeout_seconds if timeout_seconds else timeout_seconds
