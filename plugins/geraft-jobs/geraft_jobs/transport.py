"""A transport for kombu: queues of Celery in the cluster, without a broker.

    import geraft_jobs.celery
    app = Celery("shop", broker="geraft:///srv/shop/n1")

Each queue of kombu is a queue of geraft. The leases of its messages decide when an unacknowledged one is delivered
again. Short-lived queues, such as those for remote control and events, also receive broadcasts: see mail.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import inf
from queue import Empty
from time import monotonic, time
from typing import Any

from kombu.log import get_logger
from kombu.transport import virtual
from kombu.utils.json import dumps, loads

from geraft.errors import GeraftError, LeaseLost, NothingHappened, OutcomeUnknown
from geraft.structures import Message, Queue, QueueGroup, Structures
from geraft_jobs.mail import Mailboxes
from geraft_jobs.outbox import collect
from geraft_jobs.places import SCHEME, Place, place_of, store_at
from geraft_jobs.receiving import Receiver

log = get_logger(__name__)

NAME = "kombu"
LEASE_SECONDS = 30.0
ATTEMPTS_MAX = 50
"""A message becomes a dead letter after this many attempts, as it may be the cause of its workers' deaths."""
AT_ONCE = 10
"""Number of messages taken with one call for consumers without a prefetch limit."""
SLICE_SECONDS = 0.1
"""Interval at which a connection checks whether its consumers have room again."""

Payload = dict[str, Any]


