"""Functions that run later, in any worker of the cluster, for sites without Celery.

    from geraft_jobs import task

    @task(retries=3)
    def send_mail(to: str) -> None: ...

    send_mail.later("ann@example.org", delay_seconds=60)

`geraft worker shop.tasks` runs a worker.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
from collections.abc import Callable, Iterable
from functools import update_wrapper
from time import monotonic
from traceback import format_exception
from typing import Any, Generic, ParamSpec, TypeVar, overload

from geraft import PerProcess
from geraft.common.signatures import signature_of
from geraft.errors import ConfigError, Rejected
from geraft.structures import Message, Queue, Structures, Worker
from geraft_jobs.places import place_of, store_at
from geraft_jobs.stores import Given, store_of
from geraft_jobs.waiting import found_in

log = logging.getLogger(__name__)

P = ParamSpec("P")
R = TypeVar("R")

RESULT_SECONDS = 24 * 3600.0
LEASE_SECONDS = 30.0
DEATHS_MAX = 3
"""A task counts as failed after this many workers have died while they ran it."""
AGAIN_SECONDS_MAX = 3600.0
"""The longest pause before a task is tried again."""
PAUSE_SECONDS = 5.0
TRACEBACK_CHARACTERS = 50_000
OPTIONS = ("delay_seconds", "priority")
"""Parameters of `later` that are not passed to the function."""


class TaskFailed(Exception):
    """The task raised an exception, or its workers died. The message has the worker's traceback."""


class Run(Generic[R]):
    """One call of a task that runs later. Another process gets it by its id: `task.run(id)`."""

    def __init__(self, tasks: Tasks, id: str) -> None:
        self._tasks = tasks
        self.id = id

    def __repr__(self) -> str:
        return f"<run {self.id}>"

    @property
    def is_done(self) -> bool:
        """Whether get() returns or raises at once."""
        return self.id in self._tasks.results

    def get(self, timeout_seconds: float | None = None) -> R:
        """Block until the task has ended, and return its result.

        Raises TaskFailed, and TimeoutError if the task does not end in time, or if its result has expired.
        """
        deadline = None if timeout_seconds is None else monotonic() + timeout_seconds
        pause = PAUSE_SECONDS if timeout_seconds is None else max(min(PAUSE_SECONDS, timeout_seconds), 0.001)
        tasks = self._tasks
        for found in found_in(tasks.store, tasks.results, [self.id], self.id, pause):
            if self.id in found:
                value, error = found[self.id]
                if error:
                    raise TaskFailed(error)
                result: R = value
                return result
            if deadline is not None and monotonic() >= deadline:
                raise TimeoutError(f"the task has not run within {timeout_seconds} s")
        raise AssertionError("the search has no end")


class Task(Generic[P, R]):
    """A function that runs here when it is called, and in a worker after `later`."""

    def __init__(self, tasks: Tasks, function: Callable[P, R], name: str, queue: str, retries: int) -> None:
        self._tasks = tasks
        self._function = function
        self.name = name
        self.queue = queue
        self.retries = retries
        update_wrapper(self, function)

    def __repr__(self) -> str:
        return f"<task {self.name}>"

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def later(self, *args: Any, delay_seconds: float = 0, priority: float = 0, **kwargs: Any) -> Run[R]:
        """Queue a call of the function for a worker. Returns once a majority of the nodes has the task on disk.

        delay_seconds: earliest start, from now. priority: the lowest comes first. Arguments have the types of
        replicated objects. Raises TypeError if they do not fit the function.
        """
        signature_of(self._function).bind(*args, **kwargs)
        id = os.urandom(12).hex()
        call = {"id": id, "task": self.name, "args": list(args), "kwargs": kwargs, "failures": 0}
        self._tasks.queue(self.queue).put(call, priority=priority, delay_seconds=delay_seconds)
        return Run(self._tasks, id)

    def run(self, id: str) -> Run[R]:
        """Return the run with this id. `later` returned it in any process."""
        return Run(self._tasks, id)


