"""Tasks in the cluster, with Django 6."""

from __future__ import annotations

import os
import signal
import sys
import threading
from datetime import timedelta
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("django.tasks", reason="Django has tasks from version 6 on")

from django.core.management import call_command
from django.db.models import IntegerChoices, TextChoices
from django.tasks import TaskResultStatus, task
from django.tasks.signals import task_finished
from django.test import override_settings
from django.utils import timezone
from django.utils.safestring import mark_safe

from geraft.errors import NoLeader
from geraft.structures import Cache, Queue
from geraft.testing.cluster import wait_until

TASKS = {"default": {"BACKEND": "geraft_django.tasks.GeraftTasks"}}
ran: list[str] = []
clusters: list[Any] = []


class Lane(TextChoices):
    DEFAULT = "default"


class Urgency(IntegerChoices):
    HIGH = 5


class Unshowable(Exception):
    def __str__(self) -> str:
        raise SystemExit("not even its text")


with override_settings(TASKS=TASKS):

    @task
    def note(text: str) -> int:
        ran.append(text)
        if text == "the last":
            os.kill(os.getpid(), signal.SIGTERM)
        if text == "wrong":
            raise ValueError(text)
        return len(ran)

    @task
    def leave(how: str) -> Any:
        if how == "value that is no text":
            return "\ud800"
        raise {"SystemExit": SystemExit, "KeyboardInterrupt": KeyboardInterrupt, "GeneratorExit": GeneratorExit}.get(
            how, Unshowable
        )

    @task
    async def leave_the_loop() -> None:
        raise SystemExit("from a coroutine")

    @task
    def spoil(items: list[Any]) -> str:
        ran.append("spoiled")
        items.append(object())
        return "\ud800"

    @task
    def outlast_lease() -> None:
        ran.append("attempt")
        if len(ran) == 1:
            clusters[-1].pass_time(100)
            call_command("geraft_worker", "--until-empty")
            raise ValueError("late")

    @task
    def cut_off() -> str:
        ran.append("cut off")
        clusters[-1].unreachable = NoLeader("the majority is away")
        return "sent"

    @task
    def render(*parts: Any) -> Any:
        return {Lane.DEFAULT: mark_safe(repr(parts))}

    @task(takes_context=True)
    async def attempt(context: Any) -> int:
        return int(context.attempt)


def test_tasks_run_in_order_and_have_results(cluster: Any) -> None:
    ran.clear()
    with override_settings(TASKS=TASKS, USE_TZ=True):
        later = note.using(run_after=timezone.now() + timedelta(seconds=60)).enqueue("later")
        first, wrong = note.enqueue("first"), note.enqueue("wrong")
        urgent, counted = note.using(priority=5).enqueue("urgent"), attempt.enqueue()
        assert first.status == TaskResultStatus.READY
        call_command("geraft_worker", "--until-empty")
        assert ran == ["urgent", "first", "wrong"]
        for result in (first, wrong, urgent, later, counted):
            result.refresh()
        assert (first.return_value, urgent.return_value, counted.return_value) == (2, 1, 1)
        assert wrong.status == TaskResultStatus.FAILED
        assert wrong.errors[0].exception_class is ValueError
        assert later.status == TaskResultStatus.READY
        cluster.pass_time(60)
        call_command("geraft_worker", "--until-empty")
        assert note.get_result(later.id).return_value == 4


def test_terminated_worker_completes_its_task(cluster: Any) -> None:
    ran.clear()
    with override_settings(TASKS=TASKS):
        last, next_one = note.enqueue("the last"), note.enqueue("of another worker")
        call_command("geraft_worker")
        for result in (last, next_one):
            result.refresh()
        assert (last.status, next_one.status) == (TaskResultStatus.SUCCESSFUL, TaskResultStatus.READY)
        call_command("geraft_worker", "--until-empty")
        usual = signal.getsignal(signal.SIGTERM)

        def end() -> None:
            wait_until("the worker hears signals", lambda: signal.getsignal(signal.SIGTERM) is not usual)
            os.kill(os.getpid(), signal.SIGTERM)

        threading.Thread(target=end).start()
        call_command("geraft_worker")  # no task is waiting
    assert ran == ["the last", "of another worker"]


