"""Receiver: takes messages in a thread, for a channel whose connection belongs to an event loop of kombu."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from queue import Empty
from time import monotonic
from typing import Any, Protocol

from kombu.log import get_logger

from geraft.common.platform import WakeUp
from geraft.errors import GeraftError
from geraft.structures import Message, QueueGroup
from geraft.threads.forked_greenlets import daemon_thread
from geraft_jobs.background import Background
from geraft_jobs.celery_hooks import count_waiting_tasks
from geraft_jobs.settling import acknowledge, release

log = get_logger(__name__)

WAIT_SECONDS = 180.0
MAIL_LOOK_SECONDS = 5.0
"""Interval at which a queue that receives broadcasts is also polled for ordinary messages.

A sender that has not read the queue's bindings yet puts its messages into the queue instead of broadcasting them.
"""
TROUBLE_SECONDS = 0.5
END_SECONDS = 10.0
"""How long closing a channel waits for the receiver's threads to end."""
TAKEN_MAX = 100
"""Maximum number of messages that one call takes from the queues."""
TAKE_INTERVAL_SECONDS = 0.025
"""Minimum interval between two calls that take messages, while messages are waiting and the worker pool is busy.

The pause lets one call, and so one log entry, take several messages. Acknowledgements are sent with the next such call,
so this interval is also their maximum delay.
"""

Payload = dict[str, Any]


class Consumers(Protocol):
    """The interface of a channel that its Receiver uses."""

    held: dict[str, Message[str]]

    @property
    def room(self) -> int: ...

    @property
    def consumed(self) -> list[str]: ...

    @property
    def consumes_only_mail(self) -> bool: ...

    def group(self) -> QueueGroup[str] | None: ...

    def stop_waiting(self) -> None: ...

    def name_of(self, message: Message[str]) -> str: ...

    def open_message(self, message: Message[str]) -> Payload | None: ...


class Bell:
    """Calls a function in a running event loop of kombu after any thread has called ring()."""

    def __init__(self, loop: Any, answer: Callable[[], object]) -> None:
        self._wake_up: WakeUp | None = WakeUp()
        self._answer = answer
        self._loop = loop
        # Otherwise ring() could write to a closed descriptor, which may belong to another file by then.
        self._lock = threading.Lock()
        loop.add_reader(self._wake_up.descriptor, self._read)

    def ring(self) -> None:
        with self._lock:
            if self._wake_up is not None:
                self._wake_up.set()

    def _read(self) -> None:
        if self._wake_up is not None:
            self._wake_up.clear()
        self._answer()

    def close(self) -> None:
        with self._lock:
            wake_up, self._wake_up = self._wake_up, None
        if wake_up is not None:
            self._loop.remove_reader(wake_up.descriptor)
            wake_up.close()


