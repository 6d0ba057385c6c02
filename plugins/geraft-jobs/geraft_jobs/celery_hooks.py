"""The hooks that the transport installs in a Celery worker. This module does not import Celery, as kombu is also used
without it.
"""

from __future__ import annotations

import selectors
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from geraft_jobs.late_acks import PROPERTY


def adapt_worker(driver_type: str) -> None:
    """Prepare the worker of this process, if there is one, for the transport. May be called again."""
    mingle = sys.modules.get("celery.worker.consumer.mingle")
    if mingle is not None:
        # A new worker asks the others for the revoked tasks only with the brokers in this set.
        mingle.Mingle.compatible_transports.add(driver_type)
        sys.modules["celery.signals"].task_received.connect(note_failure)
        sys.modules["celery.signals"].task_received.connect(name_marker)
        sys.modules["celery.signals"].worker_ready.connect(keep_begun_tasks)


def count_waiting_tasks() -> int:
    """Return the number of tasks that wait for a free slot in this process's worker pool; 0 if there is no worker."""
    state = sys.modules.get("celery.worker.state")
    return 0 if state is None else len(state.reserved_requests) - len(state.active_requests)


def keep_begun_tasks(sender: Any, **_: Any) -> None:
    """Make the prefork pool keep track of each task that it has sent to a child process, even during a shutdown.

    At a shutdown, the pool's flush() normally drops the tasks that no child has reported as started. That causes two
    problems. A task that is already in the pipe to a child still runs but is never acknowledged, so it runs again on
    another worker. And if a task is only partly in the pipe, the child waits for the rest for ever.
    """
    flush, pool = sender.pool.flush, getattr(sender.pool, "_pool", None)
    if flush is None or pool is None or not hasattr(pool, "_active_writers"):
        return

    def flush_unsent() -> None:
        sent = {id: job for id, job in pool._cache.items() if job._write_to is not None and job._write_to._is_alive()}
        is_cold = sys.modules["celery.worker.state"].should_terminate is not None
        for job in sent.values():
            if not is_cold and (writer := job._writer()) in pool._active_writers:
                finish_sending(job._write_to, writer)
        flush()
        pool._cache.update({id: job for id, job in sent.items() if not job.ready()})

    sender.pool.flush = flush_unsent


def finish_sending(process: Any, writer: Iterator[None]) -> None:
    """Block until the whole task is in the pipe to the process, or the process has ended. writer: a generator that
    yields while the pipe is full.
    """
    with selectors.DefaultSelector() as selector, suppress(StopIteration, OSError):
        selector.register(process.inqW_fd, selectors.EVENT_WRITE)
        while process._is_alive():
            if selector.select(0.5):
                next(writer)


def name_marker(request: Any, **_: Any) -> None:
    """Assign a marker file name to a task with acks_late; see late_acks.py.

    The name is stored in the message, where both the channel and the process that runs the task find it.
    """
    message = request.message
    if request.task.acks_late and hasattr(message.channel, "late_acks"):
        message.marker = message.properties[PROPERTY] = message.delivery_tag


def note_failure(request: Any, **_: Any) -> None:
    """Set the attribute `failure` of the request's message if the task fails for another reason than Reject.

    The transport needs this to count attempts: Celery uses the same call to requeue a task that raised Reject, a task
    whose process died, and a task that ran out of time.

    Also report a task that calls sys.exit() as a lost process, as Celery itself does from 5.7 on. Earlier releases
    expect that from billiard, which reports the SystemExit since 4.3. They would neither repeat the task nor fail it.

    If the process of a chord's header task is lost, geraft's result backend first finishes what that process has left.
    """
    converts_exit = sys.modules["celery"].VERSION[:2] < (5, 7)
    is_chord_part = bool(request.chord) and hasattr(request.task.backend, "_resume_lost_success")
    if not request.task.acks_late and not converts_exit and not is_chord_part:
        return
    message, on_failure = request.message, weakref.WeakMethod(request.on_failure)

    def noting(info: Any, *args: Any, **kwargs: Any) -> Any:
        if converts_exit and issubclass(info.type, SystemExit | KeyboardInterrupt):
            info = _lost_process(info.type.__name__)
        reject, error = sys.modules["celery.exceptions"].Reject, getattr(info.exception, "exc", info.exception)
        if not issubclass(info.type, reject):
            message.failure = info.type.__name__
        elif isinstance(error.reason, reject):  # Task.retry wraps an error of its sending in Reject(requeue=False)
            error.requeue = error.reason.requeue
        method, lost = on_failure(), sys.modules["celery.exceptions"].WorkerLostError
        if method and is_chord_part and issubclass(info.type, lost | SystemExit | KeyboardInterrupt):
            failed = method.__self__
            failed.task.backend._resume_lost_success(failed._context)
        return method and method(info, *args, **kwargs)

    request.on_failure = noting


def _lost_process(reason: str) -> Any:
    """Return the ExceptionInfo for a task whose process has ended."""
    try:
        raise sys.modules["celery.exceptions"].WorkerLostError(f"the task has ended its process with {reason}")
    except Exception:
        return sys.modules["billiard.einfo"].ExceptionInfo()