class Tasks:
    """The tasks of an application.

    store: as for store_of; by default the node in the directory GERAFT_DIRECTORY. name: prefix of the names of the
    structures in the cluster; each application needs its own. result_seconds: how long results are kept; 0: not at all.
    lease_seconds: time after the death of a worker until another one runs its task.
    """

    def __init__(
        self,
        store: Given | None = None,
        *,
        name: str = "tasks",
        result_seconds: float = RESULT_SECONDS,
        lease_seconds: float = LEASE_SECONDS,
    ) -> None:
        self.known: dict[str, Task[Any, Any]] = {}
        self._name = name
        self._result_seconds = result_seconds
        self._lease_seconds = lease_seconds
        self.use(store)

    def use(self, store: Given | None) -> None:
        """Store tasks here from now on. Call it before the first task is queued."""
        self._store = PerProcess(store_of_environment) if store is None else store_of(store)

    @property
    def store(self) -> Structures:
        return self._store.get()

    @property
    def results(self) -> Any:
        """[value, error] by id of the run."""
        return self.store.dict(f"{self._name} results")

    def queue(self, name: str) -> Queue[Any]:
        # The worker that gets the additional attempt only stores that the task has failed.
        store, attempts_max = self.store, DEATHS_MAX + 1
        return store.queue(f"{self._name} {name}", attempts_max=attempts_max, lease_seconds=self._lease_seconds)

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self, *, retries: int = 0, queue: str = "default", name: str = ""
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(  # type: ignore[misc]
        self, function: Callable[..., Any] | None = None, /, *, retries: int = 0, queue: str = "default", name: str = ""
    ) -> Any:
        """Turn a function into a task. Workers find it by its name, by default module and function.

        retries: number of further attempts if it raises, after a second, then two, four and so on, up to an hour.
        """
        if type(retries) is not int or retries < 0:
            raise ConfigError(f"retries must be a whole number from 0 on, not {retries!r}")

        def make(function: Callable[..., Any]) -> Task[..., Any]:
            taken = [one for one in signature_of(function).parameters if one in OPTIONS]
            if taken:
                raise ConfigError(f"{function.__qualname__}: `later` takes {taken[0]} itself, so rename the parameter")
            own_name = name or f"{function.__module__}.{function.__qualname__}"
            made: Task[..., Any] = Task(self, function, own_name, queue, retries)
            self.known[own_name] = made
            return made

        return make if function is None else make(function)

    def worker(self, queues: Iterable[str] = (), *, threads: int = 1) -> Worker[Any]:
        """Return a worker for these queues, by default for those of all known tasks."""
        names = list(queues) or sorted({one.queue for one in self.known.values()}) or ["default"]
        return Worker([self.queue(name) for name in names], self._carry_out, threads=threads)

    def _carry_out(self, message: Message[Any]) -> None:
        call = message.value
        task = self.known.get(call["task"])
        if message.attempt > DEATHS_MAX:
            self._keep(call["id"], None, f"{DEATHS_MAX} workers ended before they were done with {call['task']}")
            return
        if task is None:
            raise LookupError(
                f"this worker does not know the task {call['task']}: start it with the module of the task"
            )
        try:
            value = task(*call["args"], **call["kwargs"])
            if inspect.iscoroutine(value):
                value = asyncio.run(value)
        except BaseException as error:  # sys.exit() ends the task, not the worker
            if Worker.is_ended_by(error):
                raise
            self._fail(message, task, error)
            return
        try:
            self._keep(call["id"], value, "")
        except Rejected as error:  # the value is too large, or can't be stored
            self._fail(message, task, error)

    def _fail(self, message: Message[Any], task: Task[Any, Any], error: BaseException) -> None:
        call, failures = message.value, message.value["failures"] + 1
        text = traceback_of(error)
        if failures <= task.retries:
            pause = float(min(2 ** min(failures - 1, 20), AGAIN_SECONDS_MAX))
            log.warning("task %s failed, and is tried again in %.0f s:\n%s", task.name, pause, text)
            message.queue.put({**call, "failures": failures}, delay_seconds=pause)
        else:
            log.error("task %s failed:\n%s", task.name, text)
            self._keep(call["id"], None, text)

    def _keep(self, id: str, value: Any, error: str) -> None:
        if self._result_seconds:
            self.results.set(id, [value, error], ttl_seconds=self._result_seconds)


def store_of_environment() -> Structures:
    """The store in the directory that GERAFT_DIRECTORY names. Raises ConfigError."""
    directory = os.environ.get("GERAFT_DIRECTORY")
    if not directory:
        raise ConfigError(
            "tasks have no store: set GERAFT_DIRECTORY to the directory of the node, or call geraft_jobs.use(store)"
        )
    return store_at(place_of([f"geraft://{os.path.abspath(directory)}"], {}))


def traceback_of(error: BaseException) -> str:
    """The end of the traceback, as text that can be stored."""
    try:
        text = "".join(format_exception(error))
    except BaseException:  # the user's code may raise while its error is described
        text = f"{type(error).__name__}, which can't be shown\n"
    return text[-TRACEBACK_CHARACTERS:].encode(errors="backslashreplace").decode()


tasks = Tasks()
task = tasks.task
use = tasks.use