class Channel(virtual.Channel):  # type: ignore[misc]
    """A channel of kombu that keeps the leases of messages until they are acknowledged."""

    supports_fanout = True

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        self.held: dict[str, Message[str]] = {}
        """Messages that were taken and neither acknowledged nor returned, by delivery tag."""
        self.receiver: Receiver | None = None
        """Takes messages in threads if the connection belongs to an event loop; else None."""
        super().__init__(connection, **kwargs)
        options = connection.client.transport_options
        self._lease_seconds = float(options.get("lease_seconds", LEASE_SECONDS))
        self._attempts_max = int(options.get("attempts_max", ATTEMPTS_MAX))

    # Messages

    def queue(self, name: str) -> Queue[str]:
        """Return the queue in the cluster for a queue of kombu."""
        store: Structures = self.connection.store
        name = f"{self.connection.name} queue {name}"
        return store.queue(name, lease_seconds=self._lease_seconds, attempts_max=self._attempts_max)

    def _put(self, queue: str, message: Payload, **_: Any) -> None:
        if queue in self.connection.mailboxes.known:
            self.connection.mailboxes.send([queue], dumps(with_end(message)))
            return
        text, priority = dumps(with_end(message)), -self._get_message_priority(message)
        if not collect(self.connection.store, self.queue(queue).name, text, priority):
            self.queue(queue).put(text, priority=priority)

    def _put_fanout(self, exchange: str, message: Payload, routing_key: str, **_: Any) -> None:
        queues = {queue for _, _, queue in self.get_table(exchange)}
        mailboxes = queues & self.connection.mailboxes.known
        if mailboxes:
            self.connection.mailboxes.send(sorted(mailboxes), dumps(with_end(message)))
        for queue in queues - mailboxes:
            self._put(queue, message)

    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        mail: Payload | None = self.connection.mailboxes.read_one(queue)
        if mail is not None:
            return mail
        while True:
            payload = self.open_message(self.queue(queue).take(block=False))
            if payload is not None:
                return payload

    def open_message(self, message: Message[str]) -> Payload | None:
        """Return the payload of a taken message for kombu; None if the message has expired. Any thread."""
        message.ends_with_object = True  # `held` refers to it until it is acknowledged or returned
        payload: Payload = loads(message.value)
        if payload.pop("ends_at", inf) < time():
            self._settle([message])
            return None
        properties = payload["properties"]
        properties["delivery_tag"] = tag = self._next_delivery_tag()
        if message.attempt > 1:
            payload["redelivered"] = properties["delivery_info"]["redelivered"] = True
        self.held[tag] = message
        return payload

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        message = super().basic_get(queue, no_ack=no_ack, **kwargs)
        if message is not None and no_ack:
            self._acknowledge(message.delivery_tag)
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        super().basic_ack(delivery_tag, multiple)
        self._acknowledge(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        super().basic_reject(delivery_tag, requeue)  # returns the message to its queue
        self._acknowledge(delivery_tag)

    def _restore(self, message: Any) -> None:
        held = self.held.pop(message.delivery_tag, None)
        if held is not None:
            try:
                held.give_back()
            except (NothingHappened, OutcomeUnknown) as error:
                log.warning("a message comes again once its lease has ended: %s", error)
            self._wake()

    def _acknowledge(self, delivery_tag: str) -> None:
        message = self.held.pop(delivery_tag, None)
        if message is not None:
            self._settle([message])
            self._wake()

    def _settle(self, messages: list[Message[str]]) -> None:
        if self.receiver is not None:
            self.receiver.settle(messages)
        else:
            acknowledge(messages)

    def _wake(self) -> None:
        if self.receiver is not None:
            self.receiver.wake()

    # Consumers

    @property
    def room(self) -> int:
        """Number of messages that the consumers can take now."""
        limit = self.qos.prefetch_count
        return max(limit - len(self.held), 0) if limit else AT_ONCE

    @property
    def consumed(self) -> list[str]:
        """Names of the queues that have consumers."""
        return list(dict.fromkeys(self._active_queues))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], Any], consumer_tag: str, **kwargs: Any
    ) -> None:
        def acknowledged(message: Any) -> Any:
            self._acknowledge(message.delivery_tag)
            return callback(message)

        super().basic_consume(queue, no_ack, acknowledged if no_ack else callback, consumer_tag, **kwargs)
        self._consumers_changed()

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        self._consumers_changed()

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._wake()

    def _consumers_changed(self) -> None:
        if self.receiver is not None:
            self.receiver.consumers_changed()

    def close(self) -> None:
        if self.receiver is not None:
            self.receiver.close()  # before kombu returns the messages in `held`
        super().close()

    # Queues and exchanges

    def _new_queue(self, queue: str, auto_delete: bool = False, **_: Any) -> None:
        if auto_delete:
            self.connection.mailboxes.short_lived.add(queue)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        super().queue_bind(queue, exchange, routing_key, arguments, **kwargs)
        self.connection.mailboxes.renew()

    def _has_queue(self, queue: str, **_: Any) -> bool:
        held = self.queue(queue).sizes()
        return any(held) or self.connection.mailboxes.is_bound(queue)

    def _size(self, queue: str) -> int:
        sizes = self.queue(queue).sizes()
        return sizes.ready + sizes.delayed

    def _purge(self, queue: str) -> int:
        return self.queue(queue).clear()

    def _delete(self, queue: str, exchange: str, *_: Any, **__: Any) -> None:
        self.connection.mailboxes.unbind(exchange, queue)
        self.connection.store.delete(self.queue(queue).name)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        super().queue_delete(queue, if_unused, if_empty, **kwargs)
        if not (if_empty and self._size(queue)):
            self.connection.store.delete(self.queue(queue).name)  # kombu deletes only queues with a binding

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        super().queue_unbind(queue, exchange, routing_key, arguments, **kwargs)
        self.connection.mailboxes.unbind(exchange or "amq.direct", queue, routing_key)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        by_mail = self.typeof(exchange).type != "direct"
        self.connection.mailboxes.bind(exchange, routing_key or "", pattern or "", queue, by_mail=by_mail)

    def get_table(self, exchange: str) -> list[tuple[str, str, str]]:
        mailboxes: Mailboxes = self.connection.mailboxes
        return mailboxes.table(exchange)


