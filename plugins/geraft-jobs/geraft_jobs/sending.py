"""Changes how Celery sends tasks: a group shares one log entry, and a worker retries its sends until an outage ends.

Celery has no hooks for this, so two of its functions are wrapped. Apps with another broker are not affected.

A group, or the header of a chord, is split into several log entries in three cases: its messages exceed 8 MiB or the
size limit of the cluster, collecting them takes more than 5 s, or its generator pauses for 0.1 s. apply_async raises
the errors of the write. The signal after_task_publish is sent before the write.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from copy import deepcopy
from functools import partial, wraps
from time import monotonic
from typing import Any

from celery import current_app, group, signals
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError
from kombu.utils.functional import retry_over_time

from geraft.errors import CommandTooLarge, NothingHappened, OutcomeUnknown
from geraft.structures import Structures
from geraft.threads.forked_greenlets import daemon_thread
from geraft_jobs.outages import UNLIMITED_SECONDS, as_caller, complete, is_behind, is_outage, is_worker, may_block
from geraft_jobs.outbox import Outbox, Put, ReportOutbox, collecting, outbox, put_all
from geraft_jobs.places import SCHEME
from geraft_jobs.transport import CONNECT_SECONDS, MessageTooLarge, publishing

log = get_logger(__name__)

IDLE_SECONDS = 0.1
"""Time without a new task from a group's generator, after which the tasks collected so far are sent. The generator
may be waiting for their results."""
HELD_SECONDS_MAX = 5.0
HELD_CHARACTERS_MAX = 8 * 2**20
"""Maximum total size of the messages that are buffered for a Celery group before they are sent. HELD_SECONDS_MAX
limits their age."""
ATTEMPT_SECONDS = 30.0
"""How long kombu may block while it tries to connect and to declare a queue.

A task that may not block that long first checks whether the cluster can be reached.
"""
RETRY_OPTIONS = ("max_retries", "interval_start", "interval_step", "interval_max")

Send = Callable[[Structures, list[Put]], None]


class GroupOutbox(Outbox):
    """Buffers the messages of a Celery group, and sends them at close().

    The messages are sent earlier if they grow too large, or if the group is slow to produce them. If such an early send
    fails, the next add() or close() raises the error.
    """

    def __init__(self, send: Send) -> None:
        super().__init__()
        self._send = send
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._characters = 0
        self._held_since = 0.0
        self._error: Exception | None = None

    def add(self, put: Put) -> None:
        with self._lock:
            self._raise_error()
            if not self.count:
                # In the caller's context, the messages count as changes of its web request.
                send_when_idle = partial(copy_context().run, self._send_when_idle)
                daemon_thread(as_caller(send_when_idle), name="geraft group").start()
            if not self.puts:
                self._held_since = monotonic()
            super().add(put)
            self._characters += len(put.text)
            if self._characters > HELD_CHARACTERS_MAX or monotonic() - self._held_since > HELD_SECONDS_MAX:
                self._flush()
                self._raise_error()

    def close(self) -> None:
        self._closed.set()
        with self._lock:
            self._flush()
            self._raise_error()

    def _flush(self) -> None:
        puts, self.puts, self._characters = self.puts, [], 0
        if puts and self.store is not None:
            try:
                self._send(self.store, puts)
            except Exception as error:
                self._error = error  # kept, so that a retry of the last message does not hide the loss of the others

    def _raise_error(self) -> None:
        if self._error is not None:
            raise self._error

    def _send_when_idle(self) -> None:
        seen = 1
        while not self._closed.wait(IDLE_SECONDS):
            with self._lock:
                if self.count == seen and not self._closed.is_set():
                    self._flush()
                seen = self.count


def has_geraft_broker(app: Any) -> bool:
    urls = app.conf.broker_write_url or ""
    first = urls if isinstance(urls, str) else next(iter(urls))
    return bool((app.conf.broker_transport or first.partition("://")[0]) == SCHEME)


def send_through_outage(store: Structures, puts: list[Put]) -> None:
    """Put the messages of a worker exactly once. Waits for as long as an outage of the cluster lasts."""
    with publishing():
        complete(lambda: put_all(store.with_options(timeout_seconds=UNLIMITED_SECONDS), puts))


def send_in_time(app: Any, options: dict[str, Any], store: Structures, puts: list[Put]) -> None:
    """Put the messages within the app's time limit and retry policy. Raises OperationalError if the cluster can't be
    reached.
    """
    conf, retry = app.conf, options.get("retry")
    policy = {**conf.task_publish_retry_policy, **(options.get("retry_policy") or {})}
    if not (conf.task_publish_retry if retry is None else retry):
        policy = {"max_retries": 0}
    limited = store.with_options(timeout_seconds=conf.broker_connection_timeout or CONNECT_SECONDS)
    try:
        retry_over_time(
            partial(put_all, limited, puts),
            NothingHappened,
            **{name: policy[name] for name in RETRY_OPTIONS if name in policy},
        )
    except CommandTooLarge as error:
        raise MessageTooLarge(f"{len(puts)} tasks of the group were not sent: {error}") from error
    except NothingHappened as error:
        raise OperationalError(f"{len(puts)} tasks of the group were not sent: {error}") from error
    except OutcomeUnknown as error:
        raise OperationalError(f"{len(puts)} tasks of the group may or may not have been sent: {error}") from error


def _in_one_entry(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap group.apply_async so that the tasks of a group share one log entry. Celery also sends the header of a
    chord through that method."""

    @wraps(apply_async)
    def wrapper(self: Any, *args: Any, **options: Any) -> Any:
        app = self.app
        if outbox.get() is not None or app.conf.task_always_eager or not has_geraft_broker(app):
            return apply_async(self, *args, **options)
        given = {**self.options, **options}
        waits = is_worker() and given.get("retry") is not False
        box = GroupOutbox(send_through_outage if waits else partial(send_in_time, app, given))
        try:
            with collecting(box):
                return apply_async(self, *args, **options)
        finally:
            box.close()  # also after an error: Celery has reported the earlier tasks as sent

    return wrapper


