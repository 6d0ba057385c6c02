"""Celery's results and groups on a cluster in memory: what they cost, and what callers get while it is away."""

from __future__ import annotations

import sys
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

import geraft_jobs.celery  # noqa: F401
from celery import Celery, chord, group, signals
from celery.app.task import Context
from celery.concurrency.thread import TaskPool
from celery.contrib.testing.worker import start_worker
from celery.exceptions import BackendGetMetaError, BackendStoreError, ChordError, TimeoutError
from celery.worker import state as worker_state
from geraft_jobs import attempts, late_acks, outages, sending, waiting
from geraft_jobs.outbox import put_all
from geraft_jobs.receiving import Receiver
from geraft_jobs.results import GeraftBackend
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.json import loads

from geraft.calls.web_requests import may_have_committed, request_block
from geraft.errors import CommandTooLarge, ConfigError, NoLeader, OutcomeUnknown
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

QUEUE = "kombu queue celery"


class Counting(MemoryCluster[Structures]):
    """Counts the calls, and has a size limit. on_read: called after each read."""

    def __init__(self, **options: Any) -> None:
        super().__init__(Structures, **options)
        self.writes = self.reads = 0
        self.command_bytes_max = 2**24
        self.on_read: Callable[[], object] = lambda: None

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        if len(command) > self.command_bytes_max:
            raise CommandTooLarge(f"{len(command)} bytes are more than the limit")
        self.writes += 1
        return super().apply(command)

    def read(self, *given: Any, **options: Any) -> bytes:
        answer = super().read(*given, **options)
        self.reads += 1
        self.on_read()
        return answer

    def wait_until_applied(self, index: int, timeout_seconds: float = 0.0) -> int:
        self.reads += 1
        return self.index

    def calls_of(self, action: Callable[[], object]) -> tuple[int, int]:
        """Return the number of writes and of reads."""
        self.writes = self.reads = 0
        action()
        return self.writes, self.reads


def app_on(cluster: Counting, **result_options: Any) -> Celery:
    options = {"store": cluster.object}
    # kombu shares connections between apps with equal settings.
    app = Celery("site", broker=f"geraft:///{id(options)}", backend="geraft:///x", set_as_current=False)
    app.conf.update(broker_transport_options=options, result_backend_transport_options={**options, **result_options})
    return app


@pytest.fixture
def cluster() -> Counting:
    waiting._positions.clear()
    return Counting()


@pytest.fixture
def app(cluster: Counting) -> Iterator[Celery]:
    def keep_logging(**_: Any) -> None:
        """With a receiver of this signal, a worker leaves the root logger of later tests as it is."""

    signals.setup_logging.connect(keep_logging)
    with app_on(cluster) as app:
        yield app
    signals.setup_logging.disconnect(keep_logging)


