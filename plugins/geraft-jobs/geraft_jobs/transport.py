"""A transport for kombu: queues of Celery in the cluster, without a broker.

    import geraft_jobs.celery
    app = Celery("shop", broker="geraft:///srv/shop/n1")

Each kombu queue is a geraft queue. An unacknowledged message is delivered again when its lease expires. Short-lived
queues, such as those for remote control and events, also receive broadcasts: see mail.py.

Each message has a count of failed delivery attempts. These events increase the count, and return the message to its
position in the queue:

- The message's lease expires.
- Celery requeues a task with acks_late, because its process died or its time limit passed.
- A write of a task with acks_late is lost.
- The message is malformed. It is logged, and returns after one second, then two, four and so on, up to an hour.

A shutdown or a cancelled consumer does not increase the count. Reject(requeue=True) and message.requeue() reset the
count, and put the message behind the others of its priority.

`redelivered` is set after an expired lease and after a requeue, but not for messages that a worker returned at its
shutdown. The next task goes to the worker with free capacity that has waited longest. The queue_order_strategy "sorted"
serves queues in the order of their names.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from math import inf
from queue import Empty
from threading import Event
from time import monotonic, sleep, time
from typing import Any
from urllib.parse import quote, urlsplit

from kombu.exceptions import OperationalError
from kombu.log import get_logger
from kombu.transport import virtual
from kombu.utils.json import dumps, loads

from geraft import errors
from geraft.errors import CommandTooLarge, ConfigError, NothingHappened, OutcomeUnknown
from geraft.objects.plain_values import plain_scalar
from geraft.structures import Message, Queue, QueueGroup, Structures
from geraft.structures.base.handle import checked_seconds
from geraft.structures.queueing.queues import describe_error
from geraft_jobs.celery_hooks import adapt_worker
from geraft_jobs.late_acks import LateAcks, remove_marker
from geraft_jobs.mail import BINDING_SECONDS, Mailboxes
from geraft_jobs.outbox import collect
from geraft_jobs.places import SCHEME, Place, check_options, name_of, place_of, store_at
from geraft_jobs.receiving import Bell, Payload, Receiver
from geraft_jobs.settling import acknowledge, give_back, release, requeue
from geraft_jobs.transient import Transient, TransientSender

log = get_logger(__name__)

NAME = "kombu"
LEASE_SECONDS = 30.0
ATTEMPTS_MAX = 50
"""Number of failed delivery attempts after which a message becomes a dead letter. The limit stops a message that
kills its workers."""
AT_ONCE = 10
"""Number of messages taken with one call for consumers without a prefetch limit."""
SLICE_SECONDS = 0.1
"""Interval at which a connection checks whether its consumers are below their prefetch limit again."""
MAIL_SLICE_SECONDS = 0.9
"""Maximum duration of one blocking wait on queues that receive broadcasts.

A longer wait would register the consumer as a waiter in the cluster, which costs two writes.
"""
CONNECT_SECONDS = 5.0
"""Time limit of a producer's call if the connection has none."""
LAST_PAUSE_SECONDS = 0.5
"""Threshold for the time that is left of a connection timeout.

If connecting fails with less time left, the transport sleeps until the timeout, so that kombu does not try once more.
"""
TRANSIENT = 1
"""The delivery mode of events and of replies to remote control."""

OPTIONS = (
    *("lease_seconds", "attempts_max", "queue_order_strategy"),
    # kombu reads these, and adds those of a retry policy itself.
    *("body_encoding", "deadletter_queue", "polling_interval", "connect_retries_timeout", "callback", "errback"),
    *("max_retries", "interval_start", "interval_step", "interval_max", "on_revive", "retry_errors"),
)
"""The options that only the broker has. Apart from those of kombu, they are:

- lease_seconds: How soon the messages of a dead task worker are delivered to another task worker. Default: 30.
- attempts_max: After this many failed deliveries, a message is set aside as a dead letter. 0 means no limit. Default:
  50.
- queue_order_strategy: How a task worker serves several queues: in turns (`round_robin`), in the given order
  (`priority`), or by name (`sorted`). Default: `round_robin`.
"""
ORDERS = ("round_robin", "priority", "sorted")

