"""Jobs of APScheduler in many processes: each run in one of them. The cluster is in memory."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("apscheduler")

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED, EVENT_JOB_MISSED
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from geraft_jobs import apscheduler as jobs
from geraft_jobs.apscheduler import GeraftExecutor, apart_seconds, name_of

import geraft
from geraft.errors import ConfigError, NoLeader
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster

ran: list[Any] = []
"""Arguments of all calls of the jobs below."""


def note(*given: Any, **_: Any) -> None:
    ran.append(given)


async def note_in_the_loop(*given: Any) -> None:
    ran.append((*given, threading.current_thread() is threading.main_thread()))


class Tool:
    def use(self) -> None: ...


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster[Structures]]:
    cluster = MemoryCluster(Structures)
    cluster.wall_clock = time.time
    ran.clear()
    yield cluster


@pytest.fixture
def schedulers(cluster: MemoryCluster[Structures]) -> Iterator[list[Any]]:
    """Four schedulers, as on a site with four workers."""
    made = [BackgroundScheduler(executors={"default": GeraftExecutor(cluster.object())}) for _ in range(4)]
    yield made
    for one in made:
        if one.running:
            one.shutdown()


def start(schedulers: list[Any]) -> None:
    for one in schedulers:
        one.start()


@pytest.mark.slow
def test_each_run_of_an_interval_comes_once_though_each_process_counts_from_its_own_start(
    cluster: MemoryCluster[Structures], schedulers: list[Any]
) -> None:
    began = time.monotonic()
    for one in schedulers:
        one.add_job(note, "interval", seconds=0.5, misfire_grace_time=60, coalesce=False)
        one.start()
        time.sleep(0.07)
    wait_until("some runs have come", lambda: len(ran) >= 4)
    assert len(ran) <= (time.monotonic() - began) / 0.5 + 1
    (name,) = cluster.object().names("apscheduler").keys() - {"apscheduler dates"}
    assert name.endswith("test_jobs_apscheduler:note interval[0:00:00.500000]")


def test_a_job_with_a_date_runs_once_and_what_one_process_wants_done_runs_there(
    cluster: MemoryCluster[Structures], schedulers: list[Any]
) -> None:
    soon = datetime.now(UTC) + timedelta(seconds=0.3)
    for number, one in enumerate(schedulers):
        one.add_job(note, "date", run_date=soon, id="once", args=["once"], misfire_grace_time=60)
        one.add_job(note, args=["mail", number], misfire_grace_time=60)
    start(schedulers)
    wait_until("all have run", lambda: len(ran) >= 5)
    for one in schedulers:
        one.shutdown()
    assert sorted(ran) == [("mail", 0), ("mail", 1), ("mail", 2), ("mail", 3), ("once",)]
    cluster.pass_time(jobs.DATES_SECONDS + 1)
    assert cluster.object().names() == {}


@pytest.mark.slow
def test_a_long_run_holds_up_the_next_one_in_all_processes(schedulers: list[Any]) -> None:
    ends, most = threading.Event(), []

    def work() -> None:
        ran.append(1)
        most.append(sum(ran))
        ends.wait(60)
        ran.append(-1)

    for one in schedulers:
        one.add_job(work, "interval", seconds=0.1, id="long", misfire_grace_time=60)
    start(schedulers)
    wait_until("one runs", lambda: ran)
    time.sleep(0.5)
    assert ran == [1]
    ends.set()
    wait_until("the next ones come", lambda: len(most) >= 3)
    assert set(most) == {1}


@pytest.mark.slow
def test_a_run_waits_for_a_cluster_without_a_leader_and_is_missed_at_last(
    cluster: MemoryCluster[Structures], schedulers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    scheduler, events = schedulers[0], []
    scheduler.add_listener(events.append, EVENT_JOB_EXECUTED | EVENT_JOB_MISSED)
    cluster.unreachable = NoLeader("nobody leads")
    scheduler.start()
    scheduler.add_job(note, "interval", hours=1, id="waits", next_run_time=datetime.now(UTC), misfire_grace_time=1)
    time.sleep(1.2)  # longer than misfire_grace_time
    assert ran == [] and events == []
    cluster.unreachable = None
    wait_until("it ran", lambda: [one.code for one in events] == [EVENT_JOB_EXECUTED])

    monkeypatch.setattr(jobs, "PATIENCE_SECONDS", 0.1)
    cluster.unreachable = NoLeader("nobody leads")
    scheduler.add_job(note, "interval", hours=1, id="in vain", next_run_time=datetime.now(UTC), misfire_grace_time=60)
    wait_until("it is missed", lambda: [one.code for one in events[1:]] == [EVENT_JOB_MISSED])
    assert ran == [()]


def test_a_job_that_exits_ends_neither_its_scheduler_nor_its_schedule(
    cluster: MemoryCluster[Structures], schedulers: list[Any]
) -> None:
    def leave() -> None:
        ran.append("left")
        raise SystemExit if len(ran) % 2 else KeyboardInterrupt

    async def leave_the_loop() -> None:
        ran.append("left")
        raise SystemExit

    events: list[Any] = []
    scheduler = schedulers[0]
    scheduler.add_listener(events.append, EVENT_JOB_ERROR)
    for job in (leave, leave_the_loop):
        ran.clear()
        events.clear()
        scheduler.add_job(job, "interval", seconds=0.05, id=job.__name__, misfire_grace_time=60)
        if not scheduler.running:
            scheduler.start()
        wait_until("it runs again and again", lambda: len(ran) >= 3 and len(events) >= 3)
        scheduler.remove_job(job.__name__)
        once = cluster.object().once(f"apscheduler {job.__name__}")
        wait_until("no run is left", lambda once=once: not once.slots().running)
        assert once.slots().unfinished == []


def test_coroutines_run_in_the_loop_of_their_scheduler(cluster: MemoryCluster[Structures]) -> None:
    import asyncio

    async def site() -> None:
        schedulers = [AsyncIOScheduler(executors={"default": GeraftExecutor(cluster.object())}) for _ in range(2)]
        when = datetime.now(UTC) + timedelta(seconds=0.2)
        for one in schedulers:
            one.add_job(note_in_the_loop, "date", run_date=when, id="a", args=["a"], misfire_grace_time=60)
            one.add_job(asyncio.sleep, "date", run_date=when, id="endless", args=[3600], misfire_grace_time=60)
            one.start()
        while not ran:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.2)
        for one in schedulers:
            one.shutdown()  # while a job still runs

    asyncio.run(asyncio.wait_for(site(), 60))
    assert ran == [("a", True)]


def test_a_job_is_known_by_what_all_processes_know_of_it(
    cluster: MemoryCluster[Structures], caplog: pytest.LogCaptureFixture
) -> None:
    first, second = [BackgroundScheduler() for _ in range(2)]

    def names(*arguments: Any, **options: Any) -> set[str]:
        return {name_of(one.add_job(*arguments, **options)) for one in (first, second)}

    assert names(note, "cron", hour=3, id="nightly") == {"nightly"}
    by_itself = names(note, "cron", hour=3, args=["eu"], kwargs={"b": 1, "a": 2})
    assert len(by_itself) == 1 and by_itself != names(note, "cron", hour=3, args=["us"], kwargs={"b": 1, "a": 2})
    for unknown in (lambda: None, Tool().use):
        with pytest.raises(ConfigError, match="an id"):
            names(unknown, "cron", hour=3)
    with pytest.raises(ConfigError, match="an id"):
        names(note, "cron", hour=3, args=[{1, 2}])

    scheduler = BackgroundScheduler(executors={"default": {"type": "geraft", "store": f"{__name__}:ran"}})
    scheduler.add_job(lambda: None, "cron", hour=3)
    scheduler.start()
    scheduler.shutdown()
    assert "an id" in caplog.text  # reported when the job is added, not when it is due


def test_the_example_of_the_manual_works(
    cluster: MemoryCluster[Structures], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = (Path(__file__).resolve().parents[3] / "docs/sites/tasks.md").read_text()
    (code,) = re.findall(r"```python\n(# scheduler\.py\n.*?)```", page, re.DOTALL)
    monkeypatch.setattr(geraft, "open", lambda *_, **__: cluster.object())
    site: dict[str, Any] = {"__name__": "mysite"}
    exec(code.replace("minutes=5", "seconds=0.1, misfire_grace_time=60"), site)
    messages: list[str] = []
    wait_until(
        "it runs", lambda: messages.append(capsys.readouterr().out) or "in one of four workers" in "".join(messages)
    )
    site["scheduler"].shutdown()
    assert [*cluster.object().names()] == ["apscheduler dates", "apscheduler mysite:clean_up interval[0:00:00.100000]"]


def test_runs_of_one_time_are_distinguished_from_the_next_run() -> None:
    scheduler = BackgroundScheduler(timezone="Europe/Berlin")
    for trigger, options, shortest_days in (
        ("interval", {"days": 2}, 2),
        ("calendarinterval", {"days": 1}, 23 / 24),
        ("calendarinterval", {"months": 1}, 28 - 1 / 24),
        ("cron", {"hour": 3, "jitter": 600}, 23 / 24),
    ):
        job = scheduler.add_job(note, trigger, **options)
        apart = apart_seconds(job.trigger)
        assert 0 < apart < shortest_days * 86400
        run = job.trigger.get_next_fire_time(None, datetime(2026, 1, 31, tzinfo=UTC))
        for _ in range(400):
            run, before = job.trigger.get_next_fire_time(run, run + timedelta(seconds=1)), run
            assert run.timestamp() - before.timestamp() >= apart
    assert apart_seconds(scheduler.add_job(note, "cron", hour=3).trigger) == 0


def add_hourly(scheduler: Any, function: Any = note, **options: Any) -> Any:
    return scheduler.add_job(
        function, "interval", hours=1, id="prices", misfire_grace_time=60, replace_existing=True, **options
    )


def start_and_run_once(schedulers: list[Any]) -> None:
    """Let each scheduler add an hourly job that is due at once. Return when all have dealt with that run."""
    for one in schedulers:
        add_hourly(one, next_run_time=datetime.now(UTC))
    start(schedulers)
    wait_until_idle(schedulers)
    assert len(ran) == 1


def wait_until_idle(schedulers: list[Any]) -> None:
    def is_idle(one: Any) -> bool:
        is_due = one.get_job("prices").next_run_time < datetime.now(UTC) + timedelta(minutes=1)
        return not is_due and not one._executors["default"]._instances.get("prices")

    wait_until("the due runs have ended", lambda: all(map(is_idle, schedulers)))


def in_a_moment() -> datetime:
    return datetime.now(UTC) + timedelta(seconds=0.2)


REQUESTS = {
    "now": lambda one: one.get_job("prices").modify(next_run_time=datetime.now(UTC)),
    "naive and soon": lambda one: one.modify_job(
        "prices", next_run_time=in_a_moment().astimezone().replace(tzinfo=None)
    ),
    "while paused": lambda one: one.pause_job("prices").modify(next_run_time=datetime.now(UTC)),
    "added again": lambda one: add_hourly(one, next_run_time=datetime.now(UTC)),
}


@pytest.mark.parametrize("kind", REQUESTS)
def test_each_requested_run_takes_place_and_displaces_no_regular_run(
    cluster: MemoryCluster[Structures], schedulers: list[Any], kind: str
) -> None:
    start_and_run_once(schedulers)
    regular = cluster.object().once("apscheduler prices").slots()
    for count in (2, 3):
        REQUESTS[kind](schedulers[1])
        wait_until_idle(schedulers)
        assert len(ran) == count
    assert cluster.object().once("apscheduler prices").slots() == regular


def test_same_request_in_all_processes_is_one_run(schedulers: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "REQUESTS_APART_SECONDS", 600.0)
    start_and_run_once(schedulers)
    for one in schedulers:
        REQUESTS["now"](one)
    wait_until_idle(schedulers)
    assert len(ran) == 2


def test_first_run_of_a_new_trigger_takes_place_once(schedulers: list[Any]) -> None:
    start_and_run_once(schedulers)
    for one in schedulers:
        one.pause()
    moment = in_a_moment()
    for one in schedulers:
        job = one.reschedule_job("prices", trigger="interval", weeks=1, start_date=moment)
    is_on_time = job.next_run_time == moment  # else the machine was too slow to reschedule all before that moment
    for one in schedulers:
        one.resume()
    wait_until_idle(schedulers)
    assert len(ran) == 2 or (not is_on_time and len(ran) == 1)


@pytest.mark.parametrize("jitter", [None, 60])
def test_resumed_job_continues_with_regular_runs(schedulers: list[Any], jitter: int | None) -> None:
    scheduler = schedulers[0]
    scheduler.start(paused=True)
    job = add_hourly(scheduler, jitter=jitter).pause().resume()
    spacing = scheduler._executors["default"]._spacing(job, scheduler.get_job("prices").next_run_time)
    assert (spacing.is_requested, spacing.apart_seconds) == (False, apart_seconds(job.trigger))


def test_request_beyond_max_instances_is_reported_as_missed(schedulers: list[Any]) -> None:
    ends, missed = threading.Event(), list[Any]()

    def work() -> None:
        note()
        ends.wait(60)

    add_hourly(schedulers[0], work, next_run_time=datetime.now(UTC))
    job = add_hourly(schedulers[1], work)
    for one in schedulers[:2]:
        one.add_listener(missed.append, EVENT_JOB_MISSED)
        one.start()
    try:
        wait_until("the regular run has begun", lambda: ran)
        job.modify(next_run_time=datetime.now(UTC))
        wait_until("the request is reported", lambda: missed)
    finally:
        ends.set()
    assert len(ran) == 1


def test_run_that_is_requested_in_one_process_and_regular_in_another_takes_place_once(
    schedulers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shared job store has the same effect."""
    monkeypatch.setattr(jobs, "REQUESTS_APART_SECONDS", 600.0)
    moment = datetime.now(UTC)
    for one in schedulers:
        one.start(paused=True)
        add_hourly(one, next_run_time=moment)
    schedulers[0].modify_job("prices", next_run_time=moment)
    for one in schedulers:
        one.resume()
    wait_until_idle(schedulers)
    assert len(ran) == 1


def test_run_that_another_process_holds_as_a_regular_one_counts_once_towards_max_instances(
    cluster: MemoryCluster[Structures], schedulers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "REQUESTS_APART_SECONDS", 600.0)
    schedulers[0].start(paused=True)
    add_hourly(schedulers[0]).modify(next_run_time=(moment := datetime.now(UTC)))
    with cluster.object().once("apscheduler prices").at(moment):
        schedulers[0].resume()
        wait_until_idle(schedulers[:1])
    assert len(ran) == 1
