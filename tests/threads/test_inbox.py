"""An inbox wakes its loop for every item, and loses none."""

from __future__ import annotations

import threading
import time
from functools import partial

import gevent
import pytest
from runtime_parts import in_thread, wait_until

from geraft.threads.hub import HubThread
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import Waiter, finish

pytestmark = pytest.mark.interpreter


def test_inbox_loses_nothing_under_concurrent_puts(hub: HubThread) -> None:
    """Six threads add items while timers expire. A loop that other threads modify breaks under this load."""
    inbox: Inbox = hub.call(hub.inbox)
    hub.call(gevent.sleep, 0.05)
    count_before = hub.call(lambda: hub.hub.loop.activecnt)
    taken: list[tuple[int, int]] = []
    per_thread = 40_000

    def loop() -> None:
        while len(taken) < 6 * per_thread:
            inbox.wait()
            for _ in range(len(inbox.items)):
                taken.append(inbox.items.popleft())

    def timers() -> None:
        while len(taken) < 6 * per_thread:
            gevent.sleep(0.0001)

    def put(thread: int) -> None:
        for number in range(per_thread):
            inbox.put((thread, number))
            if number % 1000 == 0:
                hub.post(lambda: None)
                time.sleep(0.0005)  # the loop falls asleep in between

    hub.spawn(loop)
    hub.spawn(timers)
    putters = [in_thread(partial(put, thread)) for thread in range(6)]
    for thread, outcome in putters:
        thread.join(100)
        assert outcome == [None]
    wait_until(lambda: len(taken) == 6 * per_thread)
    for number in range(6):  # the items of each thread are in order
        assert [item for item in taken if item[0] == number] == [(number, each) for each in range(per_thread)]
    hub.call(gevent.sleep, 0.05)
    assert hub.call(lambda: hub.hub.loop.activecnt) == count_before


def test_put_wakes_a_sleeping_loop(hub: HubThread) -> None:
    """One at a time, so that the next put can't make up for a lost wake-up."""
    inbox: Inbox = hub.call(hub.inbox)

    def loop() -> None:
        while True:
            inbox.wait()
            while inbox.items:
                finish([inbox.items.popleft()], [None])

    hub.spawn(loop)
    for _ in range(3000):
        waiter = Waiter()
        inbox.put(waiter)
        assert waiter.wait(60), "a wake-up was lost"


def test_item_put_without_waking_is_taken_with_the_next_one(hub: HubThread) -> None:
    inbox: Inbox = hub.call(hub.inbox)
    taken: list[str] = []

    def loop() -> None:
        while True:
            inbox.wait()
            while inbox.items:
                taken.append(inbox.items.popleft())

    hub.spawn(loop)
    hub.call(gevent.sleep, 0)
    inbox.put_without_waking("quiet")
    hub.call(gevent.sleep, 0.01)
    assert taken == []
    inbox.put("loud")
    wait_until(lambda: taken == ["quiet", "loud"])


@pytest.mark.slow
def test_each_item_of_a_closed_inbox_is_handled_once(hub: HubThread) -> None:
    """Threads race against close: each item is handled either by its thread or by the caller of close."""
    for _ in range(20):
        inbox: Inbox = hub.call(hub.inbox)
        kept: list[object] = []
        put: list[object] = []
        going = threading.Event()

        def putter(
            inbox: Inbox = inbox, kept: list[object] = kept, put: list[object] = put, going: threading.Event = going
        ) -> None:
            for _ in range(100_000):
                item = object()
                put.append(item)
                inbox.put(item)
                if inbox.closed:
                    if inbox.take_back(item):
                        kept.append(item)
                    return
                if len(put) > 200:
                    going.set()

        putters = [in_thread(putter) for _ in range(4)]
        assert going.wait(20)
        left = hub.call(inbox.close)
        for thread, outcome in putters:
            thread.join(30)
            assert outcome == [None]
        assert sorted(map(id, left + kept)) == sorted(map(id, put))
        assert hub.call(inbox.close) == []
        inbox.put("late")


def test_failing_callback_does_not_delay_the_next_one(hub: HubThread) -> None:
    ran: list[str] = []
    hub.hub.handle_error = lambda *_: ran.append("error")

    def leave() -> None:
        raise gevent.GreenletExit

    def post_together() -> None:
        hub.post(leave)
        hub.post(ran.append, "next")

    hub.call(post_together)
    wait_until(lambda: ran == ["error", "next"])