@pytest.fixture
def only_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not make a group look slow."""
    monkeypatch.setattr(sending, "IDLE_SECONDS", 600)
    monkeypatch.setattr(sending, "HELD_SECONDS_MAX", 600)


def sent(cluster: Counting, queue: str = QUEUE) -> list[str]:
    """Take the messages, and return the arguments of their tasks."""
    waiting = cluster.object().queue(queue)
    return [loads(waiting.get(block=False))["headers"]["argsrepr"] for _ in range(waiting.qsize())]


def tasks(app: Celery, count: int, **options: Any) -> Iterator[Any]:
    return (app.signature("work", [number], **options) for number in range(count))


def connect(app: Celery, cluster: Counting) -> None:
    """Declare the queues, and let the first call of each command ask the members whether they can run it."""
    group(app.signature("work"), app.signature("work", queue="other"), app=app)()
    sent(cluster)
    sent(cluster, "kombu queue other")


# Groups


@pytest.mark.usefixtures("only_at_the_end")
@pytest.mark.parametrize("kind", [list, iter])
def test_group_and_header_of_a_chord_are_one_entry(app: Celery, cluster: Counting, kind: Any) -> None:
    connect(app, cluster)
    assert cluster.calls_of(group(kind(tasks(app, 50)), app=app))[0] == 1
    assert sent(cluster) == [f"({number},)" for number in range(50)]
    with_size = cluster.calls_of(lambda: chord(kind(tasks(app, 50)), app=app)(app.signature("body")))[0]
    assert (with_size, len(sent(cluster))) == (2, 50)


@pytest.mark.usefixtures("only_at_the_end")
def test_group_keeps_queues_and_priorities() -> None:
    cluster = Counting()
    app = app_on(cluster)
    connect(app, cluster)
    mixed = [*tasks(app, 2), *tasks(app, 2, queue="other"), app.signature("work", [9], priority=9)]
    assert cluster.calls_of(group(mixed, app=app))[0] == 1
    assert (sent(cluster), sent(cluster, "kombu queue other")) == (["(9,)", "(0,)", "(1,)"], ["(0,)", "(1,)"])


@pytest.mark.usefixtures("only_at_the_end")
def test_group_above_the_size_limit_is_a_few_entries(app: Celery, cluster: Counting) -> None:
    connect(app, cluster)
    cluster.command_bytes_max = 20_000
    assert 2 <= cluster.calls_of(group(tasks(app, 50), app=app))[0] <= 5
    assert sent(cluster) == [f"({number},)" for number in range(50)]
    with pytest.raises(OperationalError, match=r"not sent.*more than the limit"):
        group([app.signature("work", ["x" * 20_000])], app=app)()


def test_generator_of_a_group_may_wait_for_its_tasks(app: Celery, cluster: Counting) -> None:
    def slowly() -> Iterator[Any]:
        yield from tasks(app, 5)
        wait_until("the first tasks are sent", cluster.object().queue(QUEUE).qsize)
        yield from tasks(app, 1)

    group(slowly(), app=app)()
    assert len(sent(cluster)) == 6


def test_sent_task_counts_for_a_web_request_but_its_binding_does_not(app: Celery) -> None:
    with request_block(), app.connection_for_write() as connection:
        app.amqp.queues["celery"](connection.default_channel).declare()
        assert not may_have_committed()
        app.send_task("work")
        assert may_have_committed()


def test_tasks_that_a_group_sends_early_count_for_a_web_request(app: Celery, cluster: Counting) -> None:
    def slowly() -> Iterator[Any]:
        yield from tasks(app, 5)
        wait_until("the first tasks are sent", cluster.object().queue(QUEUE).qsize)
        assert may_have_committed()

    with request_block():
        group(slowly(), app=app)()


def test_error_in_a_group_leaves_no_earlier_task_unsent(app: Celery, cluster: Counting) -> None:
    with pytest.raises(EncodeError):
        group([*tasks(app, 2), app.signature("work", [object()])], app=app)()
    assert sent(cluster) == ["(0,)", "(1,)"]


@pytest.mark.usefixtures("only_at_the_end")
def test_group_does_not_hold_back_the_tasks_of_other_threads(app: Celery, cluster: Counting) -> None:
    def with_another_thread() -> Iterator[Any]:
        yield from tasks(app, 5)
        thread = threading.Thread(target=app.send_task, args=["work", ["other"]])
        thread.start()
        thread.join()
        assert sent(cluster) == ["['other']"]

    group(with_another_thread(), app=app)()
    assert len(sent(cluster)) == 5


@pytest.mark.usefixtures("only_at_the_end")
@pytest.mark.parametrize(
    ("error", "words", "writes"), [(NoLeader("away"), "were not sent", 4), (OutcomeUnknown("away"), "may or may", 1)]
)
def test_group_raises_the_error_of_kombu(
    app: Celery, cluster: Counting, error: Exception, words: str, writes: int
) -> None:
    connect(app, cluster)
    cluster.unreachable, cluster.writes = error, 0
    with pytest.raises(OperationalError, match=f"3 tasks of the group {words}"):
        group(tasks(app, 3), app=app).apply_async(retry_policy={"interval_step": 0})
    assert cluster.writes == writes


def test_error_of_an_early_sending_is_raised_by_the_group(app: Celery, cluster: Counting) -> None:
    def through_an_outage() -> Iterator[Any]:
        cluster.unreachable, cluster.writes = OutcomeUnknown("away"), 0
        yield from tasks(app, 5)
        wait_until("the first tasks were tried", lambda: cluster.writes)
        yield from tasks(app, 1)

    connect(app, cluster)
    with pytest.raises(OperationalError, match="away"):
        group(through_an_outage(), app=app)()


def test_group_of_another_broker_has_no_outbox() -> None:
    app = Celery("site", broker="memory://", set_as_current=False)

    def looking() -> Iterator[Any]:
        yield from tasks(app, 5)
        assert sending.outbox.get() is None  # type: ignore[attr-defined]

    assert len(group(looking(), app=app)()) == 5


# Results


def test_state_takes_one_call_and_never_replaces_a_success(app: Celery, cluster: Counting) -> None:
    backend = app.backend
    backend.mark_as_done("first", 1)
    for state in ("STARTED", "PROGRESS", "SUCCESS"):
        assert cluster.calls_of(lambda: backend.store_result("t", 5, state)) == (1, 0)  # noqa: B023
    backend.mark_as_failure("t", LookupError())
    GeraftBackend(app, "geraft:///x").mark_as_started("retried")
    backend.mark_as_done("retried", 6)
    assert [app.AsyncResult(id).get() for id in ("t", "retried")] == [5, 6]


def test_part_of_a_chord_takes_two_calls_with_its_result(app: Celery, cluster: Counting) -> None:
    body = app.signature("body")
    app.backend.set_chord_size("g", 3)

    def end(number: int) -> None:
        request = Context(id=f"t{number}", group="g", group_index=number, chord=body, ignore_result=False)
        app.backend.mark_as_done(request.id, number, request)

    end(2)
    assert cluster.calls_of(lambda: end(0)) == (1, 1)
    for number in (0, 1, 1):
        end(number)
    assert sent(cluster) == ["([0, 1, 2],)"]
    assert cluster.object().names("celery chord g") == {}
    assert app.AsyncResult("t0").get() == 0


def test_get_takes_one_call_and_one_more_if_it_waits(app: Celery, cluster: Counting) -> None:
    for id in ("first", "ready"):
        app.backend.mark_as_done(id, 1)
    app.AsyncResult("first").get()
    assert cluster.calls_of(app.AsyncResult("ready").get) == (0, 1)
    cluster.on_read = lambda: app.backend.mark_as_done("late", 1) if cluster.reads == 1 else None
    assert cluster.calls_of(app.AsyncResult("late").get) == (1, 2)


def test_get_reads_all_earlier_tasks_with_one_call(app: Celery, cluster: Counting) -> None:
    def body() -> Any:
        return app.AsyncResult("body", parent=app.GroupResult("g", [app.AsyncResult(f"t{n}") for n in range(50)]))

    app.backend.mark_as_done("body", 1)
    body().get()
    assert cluster.calls_of(body().get) == (0, 2)
    app.backend.mark_as_failure("t30", LookupError("a fault"))
    with pytest.raises(LookupError, match="a fault"):
        body().get()


@pytest.mark.parametrize("is_group", [False, True])
def test_on_message_gets_each_state_once(app: Celery, is_group: bool) -> None:
    seen = []
    following = {0: (1, "PROGRESS"), 1: (2, "SUCCESS")}

    def on_message(meta: Any) -> None:
        seen.append((meta["task_id"], meta["status"], meta["result"]))
        if meta["result"] in following:
            app.backend.store_result("t", *following[meta["result"]])

    app.backend.store_result("t", 0, "PROGRESS")
    result = app.GroupResult("g", [app.AsyncResult("t")]) if is_group else app.AsyncResult("t")
    assert result.get(timeout=30, on_message=on_message) == ([2] if is_group else 2)
    assert seen == [("t", "PROGRESS", 0), ("t", "PROGRESS", 1), ("t", "SUCCESS", 2)]


def test_callers_get_the_errors_of_celery_in_an_outage(app: Celery, cluster: Counting) -> None:
    single, of_chain = app.AsyncResult("t"), app.AsyncResult("t", parent=app.AsyncResult("before"))
    of_group = app.GroupResult("g", [single], parent=app.AsyncResult("before"))
    cluster.unreachable = NoLeader("away")
    for result in (single, of_chain, of_group):
        with pytest.raises(TimeoutError):
            result.get(timeout=0.05, interval=0.01)
    with pytest.raises(BackendGetMetaError, match="away"):
        single.ready()
    with pytest.raises(BackendStoreError, match="away"):
        single.forget()


def test_get_outlasts_an_outage(app: Celery, cluster: Counting) -> None:
    for id in ("before", "t"):
        app.backend.mark_as_done(id, 5)
    cluster.unreachable = NoLeader("away")
    threading.Timer(0.3, setattr, [cluster, "unreachable", None]).start()
    assert app.AsyncResult("t", parent=app.AsyncResult("before")).get(timeout=30) == 5


def test_result_that_cannot_be_stored_runs_once_and_reports_the_cause(app: Celery, cluster: Counting) -> None:
    cluster.command_bytes_max = 50_000
    app.conf.task_acks_late = True
    runs = []

    @app.task(name="make", shared=False, autoretry_for=[TypeError], bind=True)
    def make(self: Any, kind: str) -> Any:
        runs.append((kind, self.request.delivery_info["priority"]))
        if kind == "large error":
            raise LookupError("x" * 60_000)
        if kind == "retry" and not self.request.retries:
            raise self.retry(countdown=0)
        return {"large": "x" * 60_000, "object": object()}.get(kind)

    cases = [
        ("large", BackendStoreError, "result is too large"),
        ("large error", BackendStoreError, "error is too large.*LookupError"),
        ("object", EncodeError, "not JSON serializable"),
    ]
    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30):
        for kind, error, words in cases:
            with pytest.raises(error, match=words):
                make.apply_async([kind], priority=1).get(timeout=30)
            with pytest.raises(ChordError, match=words):
                chord([make.s(kind).set(priority=1)])(make.s()).get(timeout=30, follow_parents=False)
        make.apply_async(["retry"], priority=7).get(timeout=30)
    assert runs == [(kind, 1) for kind, *_ in cases for _ in range(2)] + [("retry", 7)] * 2


def test_prefix_separates_results_and_keeps_their_names(cluster: Counting) -> None:
    shop, blog = (app_on(cluster, global_keyprefix=prefix) for prefix in ("shop", "blog"))
    shop.backend.mark_as_done("t", 1)
    assert blog.AsyncResult("t").state == "PENDING"
    assert list(cluster.object().dict("celery results")) == [b"shop_celery-task-meta-t"]


@pytest.mark.parametrize(
    ("options", "words"),
    [({"nmae": "x"}, "did you mean 'name'"), ({"retry_policy": {"timeout": 0}}, "above 0"), ({"name": []}, "text")],
)
def test_invalid_options_are_refused(cluster: Counting, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        app_on(cluster, **options).AsyncResult("t")


def test_banner_of_a_worker_shows_several_members() -> None:
    url = "geraft://127.0.0.1:7001;geraft://127.0.0.2:7001"
    shown = GeraftBackend(Celery(set_as_current=False), url).as_uri()
    assert [part.rstrip("/") for part in shown.split(";")] == url.split(";")


def test_chord_works_without_chord_expires(app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    for base in GeraftBackend.__mro__:
        if "chord_expires" in vars(base):
            monkeypatch.delattr(base, "chord_expires")  # as in Celery 5.3
    app.backend.set_chord_size("g", 1)
    request = Context(id="t", group="g", group_index=0, chord=app.signature("body"), ignore_result=False)
    app.backend.mark_as_done("t", 5, request)
    assert sent(cluster) == ["([5],)"]


# Writes of a worker. The solo pool does not enforce time limits, so a task can run past its limit.


def solo_worker(app: Celery) -> Any:
    return start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30, queues=["celery"])


def test_task_past_its_time_limit_waits_for_a_working_cluster(
    app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "LOOP_SECONDS", 20)  # for a busy machine

    @app.task(name="late", shared=False, time_limit=1e-6)
    def late() -> list[str]:
        with pytest.raises(EncodeError):
            app.send_task("work", [object()], queue="other")
        app.send_task("work", [1], queue="other")
        return sent(cluster, "kombu queue other")

    with solo_worker(app):
        assert late.delay().get(timeout=30) == ["[1]"]


def test_task_sent_in_the_background_keeps_its_arguments(app: Celery, cluster: Counting) -> None:
    class Uncopyable(list[int]):
        def __deepcopy__(self, memo: object) -> None:
            raise TypeError("no copy")

    @app.task(name="late", shared=False, time_limit=1e-6)
    def late() -> None:
        cluster.unreachable, batch = NoLeader("away"), [1]
        try:
            app.send_task("work", [batch], queue="other")
            batch.clear()
            app.send_task("work", [Uncopyable([2])], queue="other")
        finally:
            cluster.unreachable = None

    with solo_worker(app):
        result = late.delay()
        wait_until("the task has run", lambda: cluster.object().dict("celery results"), 30)
        result.get(timeout=30)
    queue = cluster.object().queue("kombu queue other")
    assert [loads(b64decode(loads(queue.get(block=False))["body"]))[0] for _ in range(2)] == [[[1]], [[2]]]


def test_task_whose_retry_is_given_up_is_delivered_again(
    app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    retries = []

    @app.task(name="again", shared=False, bind=True, acks_late=True)
    def again(self: Any) -> None:
        retries.append(self.request.retries)
        if len(retries) == 1:
            with monkeypatch.context() as patch:
                patch.setattr(outages._Worker, "gives_up", lambda *_: True)
                patch.setattr(cluster, "unreachable", NoLeader("away"))
                raise self.retry(countdown=0, queue="other")

    with solo_worker(app):
        again.delay()
        wait_until("the first message comes again", lambda: retries == [0, 0], 30)


@pytest.mark.parametrize("shutdown", ["warm", "cold"])
def test_process_gets_the_errors_of_an_outage_again_after_its_worker_has_ended(
    app: Celery, cluster: Counting, shutdown: str
) -> None:
    @app.task(name="ask", shared=False)
    def ask() -> bool:
        return outages.is_worker()

    with solo_worker(app):  # its end is a cold shutdown
        assert ask.delay().get(timeout=30) is True
        if shutdown == "warm":
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(worker_state, "should_stop", 0)
                wait_until("the worker has ended", lambda: not outages.is_worker(), 30)
    assert not outages.is_worker()
    connect(app, cluster)
    cluster.unreachable = OutcomeUnknown("away")
    with pytest.raises(OperationalError, match="may or may not"):
        group(tasks(app, 3), app=app)()


def test_task_that_outlives_a_cold_shutdown_still_waits_for_the_cluster(
    app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "_worker", None)  # restores the state that this worker leaves behind
    monkeypatch.setattr(outages, "END_SECONDS", 60)  # for a busy machine
    monkeypatch.setattr(
        TaskPool, "on_stop", lambda _: None
    )  # as if a further Ctrl-C had interrupted the wait for tasks
    started, worker_ended = threading.Event(), threading.Event()

    @app.task(name="slow", shared=False)
    def slow() -> int:
        started.set()
        worker_ended.wait(30)
        return 5

    with start_worker(app, pool="threads", perform_ping_check=False, shutdown_timeout=30):
        result = slow.delay()
        assert started.wait(30)
    cluster.unreachable, cluster.writes = NoLeader("away"), 0
    worker_ended.set()
    wait_until("the task repeats its write", lambda: cluster.writes >= 5, 30)
    cluster.unreachable = None
    assert result.get(timeout=30) == 5


def test_signal_handler_may_interrupt_the_waking_of_a_receiver() -> None:
    receiver = Receiver(None, lambda: None)  # type: ignore[arg-type]

    def wake() -> None:
        sys.setprofile(lambda *_: receiver.wake())  # runs at each call and return, as a signal handler may
        receiver.wake()
        sys.setprofile(None)

    thread = threading.Thread(target=wake, daemon=True)
    thread.start()
    thread.join(60)
    assert not thread.is_alive()


@pytest.mark.parametrize(("end", "runs"), [("stored", 1), ("failed", 1), ("lost", 2), ("no marker", 2)])
def test_late_acknowledgement_waits_for_the_writes_of_its_task(
    app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, end: str, runs: int
) -> None:
    monkeypatch.setattr(late_acks, "_DIRECTORY", tmp_path / "missing" if end == "no marker" else tmp_path)
    may_end, ran = threading.Event(), []

    def write() -> None:
        may_end.wait(30)
        if end == "lost":
            monkeypatch.setattr(GeraftBackend, "mark_as_failure", None)
        if end in ("failed", "lost"):
            raise CommandTooLarge("a fault")

    @app.task(name="late", shared=False, time_limit=1e-6, acks_late=True, ignore_result=True)
    def late() -> None:
        ran.append("late")
        if len(ran) == 1:
            outages.complete(write)

    @app.task(name="next", shared=False, ignore_result=True)
    def following() -> None:
        ran.append("next")

    queue = cluster.object().queue(QUEUE)
    with solo_worker(app):
        late.delay()
        following.delay()
        wait_until("the next task is acknowledged", lambda: "next" in ran and sum(queue.sizes()) < 2, 30)
        assert sum(queue.sizes()) == 1 or end == "no marker"
        may_end.set()
        wait_until("all is acknowledged", lambda: not any(queue.sizes()), 30)
    assert (ran.count("late"), list(tmp_path.iterdir())) == (runs, [])


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize(("fault", "error"), [("result", BackendStoreError), ("argument", EncodeError)])
def test_error_of_a_write_in_the_background_fails_the_task(
    app: Celery, cluster: Counting, fault: str, error: type[Exception], acks_late: bool
) -> None:
    cluster.command_bytes_max = 50_000
    is_back, ran = threading.Event(), []

    @app.task(name="late", shared=False, time_limit=1e-6, acks_late=acks_late)
    def late() -> str:
        ran.append("late")
        outages.complete(lambda: is_back.wait(30))  # all further writes wait behind this one
        if fault == "argument":
            app.send_task("work", [object()], queue="other")
            app.send_task("work", [1], queue="other")
        return "x" * 60_000 * (fault == "result")

    @app.task(name="next", shared=False, ignore_result=True)
    def following() -> None:
        is_back.set()

    with solo_worker(app):
        result = late.apply_async(link_error=app.signature("errback", ["failed"], queue="other", immutable=True))
        following.delay()
        with pytest.raises(error):
            result.get(timeout=30)
        wait_until("all is acknowledged", lambda: not any(cluster.object().queue(QUEUE).sizes()), 30)
    assert (ran, app.AsyncResult(result.id).state) == (["late"], "FAILURE")
    assert sent(cluster, "kombu queue other") == ["('failed',)"]


@pytest.mark.parametrize("sender", ["task", "thread", "eager task", "task_postrun"])
def test_write_does_not_wait_into_a_time_limit(app: Celery, monkeypatch: pytest.MonkeyPatch, sender: str) -> None:
    monkeypatch.setattr(outages, "LOOP_SECONDS", 600)
    monkeypatch.setattr(attempts, "MARGIN_SECONDS", 600)
    monkeypatch.setattr(attempts, "LAST_MARGIN_SECONDS", 600)
    has_returned = threading.Event()

    @app.task(name="write", shared=False)
    def write() -> None:
        outages.complete(lambda: has_returned.wait(60))

    @app.task(name="limited", shared=False, soft_time_limit=600)
    def limited() -> None:
        outages._worker.attempt()._began_at -= 400  # the limit is ahead, and within the margins
        with ThreadPoolExecutor() as threads:
            ways = {"task": write.run, "thread": lambda: threads.submit(write.run).result(), "eager task": write.apply}
            ways.get(sender, int)()

    def after_task(task: Any, **_: Any) -> None:
        if task.name == "limited":
            if sender == "task_postrun":
                write.run()
            has_returned.set()

    with solo_worker(app):
        signals.task_postrun.connect(after_task)
        limited.delay()
        assert has_returned.wait(30)
    signals.task_postrun.disconnect(after_task)


def test_earlier_receiver_of_task_prerun_has_the_time_limit(app: Celery) -> None:
    may_block = []

    def before_task(**_: Any) -> None:
        may_block.append(outages.may_block(600))

    @app.task(name="limited", shared=False, time_limit=60)
    def limited() -> None:
        pass

    signals.task_prerun.disconnect(outages._note_start)  # an earlier test has connected it
    signals.task_prerun.connect(before_task)
    with solo_worker(app):
        limited.delay().get(timeout=30)
    signals.task_prerun.disconnect(before_task)
    assert may_block == [False]


def test_thread_of_an_earlier_task_does_not_belong_to_the_running_one(app: Celery) -> None:
    with ThreadPoolExecutor(1) as threads:

        @app.task(name="limited", shared=False, time_limit=60)
        def limited() -> bool:
            return threads.submit(outages.may_block, 600).result()

        with solo_worker(app):
            results = [limited.delay(), limited.delay()]
            wait_until("both have run", lambda: all(result.ready() for result in results), 30)
    assert [result.result for result in results] == [False, True]


def test_worker_that_ends_waits_for_the_writes_before_it_returns_their_task(app: Celery, cluster: Counting) -> None:
    is_closing = threading.Event()

    def write() -> None:
        is_closing.wait(30)
        time.sleep(0.5)  # the channel finds the write unfinished

    @app.task(name="late", shared=False, time_limit=1e-6, acks_late=True, ignore_result=True)
    def late() -> None:
        outages.complete(write)

    with solo_worker(app) as worker:
        late_acks_of_worker = worker.consumer.task_consumer.channel.late_acks
        close = late_acks_of_worker.close
        late_acks_of_worker.close = lambda: (is_closing.set(), close())
        late.delay()
        wait_until("the acknowledgement waits", lambda: late_acks_of_worker._waiting, 30)
    assert cluster.object().queue(QUEUE).sizes() == (0, 0, 0, 0)


@pytest.mark.parametrize("sender", ["thread", "slow group"])
def test_other_threads_of_a_task_wait_for_the_cluster(
    app: Celery, cluster: Counting, monkeypatch: pytest.MonkeyPatch, sender: str
) -> None:
    monkeypatch.setattr(outages, "LOOP_SECONDS", 0.0)
    attempts: list[object] = []

    def fail_first_write_twice(store: Structures, puts: list[Any]) -> None:
        if not attempts or (puts is attempts[0] and len(attempts) < 2):
            attempts.append(puts)
            raise NoLeader("away")
        put_all(store, puts)

    def slowly() -> Iterator[Any]:
        yield from tasks(app, 5, queue="other")
        wait_until("the first tasks were tried", lambda: attempts, 30)

    @app.task(name="send", shared=False)
    def send() -> int:
        if sender == "thread":
            with ThreadPoolExecutor() as threads:
                threads.submit(app.send_task, "work", queue="other").result()
        else:
            group(slowly(), app=app)()
        return len(sent(cluster, "kombu queue other"))

    result = send.delay()
    monkeypatch.setattr(sending, "put_all", fail_first_write_twice)
    with solo_worker(app):
        wait_until("the task has run", lambda: cluster.object().dict("celery results"), 30)
    assert result.get(timeout=30) == (1 if sender == "thread" else 5)
