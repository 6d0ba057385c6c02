"""How a Celery worker waits out an outage of the cluster. Processes that are not workers get the error instead.

A worker's write blocks its task until the cluster is back, so that the task is not acknowledged too early. If the wait
would exceed the task's time limit or block the worker's event loop, the caller continues and a background thread
completes the write. late_acks.py then holds the acknowledgement back.

The background thread takes a write over two seconds before the task's time limit. The task first waits at least one
second, but never beyond 0.3 s before the limit. In the prefork pool the same rules apply to threads that the task
starts. If the background write raises an error, the task fails with that error, and its further writes are dropped.

Writes that are sent with retry=False do not wait for the cluster. When a task stores its progress, it waits only for
the first try.

A worker that is asked to shut down stops waiting after END_SECONDS. It logs the writes that it could not store. After
SIGTERM, it exits within about 30 s. A cold shutdown may take more than a minute while the cluster is down.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from struct import Struct
from time import monotonic, sleep
from typing import Any, NamedTuple

from celery import _state, signals
from celery.exceptions import BackendError, Reject
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from kombu.exceptions import OperationalError

from geraft.errors import NodeStopped, NothingHappened, OutcomeUnknown, Rejected
from geraft.threads.forked_greenlets import daemon_thread
from geraft.threads.signal_handlers import is_exit
from geraft_jobs import late_acks
from geraft_jobs.attempts import Attempt, Limits

log = get_logger(__name__)


END_SECONDS = 10.0
"""How long a worker still waits for the cluster after it was asked to shut down."""
LOOP_SECONDS = 1.0
"""Maximum time for which a write blocks the worker's event loop, or blocks a task that has reached its time limit."""
PAUSE_SECONDS = 0.2
"""Pause between retries of a call. Waiting callers also check at this interval whether the worker is shutting down."""
UNLIMITED_SECONDS = 365 * 24 * 3600.0
"""A practically unlimited timeout, for a write that the caller must not repeat.

The client session retries such a write during an outage, and the cluster applies it only once.
"""

_TIME = Struct("d")
_asked_to_end_at = mmap.mmap(-1, _TIME.size)
"""Shared memory that holds the time at which the worker was asked to shut down, or 0. The processes of the pool read
it, because they do not get the signal."""


class _OnlyTask(NamedTuple):
    """The current task in a process that runs only one task at a time.

    attempt: the time limits and the outcome of this run of the task.
    backlog: the task's unfinished background writes.
    earlier_threads: the threads that already existed when the task started.
    """

    attempt: Attempt
    backlog: _Backlog
    earlier_threads: list[threading.Thread]


class _Worker:
    """The state of the Celery worker that this process belongs to.

    limits: the worker's default hard and soft time limits for tasks.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.backlogs: set[_Backlog] = set()
        """The queues of background writes that are not empty at present."""
        self.running_requests: set[object] = set()
        """The requests of the tasks that run in this process."""
        self.local = threading.local()
        """State that is local to each thread or greenlet.

        backlog: its queue of unfinished background writes.
        attempt: the run of the task that it executes.
        is_loop: set in the worker's event loop.
        is_background: set in a thread that completes background writes.
        """
        self.runs_one_task = False
        self.only_task: _OnlyTask | None = None
        """The current task, if this process runs only one task at a time. Threads that the task starts count as part
        of the task."""

    def task_of_thread(self) -> _OnlyTask | None:
        """Return the task that has started the calling thread, if this process runs only one task at a time;
        otherwise None."""
        task = self.only_task
        return None if task is None or threading.current_thread() in task.earlier_threads else task

    def backlog(self) -> _Backlog:
        """Return the caller's queue of unfinished background writes."""
        if task := self.task_of_thread():
            return task.backlog
        if not hasattr(self.local, "backlog"):
            self.local.backlog = _Backlog(self)
        backlog: _Backlog = self.local.backlog
        return backlog

    def is_in_loop(self) -> bool:
        """Return whether the caller is the event loop, outside a task."""
        return hasattr(self.local, "is_loop") and _state.get_current_worker_task() is None

    def attempt(self) -> Attempt | None:
        """Return the Attempt for the task that the caller is running; None if the caller belongs to no task, or to
        an unknown one."""
        own: Attempt | None = getattr(self.local, "attempt", None)
        if own is not None and own.is_current:
            return own
        task = self.task_of_thread()
        return None if task is None else task.attempt

    def gives_up(self, waits_since: float) -> bool:
        if worker_state.should_stop is not None or worker_state.should_terminate is not None:
            _ask_to_end()
        (asked_at,) = _TIME.unpack_from(_asked_to_end_at)
        return bool(asked_at) and monotonic() > max(asked_at, waits_since) + END_SECONDS

    def wait_deadline(self, seconds_min: float = 0) -> float:
        """Return the monotonic time until which the caller may block while it waits for the cluster.

        seconds_min: the minimum wait from now; see Attempt.wait_deadline.
        """
        if self.is_in_loop():
            return monotonic() + LOOP_SECONDS
        attempt = self.attempt()
        return inf if attempt is None else attempt.wait_deadline(seconds_min)


