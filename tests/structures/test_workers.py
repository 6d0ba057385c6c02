"""Workers continue after any error of the called code, and end when they are stopped."""

from __future__ import annotations

import os
import signal
import threading
from typing import Any
from unittest.mock import Mock

import pytest

from geraft.common.time_limits import time_limits
from geraft.errors import NoLeader, OutcomeUnknown
from geraft.structures import Message, Structures, Worker
from geraft.testing.cluster import wait_until
from geraft.watches import notifications


class Unshowable(Exception):
    def __str__(self) -> str:
        raise SystemExit("not even its text")

    __repr__ = __str__


FAULTS: list[type[BaseException]] = [ValueError, SystemExit, KeyboardInterrupt, GeneratorExit, Unshowable]


def test_worker_continues_after_any_error_of_its_function(cluster: Any, store: Structures) -> None:
    queue = store.queue("tasks", attempts_max=2)
    queue.put_many(range(len(FAULTS) + 1))
    done: list[int] = []

    def carry_out(message: Message[int]) -> None:
        if message.value < len(FAULTS):
            raise FAULTS[message.value]
        done.append(message.value)

    worker = Worker([queue], carry_out)
    worker.run(until_empty=True)
    assert done == [len(FAULTS)]
    assert queue.sizes().delayed == len(FAULTS)  # each message is delivered again, after a pause
    cluster.pass_time(2)
    worker.run(until_empty=True)
    letters = {letter.value: letter.why for letter in queue.dead_letters()}
    assert sorted(letters) == list(range(len(FAULTS)))
    assert letters[1] == "SystemExit()" and letters[4] == "<Unshowable, which can't be shown>"


def test_signal_stops_a_worker_after_its_message(store: Structures) -> None:
    queue, done = store.queue("tasks"), []
    queue.put_many(["the last", "of another worker"])

    def carry_out(message: Message[str]) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        done.append(message.value)

    Worker([queue], carry_out).run()
    assert done == ["the last"]
    assert queue.get() == "of another worker"
    usual = signal.getsignal(signal.SIGINT)

    def interrupt() -> None:
        wait_until("the worker hears signals", lambda: signal.getsignal(signal.SIGINT) is not usual)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt).start()
    Worker([queue], carry_out).run()  # no message is waiting

    def insist(message: Message[str]) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)

    queue.put("given back")
    with pytest.raises(SystemExit):
        Worker([queue], insist).run()
    assert queue.get(block=False) == "given back"


def test_worker_processes_several_queues_in_threads(store: Structures) -> None:
    urgent, other = store.queue("urgent"), store.queue("other")
    other.put_many([3, 4])
    urgent.put_many([1, 2])
    done: list[int] = []
    Worker([urgent, other], lambda message: done.append(message.value)).run(until_empty=True)
    assert done == [1, 2, 3, 4]

    together = threading.Barrier(3)
    worker = Worker([urgent, other], lambda message: together.wait(30), threads=3)
    running = threading.Thread(target=worker.run)
    waits = set().union(*list(notifications._waiting.values()))
    running.start()
    wait_until("the worker waits", lambda: set().union(*list(notifications._waiting.values())) - waits)
    for queue in (other, urgent, other):
        queue.put(0)
    wait_until("all three were carried out at a time", lambda: not any(urgent.sizes() + other.sizes()))
    worker.stop()
    running.join(30)
    assert not running.is_alive()
    assert worker.run_next() is None


def test_worker_waits_while_the_cluster_is_unreachable(
    cluster: Any, store: Structures, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, done = store.queue("tasks"), []
    worker = Worker([queue], lambda message: done.append(message.value))
    running = threading.Thread(target=worker.run)
    calls = Mock(wraps=cluster)
    cluster.apply, cluster.read = calls.apply, calls.read
    for trouble in (NoLeader("nobody leads"), OutcomeUnknown("no answer")):
        cluster.unreachable = trouble
        if not running.is_alive():
            running.start()
        calls.reset_mock()
        wait_until("the worker has tried again", lambda: len(calls.method_calls) >= 2)
    cluster.unreachable = None
    queue.put("later")
    wait_until("it goes on", lambda: done == ["later"])
    worker.stop()
    running.join(30)
    cluster.unreachable = NoLeader("nobody leads")
    monkeypatch.setattr(time_limits, "call_seconds", 0.05)
    with pytest.raises(NoLeader):
        Worker([queue], done.append).run(until_empty=True)


def test_worker_checks_its_arguments(store: Structures) -> None:
    with pytest.raises(ValueError, match="at least one queue"):
        Worker([], print)
    with pytest.raises(ValueError, match="at least 1, not 0"):
        Worker([store.queue("tasks")], print, threads=0)
