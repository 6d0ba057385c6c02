"""The two ways to run gRPC, behind one interface.

In an unpatched process gRPC uses native threads: readers are native threads, and outboxes are C queues. In a
monkey-patched process it runs in its gevent mode on one hub: readers are greenlets of that hub, outboxes wake them
through the hub, and every gRPC object is created, used and closed in those greenlets.
"""

from __future__ import annotations

from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, Protocol, TypeVar

import gevent
from gevent.event import Event as GeventEvent

from geraft.common.logs import Logger
from geraft.errors import GeraftError, NodeStopped
from geraft.threads.hub import HubThread
from geraft.threads.native import interpreter_is_ending as interpreter_is_ending
from geraft.threads.native import native_lock, start_native_thread
from geraft.threads.pool import ThreadPool
from geraft.threads.waiters import Waiter, run_and_answer

log = Logger(__name__)

T = TypeVar("T")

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
    """Counts queued items and bytes. Only putters write the first two counters, under their lock; only the one taker
    writes the other two."""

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


class GrpcMode(Protocol):
    """How to block, to start background work and to enter the context where gRPC may be used."""

    def outbox(self) -> Outbox: ...

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        """Run the function in the background, where it may block. Any thread."""

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        """Run the function where gRPC may be used: at once in native mode, soon in gevent mode. It must not block. Any
        thread."""

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        """Run the function where gRPC may be used and return its result. In native mode without a timeout it runs in
        the calling thread. Any thread. Raises GeraftError after the timeout; the function continues then."""

    def executor(self, workers_max: int) -> futures.Executor:
        """Executor for the handlers of a gRPC server. It never delays the end of the interpreter."""


class NativeMode:
    """gRPC on native threads, in an unpatched process."""

    def outbox(self) -> Outbox:
        return NativeOutbox()

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        start_native_thread(lambda: _swallow(run(*args)), name=name)

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        run(*args)

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        if timeout_seconds is None:
            return run(*args)
        waiter = Waiter()
        # In another thread, as the caller may be a greenlet whose hub must not block.
        try:
            start_native_thread(lambda: run_and_answer(waiter, run, *args), name="geraft call")
        except NodeStopped:
            if not interpreter_is_ending():
                raise
            return run(*args)
        result: T = waiter.result(timeout_seconds, lambda: GeraftError(f"{run} took longer than {timeout_seconds} s"))
        return result

    def executor(self, workers_max: int) -> futures.Executor:
        return ThreadExecutor(workers_max)


class GeventMode:
    """gRPC in gevent mode on this hub, in a patched process."""

    def __init__(self, hub: HubThread) -> None:
        self.hub = hub

    def outbox(self) -> Outbox:
        return GeventOutbox(self.hub)

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        self.hub.spawn(_logged, run, args, name)

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        self.hub.spawn(_logged, run, args, name)

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        result: T = self.hub.call(run, *args, timeout_seconds=timeout_seconds)
        return result

    def executor(self, workers_max: int) -> futures.Executor:
        return GreenletExecutor()


def sleep(seconds: float) -> None:
    """Block the calling native thread, or only the calling greenlet if there is one. Works in patched and unpatched
    processes."""
    if seconds > 0:
        Waiter().wait(seconds)


def mode_for(hub: HubThread) -> GrpcMode:
    """The mode for a process with this hub."""
    return GeventMode(hub) if hub.patched else NativeMode()


class ThreadExecutor(futures.Executor):
    """Native threads, started when needed and then kept. Unlike those of a ThreadPoolExecutor they are not joined at
    exit."""

    def __init__(self, workers_max: int) -> None:
        self._pool = ThreadPool("geraft rpc", workers_max)

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> futures.Future[T]:
        future: futures.Future[T] = futures.Future()
        self._pool.submit(lambda: run_task(future, fn, args, kwargs))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads once they are idle. Never waits."""
        self._pool.end_soon()


class GreenletExecutor(futures.Executor):
    """Runs each task in a greenlet of the current hub."""

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> futures.Future[T]:
        future: futures.Future[T] = futures.Future()
        gevent.spawn(run_task, future, fn, args, kwargs)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pass


def run_task(future: futures.Future[Any], fn: Callable[..., Any], args: Any, kwargs: Any) -> None:
    """Call the function and set the future to its result or exception."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = fn(*args, **kwargs)
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(result)


def _logged(run: Callable[..., object], args: Any, name: str) -> None:
    try:
        run(*args)
    except Exception:
        log.exception("%s died", name)


def _swallow(_: object) -> None:
    return None
