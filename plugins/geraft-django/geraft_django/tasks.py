"""GeraftTasks: a backend for django.tasks (Django 6), which stores tasks in the cluster.

TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
python manage.py geraft_worker
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Mapping
from traceback import format_exception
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
from geraft.errors import Rejected
from geraft.structures import Cache, Message, Queue, Structures, Worker
from geraft_django.opened import own_name, store

log = Logger(__name__)

RESULT_SECONDS = 24 * 3600
"""How long results are kept by default."""
ATTEMPTS_MAX = 3
"""How many workers may die during a task, by default."""
TRACEBACK_CHARACTERS = 50_000
"""Of a longer traceback only the end is stored."""


class GeraftTasks(BaseTaskBackend):  # type: ignore[misc]
    """Stores tasks with priorities, earliest start times and results, in the cluster of the setting GERAFT.

    A task runs once. If its worker dies, another one runs it again, up to ATTEMPTS_MAX times; then it is FAILED. A task
    that raises is FAILED at once, also after SystemExit. OPTIONS: RESULT_SECONDS, ATTEMPTS_MAX.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        seconds = self.options.get("RESULT_SECONDS", RESULT_SECONDS)
        self._result_seconds = None if seconds == math.inf else seconds
        self._attempts_max = self.options.get("ATTEMPTS_MAX", ATTEMPTS_MAX)
        self.is_running = False
        """Whether run_next runs a task, rather than waits for one."""

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Blocks until a majority has the task on disk."""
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
        held = self._results.get(result_id)
        if held is None:
            raise TaskResultDoesNotExist(result_id)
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

    def worker(self, queue_name: str) -> Worker[str]:
        """Return a worker that runs the tasks of this queue in this process, one after the other."""
        return Worker([self._queue(queue_name)], self._deal_with)

    def run_next(self, queue_name: str, timeout_seconds: float | None = None) -> TaskResult | None:
        """Run the next task of the queue in this process, and return its result; None if there was none within the
        timeout."""
        message = self.worker(queue_name).run_next(timeout_seconds)
        if message is None:
            return None
        try:
            return self.get_result(message.value)
        except TaskResultDoesNotExist:
            return None

    def _deal_with(self, message: Message[str]) -> None:
        self.is_running = True
        try:
            found = self.get_result(message.value)
            if message.attempt > self._attempts_max:
                self._fail(found, RuntimeError(f"{self._attempts_max} workers ended before they were done with it"))
            else:
                self._run(found)
        except TaskResultDoesNotExist:
            log.error("task %s is gone: it waited for longer than its result is kept", message.value)
        finally:
            self.is_running = False

    def _run(self, found: TaskResult) -> None:
        task, now = found.task, timezone.now()
        found.worker_ids.append(f"{socket.gethostname()}-{os.getpid()}")
        _set(found, status=TaskResultStatus.RUNNING, started_at=found.started_at or now, last_attempted_at=now)
        self._keep(found)
        _tell(task_started, type(self), found)
        close_old_connections()
        try:
            context = (TaskContext(task_result=found),) if task.takes_context else ()
            value = normalize_json(task.call(*context, *found.args, **found.kwargs))
        except BaseException as error:  # sys.exit() ends the task, not the worker
            if Worker.is_ended_by(error):
                raise
            self._fail(found, error)  # within the except block, as receivers may look at the exception
        else:
            try:
                self._finish(found, TaskResultStatus.SUCCESSFUL, value)
            except Rejected as error:  # the value is too large, or can't be stored
                self._fail(found, error)
        finally:
            close_old_connections()

    def _fail(self, found: TaskResult, error: BaseException) -> None:
        kind = type(error)
        found.errors.append(
            TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=_traceback_of(error))
        )
        self._finish(found, TaskResultStatus.FAILED, None)

    def _finish(self, found: TaskResult, status: TaskResultStatus, value: Any) -> None:
        _set(found, status=status, finished_at=timezone.now(), _return_value=value)
        self._keep(found)
        _tell(task_finished, type(self), found)

    # State in the cluster

    @property
    def _store(self) -> Structures:
        return store().with_options(exactly_once=True)

    @property
    def _results(self) -> Cache[Any]:
        return self._store.cache(own_name(f"django task results {self.alias}", lasting=True))

    def _queue(self, name: str) -> Queue[str]:
        name = own_name(f"django tasks {self.alias} {name}", lasting=True)
        # The worker that takes it once more records the failure.
        return self._store.queue(name, attempts_max=self._attempts_max + 1)

    def _keep(self, found: TaskResult) -> None:
        task = found.task
        held = {
            **{name: getattr(found, name) for name in PLAIN},
            "task": task.module_path,
            "using": {"priority": task.priority, "queue_name": task.queue_name, "run_after": task.run_after},
            "status": str(found.status),
            "errors": [(one.exception_class_path, one.traceback) for one in found.errors],
            "return_value": found._return_value,
        }
        self._results.set(found.id, held, ttl_seconds=self._result_seconds if found.is_finished else None)


PLAIN = ("enqueued_at", "started_at", "finished_at", "last_attempted_at", "args", "kwargs", "worker_ids")
"""Fields of a result that are stored unchanged."""


def _set(found: TaskResult, **fields: Any) -> None:
    """Set fields of a result, which is a frozen dataclass."""
    for name, value in fields.items():
        object.__setattr__(found, name, value)


def _tell(signal: Signal, sender: type, found: TaskResult) -> None:
    """Send a signal of django.tasks. An exception of a receiver ends neither the task nor the worker."""
    try:
        signal.send_robust(sender, task_result=found)  # logs exceptions of receivers
    except BaseException as error:
        if Worker.is_ended_by(error):
            raise
        log.exception("a receiver of a signal about task %s raised", found.id)


def _traceback_of(error: BaseException) -> str:
    try:
        text = "".join(format_exception(error))
    except BaseException:  # the user's code may raise anything while its error is described
        text = f"{type(error).__name__}, which can't be shown\n"
    return text[-TRACEBACK_CHARACTERS:].encode(errors="backslashreplace").decode()
