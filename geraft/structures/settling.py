"""The writes that end the leases of taken messages, and what becomes of the messages if the cluster does not answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from geraft.errors import AnswerLost, FeatureLevelTooLow, NothingHappened, OutcomeUnknown, Rejected
from geraft.structures.claims import retry_idempotent
from geraft.structures.handle import call_store
from geraft.structures.lease_renewer import Lease, is_outage, renewer_of
from geraft.structures.queue_exchange import Claim, ExchangeCommands
from geraft.structures.state import check_seconds
from geraft.structures.takes import Source, Take
from geraft.structures.transactions import Transaction
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter

OUTAGE_PAUSE_SECONDS = 0.1
"""Pause between two rounds of attempts to acknowledge."""


class Carrier(Protocol):
    """The worker that processes a message."""

    def next_take(self) -> Take | None:
        """Return the take that shares the entry of the acknowledgement; None if no further message is wanted."""

    def waits_for_cluster(self) -> bool:
        """Return whether an acknowledgement is repeated although the cluster does not answer."""


class Held(Protocol):
    """A Message, as far as its settling needs it."""

    is_settled: bool
    _lease: Lease
    _carrier: Carrier | None

    @property
    def queue(self) -> Source: ...

    @property
    def _claim(self) -> Claim: ...


M = TypeVar("M", bound=Held)


def acknowledge_all(
    messages: Sequence[M], take: Take | None = None, transaction: Transaction | None = None
) -> list[M] | None:
    """Acknowledge messages of one cluster in one log entry, together with the take and the transaction.

    Returns the messages whose leases had ended before; None if the transaction has a conflict, and nothing has changed.
    """
    store, carrier = messages[0].queue.store, messages[0]._carrier
    renewer, claims = renewer_of(store), [message._claim for message in messages]
    may_be_applied = False

    def attempt() -> list[bool] | None:
        nonlocal may_be_applied
        try:
            is_held = _send_acknowledgements(store, claims, take, transaction)
        except OutcomeUnknown:
            may_be_applied = True
            raise
        except AnswerLost:  # this process can't decode the next message; the take raises that when it is repeated
            return [True] * len(claims)
        return [True] * len(claims) if may_be_applied and is_held is not None else is_held

    def wait_for_answer() -> list[bool] | None:
        while True:
            try:
                return retry_idempotent(attempt, monotonic() + min(message._lease.seconds for message in messages))
            except (NothingHappened, OutcomeUnknown) as error:
                if carrier is None or not is_outage(error) or not carrier.waits_for_cluster():
                    raise
            Waiter().wait(OUTAGE_PAUSE_SECONDS)

    try:
        is_held = wait_for_answer()
        for message in messages if is_held is not None else ():
            message.is_settled = True
            renewer.forget(message._lease)
    except BaseException as error:
        if transaction is not None and isinstance(error, Rejected):
            raise
        is_postponed = transaction is None and is_outage(error)
        for message in messages:
            message.is_settled, message._lease.is_processed = True, is_postponed
            renewer.end(message._lease)
        if is_postponed and isinstance(error, NothingHappened):
            raise OutcomeUnknown(f"the acknowledgement is sent when the cluster is back: {error}") from error
        raise
    return None if is_held is None else [one for one, held in zip(messages, is_held, strict=True) if not held]


def _send_acknowledgements(
    store: ExchangeCommands, claims: list[Claim], take: Take | None, transaction: Transaction | None
) -> list[bool] | None:
    """Return whether each message was still held; None if the transaction has a conflict."""
    try:
        if take is not None and take.reaches(store):
            return take.exchange(claims, transaction)
        if transaction is not None:
            return call_store(store.queues_exchange, claims, *transaction.parts(), [], 0)[0]
    except FeatureLevelTooLow:
        is_due = transaction is not None and all(store.claim_standing(*claim) for claim in claims)
        if is_due and transaction is not None and not transaction.commit_in_steps():
            return None
    if len(claims) == 1:
        return [call_store(store.queue_acknowledge, *claims[0])]
    return call_store(store.queue_acknowledge.many, claims)


def release_all(messages: Sequence[Held], delay_seconds: float) -> None:
    """Return messages of one cluster in one log entry. Below feature level 3 this counts as an attempt."""
    check_seconds(delay_seconds)
    calls = [(*message._claim, delay_seconds, "") for message in messages]

    def release(store: ExchangeCommands) -> None:
        try:
            call_store(store.queue_give_back.many, [(*call, False) for call in calls])
        except FeatureLevelTooLow:
            call_store(store.queue_give_back.many, calls)

    return_all(messages, release)


def return_all(messages: Sequence[Held], write: Callable[[ExchangeCommands], object]) -> None:
    """Stop renewing the leases, and write. If that fails, the messages are released in the background."""
    store = messages[0].queue.store
    try:
        for message in messages:
            message.is_settled = True
            renewer_of(store).forget(message._lease)
        write(store)
    except BaseException:
        for message in messages:
            renewer_of(store).end(message._lease)
        raise
