"""GeraftExecutor: an executor for APScheduler 3. Every process schedules the jobs, but only one executes each run.

scheduler = BackgroundScheduler(executors={"default": GeraftExecutor(store)})
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import UTC, datetime
from inspect import isclass, ismethod
from typing import Any

from apscheduler.events import EVENT_JOB_ADDED, EVENT_JOB_MISSED, JobExecutionEvent
from apscheduler.executors.base import run_coroutine_job, run_job
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger
from apscheduler.util import iscoroutinefunction_partial

from geraft.errors import ConfigError, GeraftError
from geraft.threads.signal_handlers import forward_exit
from geraft_jobs.stores import Given, store_of

PATIENCE_SECONDS = 30.0
"""How long a run waits for a cluster without a leader."""
DATES_SECONDS = 3600.0
"""How long the cluster keeps the record that a one-time job has run.

The schedulers of other processes check that record long before it expires.
"""
DAY_SECONDS = 86400.0
CLOCK_CHANGE_SECONDS = 2 * 3600.0
"""Maximum time by which a clock change, such as daylight saving time, can shorten a day."""


class GeraftExecutor(ThreadPoolExecutor):  # type: ignore[misc]
    """Runs jobs in threads. If several processes schedule the same run of a job, only the first one executes it.

    Every process has a scheduler of its own, to which it adds the same jobs.

    store: the Structures object that geraft.open returned, a function that returns it, or "package.module:name" of
    either.
    name: the prefix for the names of the structures that this executor uses. Each application of a cluster needs its
    own.
    max_workers, pool_kwargs: the same as for ThreadPoolExecutor.

    Processes identify a job by its id. A job without an id is identified by its function, trigger and arguments. If a
    job has no id and its trigger is a date, it runs only in the process that added it. max_instances counts the runs of
    all processes together. While the cluster has no leader, a run waits up to PATIENCE_SECONDS, and then counts as
    missed. This wait does not depend on misfire_grace_time, and ends with EVENT_JOB_MISSED.

    A job that can't be identified without an id, such as a lambda, does not run, and an error is logged when you add
    it. A job with an interval trigger runs once per interval, although each process counts the interval from its own
    start. Inside an OrTrigger, an interval needs a start_date. With an AsyncIOScheduler, coroutine functions run in the
    scheduler's event loop.

    If a process dies during a job, the run is not repeated. `store.once("apscheduler " + id).slots().unfinished` has
    the times of such runs.
    """

    def __init__(
        self,
        store: Given,
        max_workers: int = 10,
        pool_kwargs: dict[str, Any] | None = None,
        *,
        name: str = "apscheduler",
    ) -> None:
        super().__init__(max_workers, pool_kwargs)
        self._store = store_of(store)
        self._name = name
        self._coroutines: set[Future[Any]] = set()

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)

        def check(event: Any) -> None:
            job = scheduler.get_job(event.job_id, event.jobstore)
            if job is not None and job.executor == alias:
                name_of(job)  # raises for a job without a common name, which the scheduler logs at once

        scheduler.add_listener(check, EVENT_JOB_ADDED)

    def shutdown(self, wait: bool = True) -> None:
        for one in [*self._coroutines]:
            one.cancel()
        super().shutdown(wait and self._event_loop is None)  # else the loop waits for threads that wait for it

    @property
    def _event_loop(self) -> asyncio.AbstractEventLoop | None:
        """Event loop of an AsyncIOScheduler, which runs coroutines; None for other schedulers."""
        return getattr(self._scheduler, "_eventloop", None)

    def _do_submit_job(self, job: Any, run_times: Sequence[datetime]) -> None:
        self._pool.submit(self._run_all, job, name_of(job), run_times)

    def _run_all(self, job: Any, name: str, run_times: Sequence[datetime]) -> None:
        try:
            events = [event for run_time in run_times for event in self._run(job, name, run_time)]
        except BaseException as error:
            forward_exit(error)
            self._run_job_error(job.id, error, error.__traceback__)
        else:
            for event in events:
                forward_exit(event.exception)  # run_job catches everything
            self._run_job_success(job.id, events)

    def _run(self, job: Any, name: str, run_time: datetime) -> Any:
        """Run the job unless another process does; return the events of the run."""
        about = job._jobstore_alias, [run_time], self._logger.name
        late_seconds = (datetime.now(UTC) - run_time).total_seconds()
        if job.misfire_grace_time is not None and late_seconds > job.misfire_grace_time:
            return run_job(job, *about)  # only returns the event of a missed run
        try:
            with self._turn(job, name, run_time) as is_here:
                if not is_here:
                    return []
                if iscoroutinefunction_partial(job.func):
                    return self._run_coroutine(run_coroutine_job(InTime(job), *about))
                return run_job(InTime(job), *about)
        except GeraftError as error:
            self._logger.error(
                'Run of job "%s" was missed, as the cluster did not assign it to a process: %s', job, error
            )
            return [JobExecutionEvent(EVENT_JOB_MISSED, job.id, job._jobstore_alias, run_time)]

    @contextmanager
    def _turn(self, job: Any, name: str, run_time: datetime) -> Iterator[bool]:
        """Yield whether this process executes the run. The run counts towards max_instances until the block ends."""
        if is_of_one_process(job):
            yield True
            return
        store = self._store.get()
        if isinstance(job.trigger, DateTrigger):
            # A site may add any number of these jobs, so their records must expire.
            dates = store.with_options(timeout_seconds=PATIENCE_SECONDS).cache(f"{self._name} dates")
            yield dates.add(f"{name} {run_time.timestamp()}", True, ttl_seconds=DATES_SECONDS)
            return
        with store.once(f"{self._name} {name}").at(
            run_time,
            apart_seconds=apart_seconds(job.trigger),
            running_max=job.max_instances,
            timeout_seconds=PATIENCE_SECONDS,
        ) as slot:
            yield slot is not None

    def _run_coroutine(self, coroutine: Any) -> Any:
        if self._event_loop is None:
            return asyncio.run(coroutine)
        running = asyncio.run_coroutine_threadsafe(coroutine, self._event_loop)
        self._coroutines.add(running)
        try:
            return running.result()
        finally:
            self._coroutines.discard(running)


class InTime:
    """A proxy for a job that disables APScheduler's misfire check.

    It is used for a run that began in time, so that APScheduler does not skip the run if the cluster was slow to assign
    it to this process.
    """

    misfire_grace_time = None

    def __init__(self, job: Any) -> None:
        self._job = job

    def __getattr__(self, name: str) -> Any:
        return getattr(self._job, name)

    def __str__(self) -> str:
        return str(self._job)


def has_an_id(job: Any) -> bool:
    """Whether the user chose the job's id. Otherwise APScheduler has generated a random id, which differs in each
    process."""
    return re.fullmatch("[0-9a-f]{32}", job.id) is None


def is_of_one_process(job: Any) -> bool:
    """Whether the job exists only in this process, for example because a view has scheduled it for a single run."""
    return isinstance(job.trigger, DateTrigger) and not has_an_id(job)


def name_of(job: Any) -> str:
    """Return a name for the job that is the same in all processes. Raises ConfigError if there is no such name."""
    if has_an_id(job) or is_of_one_process(job):
        return str(job.id)
    try:
        arguments = json.dumps([job.args, job.kwargs], sort_keys=True) if job.args or job.kwargs else ""
    except TypeError:
        arguments = None
    if not job.func_ref or arguments is None or (ismethod(job.func) and not isclass(job.func.__self__)):
        raise ConfigError(
            f'give the job "{job}" an id: other processes can\'t identify it by its function and arguments'
        )
    return f"{job.func_ref} {job.trigger} {arguments}".rstrip()


def apart_seconds(trigger: Any) -> float:
    """Return the minimum number of seconds between two distinct runs of the trigger.

    Processes compute different times for the same run, because intervals begin at the start of each process and jitter
    is random. So two run times that are closer than this minimum count as the same run.
    """
    if isinstance(trigger, IntervalTrigger):
        return max(float(trigger.interval_length) - 0.001, 0.0)
    if isinstance(trigger, CalendarIntervalTrigger):
        days: int = 365 * trigger.years + 28 * trigger.months + 7 * trigger.weeks + trigger.days
        return days * DAY_SECONDS - CLOCK_CHANGE_SECONDS
    return float(getattr(trigger, "jitter", None) or 0.0)
