"""Celery's chords on a cluster in memory: their error is reported once, and their records last while tasks end."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import ANY

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from celery import Celery, chord, signals
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendGetMetaError, ChordError, SoftTimeLimitExceeded
from geraft_jobs import chord_records, waiting
from geraft_jobs.chord_ending import ChordEnding
from geraft_jobs.results import GeraftBackend
from test_jobs_results import Counting, app_on, sent, solo_worker

from geraft.errors import NoLeader
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

EXPIRES = 100


class Killed(BaseException):
    """Stands for the death of a process: Celery does not catch it."""


class Site:
    """An app with the chord "g". Its body has an error handler that Celery calls directly, and one that it sends."""

    def __init__(self, other_broker: bool = False) -> None:
        waiting._positions.clear()
        self.cluster = Counting()
        self.broker = Counting() if other_broker else self.cluster
        self.store = self.cluster.object()
        self.app: Celery = app_on(self.cluster)
        if other_broker:
            self.app.conf.broker_transport_options = {"store": self.broker.object}
        self.app.conf.update(result_expires=EXPIRES, result_chord_join_timeout=0.01)
        self.errors: list[Exception] = []
        self.in_handler: Callable[[], object] = lambda: None

        @self.app.task(name="called", shared=False)
        def called(request: Any, error: Exception, traceback: Any) -> None:
            self.errors.append(error)
            self.in_handler()

        self.body = self.app.signature("body", task_id="body")
        self.body.link_error(called.s())
        self.body.link_error(self.app.signature("queued", queue="handlers"))

    def request(self, number: int) -> Context:
        return Context(id=f"t{number}", group="g", group_index=number, chord=self.body, ignore_result=False)

    def new_backend(self) -> GeraftBackend:
        """Return the backend of another worker process."""
        return GeraftBackend(self.app, "geraft:///x")

    def end(self, number: int, result: object = None, backend: GeraftBackend | None = None) -> None:
        """End a task of the header with this result or error; by default with its number."""
        backend = backend or self.app.backend
        if isinstance(result, Exception):
            backend.mark_as_failure(f"t{number}", result, request=self.request(number))
        else:
            backend.mark_as_done(f"t{number}", number if result is None else result, self.request(number))

    def begin(self) -> None:
        """Begin to send a header without groups."""
        self.app.backend.apply_chord(("g", [self.app.AsyncResult("t0")]), self.body)

    def nest(self, count: int) -> None:
        """Give the header this many tasks, all but the first in a group."""
        first, *others = (self.app.AsyncResult(f"t{number}") for number in range(count))
        self.app.backend.apply_chord(("g", [first, self.app.GroupResult("inner", others)]), self.body)
        self.app.backend.set_chord_size("g", count)

    def reports(self) -> tuple[int, int, str]:
        """Return how often each handler was called or sent, and the state of the body."""
        return len(self.errors), len(sent(self.broker, "kombu queue handlers")), self.app.AsyncResult("body").state

    def records(self) -> list[str]:
        return list(self.store.names("celery "))


SITES: dict[str, dict[str, Any]] = {"usual": {}, "other broker": {"other_broker": True}}


@pytest.fixture(params=SITES)
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    def keep_logging(**_: Any) -> None:
        """With a receiver of this signal, a worker leaves the root logger of later tests as it is."""

    signals.setup_logging.connect(keep_logging)
    site = Site(**SITES[request.param])
    with site.app:
        yield site
    signals.setup_logging.disconnect(keep_logging)


# Errors


@pytest.mark.parametrize("cause", ["failed task", "failed task of a nested header", "body too large"])
@pytest.mark.parametrize("seconds", [0, 60], ids=["fast", "longer than a lease"])
def test_handlers_run_once_if_two_workers_find_the_header_complete(site: Site, cause: str, seconds: float) -> None:
    site.nest(2) if "nested" in cause else site.app.backend.set_chord_size("g", 2)
    if cause == "body too large":
        site.body.kwargs["ballast"] = "x" * 60_000
        site.broker.command_bytes_max = 50_000

    def end_other_task_again() -> None:
        site.in_handler = lambda: None
        site.cluster.pass_time(seconds)
        other_worker = threading.Thread(target=site.end, args=[0, None, site.new_backend()], daemon=True)
        other_worker.start()
        other_worker.join(60)
        has_waited.append(other_worker.is_alive())

    has_waited: list[bool] = []
    site.in_handler = end_other_task_again
    site.end(0)
    site.end(1, None if cause == "body too large" else KeyError())
    assert (site.reports(), has_waited, sent(site.broker)) == ((1, 1, "FAILURE"), [False], [])
    assert "celery chord g" not in site.records()


def test_second_delivery_of_the_reporting_task_waits_for_the_report(site: Site) -> None:
    with ThreadPoolExecutor() as threads:

        def deliver_again() -> None:
            site.in_handler = lambda: None
            second.append(threads.submit(site.end, 0, KeyError(), site.new_backend()))
            waiters = site.store.claim_waiting
            wait_until("it waits", lambda: second[0].done() or waiters("lock", "celery chord lock g"), 60)

        second: list[Any] = []
        site.in_handler = deliver_again
        site.app.backend.set_chord_size("g", 1)
        site.end(0, KeyError())
        second[0].result(60)
    assert site.reports() == (1, 1, "FAILURE")


@pytest.mark.parametrize("fails", ["task of the header", "earlier task of its chain", "task before an inner chord"])
def test_error_is_reported_again_after_the_death_of_its_worker(site: Site, fails: str) -> None:
    if fails == "task before an inner chord" and not hasattr(KeyValueStoreBackend, "_fail_chain"):
        pytest.skip("Celery 5.3 does not pass a failure on to the body of a later chord")

    def fail() -> None:
        last = site.app.signature("work", task_id="t0", group_id="g", group_index=0, chord=site.body)
        if fails == "task before an inner chord":
            last = chord([site.app.signature("work")], last, app=site.app)
        request = site.request(0) if fails == "task of the header" else Context(id="earlier", chain=[last])
        site.new_backend().mark_as_failure(request.id, KeyError(), request=request)

    def die() -> None:
        site.in_handler = lambda: None
        raise Killed

    site.in_handler = die
    site.app.backend.set_chord_size("g", 1)
    with pytest.raises(Killed):
        fail()
    for _ in range(2):
        fail()
    assert site.reports() == (2, 1, "FAILURE")


def test_handlers_run_once_if_celery_raises_after_them(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        GeraftBackend, "fail_from_current_stack", None
    )  # Celery 5.3 raises there if the body is a chain
    site.app.backend.set_chord_size("g", 1)
    for _ in range(2):
        site.end(0, KeyError())
    assert site.reports() == (1, 1, "PENDING")


def run_failing_header(site: Site, meanwhile: Callable[[], object] = lambda: None) -> None:
    """Let a worker run a header of one failing task, and wait until the chord has ended."""
    has_ended = threading.Event()

    @site.app.task(name="fail", shared=False, after_return=lambda *_: has_ended.set())
    def fail() -> None:
        raise KeyError

    site.app.backend.set_chord_size("g", 1)
    fail.apply_async(chord=site.body, group_id="g", group_index=0)
    with solo_worker(site.app):
        meanwhile()
        assert has_ended.wait(60)


def test_handlers_run_once_through_an_outage(site: Site) -> None:
    def begin_outage() -> None:
        site.in_handler = lambda: None
        site.cluster.unreachable, site.cluster.writes = NoLeader("away"), 0

    def end_outage() -> None:
        wait_until("the worker repeats a write", lambda: site.cluster.unreachable and site.cluster.writes > 5, 60)
        site.cluster.unreachable = None

    site.in_handler = begin_outage
    run_failing_header(site, end_outage)
    assert site.reports() == (1, 1, "FAILURE")
    assert isinstance(site.app.AsyncResult("body").result, ChordError)


@pytest.mark.parametrize("error", [BackendGetMetaError, SoftTimeLimitExceeded])
def test_handlers_run_once_if_the_report_is_interrupted(
    site: Site, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    def give_up(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise error from NoLeader("away")

    monkeypatch.setattr(GeraftBackend, "fail_from_current_stack", give_up)
    run_failing_header(site)
    assert site.reports() == (1, 1, "FAILURE")


@pytest.mark.parametrize("header", ["flat", "nested"])
def test_task_does_nothing_if_the_chord_has_ended_before_it_reads_the_parts(
    site: Site, monkeypatch: pytest.MonkeyPatch, header: str
) -> None:
    def let_other_task_end_first(*arguments: Any) -> None:
        monkeypatch.undo()
        site.end(0, backend=site.new_backend())
        site.cluster.pass_time(2 * EXPIRES)  # the mark of the end expires, and so do the results
        ChordEnding.run(*arguments)

    site.nest(2) if header == "nested" else site.app.backend.set_chord_size("g", 2)
    site.end(0)
    monkeypatch.setattr(ChordEnding, "run", let_other_task_end_first)
    site.end(1)
    assert (len(sent(site.broker)), site.reports()) == (1, (0, 0, "PENDING"))


def test_error_of_a_chord_is_that_of_the_first_task_in_the_header(site: Site) -> None:
    site.app.backend.set_chord_size("g", 2)
    site.end(1, ValueError())
    site.end(0, KeyError())
    assert [str(error) for error in site.errors] == ["Dependency t0 raised KeyError()"]


def test_chord_may_be_applied_again_after_an_error(site: Site) -> None:
    site.app.backend.set_chord_size("g", 1)
    site.app.backend.add_to_chord("g", None)
    site.end(0, KeyError())
    site.end(1)
    site.app.backend.set_chord_size("g", 1)
    site.end(0)
    assert (len(site.errors), sent(site.broker)) == (1, ["([0],)"])


# Lifetimes


@pytest.mark.parametrize("gap", [0.3, 0.99])
@pytest.mark.parametrize("header", ["flat", "nested", "added to", "size comes late"])
def test_chord_ends_as_long_as_its_tasks_keep_ending(site: Site, header: str, gap: float) -> None:
    backends, count = [site.new_backend(), site.new_backend()], 30
    if header == "nested":
        site.nest(count)
    elif header != "size comes late":
        site.app.backend.set_chord_size("g", count - 2 * (header == "added to"))
    for number in range(count):
        site.cluster.pass_time(gap * EXPIRES)
        if header == "added to" and number in (0, 9):
            site.app.backend.add_to_chord("g", None)
        if header == "size comes late" and number == 9:
            site.app.backend.set_chord_size("g", count)
        site.end(number, backend=backends[number % 2])
    expected = [0, list(range(1, count))] if header == "nested" else list(range(count))
    assert sent(site.broker) == [f"({expected},)"]


@pytest.mark.parametrize("pause", [tenths / 10 for tenths in range(9, 26, 2)])
def test_body_never_gets_only_some_results_after_a_pause(pause: float) -> None:
    site = Site()
    site.app.backend.set_chord_size("g", 1)
    for _ in range(2):
        site.app.backend.add_to_chord("g", None)
    for number, gap in enumerate([0, 0.4, pause]):
        site.cluster.pass_time(gap * EXPIRES)
        site.end(number)
    assert sent(site.broker) == (["([0, 1, 2],)"] if pause < 1 else [])


def test_long_chord_reports_an_early_failure(site: Site) -> None:
    site.app.backend.set_chord_size("g", 10)
    for number in range(10):
        site.end(number, None if number else KeyError())
        site.cluster.pass_time(0.9 * EXPIRES)
    assert site.reports() == (1, 1, "FAILURE")


def test_size_that_comes_late_prolongs_the_earlier_records(site: Site) -> None:
    site.end(0)
    site.app.backend.add_to_chord("g", None)
    site.cluster.pass_time(0.6 * EXPIRES)
    site.app.backend.set_chord_size("g", 2)
    site.cluster.pass_time(0.6 * EXPIRES)
    site.end(1)
    assert sent(site.broker) == []
    site.end(2)
    assert sent(site.broker) == ["([0, 1, 2],)"]


@pytest.fixture
def pass_time(site: Site, monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """A function that lets time pass for the cluster, the sender and the workers."""
    now = 0.0
    for module in "results", "chord_records":
        monkeypatch.setattr(f"geraft_jobs.{module}.time", lambda: now)

    def advance(seconds: float) -> None:
        nonlocal now
        now += seconds
        site.cluster.pass_time(seconds)

    return advance


def assert_body_follows(site: Site, numbers: range) -> None:
    """End these tasks, and check that only the last one sends the body, with the results of all tasks up to it."""
    for number in numbers:
        assert sent(site.broker) == []
        site.end(number)
    assert sent(site.broker) == [f"({list(range(numbers.stop))},)"]


@pytest.mark.parametrize("additions", [(2, 0), (1, 1), (1, 2, 0)], ids=str)
def test_added_tasks_still_count_after_pauses_before_the_size(
    site: Site, pass_time: Callable[[float], None], additions: tuple[int, ...]
) -> None:
    site.begin()
    for number, count in enumerate(additions):
        pass_time(50 * EXPIRES if number else 0)  # the generator of the header pauses
        for _ in range(count):
            site.app.backend.add_to_chord("g", None)
    site.app.backend.set_chord_size("g", 2)
    assert_body_follows(site, range(2 + sum(additions)))


def test_body_does_not_run_without_the_result_that_expired_in_a_pause(
    site: Site, pass_time: Callable[[float], None]
) -> None:
    site.begin()
    site.app.backend.add_to_chord("g", None)
    site.end(0)
    pass_time(50 * EXPIRES)
    site.app.backend.set_chord_size("g", 2)
    site.end(1)
    site.end(2)
    assert sent(site.broker) == []


def test_count_of_added_tasks_lasts_as_long_as_the_size(site: Site, pass_time: Callable[[float], None]) -> None:
    site.begin()
    site.app.backend.add_to_chord("g", None)
    pass_time(0.6 * EXPIRES)
    site.app.backend.set_chord_size("g", 2)
    pass_time(0.6 * EXPIRES)
    assert_body_follows(site, range(3))


def test_added_task_counts_once_in_a_slow_header_without_a_pause(
    site: Site, pass_time: Callable[[float], None]
) -> None:
    site.begin()
    site.app.backend.add_to_chord("g", None)
    for number in range(3):
        pass_time(0.8 * EXPIRES)
        site.end(number)
    site.app.backend.set_chord_size("g", 3)
    assert_body_follows(site, range(3, 4))


@pytest.mark.parametrize("adds", [False, True])
@pytest.mark.parametrize("header_seconds", [0, 2 * EXPIRES])
def test_chord_with_a_reused_id_does_not_wait_for_tasks_of_an_abandoned_one(
    site: Site, pass_time: Callable[[float], None], adds: bool, header_seconds: float
) -> None:
    site.begin()
    site.app.backend.add_to_chord("g", None)  # the sender then fails, so the size never comes
    pass_time(EXPIRES + 1)
    site.begin()
    if adds:
        site.app.backend.add_to_chord("g", None)
    pass_time(header_seconds)
    site.app.backend.set_chord_size("g", 1)
    assert_body_follows(site, range(1 + adds))


def test_expired_count_is_restored_once_if_a_task_is_added_meanwhile(
    site: Site, pass_time: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    progress = chord_records.ChordRecords.progress

    def before_other_write(records: chord_records.ChordRecords) -> chord_records.Progress:
        monkeypatch.setattr(chord_records.ChordRecords, "progress", progress)
        found = progress(records)
        site.new_backend().add_to_chord("g", None)
        return found

    site.begin()
    site.app.backend.add_to_chord("g", None)
    pass_time(2 * EXPIRES)
    monkeypatch.setattr(chord_records.ChordRecords, "progress", before_other_write)
    for _ in range(2):  # an outage may repeat the write
        site.app.backend.set_chord_size("g", 1)
    assert_body_follows(site, range(3))


@pytest.mark.parametrize("other", ["task", "size"])
def test_added_task_counts_if_another_write_comes_between(
    site: Site, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    count_early, backend = chord_records.ChordRecords.count_early, site.new_backend()

    def after_other_write(*arguments: Any) -> bool:
        monkeypatch.setattr(chord_records.ChordRecords, "count_early", count_early)
        backend.add_to_chord("g", None) if other == "task" else backend.set_chord_size("g", 2)
        return count_early(*arguments)

    monkeypatch.setattr(chord_records.ChordRecords, "count_early", after_other_write)
    site.app.backend.add_to_chord("g", None)
    fields = site.store.dict("celery chords").copy()
    assert fields == ({"g added": 2, "g early": [[2, ANY]]} if other == "task" else {"g added": 1, "g size": 2})


def test_sender_of_a_flat_header_writes_only_the_size(site: Site) -> None:
    site.app.backend.set_chord_size("earlier", 1)  # it finds out the feature level
    assert site.cluster.calls_of(site.begin) == (0, 0)
    assert site.cluster.calls_of(lambda: site.app.backend.set_chord_size("g", 1)) == (1, 0)


def test_further_added_task_costs_one_write_and_keeps_the_lifetime_of_the_count(site: Site) -> None:
    site.app.backend.set_chord_size("g", 1)
    site.app.backend.add_to_chord("g", None)
    assert site.cluster.calls_of(lambda: site.app.backend.add_to_chord("g", None)) == (1, 0)
    site.cluster.pass_time(0.9 * EXPIRES)
    assert site.store.dict("celery chords").copy() == {"g size": 1, "g added": 2}
    site.cluster.pass_time(0.2 * EXPIRES)
    assert site.records() == []


def test_abandoned_chord_with_a_size_keeps_no_count_of_added_tasks(site: Site) -> None:
    site.app.backend.add_to_chord("g", None)
    site.app.backend.set_chord_size("g", 1)
    site.cluster.pass_time(EXPIRES + 1)
    assert site.records() == []


def test_count_of_added_tasks_expires_if_the_size_never_comes(site: Site) -> None:
    site.app.backend.add_to_chord("g", None)
    site.end(0)
    site.cluster.pass_time(EXPIRES + chord_records.SIZE_WAIT_SECONDS + 1)
    assert site.records() == []


def test_chord_that_release_0_7_has_begun_is_prolonged(site: Site) -> None:
    site.store.dict("celery chords").set("g size", 10, ttl_seconds=EXPIRES)
    site.store.dict("celery chord g").set((0, "t0"), ["SUCCESS", "0"], ttl_seconds=EXPIRES)
    for number in range(1, 10):
        site.cluster.pass_time(0.9 * EXPIRES)
        site.end(number)
    assert sent(site.broker) == [f"({list(range(10))},)"]


@pytest.mark.parametrize("ended", [0, 1, 2, 20])
def test_records_of_an_abandoned_chord_expire_after_one_period(site: Site, ended: int) -> None:
    site.nest(30)
    site.app.backend.add_to_chord("g", None)
    for number in range(ended):
        site.cluster.pass_time(0.9 * EXPIRES)
        site.end(number)
    site.cluster.pass_time(EXPIRES + 1)
    assert site.records() == []


def test_records_never_expire_without_result_expires(site: Site) -> None:
    site.app.conf.result_expires = None
    site.nest(3)
    for number in range(3):
        site.cluster.pass_time(10**8)
        site.end(number)
    assert sent(site.broker) == ["([0, [1, 2]],)"]


def test_cost_of_a_long_chord_grows_like_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    def bytes_per_task(count: int) -> float:
        site, sizes = Site(), []
        apply = site.cluster.apply
        monkeypatch.setattr(site.cluster, "apply", lambda command, *_: (sizes.append(len(command)), apply(command))[1])
        site.app.backend.set_chord_size("g", count)
        for number in range(count):
            site.cluster.pass_time(0.9 * EXPIRES)
            site.end(number)
        assert len(sent(site.cluster)) == 1
        return sum(sizes) / count

    assert bytes_per_task(1000) < 1.2 * bytes_per_task(100)


def test_short_chord_takes_one_entry_for_each_task_and_three_more() -> None:
    site = Site()
    site.app.send_task("work")  # declares the queue

    def run() -> None:
        site.app.backend.set_chord_size("g", 10)
        for number in range(10):
            site.end(number, backend=site.new_backend())

    assert site.cluster.calls_of(run)[0] == 13
