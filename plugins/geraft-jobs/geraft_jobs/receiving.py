"""Receiver: takes messages in a thread, for a channel whose connection belongs to an event loop of kombu."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from queue import Empty
from typing import TYPE_CHECKING, Any

from kombu.log import get_logger

from geraft.common.platform import WakeUp
from geraft.errors import GeraftError
from geraft.structures import Message, QueueGroup

if TYPE_CHECKING:
    from geraft_jobs.transport import Channel

log = get_logger(__name__)

WAIT_SECONDS = 180.0
MAIL_LOOK_SECONDS = 5.0
"""Interval at which queues with broadcasts are read as well: a sender that has not read their bindings writes to
them."""
TROUBLE_SECONDS = 0.5
END_SECONDS = 10.0
"""Time limit for the end of the threads when a connection is closed."""
TAKEN_MAX = 100
"""Largest number of messages taken with one call."""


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
    """Takes messages while the channel has room, delivers them in the event loop, and acknowledges them in batches."""

    def __init__(self, channel: Channel, loop: Any) -> None:
        self._channel = channel
        self._arrived: deque[tuple[str, dict[str, Any]]] = deque()
        self._bell = Bell(loop, self._deliver)
        self._group: QueueGroup[str] | None = None
        self._woken = threading.Event()
        self._settling: deque[Message[str]] = deque()
        self._to_settle = threading.Event()
        self._closed = False
        self._threads = [
            threading.Thread(target=run, name=f"geraft {name}", daemon=True)
            for run, name in ((self._take, "receiver"), (self._settle, "acknowledgements"))
        ]
        self._started = False

    def consumers_changed(self) -> None:
        if not self._started and self._channel.consumed:
            self._started = True
            for thread in self._threads:
                thread.start()
        if self._group is not None:
            self._group.stop()
        self._woken.set()

    def wake(self) -> None:
        """Check again whether the channel has room."""
        self._woken.set()

    def settle(self, messages: list[Message[str]]) -> None:
        """Acknowledge the messages in the background."""
        if self._started and not self._closed:
            self._settling += messages
            self._to_settle.set()
        else:
            self._acknowledge(messages)

    def close(self) -> None:
        """Stop taking messages, acknowledge the processed ones, and return undelivered ones to their queues."""
        self._closed = True
        self.consumers_changed()
        self._to_settle.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(END_SECONDS)
        self._acknowledge_all()
        while self._arrived:
            _, payload = self._arrived.popleft()
            self._give_back(payload)
        self._bell.close()

    # In the threads

    def _take(self) -> None:
        channel = self._channel
        while not self._closed:
            self._woken.clear()
            channel.connection.mailboxes.renew()
            names, room = channel.consumed, channel.room - len(self._arrived) * (not channel.qos.prefetch_count)
            if not names or room <= 0:
                self._woken.wait(WAIT_SECONDS)
                continue
            group = self._group = QueueGroup([channel.queue(name) for name in names])
            if names != channel.consumed or self._closed:
                continue  # consumers_changed() stopped the earlier group, not this one
            only_mail = channel.connection.mailboxes.own.issuperset(names)
            try:
                messages = group.take_many(min(room, TAKEN_MAX), timeout=0.001 if only_mail else WAIT_SECONDS)
            except Empty:
                if only_mail:
                    self._woken.wait(MAIL_LOOK_SECONDS)
                continue
            except GeraftError as error:
                log.warning("messages wait for the cluster: %s", error)
                self._woken.wait(TROUBLE_SECONDS)
                continue
            name = names[[queue.name for queue in group.queues].index(messages[0].queue.name)]
            for message in messages:
                payload = channel.open_message(message)
                if payload is not None:
                    self._arrived.append((name, payload))
            self._bell.ring()

    def _settle(self) -> None:
        while not self._closed:
            self._to_settle.wait()
            self._to_settle.clear()
            self._acknowledge_all()

    def _acknowledge_all(self) -> None:
        while self._settling:
            self._acknowledge([self._settling.popleft() for _ in range(len(self._settling))])

    def _acknowledge(self, messages: list[Message[str]]) -> None:
        from geraft_jobs.transport import acknowledge

        acknowledge(messages)

    # In the loop

    def _deliver(self) -> None:
        transport = self._channel.connection
        while self._arrived and not self._closed:
            name, payload = self._arrived.popleft()
            if name in transport._callbacks:
                transport._callbacks[name](payload)
            else:
                self._give_back(payload)  # the consumer was cancelled after the message was taken

    def _give_back(self, payload: dict[str, Any]) -> None:
        message = self._channel.held.pop(payload["properties"]["delivery_tag"], None)
        if message is not None:
            try:
                message.give_back()
            except GeraftError as error:
                log.warning("a message comes again once its lease has ended: %s", error)
