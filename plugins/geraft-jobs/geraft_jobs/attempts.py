"""Attempt: the time limits and the outcome of one run of a Celery task, as needed for its writes to the cluster."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Any

from celery.utils.log import get_logger

from geraft_jobs import late_acks

log = get_logger(__name__)

MARGIN_SECONDS = 2.0
"""A task stops waiting this long before its time limit, or at half the limit if that is later."""
LAST_MARGIN_SECONDS = 0.3
"""Every wait ends at least this long before a time limit. Otherwise Celery would interrupt the wait, and the write
would be lost.
"""

Limits = tuple[float | None, float | None]
"""A hard and a soft time limit in seconds."""


class Attempt:
    """The run of the task that is starting in the calling thread. Safe in any thread.

    default_limits: the worker's default time limits.
    """

    def __init__(self, task: Any, default_limits: Limits) -> None:
        self._task, self._request, self._began_at = task, task.request, monotonic()
        own = task.time_limit, task.soft_time_limit
        given = zip(task.request.timelimit or (None, None), own, default_limits, strict=True)
        self._limits = [float(next(filter(None, one), inf)) for one in given]
        name = (task.request.properties or {}).get(late_acks.PROPERTY)
        self.marker = late_acks.Marker(str(name)) if name else None
        """The marker that delays the acknowledgement until the task's writes are stored; None without acks_late."""
        self.has_failed = False
        """Whether fail() was called. Further writes are then dropped, as the task would not have made them after an
        exception.
        """

    @property
    def is_current(self) -> bool:
        """Whether the calling thread is inside this run."""
        return any(request is self._request for request in self._task.request_stack.stack)

    def wait_deadline(self, seconds_min: float = 0) -> float:
        """Return the time until which the task may block. seconds_min: the shortest wait, which only a nearer time
        limit reduces.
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
