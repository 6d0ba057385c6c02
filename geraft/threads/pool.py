"""A thread pool that the workers of many nodes in one process share."""

from __future__ import annotations

from _queue import SimpleQueue
from collections.abc import Callable
from typing import Any

from geraft.common.logs import Logger
from geraft.errors import NodeStopped
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.native import native_lock
from geraft.threads.queues import CooperativeQueue
from geraft.threads.signal_handlers import forward_exit
from geraft.threads.yield_timer import YieldTimer

log = Logger(__name__)


class ThreadPool:
    """Runs functions on at most threads_max threads, started when needed and kept.

    The threads are native unless use_backend sets another backend. They do not keep the interpreter from exiting.
    """

    def __init__(self, name: str, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._kind: ThreadBackend = NATIVE_THREADS
        self._work: SimpleQueue[Any] | CooperativeQueue = SimpleQueue()
        self._lock = native_lock()
        self._threads = 0
        self._idle = 0
        self._ending = False

    def use_backend(self, threads: ThreadBackend) -> None:
        """Run the work on threads of this backend. Call this before the first submit."""
        self._kind = threads
        self._work = threads.queue()

    @property
    def blocked_by_caller(self) -> bool:
        """Return whether no thread of the pool can run until the caller returns, so that waiting for one would
        deadlock."""
        return self._kind.blocked_by_caller

    @property
    def stall_reason(self) -> str:
        return self._kind.stall_reason

    def submit(self, run: Callable[[], object]) -> None:
        """Run the function soon; its errors are logged. Safe in any thread; never blocks.

        Raises NodeStopped if no thread can be started.
        """
        with self._lock:
            # _idle is negative by the number of functions that wait for a thread. So each submit finds a thread or
            # starts one.
            self._idle -= 1
            make_one = self._idle < 0 and self._threads < self._threads_max
            if make_one:
                self._threads += 1
                self._idle += 1
        self._work.put(run)
        if make_one:
            try:
                self._kind.start(self._run, name=self._name)
            except NodeStopped:
                with self._lock:
                    self._threads -= 1
                    self._idle -= 1
                    if not self._threads:
                        raise

    @property
    def has_backlog(self) -> bool:
        """Whether functions are waiting for a thread, and the pool already has its maximum number of threads."""
        return self._idle < 0

    def resubmit_if_busy(self, run: Callable[[], object]) -> bool:
        """Submit the function again if other functions are waiting for a thread. Returns whether it was submitted.

        Only a function that runs on a thread of the pool may call this.
        """
        with self._lock:
            if self._idle >= 0 or self._ending:
                return False
            self._idle -= 1
            self._work.put(run)  # within the lock: end_soon must not put the end before it
            return True

    def _run(self) -> None:
        yield_timer = YieldTimer()
        while True:
            run = self._work.get()
            if run is None:
                self._work.put(None)  # ends the next thread
                return
            try:
                run()
            except BaseException as error:  # the thread also serves others
                if not forward_exit(error):
                    log.exception("work of %s failed", self._name)
            del run
            with self._lock:
                self._idle += 1
            if not self._work.empty():
                yield_timer.yield_if_due()

    def end_soon(self) -> None:
        """Let the threads end after all submitted functions have run. Never waits."""
        with self._lock:
            self._ending = True
            self._work.put(None)


class SerialQueue:
    """A queue whose items are processed in order, one at a time, on threads of a pool.

    An empty queue occupies no thread. A queue that never becomes empty gives up its thread after an item if other work
    is waiting for a thread. The class has the methods of SimpleQueue that workers use.

    process: a function that takes and processes items until the queue is empty or should_yield is true. It runs on one
    thread at a time.
    """

    def __init__(self, pool: ThreadPool, process: Callable[[], None]) -> None:
        self._pool = pool
        self._work_off = process
        self._queue: SimpleQueue[Any] = SimpleQueue()
        self._lock = native_lock()
        self._busy = False

    def put(self, item: Any) -> None:
        """Add an item. Safe in any thread; never blocks."""
        self._queue.put(item)
        with self._lock:
            if self._busy:
                return
            self._busy = True
        self._pool.submit(self._run)

    def _run(self) -> None:
        while True:
            try:
                self._work_off()
            except BaseException as error:  # an error of one item must not stop the others
                if not forward_exit(error):
                    log.exception("an item of a queue failed")
            with self._lock:
                if self._queue.empty():
                    self._busy = False
                    return
            if self._pool.resubmit_if_busy(self._run):
                return

    @property
    def should_yield(self) -> bool:
        """Whether `process` should return after the current item, because other work is waiting for a thread."""
        return self._pool.has_backlog

    def get_nowait(self) -> Any:
        """Return the next item or raise Empty. Only `process` may call this."""
        return self._queue.get_nowait()

    def qsize(self) -> int:
        return self._queue.qsize()

    def empty(self) -> bool:
        return self._queue.empty()