def test_task_that_exits_fails_and_its_worker_continues(cluster: Any) -> None:
    ran.clear()

    def raising(**_: Any) -> None:
        raise SystemExit("a receiver")

    with override_settings(TASKS=TASKS):
        ways = ["SystemExit", "KeyboardInterrupt", "GeneratorExit", "Unshowable", "value that is no text"]
        left = [*[leave.enqueue(how) for how in ways], leave_the_loop.enqueue()]
        last = note.enqueue("and goes on")
        task_finished.connect(raising)
        try:
            call_command("geraft_worker", "--until-empty")
        finally:
            task_finished.disconnect(raising)
        for result in (*left, last):
            result.refresh()
        assert [result.status for result in left] == [TaskResultStatus.FAILED] * len(left)
        assert [result.errors[0].exception_class.__name__ for result in left] == [
            *["SystemExit", "KeyboardInterrupt", "GeneratorExit", "Unshowable", "ArgumentRefused", "SystemExit"]
        ]
        assert "from a coroutine" in left[-1].errors[0].traceback
        assert (last.status, ran) == (TaskResultStatus.SUCCESSFUL, ["and goes on"])


def test_task_of_a_dead_worker_is_run_by_another_one(cluster: Any) -> None:
    from django.tasks import task_backends

    ran.clear()
    with override_settings(TASKS=TASKS):
        result = note.enqueue("once more")
        tasks: Any = task_backends["default"]
        lost = cluster.object().queue("django tasks default default", lease_seconds=5).take()  # by a dead worker
        assert lost.value == result.id
        assert tasks.run_next("default", 0) is None
        cluster.pass_time(5)
        assert tasks.run_next("default", 0).return_value == 1
        assert ran == ["once more"]


def test_task_that_kills_its_workers_fails(cluster: Any) -> None:
    from django.tasks import task_backends

    ran.clear()
    with override_settings(TASKS=TASKS):
        result = note.enqueue("deadly")
        queue = cluster.object().queue("django tasks default default", lease_seconds=5)
        for _ in range(3):
            assert queue.take(block=False).value == result.id
            cluster.pass_time(5)
        tasks: Any = task_backends["default"]
        tasks.run_next("default", 0)
        result.refresh()
        assert (result.status, ran) == (TaskResultStatus.FAILED, [])
        assert "3 workers ended" in result.errors[0].traceback
        assert tasks.run_next("default", 0) is None


def test_task_is_reported_as_failed_however_many_workers_die(cluster: Any) -> None:
    from django.tasks import task_backends

    with override_settings(TASKS=TASKS):
        result = note.enqueue("deadly")
        tasks: Any = task_backends["default"]
        for _ in range(6):
            assert tasks._queue("default").take(block=False).value == result.id
            cluster.pass_time(30)
        assert tasks.run_next("default", 0).status == TaskResultStatus.FAILED


