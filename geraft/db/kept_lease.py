"""KeptLease: requests the next write lease in advance for a process that commits in a loop, so that each transaction
begins without a round trip to the leader.

As a transaction of such a loop begins, the process asks for a spare lease, and does not wait for the answer. The spare
has a place in the queue until another writer asks, so it is granted with the commit if no writer waits. The next
transaction takes it. If none follows at once, the keeper releases it.

The leader of a spare was confirmed before its transaction began. So a spare is used only for a shorter time than a new
leader waits before its first grant, and a transaction that writes nothing on it confirms its version (link.py).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from geraft.calls.requests import Call, CallKind, RemoteCall
from geraft.db.write_lease import UNCONFIRMED, WriteLease
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, fail, finish

GAP_SECONDS = 0.01
"""Longest time between a commit and the next transaction of a loop."""
LOOP_SECONDS = 0.1
"""Time for which a process must commit in a loop before it asks for spare leases. The few writes of a web request take
less time, so they cause no request for a spare."""
USABLE_SECONDS = 0.2
"""Maximum time between the request for a spare lease and its use by a transaction."""


class _Spare:
    """A request for a spare lease. until: when it is released if no transaction has taken it."""

    def __init__(self, name: str) -> None:
        self.lease = WriteLease(name)
        self.usable_until = self.until = monotonic() + USABLE_SECONDS
        self.answered: Call | None = None
        self.waiter: Waiter | None = None

    def take_answer(self, calls: Sequence[Call]) -> None:
        self.answered = calls[0]
        if self.waiter is not None:
            finish([self.waiter], [None])


class KeptLease:
    """The spare lease of one process for one database. Safe in any thread.

    encode: a function that returns the message of a LEASE call for a lease, an action and further fields.
    submit: a function that sends a call to the node of this machine, and does not wait for its answer.
    """

    def __init__(self, encode: Callable[..., bytes], submit: Callable[[Call], None]) -> None:
        self._encode = encode
        self._submit = submit
        self._spares: deque[_Spare] = deque()
        """The spare, if there is one. The thread that removes it has to use or release it."""
        self._committed_at = 0.0
        self._follows_commit = False
        """Whether the last transaction has asked for the lease within GAP_SECONDS of a commit."""
        self._loop_began_at = math.inf
        """The start of the present loop; infinite if there is none. In a loop, each transaction begins within
        GAP_SECONDS of the previous commit, and no other writer waits."""

    @property
    def may_need_spare(self) -> bool:
        """Whether a loop has begun, or may soon begin."""
        return self._loop_began_at < math.inf

    @property
    def has_spare(self) -> bool:
        return bool(self._spares)

    def take(self, lease: WriteLease) -> pb.LeaseRep | None:
        """Give a new lease the place of the spare, if there is one. Return the grant if the spare gets it in time."""
        self._follows_commit = monotonic() < self._committed_at + GAP_SECONDS
        try:
            spare = self._spares.pop()
        except IndexError:
            return None
        lease.token = spare.lease.token
        waiter = spare.waiter = Waiter()
        if spare.answered is None:
            waiter.wait(spare.usable_until - monotonic())
        call = spare.answered
        if call is None or call.error is not None or monotonic() > spare.usable_until:
            return None
        reply = pb.LeaseRep.FromString(call.value)
        return reply if reply.place == pb.LEASE_PLACE_HOLDER else None

    def begin(self, lease: WriteLease, *, is_alone: bool) -> None:
        """Ask for the next spare if the transaction is part of a loop, and report the use of the last one.

        is_alone: whether no other writer waited when the lease was granted.
        """
        self._loop_began_at = min(self._loop_began_at, monotonic()) if is_alone and self._follows_commit else math.inf
        spare = _Spare(lease.name)
        if monotonic() >= self._loop_began_at + LOOP_SECONDS and not self._spares:
            used = pb.LeaseReq(token=lease.token, idle_seconds=lease.idle_seconds)
            fields = {"is_spare": True, "patience_seconds": USABLE_SECONDS, "used": used}
            message = self._encode(spare.lease, pb.LEASE_ACTION_ACQUIRE, **fields)
            self._spares.append(spare)
        elif lease.base is UNCONFIRMED:
            message = self._encode(lease, pb.LEASE_ACTION_RENEW)
        else:
            return
        self.send(message, 2 * USABLE_SECONDS, spare.take_answer)  # after an error, the next transaction asks as usual

    def send(self, message: bytes, timeout_seconds: float, sink: Callable[[Sequence[Call]], None]) -> None:
        """Send a LEASE call without waiting. The sink gets it with its answer or error, in any thread."""
        deadline = monotonic() + timeout_seconds
        call = RemoteCall(CallKind.LEASE, message, deadline=deadline, number=0, sink=sink, wait_for_leader=False)
        call.is_call = False
        try:
            self._submit(call)
        except GeraftError as error:
            fail([call], error)

    def end(self, *, is_committed: bool) -> None:
        """Note the end of a transaction, after which the spare is kept only for a moment."""
        now = monotonic()
        self._committed_at = now if is_committed else 0.0
        for spare in self._spares.copy():
            spare.until = min(spare.until, now + GAP_SECONDS)

    def take_unused(self) -> WriteLease | None:
        """Return the lease of the spare if no transaction has taken it in time. The caller has to release it."""
        with suppress(IndexError):
            if monotonic() > self._spares[0].until:
                self._loop_began_at = math.inf
                return self._spares.pop().lease
        return None
