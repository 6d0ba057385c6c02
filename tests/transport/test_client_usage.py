"""Who has much under way takes turns with others; who is alone may do as he likes."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from geraft.errors import NodeFull
from geraft.transport import fairness
from geraft.transport.budget import Budget
from geraft.transport.fairness import ALONE_BYTES, LONG_SECONDS, TURN_SECONDS, WINDOW_BYTES, Newcomers
from geraft.transport.limits import Room


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(fairness, "monotonic", clock)
    return clock


def pair(clock: Clock) -> tuple[Any, Any]:
    """Shares of somebody who floods, known for some time, and of somebody else."""
    budget = Budget(2**30)
    flood, other = (budget.share(budget.account(name)) for name in ("flood", "other"))
    clock.now += 1.0
    assert not flood.account.must_wait()
    return flood, other


def test_who_is_alone_may_have_much_under_way_and_others_make_him_take_turns(clock: Clock) -> None:
    flood, other = pair(clock)
    flood.take(ALONE_BYTES - 1)
    assert not flood.account.must_wait()
    flood.take(1)
    assert flood.account.must_wait()
    other.take(1)
    heard = waited = 0
    flood.give(ALONE_BYTES)
    for _ in range(3000):  # a millisecond each, in which all is done that he has sent
        clock.now += 0.001
        if flood.account.must_wait():
            waited += 1
            flood.give(flood.held_bytes)
        else:
            heard += 1
            flood.take(WINDOW_BYTES)
        assert not other.account.must_wait()
    assert 0.3 < 2 * heard / waited < 1.5, (heard, waited)


def test_who_has_little_under_way_never_waits(clock: Clock) -> None:
    flood, other = pair(clock)
    flood.take(ALONE_BYTES)
    for _ in range(1000):
        clock.now += 0.001
        other.take(WINDOW_BYTES - 1)
        assert not other.account.must_wait()
        other.give(WINDOW_BYTES - 1)


def test_all_connections_of_a_client_have_one_account(clock: Clock) -> None:
    budget = Budget(1000)
    first, second = budget.share(budget.account("ann")), budget.share(budget.account("ann"))
    assert first.account is second.account
    assert first.take(400) and not second.take(201), "together they leave half"
    first.give(400)
    assert budget.account("ann").held_bytes == 0


def test_a_long_read_is_paid_for_and_so_many_run_at_a_time_as_take_little(clock: Clock) -> None:
    flood, other = pair(clock)
    other.take(1)
    assert not flood.account.has_enough_reads
    flood.account.count_reads(1)
    assert flood.account.has_enough_reads, "nobody knows yet how long it takes"
    for _ in range(100):
        flood.account.took(LONG_SECONDS / 10)
    assert not flood.account.has_enough_reads and not flood.account.must_wait()
    flood.account.count_reads(1000)
    assert flood.account.has_enough_reads
    flood.account.count_reads(-1000)
    for _ in range(100):
        flood.account.took(0.02)
    flood.account.count_reads(1)
    assert flood.account.has_enough_reads and flood.account.must_wait()
    clock.now += 1.0
    other.take(1)
    assert not flood.account.must_wait()


def test_the_next_connection_is_told_when_there_is_room() -> None:
    budget = Budget(2**30)
    flood, other = budget.share(budget.account("flood")), budget.share(budget.account("other"))
    other.take(1)
    flood.take(WINDOW_BYTES)
    passed = threading.Event()
    waiting = threading.Thread(target=lambda: (flood.account.wait_for_turn(lambda: True), passed.set()))
    waiting.start()
    assert not passed.wait(3 * TURN_SECONDS)
    flood.give(WINDOW_BYTES)
    assert passed.wait(30)
    flood.take(WINDOW_BYTES)
    flood.account.wait_for_turn(lambda: False)  # whose caller is gone


def test_who_connects_and_leaves_again_makes_the_next_one_from_there_wait(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []
    monkeypatch.setattr(fairness, "gevent", SimpleNamespace(sleep=slept.append))  # here alone: others sleep on
    newcomers = Newcomers()

    def connect(address: str, lasts_seconds: float) -> None:
        newcomers.wait_for_turn(address)
        newcomers.took(0.002)
        newcomers.left(address, lasts_seconds)

    for _ in range(100):
        connect("10.0.0.2", 60.0)
    assert not slept, "after a restart all come at once, and stay"
    for _ in range(100):
        connect("10.0.0.1", 0.1)
    assert 0.5 < slept[-1] <= fairness.LINE_SECONDS
    before = len(slept)
    connect("10.0.0.2", 60.0)
    clock.now += 10.0
    connect("10.0.0.1", 0.1)
    assert len(slept) == before


def test_the_last_places_are_for_those_who_have_few() -> None:
    room = Room("guests", 16)
    for _ in range(14):
        room.take(lambda: False, "ann").silent_since = None
    with pytest.raises(NodeFull):
        room.take(lambda: False, "ann")
    bob = room.take(lambda: False, "bob")
    room.take(lambda: False)
    bob.leave()
    bob.leave()
    assert len(room) == 15
