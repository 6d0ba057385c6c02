"""PerProcess: one object for all threads of a process, another one in a forked child."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import gevent
import pytest

from geraft import PerProcess
from geraft.threads.per_process import ProcessLocal
from geraft.threads.single_flight import SingleFlight

pytestmark = pytest.mark.interpreter


def test_all_threads_get_the_object_of_the_first_one() -> None:
    all_here = threading.Barrier(16)
    made = PerProcess(object)

    def get(_: int) -> object:
        all_here.wait()
        return made.get()

    assert made.made() is None
    with ThreadPoolExecutor(16) as threads:
        first, *others = threads.map(get, range(16))
    assert all(other is first for other in others)
    assert made.made() is first


def test_greenlets_wait_for_the_one_that_creates_the_object() -> None:
    def make() -> object:
        gevent.sleep(0.05)
        return object()

    made = PerProcess(make)
    greenlets = [gevent.spawn(made.get) for _ in range(8)]
    assert len(gevent.joinall(greenlets, timeout=60)) == 8
    assert {greenlet.value for greenlet in greenlets} == {made.made()}


def test_forked_child_creates_its_own_object_even_if_forked_during_creation() -> None:
    making, may_go_on = threading.Event(), threading.Event()
    parent = os.getpid()

    def make() -> int:
        if os.getpid() == parent:
            making.set()
            may_go_on.wait(30)
        return os.getpid()

    made = PerProcess(make)
    thread = threading.Thread(target=made.get)
    thread.start()
    making.wait(30)  # the parent holds the lock from here on
    child = os.fork()
    if child == 0:
        os._exit(0 if made.made() is None and made.get() == os.getpid() == made.made() else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    may_go_on.set()
    thread.join(30)
    assert made.get() == parent


def test_failed_creation_is_repeated() -> None:
    answers = iter([OSError("not yet"), "made"])

    def make() -> str:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    made = PerProcess(make)
    with pytest.raises(OSError, match="not yet"):
        made.get()
    assert made.get() == made.get() == "made"


def test_thread_that_arrives_after_the_creation_gets_the_same_object(monkeypatch: pytest.MonkeyPatch) -> None:
    local: ProcessLocal[str] = ProcessLocal()
    fly = SingleFlight.run

    def late(flight: SingleFlight, work: Callable[[], object]) -> bool:
        """Another thread has created it after this one's check."""
        monkeypatch.setattr(SingleFlight, "run", fly)
        assert local.get(lambda: "first") == "first"
        return flight.run(work)

    monkeypatch.setattr(SingleFlight, "run", late)
    assert local.get(lambda: "second") == "first"
