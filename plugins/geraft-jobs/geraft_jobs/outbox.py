"""Outbox: collects the messages that kombu publishes, so that several share one log entry."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from geraft.errors import CommandTooLarge
from geraft.structures import Structures


class Put(NamedTuple):
    """A message that waits in an Outbox.

    queue: the name of the message's queue in the cluster.
    """

    queue: str
    text: str
    priority: float


class Outbox:
    """A buffer of published messages. The owner of this object puts them into their queues later.

    store: the store whose messages are collected. With None, the first message determines the store.
    count: the total number of messages collected so far.
    """

    def __init__(self, store: Structures | None = None) -> None:
        self.store = store
        self.puts: list[Put] = []
        self.count = 0

    def accepts(self, store: Structures) -> bool:
        if self.store is None:
            self.store = store
        return self.store is store

    def add(self, put: Put) -> None:
        self.puts.append(put)
        self.count += 1


class ReportOutbox(Outbox):
    """Collects the messages of the error handlers of a chord.

    Celery does not raise the errors of these sends, so the owner can't repeat them. A worker therefore sends a message
    separately if an outage prevents collecting it.
    """


outbox: ContextVar[Outbox | None] = ContextVar("outbox", default=None)
"""The outbox of this thread or greenlet, if it has one."""


@contextmanager
def collecting(box: Outbox | None) -> Iterator[None]:
    """Collect the messages that this thread or greenlet publishes in the block; with None, send them at once."""
    token = outbox.set(box)
    try:
        yield
    finally:
        outbox.reset(token)


def collect(store: Structures, queue: str, text: str, priority: float) -> bool:
    """Add the message to the caller's outbox, and return True.

    Returns False if the caller has no outbox for this store. The caller must then put the message into its queue
    itself.
    """
    box = outbox.get()
    if box is None or not box.accepts(store):
        return False
    box.add(Put(queue, text, priority))
    return True


def put_all(store: Structures, puts: list[Put]) -> None:
    """Put the messages into their queues, in order.

    All messages share one log entry, unless they are too large. Stored messages are removed from `puts`, so after
    NothingHappened another call can put the rest. Raises the errors of a write.
    """
    count = len(puts)
    while puts:
        some = puts[:count]
        try:
            _put_together(store, some)
            del puts[:count]
        except CommandTooLarge:
            if len(some) == 1:
                raise
            count = len(some) // 2


def _put_together(store: Structures, puts: list[Put]) -> None:
    """Put the messages in one log entry."""
    first = puts[0]
    if all((put.queue, put.priority) == (first.queue, first.priority) for put in puts):
        store.queue(first.queue).put_many([put.text for put in puts], priority=first.priority)
    else:
        store.transact(lambda transaction: add_to(transaction, puts))


def add_to(transaction: Any, puts: list[Put]) -> None:
    for queue, text, priority in puts:
        transaction.put(queue, text, priority=priority)
