"""Take: the writes and reads with which one caller gets messages from some queues.

A caller that waits registers a waiting claim in each queue. The write that stores the next message also assigns it to
the first waiting claim, so the caller can begin its work without a further write.
"""

from __future__ import annotations

import os
from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from geraft.errors import AnswerForgotten, AnswerLost, GeraftError, NothingHappened, OutcomeUnknown
from geraft.objects.link import ON_LEADER
from geraft.structures.base.handle import call_store
from geraft.structures.collections.transactions import Transaction
from geraft.structures.coordination.lease_renewer import ATTEMPT_SECONDS, CLAIM_BYTES, Lease, renewer_of
from geraft.structures.coordination.lease_state import WAITING
from geraft.structures.queueing.postponing import Postponer
from geraft.structures.queueing.queue_exchange import NOWHERE, Claim, ExchangeCommands
from geraft.structures.queueing.queue_state import ASSIGNED_SECONDS, QueueState
from geraft.threads.native import monotonic

UNREADABLE_SECONDS = 5.0
"""Minimum redelivery delay for a message that this process can't decode. The delay keeps it from blocking the
messages behind it."""


class Source(Protocol):
    """A queue from which messages are taken: the attributes of a Queue that a Take uses."""

    store: ExchangeCommands
    name: str
    lease_seconds: float
    attempts_max: int


class Taken(NamedTuple):
    """A message whose lease this process renews. queue: the Source that it came from."""

    queue: Any
    lease: Lease
    value: Any
    attempt: int


