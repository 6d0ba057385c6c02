"""Functions that run later: in any worker, once if nothing fails, and again if something does."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta, tzinfo
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")

from geraft_jobs import Run, TaskCancelled, TaskFailed, Tasks
from geraft_jobs.immediate import WatchedCluster
from geraft_jobs.overview import Overview
from geraft_jobs.records import new_call

from geraft.errors import ArgumentRefused, ConfigError, NoLeader, Refused
from geraft.structures import Structures, Worker
from geraft.structures.queueing import task_support
from geraft.testing.cluster import free_addresses, wait_until

SHOP = """
import os
from geraft_jobs import Tasks

tasks = Tasks(lease_seconds=2)

@tasks.task
def whoami(kill: bool = False) -> int:
    if kill and not os.path.exists("killed"):
        open("killed", "w").close()
        os._exit(1)
    return os.getpid()
"""


@pytest.fixture
def cluster() -> WatchedCluster:
    return WatchedCluster(Structures)


@pytest.fixture
def tasks(cluster: WatchedCluster) -> Iterator[Tasks]:
    yield Tasks(cluster.object)


@contextmanager
def running(*workers: Worker[Any]) -> Iterator[None]:
    threads = [threading.Thread(target=one.run, daemon=True) for one in workers]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for one in workers:
            one.stop()
        for thread in threads:
            thread.join(60)
    assert not any(thread.is_alive() for thread in threads)


def test_a_task_runs_here_or_later(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[Any] = []

    @tasks.task
    def add(a: int, b: int = 1) -> int:
        """The sum."""
        ran.append((a, b))
        return a + b

    @tasks.task(queue="slow")
    async def double(a: int) -> int:
        return 2 * a

    assert add(1) == 2 and add.__doc__ == "The sum."
    last, first = add.later(1, b=2), add.later(3, priority=-1)
    delayed, other = add.later(5, delay_seconds=60), double.later(7)
    assert not first.is_done
    tasks.worker().run(until_empty=True)
    assert ran == [(1, 1), (3, 1), (1, 2)]
    assert (first.get(), last.get(), other.get()) == (4, 3, 14)
    with pytest.raises(TimeoutError):
        delayed.get(timeout_seconds=0.01)
    cluster.pass_time(60)
    tasks.worker(["default"], threads=2).run(until_empty=True)
    assert add.run(delayed.id).get() == 6


def test_what_a_function_does_not_take_is_refused_at_once(cluster: WatchedCluster, tasks: Tasks) -> None:
    @tasks.task
    def add(a: int) -> None: ...

    with pytest.raises(TypeError, match="missing a required argument"):
        add.later()
    with pytest.raises(ConfigError, match="rename the parameter"):
        tasks.task(lambda priority: None)
    with pytest.raises(ConfigError, match="at least 0, not -1"):
        tasks.task(retries=-1)
    with pytest.raises(ConfigError, match="time limit must be above 0"):
        tasks.task(time_limit_seconds=timedelta(0))
    with pytest.raises(ConfigError, match="has a schedule, so it gets no arguments"):
        tasks.task(schedule=60)(lambda a: None)
    with pytest.raises(ConfigError, match="not a time zone"):
        tasks.task(schedule=60, time_zone="Nowhere/Town")
    with pytest.raises(Refused, match="a priority must be a number, not 'hi'"):
        add.later(1, priority="hi")  # type: ignore[arg-type]
    with pytest.raises(Refused, match="number of seconds"):
        add.later(1, delay_seconds=-1)
    assert cluster.object().names() == {}


def test_a_task_that_fails_is_tried_again_and_its_error_kept(cluster: WatchedCluster, tasks: Tasks) -> None:
    faults: list[type[BaseException]] = [ValueError, SystemExit, KeyboardInterrupt]

    @tasks.task(retries=2)
    def fail(until: int) -> str:
        if len(tried) < until:
            tried.append(1)
            raise faults[len(tried) - 1]("a fault")
        return "done"

    for until, seconds in ((2, 3), (3, 3)):
        tried: list[int] = []
        run: Run[str] = fail.later(until)
        for _ in range(seconds + 1):
            tasks.worker().run(until_empty=True)
            cluster.pass_time(1)
        assert run.is_done
        if until == 2:
            assert run.get() == "done"
        else:
            with pytest.raises(TaskFailed, match=r"KeyboardInterrupt: a fault"):
                run.get()
    assert cluster.object().queue("tasks default").sizes() == (0, 0, 0, 0)


def test_task_that_kills_its_workers_fails(cluster: WatchedCluster, tasks: Tasks) -> None:
    run = tasks.task(print).later("deadly")
    for _ in range(3):
        assert tasks.queue("default").take(block=False).value  # an unread message would be released
        cluster.pass_time(30)
    tasks.worker().run(until_empty=True)
    with pytest.raises(TaskFailed, match=r"3 workers ended before they were done with builtins\.print"):
        run.get()


def test_task_is_reported_as_failed_however_many_workers_die(cluster: WatchedCluster, tasks: Tasks) -> None:
    run = tasks.task(print).later("deadly")
    for _ in range(6):
        assert tasks.queue("default").take(block=False).value
        cluster.pass_time(30)
    tasks.worker().run(until_empty=True)
    assert run.status == "failed"


def cycle() -> list[Any]:
    made: list[Any] = []
    made.append(made)
    return made


class BrokenZone(tzinfo):
    def utcoffset(self, _: Any) -> Any:
        raise RuntimeError("no offset")

    dst = tzname = utcoffset


@pytest.mark.parametrize("make", [lambda: "\ud800", object, cycle, lambda: datetime(2020, 1, 1, tzinfo=BrokenZone())])
def test_task_whose_result_cannot_be_stored_runs_once(
    cluster: WatchedCluster, tasks: Tasks, make: Callable[[], Any]
) -> None:
    ran: list[int] = []

    @tasks.task(retries=3)
    def send() -> Any:
        ran.append(1)
        return make()

    run = send.later()
    for _ in range(2):
        tasks.worker().run(until_empty=True)
        cluster.pass_time(60)
    with pytest.raises(TaskFailed, match=r"the task has run, but its result can't be stored: \w"):
        run.get(1)
    assert ran == [1]


def test_unknown_task_waits_for_a_worker_that_knows_it(caplog: pytest.LogCaptureFixture) -> None:
    cluster = WatchedCluster(Structures)
    old, new = Tasks(cluster.object), Tasks(cluster.object)
    run = new.task(name="invoice")(lambda order: order).later(17)
    worker = old.worker()
    for _ in range(10):
        worker.run(until_empty=True)
        cluster.pass_time(3600)
    assert not run.is_done
    new.worker().run(until_empty=True)
    assert run.get(1) == 17
    line = "task invoice waits for another worker"
    assert wait_until("the worker has logged it", lambda: caplog.text.count(line)) == 1


def test_backlog_of_unknown_tasks_starves_no_other_task(
    cluster: WatchedCluster, tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_support, "UNKNOWN_SECONDS", 0.01)  # less than the worker needs for the backlog
    cluster.run_by()
    tasks.queue("default").put_many([new_call("unknown", (), {}) for _ in range(200)])
    run = tasks.task(lambda: "known").later()
    with running(tasks.worker()):
        assert run.get(20) == "known"


def test_retry_keeps_its_priority(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[str] = []

    @tasks.task(retries=1)
    def note(text: str) -> None:
        ran.append(text)
        assert len(ran) > 1

    note.later("urgent", priority=-1)
    note.later("usual", delay_seconds=timedelta(seconds=1))
    for _ in range(2):
        tasks.worker().run(until_empty=True)
        cluster.pass_time(1)
    assert ran == ["urgent", "urgent", "usual"]


def test_task_costs_one_entry_for_the_caller_and_one_for_the_worker(cluster: WatchedCluster, tasks: Tasks) -> None:
    divide = tasks.task(retries=1)(lambda number: 1 / number)
    for number in (0, 1) * 5:
        divide.later(number)
    assert cluster.index == 10
    tasks.worker().run(until_empty=True)
    assert cluster.index <= 10 + 10 + 2  # with the first take, and the last one that finds nothing


def test_task_that_ends_during_an_outage_keeps_its_result(
    cluster: WatchedCluster, tasks: Tasks, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[int] = []

    @tasks.task
    def send() -> str:
        ran.append(1)
        cluster.unreachable = NoLeader("the majority is away")
        return "sent"

    run = send.later()
    with running(tasks.worker()):
        wait_until("the worker has met the outage", lambda: "the worker waits for the cluster" in caplog.text)
        cluster.unreachable = None
        assert (run.get(60), ran) == ("sent", [1])


def test_task_that_outlasts_its_lease_keeps_its_result(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[int] = []

    @tasks.task
    def send() -> str:
        ran.append(1)
        cluster.pass_time(31 if len(ran) == 1 else 0)
        return "sent"

    run = send.later()
    tasks.worker().run(until_empty=True)
    assert (run.get(1), ran, tasks.queue("default").sizes()) == ("sent", [1], (0, 0, 0, 0))


@pytest.mark.parametrize(
    ("options", "order"),
    [({}, "ababab"), ({"queues": ["b", "a"]}, "bbbaaa"), ({"queues": ["b", "a"], "take_turns": True}, "bababa")],
)
def test_named_queues_keep_their_order_and_others_take_turns(tasks: Tasks, options: dict[str, Any], order: str) -> None:
    ran: list[str] = []
    for queue in "aaabbb":
        tasks.task(queue=queue, name=queue)(ran.append).later(queue)
    tasks.worker(**options).run(until_empty=True)
    assert "".join(ran) == order


def test_each_attempt_is_logged_with_escaped_text(
    cluster: WatchedCluster, tasks: Tasks, caplog: pytest.LogCaptureFixture
) -> None:
    @tasks.task(name="check", retries=1)
    def check(text: str) -> None:
        if text:
            raise ValueError(text)

    good, bad = check.later(""), check.later("\x1b[2J\nforged")
    with caplog.at_level(logging.INFO, "geraft_jobs.tasks"):
        for _ in range(2):
            tasks.worker().run(until_empty=True)
            cluster.pass_time(1)
    lines = [text for name, _, text in caplog.record_tuples if name == "geraft_jobs.tasks"]
    assert [re.sub(r"\d+\.\d{3}", "T", text.partition("\n")[0]) for text in lines] == [
        f"task check {good.id} succeeded in T s",
        f"task check {bad.id} failed in T s, and is retried in 1 s:",
        f"task check {bad.id} failed in T s:",
    ]
    assert lines[-1].endswith("\n  ValueError: \\x1b[2J\n  forged")


def test_status_tells_waiting_runs_from_unknown_and_expired_ones(cluster: WatchedCluster, tasks: Tasks) -> None:
    divide = tasks.task(lambda number: 1 / number)
    runs = [divide.later(1), divide.later(0), divide.later(1, delay_seconds=timedelta(days=30)), divide.run("other")]
    assert [run.status for run in runs] == ["pending", "pending", "pending", "unknown"]
    tasks.worker().run(until_empty=True)
    assert [run.status for run in runs] == ["succeeded", "failed", "pending", "unknown"]
    assert [run.cancel() for run in (*runs[:2], runs[3])] == [False] * 3
    cluster.pass_time(29 * 24 * 3600)
    assert [run.status for run in runs] == ["unknown", "unknown", "pending", "unknown"]
    assert sorted(cluster.object().names()) == ["tasks default", "tasks:pending-runs"]


def test_cancelled_task_does_not_run_even_after_its_result_has_expired(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[int] = []
    run = tasks.task(name="note")(ran.append).later(1, delay_seconds=timedelta(days=30))
    assert (run.cancel(), run.cancel(), run.status) == (True, True, "cancelled")
    with pytest.raises(TaskCancelled):
        run.get(1)
    _, error = tasks.results[run.id]
    assert error == "the task was cancelled"
    cluster.pass_time(90 * 24 * 3600)
    assert (run.status, run.is_done) == ("cancelled", True)
    with pytest.raises(TaskCancelled):
        run.get(0.01)
    tasks.worker().run(until_empty=True)
    assert (ran, cluster.object().names()) == ([], {})


def test_task_that_is_cancelled_while_it_runs_is_not_retried(tasks: Tasks) -> None:
    @tasks.task(retries=3)
    def fail() -> None:
        run.cancel()
        raise ValueError

    run = fail.later()
    tasks.worker().run(until_empty=True)
    assert (run.status, tasks.queue("default").sizes()) == ("cancelled", (0, 0, 0, 0))


def test_call_of_the_first_release_runs_and_is_retried(cluster: WatchedCluster, tasks: Tasks) -> None:
    numbers = [1, 0]
    divide = tasks.task(name="divide", retries=1)(lambda delay: delay / numbers.pop())
    tasks.queue("default").put({"id": "old", "task": "divide", "args": [], "kwargs": {"delay": 4}, "failures": 0})
    for _ in range(2):
        tasks.worker().run(until_empty=True)
        cluster.pass_time(1)
    assert (divide.run("old").get(1), tasks.results["old"]) == (4, [4, ""])


def test_only_the_latest_failed_runs_are_kept(cluster: WatchedCluster) -> None:
    tasks = Tasks(cluster.object, failed_max=2)
    runs = [tasks.task(lambda: 1 / 0).later() for _ in range(4)]
    tasks.worker().run(until_empty=True)
    assert list(tasks.records.failed) == [run.id for run in runs[2:]]


def compute() -> None:
    ends_at = time.monotonic() + 20
    while time.monotonic() < ends_at:
        try:
            sum(range(1000))
        except Exception:
            continue


def block() -> None:
    time.sleep(20)  # until the time limit


async def wait() -> None:
    await asyncio.sleep(20)  # until the time limit


@pytest.mark.parametrize(("function", "threads"), [(compute, 1), (compute, 2), (block, 1), (wait, 1), (wait, 2)])
@pytest.mark.parametrize("is_own_limit", [True, False])
def test_time_limit_ends_the_task_and_not_the_worker(
    tasks: Tasks, function: Callable[[], Any], threads: int, is_own_limit: bool
) -> None:
    handler = signal.getsignal(signal.SIGALRM)
    slow = tasks.task(time_limit_seconds=0.05 if is_own_limit else None)(function).later()
    quick = tasks.task(time_limit_seconds=60)(lambda: "in time").later()
    tasks.worker(threads=threads, time_limit_seconds=60 if is_own_limit else 0.05).run(until_empty=True)
    with pytest.raises(TaskFailed, match="TimeLimitExceeded: the task has exceeded its time limit"):
        slow.get(1)
    assert (quick.get(1), signal.getsignal(signal.SIGALRM)) == ("in time", handler)


def test_each_slot_of_a_schedule_queues_the_task_once(cluster: WatchedCluster, tasks: Tasks) -> None:
    cluster.wall_clock = time.time
    ran: list[int] = []
    tasks.task(name="tick", schedule=timedelta(seconds=0.1))(lambda: ran.append(1))
    with running(tasks.worker(), tasks.worker(), tasks.worker()):
        wait_until("five slots have run", lambda: len(ran) >= 5)
    tasks.worker().run(until_empty=True)
    slots = cluster.object().dict("tasks:queued-slots")["tick"]
    assert len(ran) == len(set(slots))
    tasks.records.add_for_slot("default", new_call("tick", (), {}), slots[0])  # as after the death of its worker
    assert tasks.queue("default").sizes() == (0, 0, 0, 0)


def test_tasks_run_immediately_without_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GERAFT_DIRECTORY", raising=False)
    tasks = Tasks()
    tried: list[list[int]] = []

    @tasks.task(retries=2)
    def change(numbers: list[int], failures: int) -> int:
        numbers.append(0)
        tried.append(numbers)
        assert len(tried) > failures
        return inner.later().get()

    inner = tasks.task(lambda: 7)
    given = [1]
    with tasks.immediately():
        run = change.later(given, 2, delay_seconds=3600)
        assert (given, tried) == ([1], [[1, 0]] * 3)
        with pytest.raises(TaskFailed, match="AssertionError"):
            change.later([], 100).get()
        with pytest.raises(ArgumentRefused):
            change.later([object()], 0)
    assert (run.status, run.get()) == ("succeeded", 7)
    with pytest.raises(ConfigError, match="tasks have no store"):
        inner.later()


def drain(cluster: WatchedCluster, tasks: Tasks, rounds: int) -> None:
    for _ in range(rounds):
        tasks.worker().run(until_empty=True)
        cluster.pass_time(3600)


def test_retries_and_requeues_get_the_original_arguments(cluster: WatchedCluster, tasks: Tasks) -> None:
    seen: list[int] = []
    run = tasks.task(retries=1)(lambda numbers: seen.append(numbers.pop()) or 1 / 0).later([1, 2, 3])
    drain(cluster, tasks, 2)
    assert tasks.records.requeue(run.id)
    drain(cluster, tasks, 1)
    assert seen == [3, 3, 3]


def test_requeued_call_keeps_the_zone_of_an_argument(cluster: WatchedCluster, tasks: Tasks) -> None:
    seen: list[str] = []
    meeting = datetime(2027, 1, 11, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    run = tasks.task(retries=0)(lambda at: seen.append(repr(at)) or 1 / 0).later(meeting)
    drain(cluster, tasks, 1)
    assert tasks.records.requeue(run.id)
    drain(cluster, tasks, 1)
    assert seen == [repr(meeting)] * 2


@pytest.mark.parametrize(
    "options", [{"queue": None}, {"queue": "results"}, {"name": 5}, {"schedule": [1]}, {"schedule": True}]
)
def test_decorator_refuses_invalid_options(tasks: Tasks, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=re.escape(repr(*options.values()))):
        tasks.task(**options)


@pytest.mark.parametrize(
    ("queue", "result_seconds"), [("results", 0), ("pending runs", 60), ("failed runs", 60), ("default", math.inf)]
)
def test_unusual_queue_names_and_result_times_work(cluster: WatchedCluster, queue: str, result_seconds: float) -> None:
    tasks, ran = Tasks(cluster.object, result_seconds=result_seconds), []
    note = tasks.task(queue=queue, name="note")(lambda number: ran.append(number) or 1 / number)
    tasks.queue(queue).put(new_call("note", [1], {}))  # without a mark, as release 0.2.0 stored it
    note.later(0)
    drain(cluster, tasks, 2)
    assert (ran, len(tasks.records.failed), tasks.queue(queue).sizes()) == ([1, 0], 1, (0, 0, 0, 0))


def test_task_is_listed_as_failed_if_the_name_of_the_results_is_taken(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[int] = []
    tasks.queue("results").put(1)
    run = tasks.task(name="note")(ran.append).later(1)
    drain(cluster, tasks, 2)
    assert (ran, [one.id for one in Overview(cluster.object()).failed()]) == ([1], [run.id])


def test_messages_that_the_worker_cannot_handle_become_dead_letters(cluster: WatchedCluster, tasks: Tasks) -> None:
    call = new_call("note", (), {})
    tasks.queue("default").put_many(["no task", {**call, "failures": None}, call])
    cluster.object().queue(tasks.records.pending.name).put(1)  # so that each read of a mark raises
    drain(cluster, tasks, 10)
    assert tasks.queue("default").sizes() == (0, 0, 0, 3)
    assert [one.task for one in Overview(cluster.object()).failed()] == ["", "", "note"]


def test_overview_leaves_other_structures_alone(cluster: WatchedCluster) -> None:
    store = cluster.object()
    for name in ("exam results", "ci failed runs", "ci:failed-runs"):
        store.dict(name)["ann"] = 3
    store.dict("cd:failed-runs")["0" * 24] = 3
    store.cache("django task results of mine").set("ann", 3)
    for name in ("exam submissions", "print queue eu", "tasks of mine", "django tasks to do"):
        store.queue(name, attempts_max=1).put("precious")
        store.queue(name, attempts_max=1).take().give_back()
    assert list(Overview(store).failed()) == []
    assert "exam submissions" not in Overview(store).queues()


@pytest.mark.parametrize("threads", [1, 2])
def test_time_limit_leaves_no_lock_of_logging_held(tasks: Tasks, threads: int) -> None:
    handler = logging.StreamHandler()

    @tasks.task(time_limit_seconds=0.5)
    def chatty() -> None:
        handler.acquire()  # as if the limit came between this call of `logging` and its `try`
        handler.acquire()
        compute()

    chatty.later()
    tasks.worker(threads=threads).run(until_empty=True)
    state = repr(handler.lock)
    handler.createLock()  # logging.shutdown must not hang
    assert state.startswith("<unlocked")


def test_schedule_queues_the_latest_missed_time(cluster: WatchedCluster, tasks: Tasks) -> None:
    ran: list[int] = []
    period_seconds = time.time() - 3600  # its latest multiple was an hour ago
    cluster.wall_clock = lambda: period_seconds - 3600
    once = tasks.task(name="tick", schedule=period_seconds / 2)(lambda: ran.append(1)).once()
    assert once is not None
    cluster.object().once_begin(once.name)
    cluster.wall_clock = time.time
    with running(tasks.worker()):
        wait_until("the missed time has run", lambda: ran)


def test_async_task_runs_immediately_inside_an_event_loop(tasks: Tasks) -> None:
    @tasks.task(time_limit_seconds=60)
    async def answer() -> int:
        return 42

    async def main() -> Any:
        with tasks.immediately():
            return answer.later().get()

    assert asyncio.run(main()) == 42


def test_who_waits_for_a_result_hears_of_it(tasks: Tasks) -> None:
    run = tasks.task(lambda: "a result").later()
    received: list[str] = []
    waiting = threading.Thread(target=lambda: received.append(run.get(60)))
    waiting.start()
    tasks.worker().run(until_empty=True)
    waiting.join(60)
    assert received == ["a result"]


@pytest.mark.slow  # starts processes
def test_workers_of_the_command_line_run_tasks_and_outlive_each_other(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    (tmp_path / "shop.py").write_text(SHOP)
    environment = {**os.environ, "GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_MEMBERS": f"n1={address}"}
    environment.pop("GERAFT_PLUGINS_OFF", None)  # the command is a plugin's
    command = [sys.executable, "-m", "geraft", "worker", "shop"]
    workers = [subprocess.Popen(command, cwd=tmp_path, env=environment) for _ in range(2)]
    script = "import shop, sys; print(shop.whoami.later().get(60))"
    try:
        pids = {one.pid for one in workers}
        asked = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, capture_output=True)
        assert int(asked.stdout) in pids, asked.stderr
        killed = subprocess.run(
            [sys.executable, "-c", script.replace("later()", "later(True)").replace("60", "90")],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
        )
        (dead,) = wait_until("one has died", lambda: [one for one in workers if one.poll() is not None])
        assert int(killed.stdout) in pids - {dead.pid}, killed.stderr
        (other,) = [one for one in workers if one is not dead]
        other.send_signal(signal.SIGTERM)
        assert other.wait(60) == 0
    finally:
        for one in workers:
            one.kill()
            one.wait()


def test_the_command_names_what_is_wrong(tmp_path: Path) -> None:
    from click.testing import CliRunner
    from geraft_jobs.command import worker

    result = CliRunner().invoke(worker, ["no.such.module"])
    assert result.exit_code == 2 and re.search("'no.such.module' can't be imported", result.output)


@pytest.mark.parametrize(("option", "value"), [("name", 5), ("lease_seconds", "30"), ("lease_seconds", 0)])
def test_wrong_option_fails_when_the_tasks_are_created(option: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=option):
        Tasks(**{option: value})


Lane = Enum("Lane", {"MAILS": "mails"}, type=str)
"""Unlike with a StrEnum, str() of a member is not its value."""
Urgency = IntEnum("Urgency", {"HIGH": 1})


def test_subclasses_of_built_in_types_arrive_as_these_types(tasks: Tasks) -> None:
    @tasks.task(queue=Lane.MAILS, name=Lane.MAILS)
    def show(*args: Any, **kwargs: Any) -> Any:
        return defaultdict(list, {Lane.MAILS: [repr((args, kwargs)), Urgency.HIGH]})

    run = show.later(Lane.MAILS, to={Lane.MAILS: Urgency.HIGH}, priority=Urgency.HIGH)
    tasks.worker(["mails"]).run(until_empty=True)
    assert repr(run.get(0)) == repr({"mails": ["(('mails',), {'to': {'mails': 1}})", 1]})
