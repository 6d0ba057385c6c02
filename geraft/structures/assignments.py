"""AssignedTake: takes messages for a worker that waits, without a write of its own between a message and its work.

The worker lets a claim wait in the queue, and the write that stores the next message assigns it to the claim.
"""

from __future__ import annotations

from math import inf
from queue import Empty
from typing import Any, Generic, TypeVar

from geraft.errors import FeatureLevelTooLow, NothingHappened, OutcomeUnknown
from geraft.objects.versions import ParameterMissing
from geraft.structures.handle import call_store
from geraft.structures.lease_renewer import ATTEMPT_SECONDS, Lease, renewer_of
from geraft.structures.lease_state import WAITING
from geraft.structures.queue_state import ASSIGNED_SECONDS
from geraft.structures.queues import Message, Queue
from geraft.threads.native import monotonic

T = TypeVar("T")

WAIT_SECONDS = 600.0
"""How long after the death of a waiting worker a message may still be assigned to it."""
RENEWALS_PER_WAIT = 3


class AssignedTake(Generic[T]):
    """One wait for messages of one queue. Call look() until it returns some, then end() if it has not."""

    def __init__(self, queue: Queue[T], count: int) -> None:
        self._queue = queue
        self._count = count
        self._lease = Lease(queue.kind, queue.name, queue.lease_seconds, True, queue)
        self._leader = queue.store.with_options(consistency="lease")
        self._renewer = renewer_of(queue.store)
        self._may_stand = False
        """Whether the cluster may know the claim."""
        self._waits = False
        """Whether the cluster has answered that the claim waits."""
        self._waited_at = -inf
        """Start of the latest request that was answered so: a message was assigned later, if at all."""
        self._ask_again_at = -inf
        """When the cluster is asked again to let the claim wait."""

    def look(self) -> list[Message[T]] | None:
        """Return up to `count` messages if there are any; else let the claim wait for the next one."""
        queue = self._queue
        if self._waits:
            asked_at = monotonic()
            answer = call_store(self._leader.queue_assigned, queue.name, self._lease.claim)
            if len(answer) > 1:
                self._lease.renewed(self._waited_at, answer[0], min(queue.lease_seconds, ASSIGNED_SECONDS))
                if self._lease.holds:
                    return self._taken(answer)
            self._waits = answer == WAITING
            if self._waits:
                self._waited_at = asked_at
            else:
                self._ask_again_at = -inf
        elif call_store(self._leader.queue_sizes, queue.name)[0]:
            try:
                found = queue.take_many(self._count, block=False)
            except Empty:
                pass
            else:
                if self._may_stand:
                    self._renewer.end(self._lease)
                return found
        return self._ask() if monotonic() >= self._ask_again_at else None

    def end(self) -> list[Message[T]] | None:
        """Wait no longer. Returns the message if one was assigned meanwhile."""
        if not self._may_stand:
            return None
        try:
            store = self._queue.store.with_options(timeout_seconds=ATTEMPT_SECONDS)
            standing = call_store(store.claim_end, self._queue.name, self._lease.claim, True)
            return self._ask(0) if len(standing) > 1 else None
        except (NothingHappened, OutcomeUnknown):
            self._renewer.end(self._lease)
            return None

    def fail(self, error: BaseException) -> None:
        """End the claim after any error, which may have come from a signal handler."""
        if self._may_stand:
            self._renewer.end_failed([self._lease], error)

    def _ask(self, wait_seconds: float = WAIT_SECONDS) -> list[Message[T]] | None:
        """Take the next message, or the one that was assigned, under a whole lease; else let the claim wait."""
        queue, lease, asked_at = self._queue, self._lease, monotonic()
        self._may_stand = True
        wanted = queue.name, lease.claim, lease.seconds, queue.attempts_max
        try:
            answer = call_store(queue.store.queue_take, *wanted, wait_seconds)
        except (FeatureLevelTooLow, ParameterMissing):
            answer = call_store(queue.store.queue_take, *wanted)
        if len(answer) > 1:
            lease.renewed(asked_at, answer[0])
            return self._taken(answer)
        self._may_stand = self._waits = answer == WAITING  # False if this cluster, or this queue, assigns no messages
        self._waited_at, self._ask_again_at = asked_at, asked_at + WAIT_SECONDS / RENEWALS_PER_WAIT
        return None

    def _taken(self, answer: list[Any]) -> list[Message[T]]:
        _, value, attempt = answer
        message = Message(self._queue, self._lease, value, attempt)
        self._renewer.add(self._lease, message)
        self._may_stand = False
        return [message]
