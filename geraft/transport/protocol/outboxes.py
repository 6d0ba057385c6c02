"""Queues of the messages that wait to be sent on a stream.

Any thread may put messages into an outbox. One sender takes them out: a native thread, or a greenlet of a hub.
"""

from __future__ import annotations

from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Iterator
from typing import Any, Protocol

from gevent.event import Event as GeventEvent

from geraft.errors import GeraftError
from geraft.threads.hub import HubThread
from geraft.threads.native import native_lock

_CLOSE: Any = object()


class SendQueue(Protocol):
    """Messages to be sent on one stream. Filled by any thread."""

    def put(self, item: Any, size_bytes: int = 0) -> None:
        """Queue the item. Never blocks. Drops the item after close()."""

    def close(self) -> None:
        """Accept no more items. Idempotent."""

    @property
    def waiting_count(self) -> int: ...

    @property
    def waiting_bytes(self) -> int: ...

    @property
    def closed(self) -> bool: ...


class Outbox(SendQueue, Protocol):
    """A SendQueue that the sender iterates over. The iteration ends after close(), once all earlier items were
    taken."""

    def take_more(self) -> Any:
        """Return the next item, or None if none is queued. For a sender that packs several items into one message."""

    def __iter__(self) -> Iterator[Any]: ...

    def __next__(self) -> Any: ...


class _Counted:
    """Counts queued items and bytes.

    Producers update the counters of added items and bytes, under the lock. The single consumer updates the counters of
    removed items and bytes.
    """

    def __init__(self) -> None:
        self._lock = native_lock()
        self._put_count = 0
        self._put_bytes = 0
        self._taken_count = 0
        self._taken_bytes = 0
        self.closed = False

    @property
    def waiting_count(self) -> int:
        return self._put_count - self._taken_count

    @property
    def waiting_bytes(self) -> int:
        return self._put_bytes - self._taken_bytes


class NativeOutbox(_Counted):
    """An Outbox for a sender in a native thread."""

    def __init__(self) -> None:
        super().__init__()
        self._queue: Any = SimpleQueue()

    def put(self, item: Any, size_bytes: int = 0) -> None:
        with self._lock:
            if self.closed:
                return
            self._put_count += 1
            self._put_bytes += size_bytes
            self._queue.put((item, size_bytes))  # within the lock, so that no item follows _CLOSE

    def close(self) -> None:
        with self._lock:
            if self.closed:
                return
            self.closed = True
            self._queue.put(_CLOSE)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self._taken(self._queue.get())

    def take_more(self) -> Any:
        try:
            entry = self._queue.get_nowait()
        except Empty:
            return None
        try:
            return self._taken(entry)
        except StopIteration:
            return None

    def _taken(self, entry: Any) -> Any:
        if entry is _CLOSE:
            self._queue.put(_CLOSE)  # for later calls
            raise StopIteration
        item, size_bytes = entry
        self._taken_count += 1
        self._taken_bytes += size_bytes
        return item


class GeventOutbox(_Counted):
    """An Outbox for a sender in a greenlet of the hub."""

    def __init__(self, hub: HubThread) -> None:
        super().__init__()
        self._hub = hub
        self._items: deque[tuple[Any, int]] = deque()
        self._news = GeventEvent()
        self._woken = False

    def put(self, item: Any, size_bytes: int = 0) -> None:
        with self._lock:
            if self.closed:
                return
            self._put_count += 1
            self._put_bytes += size_bytes
            self._items.append((item, size_bytes))
        self._wake()

    def close(self) -> None:
        with self._lock:
            if self.closed:
                return
            self.closed = True
        self._wake()

    def _wake(self) -> None:
        if self._woken:
            return
        self._woken = True
        try:
            if self._hub.inside:
                self._news.set()
            else:
                self._hub.post(self._news.set)
        except GeraftError:
            pass  # the hub has ended, and the sender with it
        except BaseException:  # a signal handler raised it, perhaps before the sender was woken
            self._woken = False
            raise

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        while not self._items:
            if self.closed and not self._items:
                raise StopIteration
            self._news.wait()
            self._news.clear()
            self._woken = False  # before the next check, so that each later put wakes this greenlet again
        return self._taken()

    def take_more(self) -> Any:
        return self._taken() if self._items else None

    def _taken(self) -> Any:
        item, size_bytes = self._items.popleft()
        self._taken_count += 1
        self._taken_bytes += size_bytes
        return item
