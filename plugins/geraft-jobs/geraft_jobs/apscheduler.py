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
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import isclass, ismethod
from typing import Any, NamedTuple

from apscheduler.events import EVENT_JOB_ADDED, EVENT_JOB_MISSED, JobExecutionEvent
from apscheduler.executors.base import run_coroutine_job, run_job
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger
from apscheduler.util import convert_to_datetime, iscoroutinefunction_partial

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
REQUESTS_APART_SECONDS = 5.0
"""Requests of different processes count as one if they are closer than this, as when all run the same code."""


class Change(NamedTuple):
    """A change of a job's next run time, which the program has made in this process."""

    run_time: datetime
    made_at: datetime
    has_new_trigger: bool


class Spacing(NamedTuple):
    """How a run differs from the runs of other processes.

    is_requested: whether the program has asked for the run, in addition to those of the trigger.
    apart_seconds: an earlier run of the same kind that is closer to `slot` than this counts as the same run.
    """

    is_requested: bool
    slot: datetime
    apart_seconds: float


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

    A run that you request, with `job.modify(next_run_time=...)` or by adding a job again with a next_run_time, takes
    place in addition to the regular ones. Requests of different processes within 5 seconds count as one. The
    next_run_time with which a process first adds a job is a regular run.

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
        self._added: set[str] = set()
        self._changes: dict[str, Change] = {}
        self._requested: dict[str, datetime] = {}
        """The slot of this process's last request for each job. Like the two above, it omits jobs with a date."""

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        modify_job = scheduler.modify_job

        def on_added(event: Any) -> None:
            job = scheduler.get_job(event.job_id, event.jobstore)
            if job is None or job.executor != alias or isinstance(job.trigger, DateTrigger):
                return
            name_of(job)  # raises for a job without a common name, which the scheduler logs at once
            if job.id in self._added:
                self._changes[job.id] = Change(job.next_run_time, datetime.now(UTC), True)
            self._added.add(job.id)

        def note_and_modify(job_id: str, jobstore: str | None = None, **changes: Any) -> Any:
            run_time = convert_to_datetime(changes.get("next_run_time"), scheduler.timezone, "next_run_time")
            job = run_time and scheduler.get_job(job_id, jobstore)
            if job and not isinstance(changes.get("trigger", job.trigger), DateTrigger):
                self._changes[job_id] = Change(run_time, datetime.now(UTC), "trigger" in changes)
            return modify_job(job_id, jobstore, **changes)

        scheduler.add_listener(on_added, EVENT_JOB_ADDED)
        # EVENT_JOB_MODIFIED does not say what has changed, and may come after the run was submitted.
        scheduler.modify_job = note_and_modify

    def shutdown(self, wait: bool = True) -> None:
        for one in [*self._coroutines]:
            one.cancel()
        super().shutdown(wait and self._event_loop is None)  # else the loop waits for threads that wait for it

    @property
    def _event_loop(self) -> asyncio.AbstractEventLoop | None:
        """Event loop of an AsyncIOScheduler, which runs coroutines; None for other schedulers."""
        return getattr(self._scheduler, "_eventloop", None)

    def _do_submit_job(self, job: Any, run_times: Sequence[datetime]) -> None:
        runs = [(run_time, self._spacing(job, run_time)) for run_time in run_times]
        self._pool.submit(self._run_all, job, name_of(job), runs)

    def _spacing(self, job: Any, run_time: datetime) -> Spacing:
        regular = Spacing(False, run_time, apart_seconds(job.trigger))
        change = self._changes.get(job.id)
        if change is None or change.run_time != run_time:
            return regular
        del self._changes[job.id]
        if run_time > change.made_at and is_time_of(job.trigger, run_time):
            if not change.has_new_trigger:  # the job was resumed
                return regular
            # No run from before the change counts as a run of the new trigger.
            return Spacing(False, run_time, min(regular.apart_seconds, (run_time - change.made_at).total_seconds()))
        seconds = REQUESTS_APART_SECONDS
        slot = run_time if (change.made_at - run_time).total_seconds() < seconds else change.made_at
        if (earlier := self._requested.get(job.id)) is not None:  # two requests of one process are two runs
            seconds = min(seconds, abs((slot - earlier).total_seconds()) / 2)
        self._requested[job.id] = slot
        return Spacing(True, slot, seconds)

    def _run_all(self, job: Any, name: str, runs: Sequence[tuple[datetime, Spacing]]) -> None:
        try:
            events = [event for run in runs for event in self._run(job, name, *run)]
        except BaseException as error:
            forward_exit(error)
            self._run_job_error(job.id, error, error.__traceback__)
        else:
            for event in events:
                forward_exit(event.exception)  # run_job catches everything
            self._run_job_success(job.id, events)

    def _run(self, job: Any, name: str, run_time: datetime, spacing: Spacing) -> Any:
        """Run the job unless another process does; return the events of the run."""
        about = job._jobstore_alias, [run_time], self._logger.name
        missed = [JobExecutionEvent(EVENT_JOB_MISSED, job.id, job._jobstore_alias, run_time)]
        late_seconds = (datetime.now(UTC) - run_time).total_seconds()
        if job.misfire_grace_time is not None and late_seconds > job.misfire_grace_time:
            return run_job(job, *about)  # only returns the event of a missed run
        try:
            with self._turn(job, name, run_time, spacing) as is_here:
                if not is_here:
                    return []
                if self._exceeds_max_instances(job, name):
                    self._logger.warning('Run of job "%s" was missed, as max_instances of it are running', job)
                    return missed
                if iscoroutinefunction_partial(job.func):
                    return self._run_coroutine(run_coroutine_job(InTime(job), *about))
                return run_job(InTime(job), *about)
        except GeraftError as error:
            self._logger.error(
                'Run of job "%s" was missed, as the cluster did not assign it to a process: %s', job, error
            )
            return missed

    @contextmanager
    def _turn(self, job: Any, name: str, run_time: datetime, spacing: Spacing) -> Iterator[bool]:
        """Yield whether this process executes the run. The run counts towards max_instances until the block ends."""
        if is_of_one_process(job):
            yield True
            return
        store = self._store.get()
        # A site may add any number of jobs with a date, so these records must expire.
        dates = store.with_options(timeout_seconds=PATIENCE_SECONDS).cache(f"{self._name} dates")
        take_time = partial(dates.add, f"{name} {run_time.timestamp()}", True)
        if isinstance(job.trigger, DateTrigger):
            yield take_time(ttl_seconds=DATES_SECONDS)
            return
        with store.once(self._name_of_runs(name, spacing.is_requested)).at(
            spacing.slot,
            apart_seconds=spacing.apart_seconds,
            running_max=0 if spacing.is_requested else job.max_instances,  # a skipped request is reported
            timeout_seconds=PATIENCE_SECONDS,
        ) as slot:
            # A requested run may be a regular one for another process.
            yield slot is not None and take_time(ttl_seconds=2 * PATIENCE_SECONDS)

    def _name_of_runs(self, name: str, are_requested: bool) -> str:
        """Return the name of a job's Once. Requested runs have their own, so that they displace no regular run."""
        return f"{self._name}:requested {name}" if are_requested else f"{self._name} {name}"

    def _exceeds_max_instances(self, job: Any, name: str) -> bool:
        """Whether the regular and the requested runs are too many, including the run that this process has taken."""
        if isinstance(job.trigger, DateTrigger):
            return False
        store = self._store.get().with_options(consistency="linearizable", timeout_seconds=PATIENCE_SECONDS)
        regular, requested = (store.once(self._name_of_runs(name, kind)).slots().running for kind in (False, True))
        return bool(len({*regular, *requested}) > job.max_instances)  # two processes may hold one run, once in each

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


def is_time_of(trigger: Any, moment: datetime) -> bool:
    """Whether the trigger by itself schedules a run at this moment, apart from its jitter."""
    moment = moment.astimezone(UTC)
    jitter = timedelta(seconds=getattr(trigger, "jitter", None) or 0, milliseconds=1)
    found = trigger.get_next_fire_time(None, moment - jitter)
    return found is not None and abs(found - moment) <= jitter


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
