"""Scheduled jobs: each slot runs in one process, and missed slots follow the options."""

from __future__ import annotations

import random
import threading
import time
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from geraft.errors import ConfigError, Refused
from geraft.structures import Slot, Structures
from geraft.structures.coordination.schedules import parse_schedule
from geraft.testing.cluster import wait_until
from geraft.testing.memory import BEGAN_AT, MemoryCluster

pytestmark = pytest.mark.slow


def test_each_slot_runs_in_one_process(cluster: Any) -> None:
    cluster.wall_clock = time.time
    slots: list[Slot] = []
    jobs = [cluster.store().once("job", 0.05) for _ in range(6)]

    def work(slot: Slot) -> None:
        slots.append(slot)
        if len(slots) % 5 == 0:
            raise (LookupError if len(slots) % 2 else SystemExit)("a job that fails is done, too")

    threads = [threading.Thread(target=job.run, args=[work], daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    wait_until("some slots have come", lambda: len(slots) >= 20)
    for job in jobs:
        job.stop()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    times = [slot.time for slot in slots]
    assert len(set(times)) == len(times)
    tokens = [slot.token for slot in sorted(slots, key=lambda slot: slot.time)]
    assert tokens == sorted(tokens)
    assert jobs[0].slots().unfinished == jobs[0].slots().running == []


@pytest.mark.parametrize(("missed", "expected"), [("all", [20, 30, 40]), ("latest", [40]), ("skip", [])])
def test_missed_slots_follow_the_missed_option(
    cluster: Any, monkeypatch: Any, missed: Any, expected: list[int]
) -> None:
    """No process ran for half a minute, nor until three seconds ago."""
    now = [1_800_000_015.0]
    cluster.wall_clock = lambda: now[0]
    monkeypatch.setattr(time, "time", lambda: now[0])
    cluster.store().once_begin("job")
    now[0] += 28.0
    job = cluster.store().once("job", 10, missed=missed)
    job._late_seconds = 2.0
    ran = []
    job._sleep = lambda seconds: job.stop()
    for slot in job:
        ran.append(slot.time.timestamp() - 1_800_000_000)
    assert ran == expected


def test_slot_of_a_dead_process_is_listed_or_repeated(cluster: Any) -> None:
    cluster.wall_clock = time.time
    store = cluster.store()
    slot = int(time.time())
    assert len(store.once_take("job", slot, b"dead", 15.0)) == 2
    assert store.once_take("job", slot, b"other", 15.0) == []
    assert store.once_take("job", slot + 1000, b"other", 15.0) == [0]
    cluster.pass_time(15.0)
    assert not store.once_finish("job", b"dead")
    assert [one.timestamp() for one in store.once("job", 1000).slots().unfinished] == [slot]
    for again in store.once("job", 1e8, again=True):
        assert again.time.timestamp() == slot
        again.check()
        break
    wait_until("who left the loop has not finished it", lambda: store.once_slots("job")[2] == [slot])
    for _ in (jobs := store.once("job", 1e8, again=True)):
        jobs.stop()
    assert store.once_slots("job")[1:] == ([], [])


@pytest.mark.parametrize("again", [False, True])
def test_late_request_repeats_an_unfinished_slot_only_with_again(cluster: Any, monkeypatch: Any, again: bool) -> None:
    """Between the query of this process and its request, another process takes the slot and is interrupted."""
    now = [1_800_000_005.0]
    cluster.wall_clock = lambda: now[0]
    monkeypatch.setattr(time, "time", lambda: now[0])
    store = cluster.store()
    store.once_begin("job")
    now[0] += 6.0
    job = store.once("job", 10, again=again)
    take, interrupted = job._take, []

    def take_late(command: Any, slot: float, *arguments: float) -> Any:
        assert len(store.once_take("job", slot, b"other", 15.0)) == 2
        store.claim_end("job", b"other")
        interrupted.append(slot)
        job.stop()
        return take(command, slot, *arguments)

    job._take = take_late
    ran = [slot.time.timestamp() for slot in job]
    assert interrupted == [1_800_000_010.0]
    assert (ran, store.once_slots("job")[2]) == ((interrupted, []) if again else ([], interrupted))


def test_external_scheduler_gets_each_slot_in_one_process(cluster: Any) -> None:
    cluster.wall_clock = lambda: 1_800_000_100.0
    jobs = [cluster.store().once("job") for _ in range(2)]

    def asks(number: int, seconds: float, **conditions: Any) -> Any:
        return jobs[number].at(datetime.fromtimestamp(1_800_000_000 + seconds, UTC), **conditions)

    with asks(0, 10) as first, asks(1, 10) as same, asks(1, 9) as earlier:
        assert same is None and earlier is None
        first.check()
        assert first.time.second == 10
        with asks(1, 20, running_max=1) as too_many:
            assert too_many is None
        with asks(1, 20, running_max=2) as second:
            assert second.token > first.token
    with asks(0, 20.3, apart_seconds=9) as differs, asks(0, 30.3, apart_seconds=9) as next_one:
        assert differs is None and next_one is not None
    with pytest.raises(LookupError), asks(0, 40):
        raise LookupError("a block that is left has not come to its end")
    wait_until("the slot is listed as unfinished", lambda: [one.second for one in jobs[0].slots().unfinished] == [40])
    with asks(1, 40) as again:
        assert again is None
    with pytest.raises(Refused, match="clock"), asks(0, 101, timeout_seconds=0):
        pass
    with pytest.raises(Refused), asks(0, 50, running_max="one"):
        pass
    with pytest.raises(ConfigError, match="no schedule"):
        next(iter(jobs[0]))


def test_schedules() -> None:
    every = parse_schedule(900, "UTC")
    assert (every.after(900), every.after(899.5), every.until(900), every.until(899)) == (1800, 900, 900, 0)
    for seconds in (0.05, 0.7, 1 / 3, 7):
        every = parse_schedule(seconds, "UTC")
        slot = every.after(1_797_705_007.7)
        for _ in range(1000):
            slot, before = every.after(slot), slot
            assert 0 < slot - before < 2 * seconds
            assert every.until(slot) == slot and every.until(slot - 0.01) == before
    for wrong, zone in ((0, "UTC"), (-5, "UTC"), (5, "Middle/Earth"), (5, "../etc")):
        with pytest.raises(ConfigError):
            parse_schedule(wrong, zone)


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Europe/Berlin", datetime(2026, 3, 28, tzinfo=UTC)),
        ("Europe/Berlin", datetime(2026, 10, 24, tzinfo=UTC)),
        ("Australia/Lord_Howe", datetime(2026, 4, 4, tzinfo=UTC)),
        ("Pacific/Apia", datetime(2011, 12, 29, tzinfo=UTC)),  # across the date line
        ("Asia/Pyongyang", datetime(2015, 8, 14, tzinfo=UTC)),
    ],
)
def test_next_slot_is_always_in_the_future(zone: str, day: datetime) -> None:
    """Otherwise a waiting process would request the slot again and again: it is taken, or still to come."""
    pytest.importorskip("cronsim")
    for line in ("30 2 * * *", "0 0 * * *"):
        schedule = parse_schedule(line, zone)
        slots = [schedule.after(day.timestamp() - 86400)]
        while slots[-1] < day.timestamp() + 3 * 86400:
            slots.append(schedule.after(slots[-1]))
        for moment in range(int(day.timestamp()), int(day.timestamp()) + 2 * 86400, 10_000):
            assert schedule.after(moment) == next(slot for slot in slots if slot > moment)
            assert schedule.until(moment) == max(slot for slot in slots if slot <= moment)