def test_task_that_cannot_be_imported_waits_for_another_worker(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with override_settings(TASKS=TASKS):
        result = note.enqueue("of a new release")
        with monkeypatch.context() as old_release:
            old_release.delattr(sys.modules[__name__], "note")
            for _ in range(6):
                call_command("geraft_worker", "--until-empty")
                cluster.pass_time(3600)
        call_command("geraft_worker", "--until-empty")
        assert note.get_result(result.id).status == TaskResultStatus.SUCCESSFUL


def test_task_whose_outcome_cannot_be_stored_runs_once(cluster: Any) -> None:
    ran.clear()
    with override_settings(TASKS=TASKS):
        result = spoil.enqueue([])
        for _ in range(2):
            call_command("geraft_worker", "--until-empty")
            cluster.pass_time(60)
        result.refresh()
        assert (result.status, ran) == (TaskResultStatus.FAILED, ["spoiled"])
        assert spoil.get_result(result.id).args == [[]]


def test_task_that_ends_during_an_outage_keeps_its_result(cluster: Any, caplog: pytest.LogCaptureFixture) -> None:
    ran.clear()
    clusters.append(cluster)

    def end_outage() -> None:
        try:
            wait_until("the worker has met the outage", lambda: "the worker waits for the cluster" in caplog.text)
        finally:
            cluster.unreachable = None

    with override_settings(TASKS=TASKS):
        result = cut_off.enqueue()
        threading.Thread(target=end_outage).start()
        call_command("geraft_worker", "--until-empty")
        assert (cut_off.get_result(result.id).return_value, ran) == ("sent", ["cut off"])


def test_task_with_a_final_result_does_not_run_again(cluster: Any) -> None:
    ran.clear()
    with override_settings(TASKS=TASKS):
        result = note.enqueue("once")
        queue = cluster.object().queue("django tasks default default")
        queue.put(result.id)  # as if its worker had died before the acknowledgement
        call_command("geraft_worker", "--until-empty")
        assert (ran, queue.sizes()) == (["once"], (0, 0, 0, 0))


@pytest.mark.parametrize(("options", "order"), [((), "aabb"), (("--take-turns",), "abab")])
def test_queues_keep_their_order_unless_they_take_turns(cluster: Any, options: tuple[str, ...], order: str) -> None:
    ran.clear()
    with override_settings(TASKS={"default": {**TASKS["default"], "QUEUES": ["a", "b"]}}):
        for name in "aabb":
            note.using(queue_name=name).enqueue(name)
        call_command("geraft_worker", "--until-empty", "--queue=a", "--queue=b", *options)
    assert "".join(ran) == order


def test_overview_of_geraft_jobs_finds_and_requeues_a_failed_task(cluster: Any) -> None:
    overview = pytest.importorskip("geraft_jobs.overview", reason="make .venv/dev installs it")
    ran.clear()
    with override_settings(TASKS=TASKS):
        result, _ = note.enqueue("wrong"), note.enqueue("right")
        call_command("geraft_worker", "--until-empty")
        (failed,) = overview.Overview(cluster.object()).failed()
        assert failed[:3] == (("django", "default", "default"), result.id, note.module_path)
        assert failed.error.endswith("ValueError: wrong\n")
        assert (failed.requeue(), failed.requeue(), failed.forget()) == (True, False, False)
        assert list(overview.Overview(cluster.object()).queues().values()) == [failed.place]
        assert note.get_result(result.id).status == TaskResultStatus.READY
        call_command("geraft_worker", "--until-empty")
    assert ran == ["wrong", "right", "wrong"]


@pytest.mark.parametrize(("kind", "write"), [(Queue, "put"), (Cache, "set")])
def test_interrupted_requeue_leaves_the_task_failed(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, kind: type, write: str
) -> None:
    overview = pytest.importorskip("geraft_jobs.overview", reason="make .venv/dev installs it")
    ran.clear()
    with override_settings(TASKS=TASKS):
        note.enqueue("wrong")
        call_command("geraft_worker", "--until-empty")
        (failed,) = overview.Overview(cluster.object()).failed()
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(kind, write, lambda *_, **__: sys.exit())
            failed.requeue()
        call_command("geraft_worker", "--until-empty")
        assert failed.requeue()
        call_command("geraft_worker", "--until-empty")
    assert ran == ["wrong", "wrong"]


def test_worker_and_second_requeue_wait_for_a_requeue(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    overview = pytest.importorskip("geraft_jobs.overview", reason="make .venv/dev installs it")
    from django.tasks import task_backends

    ran.clear()
    with override_settings(TASKS=TASKS):
        note.enqueue("wrong")
        worker, put = task_backends["default"].worker("default"), Queue.put
        worker.run(until_empty=True)
        (failed,) = overview.Overview(cluster.object()).failed()
        others = [threading.Thread(target=one, daemon=True) for one in (failed.requeue, lambda: worker.run_next(0))]

        def put_and_pause(*args: Any, **kwargs: Any) -> None:
            monkeypatch.setattr(Queue, "put", put)
            put(*args, **kwargs)
            for one in others:
                one.start()
                one.join(0.3)  # time to overtake the second write, which the lock must prevent

        monkeypatch.setattr(Queue, "put", put_and_pause)
        assert failed.requeue()
        for one in others:
            one.join(60)
        assert (ran, cluster.object().queue("django tasks default default").sizes()) == (["wrong"] * 2, (0, 0, 0, 0))


def test_late_failure_does_not_replace_a_success(cluster: Any) -> None:
    ran.clear()
    clusters.append(cluster)
    with override_settings(TASKS=TASKS):
        result = outlast_lease.enqueue()
        call_command("geraft_worker", "--until-empty")
        assert (outlast_lease.get_result(result.id).status, len(ran)) == (TaskResultStatus.SUCCESSFUL, 2)


def test_message_that_is_no_task_becomes_a_dead_letter(cluster: Any) -> None:
    with override_settings(TASKS=TASKS):
        note.enqueue("first")
        queue = cluster.object().queue("django tasks default default")
        queue.put(["no id"])
        call_command("geraft_worker", "--until-empty")
        assert queue.sizes() == (0, 0, 0, 1)


def test_choices_and_safe_text_are_stored_as_plain_values(cluster: Any) -> None:
    with override_settings(TASKS=TASKS):
        chosen = render.using(queue_name=Lane.DEFAULT, priority=Urgency.HIGH)
        result = chosen.enqueue(mark_safe("<b>"), Lane.DEFAULT, Urgency.HIGH)
        call_command("geraft_worker", "--until-empty")
        assert render.get_result(mark_safe(result.id)).return_value == {"default": "('<b>', 'default', 5)"}
