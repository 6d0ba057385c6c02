"""Run: the caller's view of one call of a task."""

from __future__ import annotations

from time import monotonic
from typing import Generic, Protocol, TypeVar

from geraft_jobs.records import CANCELLED, CANCELLED_TEXT, Records, Status
from geraft_jobs.waiting import found_in

R = TypeVar("R")

PAUSE_SECONDS = 5.0


class TaskFailed(Exception):
    """The task raised an exception, or its workers died. The message has the worker's traceback."""


class TaskCancelled(TaskFailed):
    """The run was cancelled."""


class HasRecords(Protocol):
    """The interface of Tasks that a Run uses. A Run looks the store up through it each time, because the process may
    have forked."""

    @property
    def records(self) -> Records: ...


class Run(Generic[R]):
    """A handle for one queued call of a task. Another process can get the same handle with `task.run(id)`."""

    def __init__(self, tasks: HasRecords, id: str) -> None:
        self._tasks = tasks
        self.id = id

    def __repr__(self) -> str:
        return f"<run {self.id}>"

    @property
    def is_done(self) -> bool:
        """Whether the run has ended, so that get() would return or raise at once."""
        return self.status not in ("pending", "unknown")

    @property
    def status(self) -> Status:
        """One of "pending" (waits, runs, or waits for a retry), "succeeded", "failed", "cancelled" and "unknown".

        "unknown": there is no such run, or its result has expired.

        A run that is more than a week overdue is "unknown" until it ends, and can't be cancelled.
        """
        return self._tasks.records.status(self.id)

    def cancel(self) -> bool:
        """Keep workers from starting the task. Returns False if the run has ended or is unknown.

        True does not prove that the task will not run: a worker that has already taken the task may start or continue
        it. The task is then not retried. If it succeeds or fails for good, that outcome replaces "cancelled".
        """
        return self._tasks.records.cancel(self.id)

    def get(self, timeout_seconds: float | None = None) -> R:
        """Block until the task has ended, and return its result.

        Raises TaskFailed, or its subclass TaskCancelled. Raises TimeoutError if the task does not end in time, or if
        its result has expired.
        """
        deadline = None if timeout_seconds is None else monotonic() + timeout_seconds
        pause = PAUSE_SECONDS if timeout_seconds is None else max(min(PAUSE_SECONDS, timeout_seconds), 0.001)
        records = self._tasks.records
        changes = found_in(records.store, records.results, [self.id], self.id, pause, deadline)
        for number, found in enumerate(changes):
            if self.id in found:
                value, error = found[self.id]
                if error:
                    raise TaskCancelled(error) if value == CANCELLED else TaskFailed(error)
                result: R = value
                return result
            if number == 0 and records.is_marked_cancelled(self.id):  # the mark may outlast the result
                raise TaskCancelled(CANCELLED_TEXT)
            if deadline is not None and monotonic() >= deadline:
                raise TimeoutError(f"the task has not run within {timeout_seconds} s")
        raise AssertionError("found_in must never end")