@pytest.mark.parametrize("seed", range(20))
def test_no_slot_is_repeated_when_the_date_goes_back(cluster: Any, seed: int) -> None:
    """Clocks are repeatedly wrong for a while. A job with an interval of a hundred seconds runs soon after each
    change."""
    rng = random.Random(seed)
    ahead_seconds = [0.0]
    cluster.wall_clock = lambda: 1_800_000_000.0 + cluster.seconds + ahead_seconds[0]
    level = 2 if seed < 10 else 4
    cluster.app.feature_level_raised(level if seed % 4 else 1)
    store, every = cluster.store(), parse_schedule(100, "UTC")
    store.once_begin("job")
    taken: list[float] = []

    def work(seconds: int) -> int:
        """Return how often the job runs in this time."""
        before = len(taken)
        for _ in range(seconds // 50):
            cluster.pass_time(50.0)
            now = cluster.wall_clock()
            last, _, _ = store.once_slots("job")
            slot = every.after(last) if seed % 2 else every.until(now)
            if last < slot <= now and len(store.once_take("job", slot, b"claim", 5.0)) == 2:
                taken.append(slot)
                assert store.once_finish("job", b"claim")
        return len(taken) - before

    assert work(1000) >= 9
    cluster.app.feature_level_raised(level)
    for _ in range(5):
        ahead_seconds[0] = rng.choice((-1e8, -5000.0, -70.0, 20.0, 3600.0, 3700.0, 1e8))
        cluster.pass_time(rng.choice((0.0, 1000.0)))  # no process runs the job for a while
        work(rng.choice((50, 500, 5000)))
        if rng.random() < 0.5:
            cluster.app.restore(cluster.app.snapshot())
            cluster.app.feature_level_raised(level)
        ahead_seconds[0] = 0.0
        work(9000)
        assert work(1000) >= 9, "time is right again"
    assert len(set(taken)) == len(taken)


DAY_SECONDS = 86400


class WrongClock:
    """A cluster whose clock is ahead by ahead_seconds, with a job that has run once. Times count from BEGAN_AT."""

    def __init__(self, level: int) -> None:
        self.cluster = cluster = MemoryCluster(Structures, feature_level=level)
        self.ahead_seconds = 0
        cluster.wall_clock = lambda: BEGAN_AT + cluster.seconds + self.ahead_seconds
        self.store = cluster.object()
        assert self.runs(0)

    def runs(self, seconds: int) -> bool:
        with self.store.once("job").at(datetime.fromtimestamp(BEGAN_AT + seconds, UTC)) as slot:
            return slot is not None

    def runs_on_time(self, seconds: int) -> bool:
        """Correct the clock, and offer the job a time as soon as it has come."""
        self.ahead_seconds = 0
        self.cluster.pass_time(seconds - self.cluster.seconds)
        return self.runs(seconds)


@pytest.fixture
def without_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.structures.coordination.once.JITTER_SECONDS", 0.0)


@pytest.mark.usefixtures("without_jitter")
@pytest.mark.parametrize(
    "offered",
    [
        [100, DAY_SECONDS],
        [DAY_SECONDS, 100],
        [100, 7200],
        [100, 7200, 40_000, DAY_SECONDS],
        [7200, 100, DAY_SECONDS, 40_000],
        [*range(100, 3000, 100), DAY_SECONDS],  # more than SPANS_MAX
    ],
)
def test_each_time_runs_once_after_a_job_has_caught_up_with_a_fast_clock(offered: list[int]) -> None:
    clock = WrongClock(4)
    clock.ahead_seconds = DAY_SECONDS
    ran = [seconds for seconds in offered if clock.runs(seconds)]
    times = sorted({*offered, 3600, 20_000, DAY_SECONDS - 100, DAY_SECONDS + 100})
    ran += [seconds for seconds in times if clock.runs_on_time(seconds)]
    assert sorted(ran) == times


@pytest.mark.usefixtures("without_jitter")
@pytest.mark.parametrize("level", [3, 4])
def test_scheduled_job_continues_from_level_4_if_its_clock_jumped_after_the_clusters(
    level: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = WrongClock(level)

    def runs(seconds: int) -> bool:
        """Return whether the job runs in a process whose clock shows this time."""
        monkeypatch.setattr(time, "time", lambda: BEGAN_AT + seconds)
        job = clock.store.once("job", 100)
        job._sleep = lambda seconds: job.stop()
        return bool(list(job))

    clock.ahead_seconds = DAY_SECONDS
    assert runs(100) and runs(DAY_SECONDS)
    clock.ahead_seconds = 0
    clock.cluster.pass_time(200)
    assert runs(200) == (level == 4)


def test_job_registered_with_a_fast_clock_runs_after_its_correction(cluster: Any) -> None:
    now = [2_000_000_000.0]
    cluster.app.feature_level_raised(1)
    cluster.wall_clock = lambda: now[0]
    store = cluster.store()
    store.once_begin("job")
    now[0] += 10
    assert len(store.once_take("job", now[0], b"a", 5.0)) == 2
    cluster.app.feature_level_raised(2)
    now[0] = 1_800_000_000.0
    cluster.pass_time(1.0)
    assert store.once_slots("job")[0] == now[0], "what was before is not made up for"
    assert store.once_take("job", now[0], b"b", 5.0) == []
    now[0] += 10
    assert len(store.once_take("job", now[0], b"b", 5.0)) == 2
    now[0] = 2_000_000_010.0
    assert store.once_take("job", now[0], b"c", 5.0) == []


def test_process_with_a_fast_clock_backs_off(cluster: Any, monkeypatch: Any) -> None:
    cluster.wall_clock = lambda: 1_800_000_000.0
    monkeypatch.setattr(time, "time", lambda: 1_800_000_030.0)
    job = cluster.store().once("job", 10)
    pauses: list[float] = []

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if sum(pauses) > 600:
            job.stop()

    job._sleep = sleep
    assert not list(job)
    assert len(pauses) < 200, "each time is an entry in the log"


def test_cron_slots_are_unique_at_daylight_saving_changes() -> None:
    pytest.importorskip("cronsim")
    zone = ZoneInfo("Europe/Berlin")
    for line in ("30 2 * * *", "0 * * * *", "15 1,2,3 * * *"):
        schedule = parse_schedule(line, "Europe/Berlin")
        for day in (datetime(2026, 3, 28, 12, tzinfo=UTC), datetime(2026, 10, 24, 12, tzinfo=UTC)):
            slot, slots = day.timestamp(), []
            while slot < day.timestamp() + 2 * 86400:
                slot = schedule.after(slot)
                slots.append(slot)
                assert schedule.until(slot) == schedule.until(slot + 0.5) == slot
                assert len(slots) < 2 or schedule.until(slot - 0.5) == slots[-2]
            assert slots == sorted(set(slots))
    nightly = parse_schedule("30 2 * * *", zone)
    night = nightly.when(nightly.after(datetime(2026, 3, 28, 12, tzinfo=UTC).timestamp()))
    assert (night.day, night.hour, night.tzinfo) == (29, 3, zone)  # half past two does not exist in that night
    noon = datetime(2026, 3, 28, 12, tzinfo=UTC).timestamp()
    assert parse_schedule("@daily", zone).after(noon) == parse_schedule("0 0 * * *", zone).after(noon)
    with pytest.raises(ConfigError, match="not a valid cron expression"):
        parse_schedule("61 * * * *", zone)


def test_slot_is_taken_once_after_the_clock_was_set_back_by_seconds(cluster: Any) -> None:
    """The step is too small to count as one, but the slot is earlier than the last one taken."""
    now = [1_800_000_030.0]
    cluster.wall_clock = lambda: now[0]
    store = cluster.store()
    store.once_begin("job")
    now[0] -= 30
    cluster.pass_time(1.0)
    now[0] += 10
    assert len(store.once_take("job", now[0], b"a", 5.0)) == 2
    assert store.once_take("job", now[0], b"b", 5.0) == []


@pytest.mark.parametrize("has_schedule", [True, False])
def test_unfinished_slot_is_not_repeated_after_the_clocks_were_corrected(
    cluster: Any, monkeypatch: Any, has_schedule: bool
) -> None:
    """The slot was taken too early. At its true time the clock of this machine is slightly ahead of the cluster's."""
    slot, now = 1_800_003_600.0, [1_800_000_000.0]
    cluster.wall_clock = lambda: now[0]
    monkeypatch.setattr(time, "time", lambda: now[0] + 0.2)
    store = cluster.store()
    store.once_begin("job")
    now[0] = slot
    assert len(store.once_take("job", slot, b"early", 15.0)) == 2
    store.claim_end("job", b"early")
    now[0] = slot - 3590.0
    cluster.pass_time(1.0)
    now[0] = slot - 0.1
    cluster.pass_time(1.0)
    if has_schedule:
        job = store.once("job", 3600)
        job._sleep = lambda seconds: job.stop()
        assert next(iter(job), None) is None
    else:
        with store.once("job").at(datetime.fromtimestamp(slot, UTC)) as taken:
            assert taken is None
    assert store.once_slots("job")[2] == [slot]