class Take:
    """One request for up to `count` messages from the first non-empty queue.

    The methods that call the cluster may be repeated after an error, because they all use the same claim ids. They
    store the taken messages in `found`. If no message is found, the caller must call end() or fail().

    stands_in_line: whether the caller is going to wait for a message if the queues are empty.
    """

    def __init__(self, queues: Sequence[Source], count: int, *, stands_in_line: bool = False) -> None:
        if type(count) is not int or count < 1:
            raise ValueError(f"count must be a whole number of at least 1, not {count!r}")
        self.found: list[Taken] = []
        self.postponer: Postponer | None = None
        """Computes the delays for messages that the worker can't decode."""
        self._store = queues[0].store
        self._shares_entries = all(queue.store._geraft_kept() is self._store._geraft_kept() for queue in queues)
        """Whether one log entry can take from all queues. This requires that they are in one cluster."""
        unique: dict[tuple[int, str], Source] = {}
        for queue in queues:
            unique.setdefault((id(queue.store._geraft_kept()), queue.name), queue)
        self._queues = list(unique.values())
        self._claims = [[os.urandom(CLAIM_BYTES) for _ in range(count)] for _ in self._queues]
        self._stands_in_line = stands_in_line
        self._waiting: dict[int, Lease] = {}
        """The waiting claims, by the position of their queue."""
        self._is_unsure = False
        """Whether a write with an unknown outcome may have taken messages."""
        self._may_be_overtaken = False
        """Whether a write with an unknown outcome may still be applied late. Such a write could take messages from a
        different queue than the one that a later read has selected."""
        self._has_written = False
        self._resumes_at = 0
        """The position of the queue at which _take_from_each() resumes after an error: the queue whose answer is
        missing."""

    @property
    def topics(self) -> frozenset[Hashable]:
        """The notification topics to wait for. The caller should call look() after each notification."""
        claims = self._first_claims()
        return frozenset([("queue", name) for name, _ in claims] + [("assigned", *claim) for claim in claims])

    def reaches(self, store: ExchangeCommands) -> bool:
        """Return whether exchange() can acknowledge messages of this store."""
        return self._shares_entries and store._geraft_kept() is self._store._geraft_kept() and not self.found

    def write(self) -> None:
        """Take messages if there are any; otherwise register waiting claims."""
        if self._shares_entries:
            self.exchange([], None)
        else:
            self._take_from_each()

    def exchange(self, finished: list[Claim], transaction: Transaction | None) -> list[bool] | None:
        """Acknowledge the `finished` messages, commit the transaction, and take messages like write(), all in one
        log entry.

        Returns whether each finished message was still held, or None if the transaction has a conflict.
        """
        wanted = [
            (queue.name, claims, queue.lease_seconds, queue.attempts_max)
            for queue, claims in zip(self._queues, self._claims, strict=True)
        ]
        wait_seconds = min(ASSIGNED_SECONDS, *(one.lease_seconds for one in self._queues)) * self._stands_in_line
        parts = ([], [], []) if transaction is None else transaction.parts()
        was_unsure, self._is_unsure, asked_at = self._is_unsure, True, monotonic()
        self._may_be_overtaken |= was_unsure and len(wanted) > 1
        try:
            is_held, place, answers = call_store(self._store.queues_exchange, finished, *parts, wanted, wait_seconds)
        except NothingHappened:
            self._is_unsure = was_unsure
            raise
        except AnswerForgotten as error:  # the next attempt has the same claims, and gets the same messages
            raise OutcomeUnknown(str(error)) from error
        if is_held is None:
            self._is_unsure = was_unsure
            return is_held
        self._drop_waiting_claims()
        if place != NOWHERE:
            self._keep(place, answers, asked_at)
        else:
            for place in [place for place, answer in enumerate(answers) if answer == WAITING]:
                lease = self._waiting[place] = self._lease(place, self._claims[place][0], wait_seconds)
                lease.renewed(asked_at, WAITING)
                renewer_of(self._store).add(lease, self)
        self._is_unsure, self._has_written = False, True
        return is_held

    def look(self) -> list[Taken] | None:
        """Return the taken messages, or None if there are none yet. Reads first, and writes only if the read shows
        that a write is needed."""
        try:
            if not self.found and self._has_to_write():
                self.write()
        except OutcomeUnknown:
            pass  # the next attempt has the same claims, and gets the messages that this one may have taken
        return self.found or None

    def drop_expired(self) -> None:
        """Drop all messages in `found` if one of their leases has expired, so that the next call to the cluster
        requests them again."""
        if not all(one.lease.holds for one in self.found):
            for one in self.found:
                renewer_of(one.queue.store).forget(one.lease)
            self.found, self._is_unsure = [], True

    def end(self) -> None:
        """End all claims. Messages that were found, or assigned meanwhile, go to the next caller."""
        for store, leases in self._give_up():
            end_now(store, leases)

    def fail(self, error: BaseException) -> None:
        """End all claims in the background after any error, which may have come from a signal handler."""
        for store, leases in self._give_up():
            if isinstance(error, AnswerLost):  # a value has a class that only other processes know
                with suppress(GeraftError), (self.postponer or Postponer()).delay(UNREADABLE_SECONDS) as seconds:
                    release_claims(store, [(one.name, one.claim) for one in leases], seconds)
            renewer_of(store).end_failed(leases, error)

    def _give_up(self) -> list[tuple[ExchangeCommands, list[Lease]]]:
        """Stop renewing all claims that may exist in the cluster, and return their leases, grouped by store."""
        leases = [*self._waiting.values(), *(one.lease for one in self.found)]
        for place, queue in enumerate(self._queues if self._is_unsure else ()):
            leases += [self._lease(place, claim, queue.lease_seconds) for claim in self._claims[place]]
        self.found, self._waiting, self._is_unsure = [], {}, False
        if self._shares_entries:
            by_store = [(self._store, leases)]
        else:
            by_store = [(queue.store, [one for one in leases if one.sender is queue]) for queue in self._queues]
        for store, some in by_store:
            for lease in some:
                renewer_of(store).forget(lease)
        return [(store, some) for store, some in by_store if some]

    def _has_to_write(self) -> bool:
        """Return whether a write is needed, to take messages or to renew a waiting claim. A message that is already
        assigned is added to `found`.
        """
        if self._is_unsure or (self._stands_in_line and self._shares_entries and not self._has_written):
            return True
        if not self._waiting:
            leaders = [(queue.store.with_options(consistency=ON_LEADER), queue.name) for queue in self._queues]
            return any(call_store(leader.queue_sizes, name)[0] for leader, name in leaders)
        leader = self._store.with_options(consistency=ON_LEADER)
        has_ready, answers = call_store(leader.queues_assigned, self._first_claims())
        for place, lease in list(self._waiting.items()):
            # The lease counts from this process's last write for the claim, which precedes the assignment in the log.
            # The time of a read proves nothing: an entry gets its time before it is applied.
            if len(answers[place] or ()) > 1 and lease.holds and not self._may_be_overtaken:
                status, value, attempt = answers[place]
                lease.granted(status, self._queues[place].lease_seconds)
                self.found = [Taken(self._queues[place], lease, value, attempt)]
                del self._waiting[place]
                for other in self._drop_waiting_claims():
                    renewer_of(self._store).end(other)
                return False
        return has_ready or any(answers[place] != WAITING or lease.gone for place, lease in self._waiting.items())

    def _take_from_each(self) -> None:
        """Try the queues one after the other, with one log entry each, until a queue has messages."""
        for place in [*range(self._resumes_at, len(self._queues)), *range(self._resumes_at)]:
            queue, self._resumes_at = self._queues[place], place
            calls = [(queue.name, claim, queue.lease_seconds, queue.attempts_max) for claim in self._claims[place]]
            self._is_unsure, asked_at = True, monotonic()
            take = queue.store.queue_take
            answers = [call_store(take, *calls[0])] if len(calls) == 1 else call_store(take.many, calls)
            if any(answers):
                self._keep(place, answers, asked_at)
                break
        self._is_unsure, self._resumes_at = False, 0

    def _keep(self, place: int, answers: list[Any], asked_at: float) -> None:
        """Start to renew the leases of the taken messages. Messages that did not fit into the answer go back to their
        queue.
        """
        queue, surplus = self._queues[place], []
        for claim, answer in zip(self._claims[place], answers, strict=False):
            lease = self._lease(place, claim, queue.lease_seconds)
            if answer is None:
                surplus.append(lease)
            elif answer:
                status, value, attempt = answer
                lease.renewed(asked_at, status)
                self.found.append(Taken(queue, lease, value, attempt))
                renewer_of(queue.store).add(lease, self)
        if surplus:
            end_now(queue.store, surplus)

    def _drop_waiting_claims(self) -> list[Lease]:
        """Stop renewing the waiting claims, and return them."""
        leases = list(self._waiting.values())
        for lease in leases:
            renewer_of(self._store).forget(lease)
        self._waiting = {}
        return leases

    def _first_claims(self) -> list[Claim]:
        return [(queue.name, claims[0]) for queue, claims in zip(self._queues, self._claims, strict=True)]

    def _lease(self, place: int, claim: bytes, seconds: float) -> Lease:
        queue = self._queues[place]
        lease = Lease(QueueState.kind, queue.name, seconds, True, queue, claim)
        lease.outlasts_outages = True
        return lease


def release_claims(store: ExchangeCommands, claims: list[Claim], delay_seconds: float) -> None:
    """Return the messages of the claims to their queues, in one log entry. The deliveries use no attempts."""
    call_store(store.queue_give_back.many, [(*claim, delay_seconds, "", False) for claim in claims])


def end_now(store: ExchangeCommands, leases: list[Lease]) -> None:
    """End the claims in one entry; in the background if the cluster does not answer soon."""
    try:
        end = store.with_options(timeout_seconds=ATTEMPT_SECONDS).claim_end
        call_store(end.many, [(lease.name, lease.claim) for lease in leases])
    except BaseException as error:
        renewer_of(store).end_failed(leases, error)
        if not isinstance(error, NothingHappened | OutcomeUnknown):
            raise
