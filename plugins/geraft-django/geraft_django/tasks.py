"""GeraftTasks: a backend for django.tasks (Django 6), which stores tasks in the cluster.

TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
python manage.py geraft_worker

The command `geraft tasks` of geraft-jobs depends on the names of the structures and on the form of the results.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import Any

from django.db import close_old_connections
from django.dispatch import Signal
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import Task, TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from geraft.common.logs import Logger
from geraft.errors import NothingHappened, OutcomeUnknown, Rejected
from geraft.objects.plain_values import plain_scalar, plain_value
from geraft.structures import Cache, Message, Queue, Structures, Worker
from geraft.structures.queueing.queues import describe_error
from geraft.structures.queueing.settling import through_outage
from geraft.structures.queueing.task_support import (
    SPARE_ATTEMPTS,
    UnknownTasks,
    refuse,
    release,
    result_lock,
    traceback_of,
)
from geraft_django.opened import own_name, store
from geraft_django.options import check_task_options

log = Logger(__name__)

RESULT_SECONDS = 24 * 3600
"""How long results are kept by default."""
ATTEMPTS_MAX = 3
"""Default for the maximum number of times that a task is started if its workers keep dying."""
FINAL = (TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED)

Keep = Callable[..., bool]
"""Type of a function that stores the final result of a task: GeraftTasks._keep_outcome, wrapped to retry during an
outage."""


class GeraftTasks(BaseTaskBackend):  # type: ignore[misc]
    """A backend for the tasks of Django 6, with priorities, earliest start times and results.

        TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}

    The tasks are stored in the site's cluster, and `manage.py geraft_worker` runs them.

    A task normally runs once. If its worker dies, another worker runs it again. After ATTEMPTS_MAX such attempts the
    task is FAILED. A task that raises an exception, including SystemExit, is FAILED at once. A task that a worker can't
    import waits for another worker.

    The backend accepts these OPTIONS:

    - ATTEMPTS_MAX: A task runs again if its task worker dies. After this many attempts, the task counts as failed.
      Default: 3.
    - RESULT_SECONDS: How long results and failed tasks are kept. The default is one day. None means no limit. Default:
      86400.

    If a worker loses its lease, a second worker may run the same task. Before the first worker stores a failure, it
    checks that the task is not SUCCESSFUL. The check and the write are not atomic, so a success between them is
    overwritten.

    A message that is not a task becomes a dead letter after ATTEMPTS_MAX + 7 deliveries.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        check_task_options(alias, self.options)
        seconds = self.options.get("RESULT_SECONDS", RESULT_SECONDS)
        self._result_seconds = None if seconds == math.inf else seconds
        self._attempts_max = self.options.get("ATTEMPTS_MAX", ATTEMPTS_MAX)
        self._unknown = UnknownTasks()
        self.is_running = False
        """Whether run_next() is executing a task. False while it waits for one."""

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Queue the task. Blocks until a majority of the nodes has it on disk."""
        self.validate_task(task)
        found = TaskResult(
            task=task,
            id=os.urandom(16).hex(),
            status=TaskResultStatus.READY,
            enqueued_at=timezone.now(),
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=list(args),
            kwargs=dict(kwargs),
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        delay_seconds = 0.0 if task.run_after is None else max((task.run_after - timezone.now()).total_seconds(), 0.0)
        self._keep(found)
        self._queue(task.queue_name).put(found.id, priority=-task.priority, delay_seconds=delay_seconds)
        task_enqueued.send(type(self), task_result=found)
        return found

    def get_result(self, result_id: str) -> TaskResult:
        """Return the present state of a task. Raises TaskResultDoesNotExist if the id is unknown or has expired."""
        held = self._results.get(result_id := plain_scalar(result_id))
        if held is None:
            raise TaskResultDoesNotExist(result_id)
        return self._result_of(result_id, held)

    def _result_of(self, result_id: str, held: Mapping[str, Any]) -> TaskResult:
        """Build a TaskResult from its stored form `held`. Imports the task, and raises any error of that import."""
        task = import_string(held["task"])
        found = TaskResult(
            task=task.using(**held["using"], backend=self.alias),
            id=result_id,
            status=TaskResultStatus(held["status"]),
            errors=[TaskError(exception_class_path=path, traceback=text) for path, text in held["errors"]],
            backend=self.alias,
            **{name: held[name] for name in PLAIN},
        )
        object.__setattr__(found, "_return_value", held["return_value"])
        return found

    def worker(self, queue_name: str, *other_names: str, take_turns: bool = False) -> Worker[str]:
        """Return a worker that runs the tasks of these queues in this process, one after the other.

        A queue is served only while all earlier ones are empty, unless take_turns is set.
        """
        queues = [self._queue(name) for name in dict.fromkeys([queue_name, *other_names])]
        worker: Worker[str] = Worker(queues, lambda message: self._process(message, worker), take_turns=take_turns)
        return worker

    def run_next(self, queue_name: str, timeout_seconds: float | None = None) -> TaskResult | None:
        """Run the next task of the queue in this process, and return its result. Returns None if there was none within
        the timeout, or if it can't be imported."""
        message = self.worker(queue_name).run_next(timeout_seconds)
        held = None if message is None or not isinstance(message.value, str) else self._results.get(message.value)
        if message is None or held is None or held["status"] not in FINAL:
            return None
        return self._result_of(message.value, held)

    def _process(self, message: Message[str], worker: Worker[str]) -> None:
        def keep(found: TaskResult, **fields: Any) -> bool:
            return through_outage(partial(self._keep_outcome, found, **fields), worker.waits_for_cluster)

        if type(message.value) is not str:
            refuse(message)
            return
        self.is_running = True
        try:
            found = self._result_to_run(message)
            if found is None:
                return
            if message.attempt > self._attempts_max:
                error = RuntimeError(f"{self._attempts_max} workers ended before they were done with it")
                self._fail(found, error, keep)
            else:
                self._run(found, message, keep)
        finally:
            self.is_running = False

    def _result_to_run(self, message: Message[str]) -> TaskResult | None:
        """Load the TaskResult of the task that the message names, in order to run the task.

        Returns None if the task must not run here: it has already ended or expired, or the message was returned to its
        queue.
        """
        try:
            held = self._results.get(message.value)
            if held is not None and held["status"] == TaskResultStatus.FAILED:  # `geraft tasks` may be requeuing it
                with result_lock(self._store, self._results.name, message.value):
                    held = self._results.get(message.value)
        except NothingHappened, OutcomeUnknown:
            release(message)
            return None
        if held is None:
            log.error("task %s is gone: it waited for longer than its result is kept", message.value)
            return None
        if held["status"] in FINAL:  # its worker died between the result and the acknowledgement
            return None
        try:
            return self._result_of(message.value, held)
        except BaseException as error:  # a module may raise anything while it is imported
            if Worker.is_ended_by(error):
                raise
            why = f"this one can't load it: {describe_error(error)}"
            self._unknown.release(message, held["task"], why)
            return None

    def _run(self, found: TaskResult, message: Message[str], keep: Keep) -> None:
        task, now = found.task, timezone.now()
        found.worker_ids.append(f"{socket.gethostname()}-{os.getpid()}")
        _set(found, status=TaskResultStatus.RUNNING, started_at=found.started_at or now, last_attempted_at=now)
        try:
            self._keep(found)
        except NothingHappened, OutcomeUnknown:
            release(message)  # after the outage another worker may hold it
            return
        except Rejected as error:  # the arguments leave no room for the worker's id
            self._fail(found, error, keep)
            return
        _send_signal(task_started, type(self), found)
        close_old_connections()
        try:
            context = (TaskContext(task_result=found),) if task.takes_context else ()
            args, kwargs = deepcopy((found.args, found.kwargs))  # the task may change them, and they are stored again
            value = normalize_json(task.call(*context, *args, **kwargs))
        except BaseException as error:  # sys.exit() ends the task, not the worker
            if Worker.is_ended_by(error):
                raise
            self._fail(found, error, keep)  # within the except block, as receivers may look at the exception
        else:
            _set(found, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
            try:
                keep(found)
            except Rejected as error:  # the value is too large, or can't be stored
                self._fail(found, error, keep)
            else:
                _send_signal(task_finished, type(self), found)
        finally:
            close_old_connections()

    def _fail(self, found: TaskResult, error: BaseException, keep: Keep) -> None:
        kind = type(error)
        found.errors.append(
            TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=traceback_of(error))
        )
        _set(found, status=TaskResultStatus.FAILED, finished_at=timezone.now(), _return_value=None)
        try:
            is_kept = keep(found)
        except Rejected:  # the arguments leave no room for the error
            is_kept = keep(found, args=[], kwargs={}, lacks_arguments=True)
        if is_kept:
            _send_signal(task_finished, type(self), found)

    # State in the cluster

    @property
    def _store(self) -> Structures:
        # A stale read could miss a task that was just queued, or the result of one that has ended.
        return store(Structures).with_options(exactly_once=True, consistency="linearizable")

    @property
    def _results(self) -> Cache[Any]:
        return self._store.cache(own_name(f"django task results {self.alias}", lasting=True))

    def _queue(self, name: str) -> Queue[str]:
        return self._store.queue(self._name_of_queue(name), attempts_max=self._attempts_max + SPARE_ATTEMPTS)

    def _name_of_queue(self, name: str) -> str:
        return own_name(f"django tasks {self.alias} {plain_scalar(name)}", lasting=True)

    def _keep_outcome(self, found: TaskResult, **fields: Any) -> bool:
        """Store the final result, and return whether it was stored. A failure is not stored if another attempt has
        succeeded.
        """
        if found.status == TaskResultStatus.FAILED:
            held = self._results.get(found.id)
            if held is not None and held["status"] == TaskResultStatus.SUCCESSFUL:
                log.warning("task %s has failed here, but has succeeded in another worker", found.id)
                return False
        self._keep(found, **fields)
        return True

    def _keep(self, found: TaskResult, **fields: Any) -> None:
        """Store the result, with the given fields replaced."""
        task = found.task
        held = {
            **{name: getattr(found, name) for name in PLAIN},
            "task": task.module_path,
            "using": {"priority": task.priority, "queue_name": task.queue_name, "run_after": task.run_after},
            "status": str(found.status),
            "errors": [(one.exception_class_path, one.traceback) for one in found.errors],
            "return_value": found._return_value,
            "queue": self._name_of_queue(task.queue_name),
            **fields,
        }
        self._results.set(found.id, plain_value(held), ttl_seconds=self._result_seconds if found.is_finished else None)


PLAIN = ("enqueued_at", "started_at", "finished_at", "last_attempted_at", "args", "kwargs", "worker_ids")
"""Fields of a result that are stored unchanged."""


def _set(found: TaskResult, **fields: Any) -> None:
    """Set fields of a result, which is a frozen dataclass."""
    for name, value in fields.items():
        object.__setattr__(found, name, value)


def _send_signal(signal: Signal, sender: type, found: TaskResult) -> None:
    """Send a signal of django.tasks. An exception of a receiver ends neither the task nor the worker."""
    try:
        signal.send_robust(sender, task_result=found)  # logs exceptions of receivers
    except BaseException as error:
        if Worker.is_ended_by(error):
            raise
        log.exception("a receiver of a signal about task %s raised", found.id)
