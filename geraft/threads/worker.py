"""A thread that processes a queue: the base of the log writer, the applier, the readers and the dispatcher.

Where many nodes share a process, the work runs on a thread pool. In a monkey-patched process user code runs in
greenlets of the user hub instead of native threads.
"""

from __future__ import annotations

from _queue import Empty, SimpleQueue
from collections.abc import Callable
from functools import partial
from typing import Any

import gevent

from geraft.common.logs import Logger
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.native import native_lock
from geraft.threads.pool import SerialQueue, ThreadPool
from geraft.threads.queues import CooperativeQueue
from geraft.threads.signal_handlers import forward_exit
from geraft.threads.waiters import Waiter, finish, run_and_answer
from geraft.threads.yield_timer import YieldTimer

log = Logger(__name__)


class End:
    """The last item of a queue."""


END = End()


class Routine(partial[None]):
    """A function in a queue that only inspects the node, and recurs even if the node is idle."""


class WorkerThread:
    """Processes the items of a queue in order, on one thread at a time.

    If processing an item raises, the error is passed to on_crash and the work stops. Any thread may add items, and this
    never blocks.

    pool: the pool whose threads do the work. Without a pool the worker starts its own thread.
    """

    def __init__(self, name: str, on_crash: Callable[[BaseException], None], pool: ThreadPool | None = None) -> None:
        self.name = name
        self.queue: SimpleQueue[Any] | CooperativeQueue | SerialQueue = (
            SimpleQueue() if pool is None else SerialQueue(pool, self._process_queue)
        )
        self.taken_count = 0
        """Number of items begun, except for each Routine, by which tests detect an idle worker. For its thread only."""
        self._pool = pool
        self._threads: ThreadBackend = NATIVE_THREADS
        self._on_crash = on_crash
        self._crashed = False
        self._yield_timer = YieldTimer()
        self._lock = native_lock()  # guards the fields below; never held across a wait
        self._thread: object = None  # the greenlet that runs the work, or the main greenlet of its native thread
        self._started = False
        self._ending = False
        self._ended = False
        self._last: Callable[[], object] | None = None
        self._waiting: list[Waiter] = []

    def start(
        self, threads: ThreadBackend = NATIVE_THREADS, queue: SimpleQueue[Any] | CooperativeQueue | None = None
    ) -> None:
        """Start the work.

        threads: the backend for the worker's own thread, if it has no pool.
        queue: a queue that several workers share.
        """
        self._started = True
        if self._pool is None:
            self._threads = threads
            if queue is not None:
                self.queue = queue
            elif threads is not NATIVE_THREADS:
                self.queue = threads.queue()
            threads.start(self._main, name=self.name)

    @property
    def inside(self) -> bool:
        """Whether the caller runs on the worker's thread."""
        return self._thread is gevent.getcurrent()

    @property
    def ended(self) -> bool:
        """Whether all work is done and the worker has stopped."""
        return self._ended

    @property
    def stall_reason(self) -> str:
        """Return why the thread makes no progress, as text; "" if it does make progress or the reason is unknown. Safe
        in any thread."""
        return (self._pool or self._threads).stall_reason

    def run(self, run: Callable[[], Any], timeout_seconds: float, on_timeout: Callable[[], BaseException]) -> Any:
        """Run the function on the worker's thread after all queued items, and return its result.

        Call this from any thread or greenlet except the worker's own.
        """
        waiter = Waiter()
        self.queue.put(lambda: run_and_answer(waiter, run))
        return waiter.result(timeout_seconds, on_timeout)

    def end_soon(self, last: Callable[[], object] | None = None) -> None:
        """Let the thread end after all queued items. Never blocks, and may be called again.

        last: a function that is called at the very end, even after a crash.
        """
        with self._lock:
            if self._ending or not self._started:
                return
            self._last = last
            self._ending = True
        self.queue.put(END)

    def wait_until_ended(self, timeout_seconds: float) -> bool:
        """Block until the thread has ended, and return whether it ended in time. Call this after end_soon().

        Returns True at once if the worker never started. Also returns True at once if waiting would deadlock, for
        example because the caller is the worker itself.
        """
        waiter = Waiter()
        blocked_by_caller = (self._pool or self._threads).blocked_by_caller or self.inside
        with self._lock:
            if self._ended or not self._started or blocked_by_caller:
                return True
            self._waiting.append(waiter)
        return waiter.wait(timeout_seconds)

    def end_here(self) -> None:
        """Run the worker's final cleanup in the caller's thread. Call this after end_soon(), if no thread runs the
        worker."""
        self._finish()

    def stop(self, timeout_seconds: float) -> bool:
        """End the thread after all queued items; return whether it ended in time."""
        self.end_soon()
        return self.wait_until_ended(timeout_seconds)

    def _main(self) -> None:
        queue = self.queue
        assert not isinstance(queue, SerialQueue)
        self._thread = gevent.getcurrent()
        yield_timer = self._yield_timer = YieldTimer()
        while True:
            try:
                if self._process_or_drop(queue.get()):
                    break
                if queue.empty():
                    self.before_wait()
                else:
                    yield_timer.yield_if_due()
            except gevent.GreenletExit:
                raise
            except BaseException as error:
                # Raised by a signal handler, which may strike any greenlet of the main thread. It is unknown what it
                # interrupted: going on could lose an item or process one twice.
                self._crash(error)
        self._finish()

    def _process_queue(self) -> None:
        """Process the queue on a thread of the pool. Returns early if other work is waiting for the thread."""
        queue = self.queue
        assert isinstance(queue, SerialQueue)
        self._thread = gevent.getcurrent()
        yield_timer = self._yield_timer = YieldTimer()
        try:
            while (item := self.take_more()) is not None:
                if not self._ended and self._process_or_drop(item):
                    self._finish()
                if queue.should_yield:
                    break
                yield_timer.yield_if_due()
        except BaseException as error:  # raised by a signal handler, as in _main
            self._crash(error)
        finally:
            self._thread = None  # the thread also runs other workers

    def _process_or_drop(self, item: Any) -> bool:
        """Process one item, or drop it if the worker has crashed. Returns whether it was the last item."""
        if self._crashed:
            self.drop(item)
            return self._ending
        try:
            return self._take(item)
        except BaseException as error:
            self._crash(error)
            return self._ending  # the item that crashed may have taken END from the queue

    def _crash(self, error: BaseException) -> None:
        """Drop all further items, and report the error."""
        self._crashed = True
        try:
            self._on_crash(error)
        except Exception:
            log.exception("%s could not report its crash", self.name)
        forward_exit(error)

    def _finish(self) -> None:
        try:
            self.after_end()
            if self._last is not None:
                self._last()
        except Exception:
            log.exception("%s did not end cleanly", self.name)
        with self._lock:
            self._ended = True
            self._thread = None
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))

    def _take(self, item: Any) -> bool:
        """Process one item; return whether it was END."""
        if type(item) is not Routine:
            self.taken_count += 1
        if item is END:
            return True
        if callable(item):
            item()
            return False
        return self.work(item)

    def work(self, item: Any) -> bool:
        """Process one work item, and return whether the end of the queue (END) was reached. Subclasses override
        this.

        The method may take more items from the queue, to process them as a batch. If it takes an item that is not a
        work item, such as END or a function, it must stop and return `self._take(item)`.
        """
        raise TypeError(f"{self.name} received a work item, but does not override work()")

    def drop(self, item: Any) -> None:
        """Discard an item after a crash, or when no time is left to process it. This must only answer the item's
        waiters."""

    def before_wait(self) -> None:
        """Called on the worker's own thread when it has emptied the queue; never on a thread of a pool. May block."""

    def after_end(self) -> None:
        """Called on the thread after the last item."""

    def drop_queue(self) -> None:
        """Drop all queued items except END. Safe in any thread."""
        while (item := self.take_more()) is not None:
            self.drop(item)
        if self._ending:
            self.queue.put(END)

    def take_more(self) -> Any:
        """Return the next item, or None if the queue is empty."""
        try:
            return self.queue.get_nowait()
        except Empty:
            return None
