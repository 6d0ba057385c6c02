"""The worker for geraft_jobs.task: runs each call, stores its outcome, and queues the scheduled tasks."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, Protocol

from geraft.errors import ConfigError, LeaseLost, NodeStopped, NothingHappened, OutcomeUnknown, Rejected
from geraft.names import printable
from geraft.objects.plain_values import plain_value
from geraft.objects.values import pack, unpack
from geraft.structures import Message, Once, Transaction, Worker
from geraft.structures.queueing.queues import describe_error
from geraft.structures.queueing.task_support import UnknownTasks, refuse, release, traceback_of
from geraft.structures.queueing.workers import retry_delay_seconds
from geraft.threads.forked_greenlets import daemon_thread
from geraft_jobs.records import DEATHS_MAX, Records, TaskCall, is_call, new_call
from geraft_jobs.time_limits import TimeLimitExceeded, call_with_limit

log = logging.getLogger("geraft_jobs.tasks")  # the name in the logging settings of applications

SCHEDULE_PAUSE_SECONDS = 5.0
"""Pause after an error, before the worker tries again to queue a scheduled task."""
SCHEDULE_END_SECONDS = 5.0
"""How long a stopping worker waits for a write that queues a scheduled task."""

TaskContext = Callable[[], AbstractContextManager[Any]]
Commit = Callable[[Callable[[Transaction], None]], object]
"""Type of a function that applies a transaction: Message.acknowledge or Structures.transact."""


class Runnable(Protocol):
    """The part of a Task that a worker needs."""

    name: str
    queue: str
    retries: int
    time_limit_seconds: float | None
    function: Callable[..., Any]

    def once(self) -> Once | None: ...


class Outcome(NamedTuple):
    """The outcome of one execution of a task.

    error: the traceback; "" if the task succeeded.
    retry_seconds: the delay before the task is retried, if it will be retried.
    """

    value: Any = None
    error: str = ""
    seconds: float = 0.0
    retry_seconds: float | None = None


def attempt(
    task: Runnable, call: TaskCall, context: TaskContext = nullcontext, time_limit_seconds: float | None = None
) -> Outcome:
    """Call the function of the task once, and return the outcome.

    time_limit_seconds: the time limit that applies if the task has no limit of its own.
    """
    started_at = monotonic()
    try:
        with context():
            copy = unpack(pack(call))  # the task may change its arguments, which a retry needs as they were
            function = partial(task.function, *copy["args"], **copy["kwargs"])
            value = plain_value(call_with_limit(function, task.time_limit_seconds or time_limit_seconds))
    except BaseException as error:  # sys.exit() ends the task, not the worker
        if not isinstance(error, TimeLimitExceeded) and Worker.is_ended_by(error):
            raise
        failures = call["failures"] + 1
        retry_seconds = retry_delay_seconds(failures) if failures <= task.retries else None
        return Outcome(None, traceback_of(error), monotonic() - started_at, retry_seconds)
    return Outcome(value, "", monotonic() - started_at)


def conclude(records: Records, queue: str, call: TaskCall, outcome: Outcome, commit: Commit) -> Outcome:
    """Store and log the outcome. If it can't be stored, store a failure with the cause instead. Returns the stored
    outcome.
    """
    is_retried = False

    def write(outcome: Outcome, transaction: Transaction) -> None:
        nonlocal is_retried
        if outcome.retry_seconds is not None:
            is_retried = records.retry(transaction, queue, call, outcome.retry_seconds)
        elif outcome.error:
            records.fail(transaction, call["id"], outcome.error)
            records.list_as_failed(transaction, queue, call, outcome.error)
        else:
            records.succeed(transaction, call["id"], outcome.value)

    def unstored(cause: str) -> Outcome:
        what = f"{outcome.error}the call" if outcome.error else "the task has run, but its result"
        return Outcome(None, f"{what} can't be stored: {printable(cause)}", outcome.seconds)

    try:
        pack(outcome.value)  # may run the user's code; after its error inside `commit`, the task would run again
    except Exception as error:
        outcome = unstored(describe_error(error))
    try:
        commit(partial(write, outcome))
    except Rejected as error:  # a value is too large, or a name belongs to another kind of structure
        outcome = unstored(str(error))
        _commit_first(
            commit,
            partial(write, outcome),
            lambda transaction: records.fail(transaction, call["id"], outcome.error),
            lambda transaction: records.list_as_failed(transaction, queue, call, outcome.error),
        )
    if not is_retried:
        outcome = outcome._replace(retry_seconds=None)
    _log_outcome(call, outcome)
    if outcome.error and outcome.retry_seconds is None:
        with suppress(NothingHappened, OutcomeUnknown, Rejected):  # the next failure catches up
            records.trim_failed()
    return outcome


def _commit_first(commit: Commit, *changes: Callable[[Transaction], None]) -> None:
    """Try the alternative transactions in order, and commit the first one that the cluster accepts.

    If the cluster rejects all of them, raises the last Rejected error.
    """
    for change in changes[:-1]:
        with suppress(Rejected):
            commit(change)
            return
    commit(changes[-1])


def _log_outcome(call: TaskCall, outcome: Outcome) -> None:
    facts = printable(call["task"]), printable(call["id"]), outcome.seconds
    # Indented and escaped, so that the text of an exception can't pass for a log line.
    error = "".join(f"\n  {printable(line)}" for line in outcome.error.rstrip("\n").split("\n"))
    if not outcome.error:
        log.info("task %s %s succeeded in %.3f s", *facts)
    elif outcome.retry_seconds is None:
        log.error("task %s %s failed in %.3f s:%s", *facts, error)
    else:
        log.warning("task %s %s failed in %.3f s, and is retried in %.0f s:%s", *facts, outcome.retry_seconds, error)


class TaskWorker(Worker[Any]):
    """Runs the tasks of some queues. Tasks.worker describes the arguments."""

    def __init__(
        self,
        records: Records,
        known: Mapping[str, Runnable],
        queues: Iterable[str],
        *,
        threads: int,
        take_turns: bool,
        context: TaskContext,
        time_limit_seconds: float | None,
        check_site: Callable[[], None],
    ) -> None:
        handles = {name: records.queue(name) for name in queues}
        super().__init__(handles.values(), self._run_call, threads=threads, take_turns=take_turns)
        self._records = records
        self._known = known
        self._queue_names = {handle.name: name for name, handle in handles.items()}
        self._context = context
        self._time_limit_seconds = time_limit_seconds
        self._unknown = UnknownTasks()
        self._check_site = check_site
        self._refusal: ConfigError | None = None

    def run(self, *, until_empty: bool = False) -> None:
        """Run tasks as Worker.run does. Without until_empty, also queue the scheduled tasks of this worker's queues."""
        served = [] if until_empty else [one for one in self._known.values() if one.queue in self._queue_names.values()]
        ended = threading.Event()
        threads = {
            once: daemon_thread(self._follow_schedule, task, once, ended, name=f"geraft schedule {task.name}")
            for task in served
            if (once := task.once()) is not None
        }
        for thread in threads.values():
            thread.start()
        try:
            super().run(until_empty=until_empty)
        finally:
            ended.set()
            for once in threads:
                once.stop()
        deadline = monotonic() + SCHEDULE_END_SECONDS
        for thread in threads.values():
            thread.join(max(deadline - monotonic(), 0))
        if self._refusal is not None:
            raise self._refusal

    def _stop_if_site_is_unclear(self) -> None:
        """Stop the worker, and raise ConfigError, if its queues may be those of another site."""
        try:
            self._check_site()
        except ConfigError as error:
            self._refusal = error
            self.stop()
            raise

    def _follow_schedule(self, task: Runnable, once: Once, ended: threading.Event) -> None:
        while not ended.is_set():
            try:
                for slot in once:  # an exception leaves the slot unfinished, and any worker repeats it
                    self._stop_if_site_is_unclear()
                    self._records.add_for_slot(task.queue, new_call(task.name, (), {}), slot.time.timestamp())
            except Exception as error:
                log.error("the schedule of task %s failed: %s", printable(task.name), printable(repr(error)))
                if isinstance(error, NodeStopped):
                    return
                ended.wait(SCHEDULE_PAUSE_SECONDS)

    def _run_call(self, message: Message[TaskCall]) -> None:
        call, records = message.value, self._records
        if not is_call(call):
            refuse(message)
            return
        try:
            self._stop_if_site_is_unclear()
            reason = records.reason_to_skip(call["id"])
        except NothingHappened, OutcomeUnknown, ConfigError:
            release(message)  # after the outage another worker may hold it
            return
        if reason:
            message.acknowledge(lambda transaction: records.end(transaction, call["id"]))
            log.info("task %s %s is skipped: it %s", printable(call["task"]), printable(call["id"]), reason)
            return
        task = self._known.get(call["task"])
        if task is None:
            why = "none of this worker's modules defines it"
            self._unknown.release(message, call["task"], why)
            return
        if message.attempt > DEATHS_MAX:
            outcome = Outcome(error=f"{DEATHS_MAX} workers ended before they were done with {task.name}")
        else:
            outcome = attempt(task, call, self._context, self._time_limit_seconds)
        try:
            conclude(records, self._queue_names[message.queue.name], call, outcome, message.acknowledge)
        except LeaseLost:  # this worker was cut off from the cluster, which has returned the call to its queue
            log.warning("task %s %s has outlasted its lease, and may run twice", printable(task.name), call["id"])
            if not outcome.error:
                records.succeed_late(call["id"], outcome.value)
