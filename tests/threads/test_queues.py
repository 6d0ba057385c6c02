"""CooperativeQueue and CooperativeLock block only the caller that waits, and lose no wake-up."""

from __future__ import annotations

import time
from _queue import Empty
from collections import Counter

import gevent
import pytest

from geraft.common.time_limits import time_limits
from geraft.threads.backends import UserHubGreenlets
from geraft.threads.native import start_native_thread
from geraft.threads.queues import CooperativeLock, CooperativeQueue
from geraft.threads.waiters import HubCallbacks, Waiter, finish

pytestmark = pytest.mark.interpreter


def test_each_item_is_taken_once_by_threads_and_greenlets() -> None:
    queue, taken = CooperativeQueue(), Counter[tuple[int, int]]()
    putters, takers, each = 4, 6, 500
    gevent.get_hub()  # else this thread would wait without a hub, and block the greenlets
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


def test_taker_that_stops_waiting_leaves_the_item_to_the_next_one() -> None:
    queue: CooperativeQueue = CooperativeQueue()
    with pytest.raises(Empty):
        queue.get(timeout=0.001)
    for _ in range(100):
        first, second = gevent.spawn(queue.get), gevent.spawn(queue.get)
        gevent.sleep(0.01)
        queue.put("item")  # wakes the first taker, which is killed before it takes the item, unless it was faster
        first.kill(block=False)
        first.join(60)
        if first.value != "item":
            break
        second.kill()
    assert second.get(timeout=60) == "item"


def test_lock_held_across_a_wait_blocks_only_its_waiters() -> None:
    """A native lock would block the hub, and the greenlet that holds it could never release it."""
    lock, order = CooperativeLock(), []

    def hold(name: str) -> None:
        with lock:
            order.append(name)
            gevent.sleep(0.01)
            order.append(name)

    gevent.joinall([gevent.spawn(hold, name) for name in "abc"], timeout=60, raise_error=True)
    assert order == list("aabbcc")


def test_user_hub_counts_as_stalled_only_while_work_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    callbacks = HubCallbacks(gevent.get_hub(), ref=False)
    threads = UserHubGreenlets(callbacks)
    callbacks.post(lambda: None)
    assert threads.stall_reason == ""  # a busy hub always has posted functions
    time.sleep(0.1)
    monkeypatch.setattr(time_limits, "local_hub_seconds", 0.1)
    assert "stands still" in threads.stall_reason
    gevent.sleep(0.01)
    assert threads.stall_reason == ""
    callbacks.close()