_worker: _Worker | None = None


class _Write:
    """A write that a background thread completes on behalf of a task."""

    def __init__(self, step: Callable[[], object], worker: _Worker) -> None:
        self._step = step
        self._attempt = attempt = worker.attempt()
        own_marker = None if attempt is None else attempt.marker
        self._marker = late_acks.of_event_loop if worker.is_in_loop() else own_marker
        self._task = _state.get_current_worker_task()
        self._request = self._task.request if self._task else None
        self._lock = threading.Lock()
        self._is_awaited = True
        self.done = threading.Event()
        self.error: BaseException | None = None

    def run(self) -> None:
        attempt = self._attempt
        with _as_task(self._task, self._request):
            try:
                if attempt is None or not attempt.has_failed:
                    _repeat(self._step, lambda: False)
            except BaseException as error:
                if is_exit(error):
                    raise
                self.error = error
            with self._lock:
                if self._is_awaited:
                    self.done.set()
                    return
            is_lost = False
            if self.error is not None:
                log.error("a write that waited for the cluster has failed", exc_info=self.error)
                is_lost = attempt is None or not attempt.fail(self.error)
        self.done.set()
        if self._marker is not None:
            self._marker.finish(has_failed=is_lost)

    def leave(self) -> bool:
        """Stop waiting for the write, and let it continue in the background.

        Returns False if the write has already ended; the caller must then raise the write's error, if any. Raises
        Reject if the task's acknowledgement can't be delayed until the write ends.
        """
        with self._lock:
            if self.done.is_set():
                return False
            self._is_awaited = False
            if self._marker is not None:
                try:
                    self._marker.add()
                except OSError as error:
                    self._marker = None
                    raise Reject(
                        f"the task's acknowledgement can't be delayed until its write is stored: {error}", requeue=True
                    ) from error
            return True


class _Backlog:
    """The unfinished writes of one thread or greenlet, which a background thread completes in order."""

    def __init__(self, worker: _Worker) -> None:
        self._worker = worker
        self._lock = threading.Lock()
        self.writes: deque[_Write] = deque()

    def add(self, write: _Write) -> None:
        with self._lock:
            if not self.writes:
                daemon_thread(self._run, name="geraft writes").start()
                self._worker.backlogs.add(self)
            self.writes.append(write)

    def _run(self) -> None:
        self._worker.local.is_background = True
        with self._lock:
            write = self.writes[0]
        while True:
            write.run()
            with self._lock:
                self.writes.popleft()
                if not self.writes:
                    self._worker.backlogs.discard(self)
                    return
                write = self.writes[0]


def is_worker() -> bool:
    return _worker is not None


def is_behind() -> bool:
    """Return whether earlier writes of the caller still wait for the cluster."""
    return _worker is not None and any(not write.done.is_set() for write in _worker.backlog().writes.copy())


