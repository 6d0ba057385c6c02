"""Election and Party: who leads, and who is there."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, NamedTuple, ParamSpec, TypeVar

from geraft.structures.claim_state import ClaimCommands
from geraft.structures.claims import LEASE_SECONDS, Claim, deadline_of
from geraft.structures.handle import ask
from geraft.structures.lease_renewer import Lease, Token

P = ParamSpec("P")
R = TypeVar("R")


class Leader(NamedTuple):
    """Who leads, since when (UTC), and under which fencing token."""

    candidate: Any
    since: datetime
    token: Token


class _Named(Claim):
    """A claim that says who holds it."""

    def __init__(
        self, store: ClaimCommands, name: str, member: Any = None, *, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        super().__init__(store, name, lease_seconds=lease_seconds)
        self._is_named = member is not None
        self.member = f"{socket.gethostname()}:{os.getpid()}" if member is None else member

    def _leases(self) -> list[Lease]:
        """Other threads may stand there for others: who is named means himself."""
        return [one for one in super()._leases() if not self._is_named or _member_of(one) == self.member]


def _member_of(lease: Lease) -> Any:
    assert isinstance(lease.sender, _Named)
    return lease.sender.member


class Election(_Named):
    """One of many leads, until he resigns or dies; then the next one does, in the order of coming.

        election = store.election("main", "host-1")
        election.run(lead)  # blocks; calls lead() once this candidate is elected, and resigns at its end

    The candidate is host and process if you name none. Whoever leads may lose that as one loses a Lock: `lost`, `check`
    and `token` are as there.
    """

    kind = "election"

    def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Stand for election, and block until elected; whether that came true in time."""
        return self._take(deadline_of(timeout_seconds), self.member)

    def resign(self) -> None:
        """Let the next one lead. Raises RuntimeError if this process does not, LeaseLost if it was replaced before."""
        self.release()

    def run(self, lead: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function once elected, and resign when it ends. Gives what it returned."""
        with self:
            return lead(*args, **kwargs)

    @property
    def leader(self) -> Leader | None:
        """Who leads; None if nobody does."""
        found = ask(self.store.claim_holders, self.kind, self.name)
        if not found:
            return None
        about, generation, number, since = found[0]
        return Leader(about, datetime.fromtimestamp(since, UTC), Token(generation, number))

    def contenders(self) -> list[Any]:
        """Who leads, and then who waits, the next one first."""
        leaders = [about for about, *_ in ask(self.store.claim_holders, self.kind, self.name)]
        return leaders + ask(self.store.claim_waiting, self.kind, self.name)


class Party(_Named):
    """Who is there: each member for as long as its process lives, or until it leaves.

        with store.party("workers", "host-3") as workers:
            share = len(workers)

    The member is host and process if you name none; it may be anything that tells others of you, as an address.
    """

    kind = "party"
    exclusive = False

    def acquire(self) -> bool:
        """Come in; blocks until the others can see it. Once is enough for a member: a second time changes nothing."""
        return self._own() is not None or self._take(None, self.member)

    def join(self) -> None:
        """Come in, as at the beginning of a with block."""
        self.acquire()

    def leave(self) -> None:
        """Go, as at the end of a with block; does nothing if this member is not there."""
        if self._own() is not None:
            self.release()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Leave, if this member is still there. Raises LeaseLost if the others took it for dead meanwhile."""
        if self._own() is not None:
            super().__exit__(kind, error, traceback)

    def __iter__(self) -> Iterator[Any]:
        """The members, in the order of their coming."""
        return iter([about for about, *_ in ask(self.store.claim_holders, self.kind, self.name)])

    def __len__(self) -> int:
        return len(ask(self.store.claim_holders, self.kind, self.name))
