"""Functions that acknowledge or return the messages of a kombu consumer. They block, and log the errors of
the cluster.
"""

from __future__ import annotations

from kombu.log import get_logger
from kombu.utils.json import dumps, loads

from geraft.errors import GeraftError, LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures import Message
from geraft.structures.queueing.workers import retry_delay_seconds

log = get_logger(__name__)


def acknowledge(messages: list[Message[str]]) -> None:
    """Delete the messages, with one write for each queue."""
    for some in by_queue(messages):
        name = some[0].queue.name
        try:
            late = some[0].queue.acknowledge_many(some)
        except (NothingHappened, OutcomeUnknown) as error:
            log.warning("%d messages of %r are acknowledged when the cluster is back: %s", len(some), name, error)
        except GeraftError as error:
            log.warning("%d messages of %r come again: %s", len(some), name, error)
        else:
            if late:
                log.warning("%d messages of %r come again, as their leases had ended", len(late), name)


def release(messages: list[Message[str]]) -> None:
    """Return the messages to their old positions in their queues, with one write for each queue. This does not count
    as a delivery attempt."""
    for some in by_queue(messages):
        try:
            some[0].queue.release_many(some)
        except GeraftError as error:
            log.warning("%d messages of %r return to their queue later: %s", len(some), some[0].queue.name, error)


def requeue(message: Message[str], priority: float) -> None:
    """Replace the message with a copy at the end of its queue. The copy is marked as redelivered.

    The message must not keep its position: a task may requeue itself to wait for a later task, and would then block
    that task for ever.
    """
    text = dumps({**loads(message.value), "redelivered": True})
    try:
        message.acknowledge(lambda transaction: transaction.put(message.queue.name, text, priority=priority))
    except LeaseLost:
        pass  # it is in its queue already
    except GeraftError as error:
        log.warning("a message of %r may return to its old place: %s", message.queue.name, error)
        if not message.is_settled:
            release([message])


def give_back(message: Message[str], why: str, *, is_delayed: bool = False) -> None:
    """Return the message to its queue, and count a failed delivery attempt. Repeated failures make the message a
    dead letter."""
    try:
        message.give_back(delay_seconds=retry_delay_seconds(message.attempt) if is_delayed else 0, why=why)
    except GeraftError as error:
        log.warning("a message of %r returns to its queue later: %s", message.queue.name, error)


def by_queue(messages: list[Message[str]]) -> list[list[Message[str]]]:
    found: dict[str, list[Message[str]]] = {}
    for message in messages:
        found.setdefault(message.queue.name, []).append(message)
    return list(found.values())
