"""A busy client takes turns with others; a client alone may use the whole node."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from geraft.errors import NodeFull
from geraft.transport.serving import limits, tls_terminator
from geraft.transport.serving.limits import (
    ALONE_BYTES,
    CLIENT_TURN_SECONDS,
    LONG_SECONDS,
    WINDOW_BYTES,
    ConcurrencyLimit,
    MemoryBudget,
)
from geraft.transport.serving.tls_terminator import HandshakeLimiter


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(limits, "monotonic", clock)
    monkeypatch.setattr(tls_terminator, "monotonic", clock)
    return clock


def pair(clock: Clock) -> tuple[Any, Any]:
    """Shares of a client that has flooded the node for some time, and of another one."""
    budget = MemoryBudget(2**30)
    flood, other = (budget.share(budget.account(name)) for name in ("flood", "other"))
    clock.now += 1.0
    assert not flood.account.is_others_turn()
    return flood, other


def test_a_busy_client_takes_turns_only_while_others_are_active(clock: Clock) -> None:
    flood, other = pair(clock)
    flood.reserve(ALONE_BYTES - 1)
    assert not flood.account.is_others_turn()
    flood.reserve(1)
    assert flood.account.is_others_turn()
    other.reserve(1)
    heard = waited = 0
    flood.release(ALONE_BYTES)
    for _ in range(3000):  # one millisecond each, after which all its calls are answered
        clock.now += 0.001
        if flood.account.is_others_turn():
            waited += 1
            flood.release(flood.held_bytes)
        else:
            heard += 1
            flood.reserve(WINDOW_BYTES)
        assert not other.account.is_others_turn()
    assert 0.3 < 2 * heard / waited < 1.5, (heard, waited)


def test_a_modest_client_never_waits(clock: Clock) -> None:
    flood, other = pair(clock)
    flood.reserve(ALONE_BYTES)
    for _ in range(1000):
        clock.now += 0.001
        other.reserve(WINDOW_BYTES - 1)
        assert not other.account.is_others_turn()
        other.release(WINDOW_BYTES - 1)


def test_all_connections_of_a_client_count_together(clock: Clock) -> None:
    budget = MemoryBudget(1000)
    first, second = budget.share(budget.account("ann")), budget.share(budget.account("ann"))
    assert first.account is second.account
    assert first.reserve(400) and not second.reserve(201), "together they leave half"
    first.release(400)
    assert budget.account("ann").held_bytes == 0


def test_slow_reads_cause_a_pause_and_limit_parallel_reads(clock: Clock) -> None:
    flood, other = pair(clock)
    other.reserve(1)
    assert not flood.account.has_enough_reads
    flood.account.count_reads(1)
    assert flood.account.has_enough_reads, "nobody knows yet how long it takes"
    for _ in range(100):
        flood.account.took(LONG_SECONDS / 10)
    assert not flood.account.has_enough_reads and not flood.account.is_others_turn()
    flood.account.count_reads(1000)
    assert flood.account.has_enough_reads
    flood.account.count_reads(-1000)
    for _ in range(100):
        flood.account.took(0.02)
    flood.account.count_reads(1)
    assert flood.account.has_enough_reads and flood.account.is_others_turn()
    clock.now += 1.0
    other.reserve(1)
    assert not flood.account.is_others_turn()


def test_the_next_waiting_connection_is_woken() -> None:
    budget = MemoryBudget(2**30)
    flood, other = budget.share(budget.account("flood")), budget.share(budget.account("other"))
    other.reserve(1)
    flood.reserve(WINDOW_BYTES)
    passed = threading.Event()
    waiting = threading.Thread(target=lambda: (flood.account.wait_for_turn(lambda: True), passed.set()))
    waiting.start()
    assert not passed.wait(3 * CLIENT_TURN_SECONDS)
    flood.release(WINDOW_BYTES)
    assert passed.wait(30)
    flood.reserve(WINDOW_BYTES)
    flood.account.wait_for_turn(lambda: False)  # its caller has disconnected


def test_short_connections_delay_the_next_handshake_of_their_address(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []
    # Only in this module: other greenlets must really sleep.
    monkeypatch.setattr(tls_terminator, "gevent", SimpleNamespace(sleep=slept.append))
    limiter = HandshakeLimiter()

    def connect(address: str, lasts_seconds: float) -> None:
        limiter.wait_for_turn(address)
        limiter.took(0.002)
        limiter.left(address, lasts_seconds)

    for _ in range(100):
        connect("10.0.0.2", 60.0)
    assert not slept, "after a restart all come at once, and stay"
    for _ in range(100):
        connect("10.0.0.1", 0.1)
    assert 0.5 < slept[-1] <= tls_terminator.LINE_SECONDS
    before = len(slept)
    connect("10.0.0.2", 60.0)
    clock.now += 10.0
    connect("10.0.0.1", 0.1)
    assert len(slept) == before


def test_the_last_slots_are_reserved_for_clients_with_few() -> None:
    limit = ConcurrencyLimit("guests", 16)
    for _ in range(14):
        limit.acquire(lambda: False, "ann").idle_since = None
    with pytest.raises(NodeFull):
        limit.acquire(lambda: False, "ann")
    bob = limit.acquire(lambda: False, "bob")
    limit.acquire(lambda: False)
    bob.release()
    bob.release()
    assert len(limit) == 15