_in_loops: dict[Transport, int] = {}
"""Open connections that belong to an event loop, each with the id of its process."""


class MessageTooLarge(CommandTooLarge, OperationalError):  # type: ignore[misc]
    """A message exceeds the size limit of the cluster, and was not stored."""


class QoS(virtual.QoS):  # type: ignore[misc]
    """kombu's QoS, changed to return all unacknowledged messages of a channel together."""

    def marker_of(self, delivery_tag: str) -> str | None:
        """Return the name of the message's marker file (late_acks.py); None unless its task has acks_late.

        celery_hooks.py sets the name.
        """
        return getattr(self._delivered.get(delivery_tag), "marker", None)

    def restore_unacked(self) -> list[Any]:
        self._flush()
        tags = list(self._delivered)
        for name in filter(None, map(self.marker_of, tags)):
            remove_marker(name)
        self._delivered.clear()
        self.channel.release(tags)
        return []


class Channel(virtual.Channel):  # type: ignore[misc]
    """A channel of kombu that keeps the leases of messages until they are acknowledged."""

    supports_fanout = True
    QoS = QoS

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        self.held: dict[str, Message[str]] = {}
        """Messages that were taken and neither acknowledged nor returned, by delivery tag."""
        self.receiver: Receiver | None = None
        """The Receiver, which takes messages in background threads; None unless the connection belongs to an event
        loop."""
        self.late_acks = LateAcks()
        self._expiring: set[str] = set()
        """Names of the queues that are not durable and have a short x-expires.

        If such a queue is bound to a fanout exchange, it is treated as short-lived and ends with its consumer. Each
        Socket.IO server process declares such a queue, which would otherwise grow for ever after the process exits.
        """
        self._group: tuple[list[str], QueueGroup[str]] | None = None
        super().__init__(connection, **kwargs)

    # Messages

    def queue(self, name: str) -> Queue[str]:
        """Return the queue in the cluster for a kombu queue name. Calls on it have the time limit that applies to
        producers."""
        queue: Queue[str] = self.connection.queue(name, self.connection.limited_store)
        return queue

    def name_of(self, message: Message[str]) -> str:
        """Return kombu's name of the queue of a message."""
        return message.queue.name.removeprefix(self.connection.queue_name(""))

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Store the message. A process with an event loop sends its events and replies in the background.

        A producer that has no connection yet raises OperationalError after broker_connection_timeout, whatever its
        retry policy. If an exchange routes the message to several queues, they are written one after the other. So a
        retry may duplicate the message in the queues that were already written. A message above the size limit raises
        an error that is both CommandTooLarge and OperationalError.
        """
        is_transient = message["properties"].get("delivery_mode") == TRANSIENT and "task" not in message["headers"]
        if not (exchange and is_transient and has_event_loop()):
            super().basic_publish(message, exchange, routing_key, **kwargs)
            return
        self._inplace_augment_message(message, exchange, routing_key)
        text, priority = dumps(with_expiry(message)), -self._get_message_priority(message)
        self.connection.transients.add(Transient(exchange, self.typeof(exchange), routing_key, text, priority))

    def _put(self, queue: str, message: Payload, **_: Any) -> None:
        if queue in self.connection.mailboxes.known:
            with publishing():
                self.connection.mailboxes.send([queue], dumps(with_expiry(message)))
            return
        text, priority = dumps(with_expiry(message)), -self._get_message_priority(message)
        if not collect(self.connection.store, self.connection.queue_name(queue), text, priority):
            with publishing():
                self.queue(queue).put(text, priority=priority)

    def _put_fanout(self, exchange: str, message: Payload, routing_key: str, **_: Any) -> None:
        queues = {queue for _, _, queue in self.get_table(exchange)}
        mailboxes = queues & self.connection.mailboxes.known
        if mailboxes:
            with publishing():
                self.connection.mailboxes.send(sorted(mailboxes), dumps(with_expiry(message)))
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
        """Decode a message that was taken from a queue, and return its payload for kombu.

        Returns None if the message has expired or is malformed. Any thread may call this method.
        """
        message.ends_with_object = True  # `held` refers to it until it is acknowledged or returned
        try:
            payload: Payload = loads(message.value)
            has_expired = payload.pop("ends_at", inf) < time() and not is_expiring_task(payload)
            properties = payload["properties"]
            properties["delivery_tag"] = tag = self._next_delivery_tag()
            if message.attempt > 1 or payload.get("redelivered"):
                payload["redelivered"] = properties["delivery_info"]["redelivered"] = True
            self.Message(payload, channel=self)  # would otherwise raise in the event loop, and end the worker
        except Exception as error:
            why = f"it is no message of kombu: {describe_error(error)}"
            log.error("a message of %r is put back, attempt %d: %s", message.queue.name, message.attempt, why)
            self._settle(partial(give_back, message, why, is_delayed=True))
            return None
        self.held[tag] = message
        if has_expired:
            self._acknowledge(tag)
            return None
        return payload

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        message = super().basic_get(queue, no_ack=no_ack, **kwargs)
        if message is not None and no_ack:
            self._acknowledge(message.delivery_tag)
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if marker := self.qos.marker_of(delivery_tag):
            self.late_acks.add(marker, partial(self._end_task, delivery_tag))
        else:
            self._end_task(delivery_tag, are_writes_stored=True)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if not requeue:
            self.basic_ack(delivery_tag)
            return
        if marker := self.qos.marker_of(delivery_tag):
            remove_marker(marker)
        super().basic_reject(delivery_tag, requeue)  # returns the message to its queue

    def _end_task(self, delivery_tag: str, are_writes_stored: bool) -> None:
        self.qos.ack(delivery_tag)
        if are_writes_stored:
            self._acknowledge(delivery_tag)
        elif (held := self.held.pop(delivery_tag, None)) is not None:
            log.warning("a message of %r is put back, as writes of its task were lost", held.queue.name)
            self._settle(partial(give_back, held, "writes of the task were lost"))

    def _restore(self, message: Any) -> None:
        """Requeue a message that its consumer has rejected.

        This counts as a failed delivery attempt only if celery_hooks.py has set the message's attribute `failure`.
        """
        held = self.held.pop(message.delivery_tag, None)
        if held is None:
            return
        if failure := getattr(message, "failure", ""):
            self._settle(partial(give_back, held, failure))
        else:
            self._settle(partial(requeue, held, -self._get_message_priority({"properties": message.properties})))

    def release(self, delivery_tags: Iterable[str]) -> None:
        """Return messages that were not processed."""
        messages = [message for tag in delivery_tags if (message := self.held.pop(tag, None)) is not None]
        self._settle(partial(release, messages))

    def _acknowledge(self, delivery_tag: str) -> None:
        message = self.held.pop(delivery_tag, None)
        if message is None:
            return
        if self.receiver is not None:
            self.receiver.acknowledge(message)
        else:
            acknowledge([message])

    def _settle(self, call: Callable[[], None]) -> None:
        if self.receiver is not None:
            self.receiver.settling.add(call)
            self.receiver.wake()
        else:
            call()

    def _wake(self) -> None:
        if self.receiver is not None:
            self.receiver.wake()

    # Consumers

    @property
    def room(self) -> int:
        """Number of messages that the consumers can take now."""
        limit = self.qos.prefetch_count
        if limit:
            return max(int(limit) - len(self.held), 0)
        return 0 if self.receiver is not None and self.receiver.has_arrivals else AT_ONCE

    @property
    def consumed(self) -> list[str]:
        """Names of the queues that have consumers."""
        return list(dict.fromkeys(self._active_queues))

    @property
    def consumes_only_mail(self) -> bool:
        return bool(self.connection.mailboxes.own.issuperset(self.consumed))

    def group(self) -> QueueGroup[str] | None:
        """Return a QueueGroup of the queues that have consumers; None if there are none. The group is stopped when the
        consumers change.
        """
        while names := self.consumed:
            if self._group is None or self._group[0] != names or self._group[1].is_stopped:
                self._group = names, self.connection.group_of(names)
            if names == self.consumed:  # else another thread may have stopped the earlier group, and not this one
                return self._group[1]
        return None

    def stop_waiting(self) -> None:
        if self._group is not None:
            self._group[1].stop()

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
            self.stop_waiting()
            self.receiver.consumers_changed()

    def close(self) -> None:
        self.late_acks.close()
        if self.receiver is not None:
            self.receiver.close()  # before kombu returns the messages in `held`
            self.receiver = None
        super().close()

    # Queues and exchanges

    def _new_queue(
        self, queue: str, auto_delete: bool = False, durable: bool = True, arguments: Any = None, **_: Any
    ) -> None:
        if auto_delete:
            self.connection.mailboxes.short_lived.add(queue)
        elif not durable and float((arguments or {}).get("x-expires") or inf) <= BINDING_SECONDS * 1000:
            self._expiring.add(queue)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        try:
            super().queue_bind(queue, exchange, routing_key, arguments, **kwargs)
        except errors.GeraftError:
            self.state.binding_delete(queue, exchange or "amq.direct", routing_key)  # or kombu skips the next attempt
            raise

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
        self.connection.limited_store.delete(self.queue(queue).name)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        super().queue_delete(queue, if_unused, if_empty, **kwargs)
        if not (if_empty and self._size(queue)):
            self.connection.limited_store.delete(self.queue(queue).name)  # kombu deletes only queues with a binding

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        super().queue_unbind(queue, exchange, routing_key, arguments, **kwargs)
        self.connection.mailboxes.unbind(exchange or "amq.direct", queue, routing_key)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        kind = self.typeof(exchange).type
        if kind == "fanout" and queue in self._expiring:
            self.connection.mailboxes.short_lived.add(queue)
        by_mail = kind != "direct"
        self.connection.mailboxes.bind(exchange, routing_key or "", pattern or "", queue, by_mail=by_mail)

    def get_table(self, exchange: str) -> list[tuple[str, str, str]]:
        mailboxes: Mailboxes = self.connection.mailboxes
        return mailboxes.table(exchange)


class Transport(virtual.Transport):  # type: ignore[misc]
    """A connection of kombu to the cluster. All connections of a process share one store."""

    Channel: type[virtual.Channel] = Channel

    polling_interval = None
    driver_type = driver_name = SCHEME
    connection_errors = (
        *virtual.Transport.connection_errors,
        *(NothingHappened, OutcomeUnknown, errors.StartRefused, errors.StorageError, errors.AccessDenied),
    )
    channel_errors = (*virtual.Transport.channel_errors, errors.Refused, errors.ReadFailed, errors.CommandFailed)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    store: Structures
    limited_store: Structures
    """A view of the store whose calls have the connection's time limit. All calls use it, except the calls of
    consumers."""
    mailboxes: Mailboxes
    transients: TransientSender

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        options = client.transport_options
        check_options(options, OPTIONS)
        self.name = name_of(options, NAME)
        self.seconds = float(client.connect_timeout or CONNECT_SECONDS)
        self._lease_seconds, self._attempts_max, self._order = queue_settings(options)
        self._bell: Bell | None = None
        self._news = Event()
        """Set when messages or broadcasts have arrived."""
        self._group: tuple[list[str], QueueGroup[str]] | None = None
        """The names and the QueueGroup of the queues from which drain_events takes messages. Used only without an
        event loop."""
        self._groups_made = 0
        adapt_worker(self.driver_type)

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {}

    def driver_version(self) -> str:
        from geraft import __version__

        return __version__

    def establish_connection(self) -> Transport:
        deadline = monotonic() + self.seconds
        try:
            self.store = store_at(place_of_client(self.client), self.seconds)
            self.limited_store = self.store.with_options(timeout_seconds=self.seconds)
            if not has_event_loop():  # the loop connects for its replies, and must not wait
                self.limited_store.names("nothing")  # raises if no server answers
        except NothingHappened:
            # kombu pauses and tries once more if its own limit, which is the same, has not quite passed.
            if 0 < (left_seconds := deadline - monotonic()) < LAST_PAUSE_SECONDS:
                sleep(left_seconds)
            raise
        self.mailboxes = Mailboxes(self.limited_store, self.name, self.queue_name, self._ring)
        self.transients = TransientSender(self.mailboxes, partial(self.queue, store=self.limited_store))
        super().establish_connection()
        return self

    def create_channel(self, connection: Transport) -> Any:
        channel = super().create_channel(connection)
        if self._bell is not None and channel.receiver is None:
            channel.receiver = Receiver(channel, self._ring)
        return channel

    def close_connection(self, connection: Transport) -> None:
        _in_loops.pop(self, None)
        try:
            super().close_connection(connection)
        finally:
            self.transients.close(self.seconds)
            self.mailboxes.close()
            if self._bell is not None:
                self._bell.close()

    # Queues

    def queue_name(self, name: str) -> str:
        return f"{self.name} queue {plain_scalar(name)}"

    def queue(self, name: str, store: Structures) -> Queue[str]:
        return store.queue(self.queue_name(name), lease_seconds=self._lease_seconds, attempts_max=self._attempts_max)

    def group_of(self, names: list[str]) -> QueueGroup[str]:
        """Return a new group of these queues, in the order of queue_order_strategy."""
        if self._order == "round_robin":
            first = self._groups_made % len(names)  # so that the queues take turns even if each group is used once
            names = names[first:] + names[:first]
        self._groups_made += 1
        queues = [self.queue(name, self.store) for name in (sorted(names) if self._order == "sorted" else names)]
        return QueueGroup(queues, take_turns=self._order == "round_robin")

    # Delivery

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver waiting messages to the consumers, or block until there are some, at most for `timeout` seconds.

        Returns early while all consumers are at their prefetch limit. Another thread may have acknowledged a message
        meanwhile, and the caller must get the chance to continue.
        """
        deadline = inf if timeout is None else monotonic() + timeout
        while True:
            self._news.clear()
            if self._deliver_arrivals():
                return
            left = max(deadline - monotonic(), 0.0)
            channels = [channel for channel in self.channels if channel.consumed and channel.room]
            if self._bell is not None:  # the receivers take the messages
                self._news.wait(None if timeout is None else left)
            elif not channels:
                self._news.wait(min(left, SLICE_SECONDS))
                if monotonic() < deadline:
                    self._deliver_arrivals()
                    return
            elif self._take_and_deliver(channels, left):
                return
            if monotonic() >= deadline:
                raise TimeoutError

    def _take_and_deliver(self, channels: list[Any], timeout_seconds: float) -> bool:
        """Block until there are messages for these channels, a broadcast arrives, or the time is up. Returns whether
        messages were delivered."""
        by_name = {name: channel for channel in channels for name in channel.consumed}
        names = list(by_name)
        if self._group is None or self._group[0] != names or self._group[1].is_stopped:
            self._group = names, self.group_of(names)
        if self.mailboxes.has_arrivals:
            return False  # they may have stopped the earlier group, and not this one
        if all(channel.consumes_only_mail for channel in channels):
            timeout_seconds = min(timeout_seconds, MAIL_SLICE_SECONDS)
        count = min(AT_ONCE, *(channel.room for channel in channels))
        try:
            messages = self._group[1].take_many(count, timeout=None if timeout_seconds == inf else timeout_seconds)
        except Empty:
            return False
        name = channels[0].name_of(messages[0])
        has_delivered = False
        try:
            while messages and name in self._callbacks:
                payload = by_name[name].open_message(messages.pop(0))
                if payload is not None:
                    self._deliver(payload, name)
                    has_delivered = True
        finally:
            release(messages)  # a callback has raised, or has cancelled its consumer
        return has_delivered

    def _deliver_arrivals(self) -> bool:
        """Deliver the received broadcasts, and one message from each receiver. Returns whether there were any.

        Only one message is delivered at a time because of Celery's solo pool, which runs a task during its delivery.
        Celery acknowledges the task, and handles signals, only in the next round of the event loop.
        """
        count = self.deliver(self.mailboxes.read())
        for receiver in [channel.receiver for channel in self.channels if channel.receiver is not None]:
            if (arrival := receiver.next_arrival()) is not None:
                if receiver.has_arrivals:
                    self._ring()
                count += self.deliver([arrival])
        return count > 0

    def deliver(self, messages: Iterable[tuple[str, Payload]]) -> int:
        """Pass the messages to the consumers of their queues; return their number."""
        count = 0
        for queue, payload in messages:
            self._deliver(payload, queue)
            count += 1
        return count

    def _ring(self) -> None:
        """Wake the thread that delivers messages. Any thread may call this method."""
        self._news.set()
        if self._bell is not None:
            self._bell.ring()
        elif self._group is not None:
            self._group[1].stop()

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Take messages in threads from now on, and deliver them in the event loop."""
        if self._bell is not None:
            self._bell.close()
        self._bell = Bell(loop, self._deliver_arrivals)
        _in_loops[self] = os.getpid()
        for channel in {*self.channels, *self._avail_channels}:
            if channel.receiver is None:
                channel.receiver = Receiver(channel, self._ring)
                channel.receiver.consumers_changed()
        self._ring()


def has_event_loop() -> bool:
    """Return whether an event loop of this process has an open connection."""
    return bool(_in_loops) and os.getpid() in list(_in_loops.values())


@contextmanager
def publishing() -> Iterator[None]:
    """Convert the errors of a write that must not be retried to OperationalError, which ends kombu's retries.

    These errors are OutcomeUnknown and CommandTooLarge.
    """
    try:
        yield
    except OutcomeUnknown as error:
        raise OperationalError(f"the message may have been stored, so it is not sent again: {error}") from error
    except CommandTooLarge as error:
        raise MessageTooLarge(str(error)) from error


def queue_settings(options: Mapping[str, Any]) -> tuple[float, int, str]:
    """Return lease_seconds, attempts_max and queue_order_strategy. Raises ConfigError."""
    seconds, attempts = options.get("lease_seconds", LEASE_SECONDS), options.get("attempts_max", ATTEMPTS_MAX)
    order = options.get("queue_order_strategy") or ORDERS[0]
    try:
        seconds = checked_seconds(float(seconds), "it")
    except (TypeError, ValueError) as error:
        raise ConfigError(f"lease_seconds must be a number of seconds, such as 30, not {seconds!r}: {error}") from None
    if not str(attempts).removesuffix(".0").isdecimal():
        raise ConfigError(f"attempts_max must be a whole number, or 0 for no limit, not {attempts!r}")
    if order not in ORDERS:
        raise ConfigError(f"queue_order_strategy must be one of {', '.join(ORDERS)}, not {order!r}")
    return seconds, int(float(attempts)), order


def is_expiring_task(message: Payload) -> bool:
    """Return whether the message is a Celery task with `expires`. A worker must get it even after that time, because
    the worker marks the task as revoked, and so ends its chord."""
    headers = message.get("headers") or {}
    return bool(headers.get("task") and headers.get("expires"))


def with_expiry(message: Payload) -> Payload:
    """Return the message. If it has the property `expiration`, return a copy with the Unix time of its expiry in
    "ends_at"."""
    expiration = message["properties"].get("expiration")
    return message if expiration is None else {**message, "ends_at": time() + float(expiration) / 1000}


def place_of_client(client: Any) -> Place:
    """Return the cluster location that a kombu connection refers to. Raises ConfigError."""
    urls = [url for url in client.alt if "://" in url] or [url_of(client)]
    for part in map(urlsplit, urls if client.transport_options.get("store") is None else ()):
        if part.netloc and (number := part.path.strip("/")).isdecimal() and int(number):
            raise ConfigError(
                f"a cluster has no numbered databases: remove /{number} from the URL of the broker, and keep the"
                f' applications apart with broker_transport_options = {{"name": "app{number}"}}'
            )
    return place_of(urls, client.transport_options)


def url_of(client: Any) -> str:
    """Return the URL of a connection from the parts that kombu keeps."""
    host = client.hostname or ""
    host = f"[{host}]" if ":" in host else host
    port = f":{client.port}" if host and client.port else ""
    return f"{SCHEME}://{host}{port}/{quote((client.virtual_host or '').strip('/'))}"