class Receiver:
    """Takes messages from the cluster in a thread, so that the event loop never waits for the cluster. Thread-safe.

    Messages are taken as long as the channel's prefetch limit allows, and are acknowledged or returned in the
    background. While the queues have a backlog, each call that takes messages also carries the pending
    acknowledgements. While the taking thread waits for new messages, a second thread sends the acknowledgements.

    ring: a function that is called when messages have arrived.
    """

    def __init__(self, channel: Consumers, ring: Callable[[], None]) -> None:
        self.settling = Background("the settling of messages")
        self._channel = channel
        self._ring = ring
        self._lock = threading.RLock()  # Celery cancels its consumers in a signal handler
        self._arrived: deque[tuple[str, Payload]] = deque()
        self._done: list[Message[str]] = []
        """Messages that wait for their acknowledgement."""
        self._takes_soon = False
        """Whether the taking thread will send the acknowledgements in `_done` before it next waits for a message."""
        self._has_backlog = False
        self._took_at = 0.0
        self._asleep = threading.Lock()
        """A lock that is released to wake the thread that takes messages. An Event is not used, because Event.set
        would deadlock if a signal handler interrupted it."""
        self._closed = False
        self._thread: threading.Thread | None = None

    def consumers_changed(self) -> None:
        self._release_unwanted()
        if self._thread is None and self._channel.consumed and not self._closed:
            self._thread = daemon_thread(self._run, name="geraft receiver")
            self._thread.start()
        self.wake()

    def wake(self) -> None:
        """Wake the thread that takes messages, so that it checks again whether the channel can accept more."""
        with suppress(RuntimeError):  # it is released already
            self._asleep.release()

    @property
    def has_arrivals(self) -> bool:
        return bool(self._arrived)

    def next_arrival(self) -> tuple[str, Payload] | None:
        """Remove and return the next message with the name of its queue; None if there is none."""
        with self._lock:
            found = self._arrived.popleft() if self._arrived else None
        if found is not None and not self._arrived:
            self.wake()
        return found

    def acknowledge(self, message: Message[str]) -> None:
        """Acknowledge the message in the background."""
        with self._lock:
            self._done.append(message)
            if not self._takes_soon and len(self._done) == 1:
                self.settling.add(self._acknowledge_done)
        self.wake()

    def close(self) -> None:
        """Stop taking messages, acknowledge the processed ones, and return undelivered ones to their queues."""
        self._closed, deadline = True, monotonic() + END_SECONDS
        self._channel.stop_waiting()
        self.consumers_changed()
        if self._thread is not None:
            self._thread.join(END_SECONDS)
        self._hand_over()
        if not self.settling.wait_until_done(max(deadline - monotonic(), TROUBLE_SECONDS)):
            log.warning("the cluster has not confirmed all acknowledgements: their messages may come again")

    def _release_unwanted(self) -> None:
        """Return the arrived messages whose consumers have been cancelled."""
        with self._lock:
            wanted: Collection[str] = () if self._closed else self._channel.consumed
            tags = [payload["properties"]["delivery_tag"] for name, payload in self._arrived if name not in wanted]
            if tags:
                self._arrived = deque(one for one in self._arrived if one[0] in wanted)
                messages = [self._channel.held.pop(tag) for tag in tags]
                self.settling.add(lambda: release(messages))

    def _pop_done(self) -> list[Message[str]]:
        with self._lock:
            done, self._done = self._done, []
        return done

    def _acknowledge_done(self) -> None:
        acknowledge(self._pop_done())

    def _hand_over(self) -> None:
        """Let the background thread send the pending and future acknowledgements, because the taking thread will not
        send them soon."""
        with self._lock:
            self._takes_soon = False
            if self._done:
                self.settling.add(self._acknowledge_done)

    # In the taking thread

    def _run(self) -> None:
        while not self._closed:
            self._asleep.acquire(blocking=False)
            try:
                self._step()
            except Exception as error:
                if not self._closed:
                    log.warning("messages can't be taken: %s", error, exc_info=not isinstance(error, GeraftError))
                    self._hand_over()
                    self._asleep.acquire(timeout=TROUBLE_SECONDS)

    def _step(self) -> None:
        channel = self._channel
        group = channel.group()
        room = min(channel.room, TAKEN_MAX)
        if self._closed:
            return  # close() may have stopped an earlier group, and not this one
        if group is None or room <= 0:
            self._hand_over()
            self._takes_soon = True
            self._asleep.acquire(timeout=WAIT_SECONDS)
        elif channel.consumes_only_mail:
            self._hand_over()
            if not self._take(group, room, block=False):
                self._asleep.acquire(timeout=MAIL_LOOK_SECONDS)
        elif (seconds := self._seconds_until_take(room)) > 0:
            self._takes_soon = True
            self._asleep.acquire(timeout=seconds)
        else:
            self._takes_soon, self._took_at = self._has_backlog, monotonic()
            self._has_backlog = self._take(group, room, block=not self._has_backlog) == room

    def _seconds_until_take(self, room: int) -> float:
        has_enough = self._has_backlog and count_waiting_tasks() > room
        return self._took_at + TAKE_INTERVAL_SECONDS - monotonic() if has_enough else 0

    def _take(self, group: QueueGroup[str], count: int, *, block: bool) -> int:
        """Take messages, and acknowledge the processed ones in the same write. Returns the number taken."""
        done = self._pop_done()
        try:
            messages = group.take_many(count, block, WAIT_SECONDS, acknowledge=done)
        except Empty:
            return 0
        finally:
            if left := [one for one in done if not one.is_settled]:
                self.settling.add(lambda: acknowledge(left))
        if self._closed:
            release(messages)
            return 0
        opened = [(self._channel.name_of(one), self._channel.open_message(one)) for one in messages]
        with self._lock:
            self._arrived += [(name, payload) for name, payload in opened if payload is not None]
            self._release_unwanted()
        self._ring()
        return len(messages)
