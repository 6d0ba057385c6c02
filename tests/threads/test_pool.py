"""ThreadPool and SerialQueue: each worker gets its turn and keeps the order of its items."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from runtime_parts import wait_until

from geraft.errors import NodeStopped
from geraft.threads.backends import NativeThreads
from geraft.threads.pool import SerialQueue, ThreadPool
from geraft.threads.worker import WorkerThread

pytestmark = pytest.mark.interpreter


class Steps(WorkerThread):
    """A worker whose items are functions."""

    def __init__(self, pool: ThreadPool) -> None:
        super().__init__("steps", self._crash, pool)
        self.crashes: list[BaseException] = []
        self.start()

    def _crash(self, error: BaseException) -> None:
        self.crashes.append(error)


class Hog:
    """A worker whose queue is never empty."""

    def __init__(self, pool: ThreadPool) -> None:
        self.worker = Steps(pool)
        self.turns = 0
        self.enough = False
        self.worker.queue.put(self._turn)

    def _turn(self) -> None:
        self.turns += 1
        if not self.enough:
            self.worker.queue.put(self._turn)


def run_on(worker: WorkerThread, run: Callable[[], Any]) -> Any:
    return worker.run(run, 60.0, lambda: AssertionError("its turn did not come"))


def test_busy_workers_share_the_threads_of_a_pool() -> None:
    """As many such workers as threads: a group with constant writes does not starve the others."""
    pool = ThreadPool("test", 2)
    hogs = [Hog(pool), Hog(pool)]
    wait_until(lambda: all(hog.turns for hog in hogs))
    late = Steps(pool)
    for number in range(20):
        assert run_on(late, lambda number=number: number) == number
    before = [hog.turns for hog in hogs]
    wait_until(lambda: all(hog.turns > turns for hog, turns in zip(hogs, before, strict=True)))
    for hog in hogs:
        hog.enough = True
    pool.end_soon()


def test_worker_that_yields_its_thread_keeps_the_order_of_items() -> None:
    pool = ThreadPool("test", 3)
    workers = [Steps(pool) for _ in range(8)]
    done: dict[int, list[int]] = {which: [] for which in range(8)}
    busy: set[int] = set()
    overlaps: list[int] = []

    def step(which: int, number: int) -> None:
        if which in busy:
            overlaps.append(which)
        busy.add(which)
        assert workers[which].inside
        done[which].append(number)
        busy.discard(which)

    for number in range(500):
        for which, worker in enumerate(workers):
            worker.queue.put(lambda which=which, number=number: step(which, number))
    assert all(worker.stop(20.0) for worker in workers)
    assert done == {which: list(range(500)) for which in range(8)}
    assert not overlaps
    assert not any(worker.crashes or worker.inside for worker in workers)
    pool.end_soon()


def test_crowded_pool_finishes_queued_work_before_it_ends() -> None:
    pool = ThreadPool("test", 1)
    gate, done = threading.Event(), [0, 0]
    workers = [Steps(pool), Steps(pool)]

    def count(which: int) -> None:
        done[which] += 1

    workers[0].queue.put(gate.wait)
    for _ in range(100):
        for which, worker in enumerate(workers):
            worker.queue.put(lambda which=which: count(which))
    pool.end_soon()
    gate.set()
    wait_until(lambda: done == [100, 100])


def test_failing_item_does_not_block_later_items() -> None:
    pool = ThreadPool("test", 1)
    done: list[str] = []

    def work_off() -> None:
        while not strand.empty():
            item = strand.get_nowait()
            if item == "bad":
                raise ValueError(item)
            done.append(item)

    strand = SerialQueue(pool, work_off)
    for item in ("good", "bad", "better"):
        strand.put(item)
    wait_until(lambda: done == ["good", "better"])
    strand.put("best")
    wait_until(lambda: done == ["good", "better", "best"])
    pool.end_soon()


def test_pool_continues_with_its_threads_if_no_more_can_be_started() -> None:
    """As at the end of the interpreter, when few threads are left."""
    begun: list[str] = []

    class OneThread(NativeThreads):
        def start(self, run: Callable[[], None], *, name: str) -> None:
            if begun:
                raise NodeStopped("no thread")
            begun.append(name)
            super().start(run, name=name)

    pool = ThreadPool("test", 4)
    pool.use_backend(OneThread())
    done: list[int] = []
    for number in range(8):
        pool.submit(lambda number=number: (time.sleep(0.005), done.append(number)))
    wait_until(lambda: len(done) == 8)
    pool.end_soon()
    assert done == list(range(8))
    assert len(begun) == 1
