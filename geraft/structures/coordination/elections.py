"""Election: leader election among processes. Party: a list of the processes that are alive."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, NamedTuple, ParamSpec, TypeVar

from geraft.structures.base.handle import call_store
from geraft.structures.coordination.claim_state import ClaimCommands
from geraft.structures.coordination.claims import LEASE_SECONDS, ClaimHandle, deadline_after
from geraft.structures.coordination.lease_renewer import Lease, Token

P = ParamSpec("P")
R = TypeVar("R")


class Leader(NamedTuple):
    """The elected candidate, the time of its election (UTC), and its fencing token."""

    candidate: Any
    since: datetime
    token: Token


class _Named(ClaimHandle):
    """A claim whose holder has a name."""

    may_read_stale = True  # programs look up names without a leader; acquiring never depends on a stale read

    def __init__(
        self, store: ClaimCommands, name: str, member: Any = None, *, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        super().__init__(store, name, lease_seconds=lease_seconds)
        self._is_named = member is not None
        self.member = f"{socket.gethostname()}:{os.getpid()}" if member is None else member

    def _leases(self) -> list[Lease]:
        """Return only the leases of this member. Other threads may hold leases for other members."""
        return [one for one in super()._leases() if not self._is_named or _member_of(one) == self.member]


def _member_of(lease: Lease) -> Any:
    assert isinstance(lease.sender, _Named)
    return lease.sender.member


class Election(_Named):
    """Leader election: one candidate leads until it resigns or dies; then the next candidate leads, in FIFO order.

        election = store.election("main", "host-1")
        election.run(lead)  # blocks until elected, calls lead(), and resigns when it returns

    By default, a candidate is identified by its host name and process id. An elected candidate can lose its leadership
    in the same way as a holder can lose a Lock. See Lock for `lost`, `check` and `token`.
    """

    kind = "election"

    def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Become a candidate, and wait for at most timeout_seconds to be elected. Return whether this candidate was
        elected.
        """
        return self._take(deadline_after(timeout_seconds), self.member)

    def resign(self) -> None:
        """Let the next candidate lead. Raises RuntimeError if this process does not lead, and LeaseLost if another
        candidate has already replaced it.
        """
        self.release()

    def run(self, lead: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Wait until this candidate is elected, call the function, and resign when the function ends. Returns the
        function's result.
        """
        with self:
            return lead(*args, **kwargs)

    @property
    def leader(self) -> Leader | None:
        """The present leader; None if there is none."""
        found = call_store(self.store.claim_holders, self.kind, self.name)
        if not found:
            return None
        about, generation, number, since = found[0]
        return Leader(about, datetime.fromtimestamp(since, UTC), Token(generation, number))

    def contenders(self) -> list[Any]:
        """Return the leader, followed by the waiting candidates in the order in which they will lead."""
        leaders = [about for about, *_ in call_store(self.store.claim_holders, self.kind, self.name)]
        return leaders + call_store(self.store.claim_waiting, self.kind, self.name)


class Party(_Named):
    """A group that processes can join. A member is listed until it leaves or its process dies.

        with store.party("workers", "host-3") as workers:
            share = len(workers)

    member: the value under which this process is listed, such as its address. The default is its host name and process
    id.
    """

    kind = "party"
    exclusive = False

    def acquire(self) -> bool:
        """Join the group, and block until other processes can see this member. Joining again changes nothing."""
        return self._own() is not None or self._take(None, self.member)

    def join(self) -> None:
        """Join the group, which also happens at the start of a `with` block."""
        self.acquire()

    def leave(self) -> None:
        """Leave the group, which also happens at the end of a `with` block. Does nothing if this member has not
        joined.
        """
        if self._own() is not None:
            self.release()

    def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Leave, if this member is still listed. Raises LeaseLost if its lease had ended before."""
        if self._own() is not None:
            super()._leave(kind, error, traceback)

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the members, in the order in which they joined."""
        return iter([about for about, *_ in call_store(self.store.claim_holders, self.kind, self.name)])

    def __len__(self) -> int:
        return len(call_store(self.store.claim_holders, self.kind, self.name))