def _through_outages(app: Any, send: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the app's send_task_message, which sends every task, so that a worker retries the send until an outage
    ends."""

    def collect_in(box: Outbox, producer: Any, *args: Any, **options: Any) -> None:
        """Call Celery's send function once, and collect its message in `box`.

        kombu's own retries are disabled, because they may never end, and their pauses block a pool of greenlets.
        """
        producer.connection.ensure_connection(max_retries=0)
        count = box.count
        try:
            with collecting(box):
                send(producer, *args, **{**options, "retry": False})
        except Exception as error:
            if box.count == count or not is_outage(error):
                raise
            log.warning("the event task-sent is not sent: %s", error)

    def send_alone(producer: Any, *args: Any, **options: Any) -> None:
        box = Outbox()
        collect_in(box, producer, *args, **options)
        if box.store is not None:
            send_through_outage(box.store, box.puts)

    def send_with_own_connection(*args: Any, **options: Any) -> None:
        with app.connection_for_write() as connection:
            send_alone(app.amqp.Producer(connection, auto_declare=False), *args, **options)

    def reach_cluster() -> None:
        with app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=0)

    @wraps(send)
    def wrapper(producer: Any, *args: Any, **options: Any) -> Any:
        box = outbox.get()
        if not is_worker() or producer.connection.transport_cls != SCHEME or options.get("retry") is False:
            return send(producer, *args, **options)
        if box is not None and not isinstance(box, GroupOutbox | ReportOutbox):
            return collect_in(box, producer, *args, **options)  # the body of a chord, which repeats its last step
        if not is_behind() and not may_block(ATTEMPT_SECONDS):
            complete(reach_cluster)
        if not is_behind():
            try:
                if box is None:
                    return send_alone(producer, *args, **options)
                return collect_in(box, producer, *args, **options)
            except Exception as error:  # connecting, declaring the queue and routing need the cluster too
                if not is_outage(error):
                    raise
                log.warning("a task waits for the cluster to be sent: %s", error)
        with suppress(Exception):  # the serializer decides about arguments that can't be copied
            args = deepcopy(args)  # the caller may change them before they are serialized
        return complete(lambda: send_with_own_connection(*args, **options))

    wrapper.waits_for_geraft = True  # type: ignore[attr-defined]
    return wrapper


def _prepare_worker(sender: Any = None, **_: Any) -> None:
    app = getattr(sender, "app", current_app)
    if has_geraft_broker(app) and not hasattr(app.amqp.send_task_message, "waits_for_geraft"):
        app.amqp.send_task_message = _through_outages(app, app.amqp.send_task_message)


def install() -> None:
    """Wrap the functions of Celery. Call it once."""
    group.apply_async = _in_one_entry(group.apply_async)
    signals.worker_init.connect(_prepare_worker)
    signals.worker_process_init.connect(_prepare_worker)  # for processes of a pool that are not forked
