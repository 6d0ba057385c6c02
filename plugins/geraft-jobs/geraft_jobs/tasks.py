"""Functions that run later, in any worker of the cluster, for sites without Celery.

    from geraft_jobs import task

    @task(retries=3)
    def send_mail(to: str) -> None: ...

    send_mail.later("ann@example.org", delay_seconds=60)

`geraft worker shop.tasks` runs a worker.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta, tzinfo
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast, overload

from geraft.common.no_ops import do_nothing, return_true
from geraft.common.signatures import signature_of
from geraft.errors import ConfigError
from geraft.objects.plain_values import plain_scalar, plain_value
from geraft.sites import read_setting
from geraft.structures import Once, Queue, Structures, Worker
from geraft.structures.base.state import SECONDS_MAX, check_seconds
from geraft.structures.coordination.schedules import parse_schedule
from geraft.structures.queueing.queue_state import check_priority
from geraft.structures.queueing.settling import through_outage
from geraft_jobs.default_names import name_for_site
from geraft_jobs.places import place_of, store_at
from geraft_jobs.records import FAILED_MAX, LEASE_SECONDS, NAME, RESULT_SECONDS, RESULTS_SUFFIX, Records, new_call
from geraft_jobs.running import TaskContext, TaskWorker
from geraft_jobs.runs import Run
from geraft_jobs.stores import Given, PerCluster, store_of, store_of_tests

if TYPE_CHECKING:
    from geraft_jobs.immediate import Immediate

P = ParamSpec("P")
R = TypeVar("R")

OPTIONS = ("delay_seconds", "priority")
"""The parameters of `later` that are not passed to the function. Do not add any: that would break tasks with a
parameter of the same name.
"""

Duration = float | timedelta


class Task(Generic[P, R]):
    """A function that can run in a worker. Tasks.task creates this object.

    Calling the object runs the function in the caller. later() queues the call for a worker.
    """

    def __init__(
        self,
        tasks: Tasks,
        function: Callable[P, R],
        name: str,
        queue: str,
        retries: int,
        time_limit_seconds: float | None = None,
        schedule: str | Duration | None = None,
        time_zone: str | tzinfo = "UTC",
    ) -> None:
        update_wrapper(self, function)
        self._tasks = tasks
        self.function: Callable[..., Any] = function
        self.name = name
        self.queue = queue
        self.retries = retries
        self.time_limit_seconds = time_limit_seconds
        self._schedule = schedule
        self._time_zone = time_zone

    def __repr__(self) -> str:
        return f"<task {self.name}>"

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self.function(*args, **kwargs)
        return result

    def later(self, *args: Any, delay_seconds: Duration = 0, priority: float = 0, **kwargs: Any) -> Run[R]:
        """Queue a call of the function for a worker. Returns once a majority of the nodes has the task on disk.

        delay_seconds: the minimum delay before the task starts, as a number or a timedelta. A negative timedelta means
        no delay.
        priority: tasks with a lower number run first.
        args, kwargs: the arguments of the function. They must have types that replicated objects support. An instance
        of a subclass of str, int, float, dict or list arrives as that base type, unless its type is registered.

        Raises TypeError if the arguments do not match the function's signature.
        """
        signature_of(self.function).bind(*args, **kwargs)
        if isinstance(delay_seconds, timedelta):
            delay_seconds = max(delay_seconds.total_seconds(), 0)
        check_seconds(delay_seconds := plain_scalar(delay_seconds))
        check_priority(priority := plain_scalar(priority))
        call = new_call(self.name, plain_value(args), plain_value(kwargs), priority)
        if self._tasks.immediate is not None:
            self._tasks.immediate.run(self, call)
        else:
            self._tasks.records.add(self.queue, call, delay_seconds)
        return self.run(call["id"])

    def run(self, id: str) -> Run[R]:
        """Return the run with this id, which `later` may have created in any process."""
        return Run(self._tasks.immediate or self._tasks, plain_scalar(id))

    def once(self) -> Once | None:
        """Return the Once structure that assigns each scheduled time of the task to one worker; None if the task has
        no schedule."""
        if self._schedule is None:
            return None
        records = self._tasks.records
        name = f"{records.name}:schedule:{self.name}"
        return records.store.once(name, self._schedule, time_zone=self._time_zone, missed="latest", again=True)


class Tasks:
    """The tasks of an application.

    store: the store that holds the tasks, in any form that store_of() accepts. The default is the node in the directory
    GERAFT_DIRECTORY.
    name: the prefix for the names of the structures in the cluster. All programs that pass the same name share
    their tasks. By default, each site has its own name, and that of the first site is "tasks".
    result_seconds: how long results are kept; 0 keeps none, and math.inf keeps them for ever.
    lease_seconds: the time after the death of a worker until another worker runs its task.
    failed_max: how many failed runs are kept for `geraft tasks`, each for a week. The oldest are deleted first.
    """

    def __init__(
        self,
        store: Given | None = None,
        *,
        name: str | None = None,
        result_seconds: float = RESULT_SECONDS,
        lease_seconds: float = LEASE_SECONDS,
        failed_max: int = FAILED_MAX,
    ) -> None:
        _check_count(failed_max, "failed_max")
        if not isinstance(name, str | None):
            raise ConfigError(f"name must be text, not {name!r}")
        if not isinstance(lease_seconds, int | float) or not 0 < lease_seconds <= SECONDS_MAX:
            raise ConfigError(f"lease_seconds must be above 0 and at most {SECONDS_MAX:.0f}, not {lease_seconds!r}")
        if result_seconds and not (isinstance(result_seconds, int | float) and result_seconds > 0):
            raise ConfigError(f"result_seconds must be 0 or more, not {result_seconds!r}")
        self.known: dict[str, Task[Any, Any]] = {}
        self.immediate: Immediate | None = None
        """The object that runs tasks in the caller during a `with immediately()` block; None outside such a block."""
        self._keeps_results = bool(result_seconds)
        self._name = name
        self._check_site: Callable[[], None] = do_nothing
        self._settings = result_seconds, lease_seconds, failed_max
        self.use(store)

    def use(self, store: Given | None) -> None:
        """Use this store for the tasks from now on. Call it before the first task is queued."""
        self._store = store_of(store_of_environment if store is None else store)
        self._records = PerCluster(self._find_records)

    def _find_records(self) -> Records:
        store, name = self._store.get(), self._name
        if name is None:
            remedy = f'pass a name to geraft_jobs.Tasks: name="{NAME}" for the default queues, or a new one'
            name, self._check_site = name_for_site(store, NAME, remedy)
        return Records(store, name, *self._settings)

    @property
    def records(self) -> Records:
        return self._records.get()

    @property
    def store(self) -> Structures:
        return self._store.get()

    @property
    def results(self) -> Any:
        """The dict of results in the cluster. It maps the id of each run to [value, error]."""
        return self.records.results

    def queue(self, name: str) -> Queue[Any]:
        return self.records.queue(name)

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self,
        *,
        retries: int = 0,
        queue: str = "default",
        name: str = "",
        time_limit_seconds: Duration | None = None,
        schedule: str | Duration | None = None,
        time_zone: str | tzinfo = "UTC",
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(  # type: ignore[misc]
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        retries: int = 0,
        queue: str = "default",
        name: str = "",
        time_limit_seconds: Duration | None = None,
        schedule: str | Duration | None = None,
        time_zone: str | tzinfo = "UTC",
    ) -> Any:
        """Turn a function, which may be async, into a task. Raises ConfigError.

        retries: how often the task is retried if it raises an exception. The delay is one second, then two, four and so
        on, up to an hour.
        queue: the name of the task's queue. Any name is allowed except "results", under which the results are stored.
        name: the name by which workers find the task. The default is made from the module and the function name.
        time_limit_seconds: the time after which TimeLimitExceeded is raised inside the running task.
        docs/sites/tasks.md says what it interrupts.
        schedule: a cron expression in time_zone, or an interval. The workers queue the task once for each scheduled
        time, without arguments.

        Retries keep the priority of the call. Each retry gets the arguments as they were queued, even if an earlier
        execution has changed them.
        """
        _check_count(retries, "retries")
        limit_seconds = _checked_limit(time_limit_seconds)
        queue = self._checked_queue(queue)
        if name and not isinstance(name, str):
            raise ConfigError(f"the name of a task must be text, not {name!r}")
        if isinstance(schedule, bool) or not isinstance(schedule, str | int | float | timedelta | None):
            raise ConfigError(f"a schedule must be a cron expression, seconds or a timedelta, not {schedule!r}")
        parse_schedule(schedule, time_zone)

        def make(function: Callable[..., Any]) -> Task[..., Any]:
            signature = signature_of(function)
            own_name = plain_scalar(name) or f"{function.__module__}.{function.__qualname__}"
            taken = [one for one in signature.parameters if one in OPTIONS]
            if taken:
                raise ConfigError(f"{own_name}: `later` reserves the name {taken[0]}, so rename the parameter")
            if schedule is not None:
                try:
                    signature.bind()
                except TypeError as error:
                    raise ConfigError(f"{own_name} has a schedule, so it gets no arguments: {error}") from None
            made: Task[..., Any] = Task(self, function, own_name, queue, retries, limit_seconds, schedule, time_zone)
            self.known[own_name] = made
            return made

        return make if function is None else make(function)

    def worker(
        self,
        queues: Iterable[str] = (),
        *,
        threads: int = 1,
        take_turns: bool | None = None,
        time_limit_seconds: Duration | None = None,
        context: TaskContext = nullcontext,
    ) -> Worker[Any]:
        """Return a worker for these queues, by default for the queues of all known tasks. If the tasks have no
        `name`, this waits until the cluster answers.

        take_turns: whether the queues are served round-robin. With False, a queue is served only while all earlier ones
        are empty. The default is False if queues are named, and True otherwise.
        time_limit_seconds: the time limit for tasks that have no limit of their own.
        context: a function that returns a context manager in which each task runs, such as app.app_context.

        A worker with several queues waits on all of them at once. The write that stores a task also assigns it to the
        idle worker that has waited longest.

        If a worker lacks the code of a task or the class of an argument, it logs that once an hour. The task is offered
        again after 5 s, or later if many such tasks wait. A message that is not a task, or whose failure can't be
        stored, becomes a dead letter after ten deliveries, and its run gets no result.
        """
        limit_seconds = _checked_limit(time_limit_seconds)
        named = [self._checked_queue(one) for one in queues]
        self._store.get()  # a node that can't be opened is an error, and not an outage
        return TaskWorker(
            through_outage(self._records.get, return_true),
            self.known,
            named or sorted({one.queue for one in self.known.values()}) or ["default"],
            threads=threads,
            take_turns=not named if take_turns is None else take_turns,
            context=context,
            time_limit_seconds=limit_seconds,
            check_site=self._check_site,
        )

    @contextmanager
    def immediately(self) -> Iterator[None]:
        """Let `later` run each task at once in the calling thread, without a cluster. For tests; affects all threads.

        Delays are ignored, and retries follow without a pause. Arguments and results are converted as for a cluster. An
        exception of the task is logged, and Run.get raises TaskFailed.

        If the caller runs an event loop, an async task gets its own loop in another thread, and the caller's loop
        waits.
        """
        from geraft_jobs.immediate import Immediate  # loads geraft.testing

        before, self.immediate = self.immediate, Immediate()
        try:
            yield
        finally:
            self.immediate = before

    def _checked_queue(self, queue: str | int) -> str:
        if not isinstance(queue := plain_scalar(queue), str | int):
            raise ConfigError(f"the name of a queue must be text, not {queue!r}")
        if f" {queue}" == RESULTS_SUFFIX and self._keeps_results:
            raise ConfigError(f"the name {queue!r} is reserved for the results: rename the queue")
        return f"{queue}"


def _check_count(count: int, argument: str) -> None:
    if type(count) is not int or count < 0:
        raise ConfigError(f"{argument} must be a whole number of at least 0, not {count!r}")


def _checked_limit(given: Duration | None) -> float | None:
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if seconds is not None and (type(seconds) not in (int, float) or not 0 < seconds <= SECONDS_MAX):
        raise ConfigError(f"a time limit must be above 0 and at most {SECONDS_MAX:.0f} seconds, not {given!r}")
    return seconds


def store_of_environment() -> Structures:
    """Return the store in the directory that GERAFT_DIRECTORY names. Raises ConfigError."""
    if (held := store_of_tests()) is not None:
        return cast(Structures, held)
    directory = read_setting("DIRECTORY", os.environ.get("GERAFT_DIRECTORY"))
    if not directory:
        raise ConfigError(
            "tasks have no store: set GERAFT_DIRECTORY to the directory of the node, or call geraft_jobs.use(store)"
        )
    return store_at(place_of([f"geraft://{os.path.abspath(directory)}"], {}))


tasks = Tasks()
task = tasks.task
use = tasks.use
immediately = tasks.immediately
