"""Attempt: one run of a Celery task. It tracks how long the run's writes to the cluster may block, and whether one
has failed."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Any

from celery.utils.log import get_logger

from geraft_jobs import late_acks

log = get_logger(__name__)

MARGIN_SECONDS = 2.0
"""Safety margin before a task's time limit, at which the task stops waiting for the cluster. The margin is at most
half of the limit."""
LAST_MARGIN_SECONDS = 0.3
"""Minimum margin between the end of any wait for the cluster and a task's time limit.

Without it, Celery would interrupt the wait, and the write would be lost.
"""

Limits = tuple[float | None, float | None]
"""A hard and a soft time limit in seconds."""


class Attempt:
    """One run of a Celery task. Create it in the thread in which the task is starting; any thread may use it
    afterwards.

    default_limits: the worker's default hard and soft time limits.
    """

    def __init__(self, task: Any, default_limits: Limits) -> None:
        self._task, self._request, self._began_at = task, task.request, monotonic()
        own = task.time_limit, task.soft_time_limit
        given = zip(task.request.timelimit or (None, None), own, default_limits, strict=True)
        self._limits = [float(next(filter(None, one), inf)) for one in given]
        name = (task.request.properties or {}).get(late_acks.PROPERTY)
        self.marker = late_acks.Marker(str(name)) if name else None
        """The marker file that delays the task's acknowledgement until its writes are stored; None without
        acks_late."""
        self.has_failed = False
        """Whether fail() was called. The task's further writes are then dropped, because the task would not have
        made them if the error had been raised inside it."""

    @property
    def is_current(self) -> bool:
        """Whether the calling thread is inside this run."""
        return any(request is self._request for request in self._task.request_stack.stack)

    def wait_deadline(self, seconds_min: float = 0) -> float:
        """Return the monotonic time until which the task may block while it waits for the cluster.

        seconds_min: the minimum wait from now. It is shortened only if a time limit of the task would pass earlier.
        """
        now, limit = monotonic(), min(self._limits)
        ahead = [self._began_at + one - LAST_MARGIN_SECONDS for one in self._limits if self._began_at + one > now]
        return max(self._began_at + max(limit - MARGIN_SECONDS, limit / 2), min([now + seconds_min, *ahead]))

    def fail(self, error: BaseException) -> bool:
        """Fail the task with the error of a write that ran in the background. Returns whether the failure is stored."""
        self.has_failed = True
        task, request = self._task, self._request
        is_ignored = task.ignore_result or getattr(request, "ignore_result", False)
        try:
            stores = not is_ignored or task.store_errors_even_if_ignored
            task.backend.mark_as_failure(request.id, error, request=request, store_result=stores)
        except Exception:
            log.exception("the failure of task %s can't be stored", request.id)
            return False
        return True