def may_block(seconds: float) -> bool:
    """Return whether the caller may block for `seconds` while it waits for the cluster."""
    return _worker is None or monotonic() + seconds < _worker.wait_deadline()


def is_outage(error: BaseException | None) -> bool:
    """Return whether the error means an outage, so that the call may succeed when the cluster is back."""
    while isinstance(error, OperationalError | BackendError):
        error = error.__cause__
    return isinstance(error, NothingHappened | OutcomeUnknown) and not isinstance(error, NodeStopped | Rejected)


def complete(step: Callable[[], object], attempt_seconds: float = inf, *, wait: bool = True) -> None:
    """Call step(), a function that writes to the cluster. In a worker, retry it until the cluster is back.

    attempt_seconds: how long one call of step() blocks during an outage. If the caller may block that long, it makes
    the first call itself. Otherwise a background thread does.
    wait: whether the caller waits for the retries.

    Raises any error of step() that does not mean an outage. Raises Reject if the worker shuts down before the write is
    stored, so that the task is not acknowledged.
    """
    worker = _worker
    if worker is None:
        step()
        return
    if getattr(worker.local, "is_background", False):
        _repeat(step, lambda: False)
        return
    was_behind, attempt = is_behind(), worker.attempt()
    if attempt is not None and attempt.has_failed:
        return
    began_at = monotonic()
    deadline = worker.wait_deadline(0 if was_behind else LOOP_SECONDS)  # a working cluster answers in this time
    if was_behind:
        wait = wait and not worker.is_in_loop()
    elif began_at + attempt_seconds < deadline:
        try:
            step()
            return
        except Exception as error:
            if not is_outage(error):
                raise
            log.warning("a write waits for the cluster: %s", error)
    elif not wait:
        wait, deadline = True, min(deadline, began_at + LOOP_SECONDS)  # as long as a first attempt usually takes
    write = _Write(step, worker)
    worker.backlog().add(write)
    try:
        while wait and not write.done.wait(min(max(deadline - monotonic(), 0), PAUSE_SECONDS)):
            if worker.gives_up(began_at):
                log.error("the worker ends before the cluster is back, so a result or message is not stored")
                raise Reject("the worker ends before the cluster is back", requeue=True)
            if monotonic() >= deadline:
                log.warning("a write waits for the cluster in the background")
                break
    finally:
        is_left = write.leave()
    if not is_left and write.error is not None:
        raise write.error


def read[R](step: Callable[[], R]) -> R:
    """Call step(), a function that reads from the cluster, and return its result.

    In a worker, the read is retried during an outage, up to the same deadline that applies to a blocking write.
    """
    worker = _worker
    if worker is None:
        return step()
    began_at, deadline = monotonic(), worker.wait_deadline()
    if getattr(worker.local, "is_background", False):
        deadline = inf
    return _repeat(step, lambda: monotonic() >= deadline or worker.gives_up(began_at))


def as_caller(function: Callable[[], None]) -> Callable[[], None]:
    """Wrap a function so that it can run in another thread on behalf of the caller.

    The function's writes are then ordered with the caller's writes, and have the same time limits.
    """
    worker = _worker
    if worker is None:
        return function
    worker.backlog()
    task, local = _state.get_current_worker_task(), dict(worker.local.__dict__)
    request = task.request if task else None

    def run() -> None:
        worker.local.__dict__.update(local)
        with _as_task(task, request):
            function()

    return run


def _repeat[R](step: Callable[[], R], gives_up: Callable[[], bool]) -> R:
    while True:
        try:
            return step()
        except Exception as error:
            if not is_outage(error) or gives_up():
                raise
        sleep(PAUSE_SECONDS)


@contextmanager
def _as_task(task: Any, request: Any) -> Iterator[None]:
    """Make the task Celery's current task in this thread, so that messages sent in the block inherit its ids and
    priority."""
    if task is None:
        yield
        return
    _state._task_stack.push(task)
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.request_stack.pop()
        _state._task_stack.pop()


