"""Queue and lock that native threads and greenlets share: they block only who waits, and lose no wake-up."""

from __future__ import annotations

import time
from _queue import Empty
from collections import Counter

import gevent
import pytest

from geraft.threads.backends import HostGreenlets
from geraft.threads.mailbox import Mailbox
from geraft.threads.native import start_native_thread
from geraft.threads.queues import Lock, Queue
from geraft.threads.waiters import Waiter, finish


def test_each_item_is_taken_once_whoever_puts_and_whoever_takes() -> None:
    queue, taken = Queue(), Counter[tuple[int, int]]()
    putters, takers, each = 4, 6, 500
    gevent.get_hub()  # or we would wait as a mere thread, and the greenlets with us
    done = [Waiter() for _ in range(takers)]

    def put(number: int) -> None:
        for turn in range(each):
            queue.put((number, turn))

    def take(waiter: Waiter) -> None:
        while (item := queue.get()) is not None:
            taken[item] += 1
        finish([waiter], [None])

    for waiter in done[: takers // 2]:
        start_native_thread(lambda waiter=waiter: take(waiter), name="taker")  # type: ignore[misc]
    greenlets = [gevent.spawn(take, waiter) for waiter in done[takers // 2 :]]
    for number in range(putters):
        start_native_thread(lambda number=number: put(number), name="putter")  # type: ignore[misc]
    deadline = time.monotonic() + 30
    while taken.total() < putters * each:
        assert time.monotonic() < deadline, f"{queue.qsize()} items lie there, and nobody takes them"
        gevent.sleep(0.001)
    for _ in range(takers):
        queue.put(None)
    assert all(waiter.wait(30) for waiter in done)
    gevent.joinall(greenlets)
    assert set(taken.values()) == {1} and len(taken) == putters * each and queue.empty()


def test_who_stops_waiting_leaves_the_item_to_the_next_one() -> None:
    queue: Queue = Queue()
    with pytest.raises(Empty):
        queue.get(timeout=0.001)
    first, second = gevent.spawn(queue.get), gevent.spawn(queue.get)
    gevent.sleep(0.01)
    queue.put("item")  # wakes the first, which is killed before it comes to it
    first.kill(block=False)
    assert second.get(timeout=10) == "item"


def test_a_lock_held_over_a_wait_blocks_only_who_wants_it() -> None:
    """With a native lock the hub would stand still, and its holder could never let go."""
    lock, order = Lock(), []

    def hold(name: str) -> None:
        with lock:
            order.append(name)
            gevent.sleep(0.01)
            order.append(name)

    gevent.joinall([gevent.spawn(hold, name) for name in "abc"], timeout=10, raise_error=True)
    assert order == list("aabbcc")


def test_only_a_hub_that_lets_work_wait_for_long_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    mailbox = Mailbox(gevent.get_hub(), ref=False)
    threads = HostGreenlets(mailbox)
    mailbox.post(lambda: None)
    monkeypatch.setattr("geraft.threads.backends.HUB_SILENT_SECONDS", 60.0)
    assert threads.why_silent == ""  # a busy hub always has something to do
    time.sleep(0.1)
    monkeypatch.setattr("geraft.threads.backends.HUB_SILENT_SECONDS", 0.1)
    assert "stands still" in threads.why_silent
    gevent.sleep(0.01)
    assert threads.why_silent == ""
    mailbox.close()
