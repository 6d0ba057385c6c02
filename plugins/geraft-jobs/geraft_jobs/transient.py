"""TransientSender: sends the events and replies of a worker in the background, so that its event loop never waits."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from itertools import groupby
from typing import Any, NamedTuple

from kombu.log import get_logger

from geraft.errors import NothingHappened
from geraft.structures import Queue
from geraft_jobs.background import Background
from geraft_jobs.mail import TROUBLE_SECONDS, Mailboxes

log = get_logger(__name__)

UNSENT_MAX = 10_000
"""Maximum number of messages that wait to be sent. Beyond it, the oldest ones are dropped."""
BATCH_CHARACTERS = 2**20


class Transient(NamedTuple):
    """An event or reply that waits to be sent to an exchange.

    kind: the type of the exchange, as kombu's ExchangeType.
    """

    exchange: str
    kind: Any
    routing_key: str
    text: str
    priority: float


class TransientSender:
    """Sends messages in order and in batches. A batch whose write fails is dropped. Thread-safe.

    queue_of: a function that returns the queue in the cluster for a kombu queue name.
    """

    def __init__(self, mailboxes: Mailboxes, queue_of: Callable[[str], Queue[str]]) -> None:
        self._mailboxes = mailboxes
        self._queue_of = queue_of
        self._unsent: deque[Transient] = deque(maxlen=UNSENT_MAX)
        self._sending = Background("the sending of events and replies")
        self._closed = threading.Event()

    def add(self, message: Transient) -> None:
        self._unsent.append(message)
        if len(self._sending) < 2:  # a call that has not begun sends this message too
            self._sending.add(self._send_all)

    def close(self, timeout_seconds: float) -> None:
        """Block until all messages are sent, for at most timeout_seconds. Then drop the unsent ones."""
        self._sending.wait_until_done(timeout_seconds)
        self._closed.set()

    def _send_all(self) -> None:
        while self._unsent and not self._closed.is_set():
            batch: list[Transient] = []
            characters = 0
            while self._unsent and characters < BATCH_CHARACTERS:
                batch.append(self._unsent.popleft())
                characters += len(batch[-1].text)
            if tables := self._wait_for_tables({one.exchange for one in batch}):
                self._send(batch, tables)

    def _wait_for_tables(self, exchanges: set[str]) -> dict[str, Any] | None:
        """Return the bindings of each exchange. Waits until the cluster answers; returns None after close()."""
        is_logged = False
        while True:
            try:
                return {exchange: self._mailboxes.table(exchange) for exchange in exchanges}
            except NothingHappened as error:
                if not is_logged:
                    log.warning("events and replies wait for the cluster: %s", error)
                is_logged = True
            if self._closed.wait(TROUBLE_SECONDS):
                return None

    def _send(self, batch: list[Transient], tables: dict[str, Any]) -> None:
        broadcasts, puts = [], []
        for exchange, kind, routing_key, text, priority in batch:
            queues = set(kind.lookup(tables[exchange], exchange, routing_key, None))
            if by_mail := queues & self._mailboxes.known:
                broadcasts.append((sorted(by_mail), text))
            puts += [((queue, priority), text) for queue in queues - by_mail]
        if broadcasts:
            self._mailboxes.send_many(broadcasts)
        for (queue, priority), alike in groupby(sorted(puts, key=lambda put: put[0]), lambda put: put[0]):
            self._queue_of(queue).put_many([text for _, text in alike], priority=priority)