# The life of the worker


def _begin_worker(sender: Any, **_: Any) -> None:
    global _worker, _asked_to_end_at
    _worker, _asked_to_end_at = _Worker((sender.time_limit, sender.soft_time_limit)), mmap.mmap(-1, _TIME.size)
    _follow_tasks()
    sender.start = partial(_run_worker, sender.start, _worker)


def _run_worker(start: Callable[[], None], worker: _Worker) -> None:
    """Run the worker until it ends, and then reset the worker state.

    Celery sends no signal at a cold shutdown. The process may live on, as with Celery's start_worker in a test, and
    its calls must then raise the errors of an outage again. The state is kept if tasks or background writes outlive
    the worker. They wait for the cluster for END_SECONDS, as at a warm shutdown.
    """
    global _worker
    try:
        start()
    finally:
        if _worker is worker:
            _ask_to_end()
            if not worker.running_requests and not worker.backlogs:
                _worker = None


def _join_worker() -> None:
    """Initialise the worker state in a process that missed the signal worker_init.

    That happens if the process was not forked, or if only the result backend imports this module.
    """
    global _worker
    if _worker is None:
        conf = _state.get_current_app().conf
        _worker = _Worker((conf.task_time_limit, conf.task_soft_time_limit))
        _follow_tasks()


def _follow_tasks() -> None:
    signals.task_prerun.connect(_note_start)
    signals.task_prerun.receivers.sort(key=lambda one: one[0][0] != id(_note_start))  # first, as others may write
    signals.task_postrun.connect(_note_end)


def _begin_pool_process(**_: Any) -> None:
    _join_worker()
    if _worker is not None:
        _worker.runs_one_task = True


def _note_loop(**_: Any) -> None:
    _join_worker()
    if _worker is not None:
        _worker.local.is_loop = True


def _note_start(task: Any, **_: Any) -> None:
    if _worker is not None and not task.request.is_eager:
        _worker.running_requests.add(task.request)
        attempt = _worker.local.attempt = Attempt(task, _worker.limits)
        if _worker.runs_one_task:
            _worker.only_task = _OnlyTask(attempt, _worker.backlog(), threading.enumerate())


def _note_end(task: Any, **_: Any) -> None:
    if _worker is not None and not task.request.is_eager:
        _worker.running_requests.discard(task.request)
        _worker.only_task = None  # the task's own thread keeps it, for further receivers of this signal


def _ask_to_end(**_: Any) -> None:
    if not _TIME.unpack_from(_asked_to_end_at)[0]:
        _TIME.pack_into(_asked_to_end_at, 0, monotonic())


def _end(**_: Any) -> None:
    """Block until the background writes are complete, or the worker gives up."""
    worker = _worker
    if worker is None:
        return
    waits_since = monotonic() - END_SECONDS + LOOP_SECONDS  # the writes have had most of their time
    while worker.backlogs and not worker.gives_up(waits_since):
        sleep(PAUSE_SECONDS / 10)
    if worker.backlogs:
        count = sum(len(backlog.writes) for backlog in list(worker.backlogs))
        log.error("the worker ends before the cluster is back: %d results or messages are not stored", count)


def _end_worker(**_: Any) -> None:
    """At a warm shutdown, wait for the background writes, and then reset the worker state."""
    global _worker
    _ask_to_end()
    _end()
    _worker = None


def _forget_writes_of_parent() -> None:
    if _worker is not None:
        _worker.backlogs, _worker.local, _worker.only_task = set(), threading.local(), None


signals.worker_init.connect(_begin_worker)
signals.worker_process_init.connect(_begin_pool_process)
signals.worker_ready.connect(_note_loop)
signals.worker_shutting_down.connect(_ask_to_end)
signals.worker_shutdown.connect(_end_worker)
signals.worker_process_shutdown.connect(_end)
os.register_at_fork(after_in_child=_forget_writes_of_parent)
