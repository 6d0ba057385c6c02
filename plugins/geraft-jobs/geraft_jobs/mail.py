"""Mailboxes: bindings of queues to exchanges, and broadcasts to short-lived queues.

A short-lived queue exists only as long as its consumer. Celery uses such queues for remote control and events. A
broadcast to any number of these queues takes one write to a dict of the cluster. Each process watches this dict, and
keeps the messages for its own queues.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from math import inf
from time import time
from typing import Any
from uuid import uuid4

from kombu.log import get_logger
from kombu.utils.json import loads

from geraft.calls.request_writes import housekeeping
from geraft.errors import GeraftError
from geraft.objects.plain_values import plain_scalar
from geraft.structures import Structures
from geraft.threads.forked_greenlets import daemon_thread

log = get_logger(__name__)

BINDING_SECONDS = 600.0
"""How long the binding of a short-lived queue remains after the queue's consumer has died."""
MAIL_SECONDS = 60.0
"""How long a broadcast is kept, so that slow processes and processes on a lagging node can still read it."""
ARRIVED_MAX = 10_000
"""Maximum number of received broadcasts that wait for the consumers of one connection. Further ones are dropped."""
LOOK_SECONDS = 60.0
"""Interval at which the watching thread checks whether the connection was closed."""
RENEWAL_LOOK_SECONDS = 10.0
"""Interval at which a thread checks whether bindings expire soon."""
TROUBLE_SECONDS = 0.5

Binding = list[Any]
"""A stored binding, as a list: [routing key, pattern, queue name, expiry, by_mail].

expiry: the Unix time at which the binding expires; 0 for never.
by_mail: whether the queue receives its messages as broadcasts.
"""


