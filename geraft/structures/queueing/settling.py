"""The writes that acknowledge or return taken messages, and their handling of an outage of the cluster.

The cluster reserves a taken message for its taker with a claim, which expires. A Lease is the object with which the
taker's process renews that claim.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from geraft.common.logs import Logger
from geraft.errors import AnswerLost, NothingHappened, OutcomeUnknown, Rejected
from geraft.structures.base.handle import call_store
from geraft.structures.base.state import check_seconds
from geraft.structures.collections.transactions import Transaction
from geraft.structures.coordination.claims import retry_idempotent
from geraft.structures.coordination.lease_renewer import Lease, is_outage, renewer_of
from geraft.structures.queueing.queue_exchange import Claim, ExchangeCommands
from geraft.structures.queueing.takes import Source, Take, release_claims
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter

log = Logger(__name__)


UNSTORED = "the changes of its acknowledgement could not be stored"
OUTAGE_PAUSE_SECONDS = 0.1
"""Pause between two calls during an outage."""


class Carrier(Protocol):
    """The worker that processes a message."""

    def next_take(self) -> Take | None:
        """Return the worker's request for its next message, to be sent in the same log entry as the acknowledgement.
        Returns None if the worker wants no further message."""

    def waits_for_cluster(self) -> bool:
        """Return whether the worker keeps retrying an acknowledgement while the cluster does not answer."""


class TakenMessage(Protocol):
    """A taken message: the attributes of a Message that this module uses."""

    is_settled: bool
    _lease: Lease
    _carrier: Carrier | None

    @property
    def queue(self) -> Source: ...

    @property
    def _claim(self) -> Claim: ...


def through_outage[R](call: Callable[[], R], waits: Callable[[], bool]) -> R:
    """Repeat an idempotent call until the cluster answers. Raises the call's last error once waits() is false."""
    is_logged = False
    while True:
        try:
            return call()
        except (NothingHappened, OutcomeUnknown) as error:
            if not is_outage(error) or not waits():
                raise
            if not is_logged:
                log.warning("the worker waits for the cluster: %s", error)
                is_logged = True
        Waiter().wait(OUTAGE_PAUSE_SECONDS)


def acknowledge_all[M: TakenMessage](
    messages: Sequence[M], take: Take | None = None, transaction: Transaction | None = None
) -> list[M] | None:
    """Acknowledge messages of one cluster in one log entry.

    take: a request for further messages, which is sent in the same entry.
    transaction: a transaction that is committed in the same entry.

    Returns the messages whose leases had already ended. Returns None if the transaction has a conflict; then nothing
    has changed.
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

    def attempt_for_a_lease() -> list[bool] | None:
        return retry_idempotent(attempt, monotonic() + min(message._lease.seconds for message in messages))

    try:
        is_held = through_outage(attempt_for_a_lease, lambda: carrier is not None and carrier.waits_for_cluster())
        for message in messages if is_held is not None else ():
            message.is_settled = True
            renewer.forget(message._lease)
    except BaseException as error:
        if transaction is not None and isinstance(error, Rejected):
            raise
        for message in messages:
            message.is_settled = True
            message._lease.ending = ("queue_acknowledge",) if transaction is None else ("queue_give_back", 0, UNSTORED)
            renewer.end(message._lease)
        if transaction is None and is_outage(error) and isinstance(error, NothingHappened):
            raise OutcomeUnknown(
                f"the cluster can't be reached ({error}): this process will send the acknowledgement when the cluster"
                " is back"
            ) from error
        raise
    return None if is_held is None else [one for one, held in zip(messages, is_held, strict=True) if not held]


def _send_acknowledgements(
    store: ExchangeCommands, claims: list[Claim], take: Take | None, transaction: Transaction | None
) -> list[bool] | None:
    """Send the acknowledgements, and return whether each message was still held. Returns None if the transaction has
    a conflict."""
    if take is not None and take.reaches(store):
        return take.exchange(claims, transaction)
    if transaction is not None:
        return call_store(store.queues_exchange, claims, *transaction.parts(), [], 0)[0]
    if len(claims) == 1:
        return [call_store(store.queue_acknowledge, *claims[0])]
    return call_store(store.queue_acknowledge.many, claims)


def release_all(messages: Sequence[TakenMessage], delay_seconds: float) -> None:
    """Return unprocessed messages of one cluster in one log entry."""
    check_seconds(delay_seconds)
    return_all(messages, lambda store: release_claims(store, [message._claim for message in messages], delay_seconds))


def return_all(messages: Sequence[TakenMessage], write: Callable[[ExchangeCommands], object]) -> None:
    """Stop renewing the leases of the messages, and call `write` to return the messages to their queues. If that
    call fails, the leases are ended in the background."""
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