class Transport(virtual.Transport):  # type: ignore[misc]
    """A connection of kombu to the cluster. All connections of a process share one store."""

    Channel: type[virtual.Channel] = Channel

    polling_interval = None
    driver_type = driver_name = SCHEME
    connection_errors = (*virtual.Transport.connection_errors, NothingHappened)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    store: Structures
    mailboxes: Mailboxes

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.name = str(client.transport_options.get("name", NAME))
        self._loop: Any = None

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {}

    def driver_version(self) -> str:
        from geraft import __version__

        return __version__

    def establish_connection(self) -> Transport:
        self.store = store_at(place_of_client(self.client))
        seconds = float(self.client.connect_timeout or 5)
        self.store.with_options(timeout_seconds=seconds).names("nothing")  # raises if no server answers
        self.mailboxes = Mailboxes(self.store, self.name, lambda queue: f"{self.name} queue {queue}")
        super().establish_connection()
        return self

    def create_channel(self, connection: Transport) -> Any:
        channel = super().create_channel(connection)
        if self._loop is not None and channel.receiver is None:
            channel.receiver = Receiver(channel, self._loop)
        return channel

    def close_connection(self, connection: Transport) -> None:
        super().close_connection(connection)
        self.mailboxes.close()

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver waiting messages to the consumers, or block until there are some, at most for `timeout` seconds.

        Returns early while no consumer has room: another thread may have acknowledged a message, and its caller has to
        continue.
        """
        deadline = inf if timeout is None else monotonic() + timeout
        self.mailboxes.renew()
        while True:
            left = max(deadline - monotonic(), 0.0)
            if self.deliver(self.mailboxes.read()) or self.deliver(self._take(left)):
                return
            if monotonic() >= deadline:
                raise TimeoutError
            if not any(channel.room for channel in self.channels if channel.consumed):
                self.mailboxes.wait(min(max(deadline - monotonic(), 0.0), SLICE_SECONDS))
                if monotonic() < deadline:
                    return

    def _take(self, timeout_seconds: float) -> Iterator[tuple[str, Payload]]:
        """Yield messages for consumers that have room. Blocks until there are some, a broadcast arrives, or the time is
        up."""
        wanted = [(channel, name) for channel in self.channels if channel.room for name in channel.consumed]
        if not wanted:
            return
        group = QueueGroup([channel.queue(name) for channel, name in wanted])
        self.mailboxes.ring_by(group.stop)
        try:
            count = min(AT_ONCE, *(channel.room for channel, _ in wanted))
            messages = group.take_many(count, timeout=None if timeout_seconds == inf else timeout_seconds)
        except Empty:
            return
        channel, name = wanted[[queue.name for queue in group.queues].index(messages[0].queue.name)]
        for message in messages:
            payload = channel.open_message(message)
            if payload is not None:
                yield name, payload

    def deliver(self, messages: Iterable[tuple[str, Payload]]) -> int:
        """Pass the messages to the consumers of their queues; return their number."""
        count = 0
        for queue, payload in messages:
            self._deliver(payload, queue)
            count += 1
        return count

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Take messages in threads from now on, and deliver them in the event loop."""
        self._loop = loop
        for channel in {*self.channels, *self._avail_channels}:
            if channel.receiver is None:
                channel.receiver = Receiver(channel, loop)
                channel.receiver.consumers_changed()
        self.mailboxes.deliver_in(loop, self.deliver)


def acknowledge(messages: list[Message[str]]) -> None:
    """Acknowledge messages of any queues. Logs those that could not be acknowledged, which will be delivered again."""
    by_queue: dict[str, list[Message[str]]] = {}
    for message in messages:
        by_queue.setdefault(message.queue.name, []).append(message)
    for name, some in by_queue.items():
        try:
            late = some[0].queue.acknowledge_many(some)
        except (LeaseLost, GeraftError) as error:
            log.warning("%d messages of %r come again: %s", len(some), name, error)
            continue
        if late:
            log.warning("%d messages of %r come again, as their leases had ended", len(late), name)


def with_end(message: Payload) -> Payload:
    """Return the message, with the time at which it expires if it has an expiration."""
    expiration = message["properties"].get("expiration")
    return message if expiration is None else {**message, "ends_at": time() + float(expiration) / 1000}


def place_of_client(client: Any) -> Place:
    """Return the place of the cluster that a connection of kombu leads to. Raises ConfigError."""
    return place_of([url for url in client.alt if "://" in url] or [url_of(client)], client.transport_options)


def url_of(client: Any) -> str:
    """Return the URL of a connection from the parts that kombu keeps."""
    directory = (client.virtual_host or "").strip("/")
    if directory or not client.hostname:
        return f"{SCHEME}:///{directory}"
    return f"{SCHEME}://{client.hostname}:{client.port}"