class Mailboxes:
    """The bindings of all exchanges, and the received broadcasts for the queues of one connection. Thread-safe.

    queue_name: a function that maps kombu's name of a queue to its name in the cluster.
    ring: a function that is called when broadcasts have arrived.

    These attributes are sets of queue names:

    short_lived: the queues declared on this connection that end with their consumer.
    own: the subset of short_lived that receives broadcasts.
    known: all queues of the cluster that receive broadcasts, as far as this process has read their bindings.
    """

    def __init__(
        self, store: Structures, name: str, queue_name: Callable[[str], str], ring: Callable[[], None]
    ) -> None:
        self.short_lived: set[str] = set()
        self.known: set[str] = set()
        self.own: set[str] = set()
        self._store = store
        self._bindings = store.dict(f"{name} bindings")
        self._mail = store.dict(f"{name} mail")
        self._queue_name = queue_name
        self._bound: dict[tuple[str, str, str], list[Any]] = {}
        """The bindings of this connection's short-lived queues.

        Each key is (exchange, routing key, queue), and each value is [pattern, by_mail, time of the last write].
        """
        self._arrived: list[tuple[int, int, str, dict[str, Any]]] = []
        """Heap of received broadcasts: by priority, then in the order of arrival."""
        self._count = 0
        self._ring = ring
        self._reader: threading.Thread | None = None
        self._renewer: threading.Thread | None = None
        self._ended = threading.Event()

    # Bindings

    def bind(self, exchange: str, routing_key: str, pattern: str, queue: str, *, by_mail: bool) -> None:
        """Bind the queue to the exchange.

        by_mail: whether the queue receives its messages as broadcasts. Applies only to a queue that ends with its
        consumer.
        """
        exchange, routing_key, pattern, queue = map(plain_scalar, (exchange, routing_key, pattern, queue))
        is_short_lived = queue in self.short_lived
        if is_short_lived and by_mail:
            self._watch()  # before the binding exists, so that no message is missed
            self.known.add(queue)
            self.own.add(queue)
        if is_short_lived:
            began_at = time()
            self._write(exchange, [routing_key, pattern, queue, began_at + BINDING_SECONDS, by_mail])
            self._bound[exchange, routing_key, queue] = [pattern, by_mail, began_at]
            if self._renewer is None:
                self._renewer = daemon_thread(self._keep_bound, name="geraft bindings")
                self._renewer.start()
        elif key_of(routing_key, queue) not in (self._bindings.get(exchange) or {}):
            self._write(exchange, [routing_key, pattern, queue, 0, False])

    @housekeeping()
    def _write(self, exchange: str, binding: Binding) -> None:
        """Store the binding. Also delete the exchange's expired bindings and their queues."""
        routing_key, _, queue, *_ = binding
        abandoned: list[str] = []

        def change(transaction: Any) -> None:
            bindings = transaction.dict(self._bindings.name)
            table = bindings.get(exchange) or {}
            abandoned[:] = [one[2] for one in table.values() if not is_valid(one)]
            valid = {key: one for key, one in table.items() if is_valid(one)}
            bindings[exchange] = {**valid, key_of(routing_key, queue): binding}

        self._store.transact(change)
        for one in set(abandoned) - {queue}:
            self._store.delete(self._queue_name(one))

    @housekeeping()
    def unbind(self, exchange: str, queue: str, routing_key: str | None = None) -> None:
        """Remove the queue's binding with this routing key. If routing_key is None, remove all its bindings to the
        exchange."""
        exchange = plain_scalar(exchange)
        for bound in [one for one in list(self._bound) if (one[0], one[2]) == (exchange, queue)]:
            if routing_key in (None, bound[1]):
                self._bound.pop(bound, None)

        def change(transaction: Any) -> None:
            bindings = transaction.dict(self._bindings.name)
            table = bindings.get(exchange) or {}
            left = {key: one for key, one in table.items() if one[2] != queue or routing_key not in (None, one[0])}
            if left:
                bindings[exchange] = left
            elif table:
                del bindings[exchange]

        self._store.transact(change)

    def renew(self) -> None:
        """Renew the bindings of short-lived queues that expire soon."""
        for (exchange, routing_key, queue), bound in list(self._bound.items()):
            pattern, by_mail, written_at = bound
            if (now := time()) - written_at > BINDING_SECONDS / 3:
                self._write(exchange, [routing_key, pattern, queue, now + BINDING_SECONDS, by_mail])
                bound[2] = now

    def _keep_bound(self) -> None:
        pause_seconds = RENEWAL_LOOK_SECONDS
        while not self._ended.wait(pause_seconds):
            try:
                self.renew()
                pause_seconds = RENEWAL_LOOK_SECONDS
            except Exception as error:
                log_trouble("bindings can't be renewed", error)
                pause_seconds = TROUBLE_SECONDS

    def table(self, exchange: str) -> list[tuple[str, str, str]]:
        """Return routing key, pattern and queue of each binding."""
        found = [one for one in (self._bindings.get(plain_scalar(exchange)) or {}).values() if is_valid(one)]
        self.known.update(one[2] for one in found if one[4])
        return [(routing_key, pattern, queue) for routing_key, pattern, queue, *_ in found]

    def is_bound(self, queue: str) -> bool:
        return any(one[2] == queue for table in self._bindings.copy().values() for one in table.values())

    # Mail

    def send(self, queues: list[str], payload: str) -> None:
        """Broadcast the message to these queues. Queues without a living consumer miss it."""
        self._mail.set(uuid4().bytes, [list(map(plain_scalar, queues)), payload], ttl_seconds=MAIL_SECONDS)

    def send_many(self, broadcasts: list[tuple[list[str], str]]) -> None:
        """Broadcast each message to its queues, with one write."""

        def change(transaction: Any) -> None:
            mail = transaction.dict(self._mail.name)
            for queues, payload in broadcasts:
                mail.set(uuid4().bytes, [queues, payload], ttl_seconds=MAIL_SECONDS)

        self._store.transact(change)

    def read(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Remove and yield the received broadcasts, each with the name of its queue."""
        while self._arrived:
            yield heappop(self._arrived)[2:]

    def read_one(self, queue: str) -> dict[str, Any] | None:
        """Remove and return the next broadcast for this queue; None if there is none."""
        for one in sorted(self._arrived):
            if one[2] == queue:
                self._arrived.remove(one)
                heapify(self._arrived)
                return one[3]
        return None

    @property
    def has_arrivals(self) -> bool:
        return bool(self._arrived)

    def close(self) -> None:
        self._ended.set()

    def _watch(self) -> None:
        if self._reader is None:
            watch = self._mail.watch(timeout_seconds=LOOK_SECONDS)
            self._reader = daemon_thread(self._read, watch, name="geraft mail")
            self._reader.start()

    def _read(self, watch: Any) -> None:
        while not self._ended.is_set():
            try:
                for change in watch:
                    if not change.deleted:
                        self._sort(*change.value)
                    if self._ended.is_set():
                        break
            except Exception as error:  # the watch continues after the broadcast that caused it
                log_trouble("broadcasts can't be read", error)
                self._ended.wait(TROUBLE_SECONDS)

    def _sort(self, queues: list[str], text: str) -> None:
        ours = self.own.intersection(queues)
        for queue in ours:
            payload = loads(text)
            if payload.pop("ends_at", inf) > time() and len(self._arrived) < ARRIVED_MAX:
                payload["properties"]["delivery_tag"] = str(uuid4())
                self._count += 1
                heappush(self._arrived, (-int(payload["properties"].get("priority") or 0), self._count, queue, payload))
        if ours:
            self._ring()


def log_trouble(what: str, error: Exception) -> None:
    if isinstance(error, GeraftError):
        log.info("%s, trying again: %s", what, error)
    else:
        log.error("%s, trying again", what, exc_info=error)


def key_of(routing_key: str, queue: str) -> str:
    """Return the key of a binding in the table of its exchange."""
    return f"{routing_key}\t{queue}"


def is_valid(binding: Binding) -> bool:
    return not binding[3] or binding[3] > time()
