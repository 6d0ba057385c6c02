"""Which clock a node uses, when it reads it, and how it treats a pause of the whole process."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import gevent
import pytest
from quiescent_nodes import STEP_SECONDS, Node, World

from geraft.calls.requests import Call, CallKind, Consistency
from geraft.core.messages import Heartbeat
from geraft.errors import StorageFailed
from geraft.runtime.loop import ticker
from geraft.runtime.loop.node_loop import TICK_RESOLUTION_SECONDS
from geraft.runtime.loop.ticker import Ticker
from geraft.runtime.services import NodeServices
from geraft.threads.stalls import WatchedHub

PULSE = WatchedHub(0, lambda stall: None)


@pytest.mark.linux
def test_clock_continues_while_the_machine_sleeps() -> None:
    """On a machine that slept for 1000 s before geraft was imported, and for an hour since."""
    program = """
        import time
        real, slept = time.clock_gettime, 1000.0
        time.clock_gettime = lambda clock: real(clock) + (slept if clock == time.CLOCK_BOOTTIME else 0.0)
        from geraft.threads.native import monotonic
        before = monotonic()
        slept += 3600.0
        assert 3600.0 <= monotonic() - before < 3700.0, monotonic() - before
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=60)


def test_lease_must_be_valid_after_the_read_began_with_real_clocks() -> None:
    """Not at the last tick, which may be as old as the resolution of the loop."""
    world = World(idle_seconds=0.0)
    leader = world.leader
    read: list[Call] = []
    leader.read = read.extend  # type: ignore[method-assign, assignment]
    world.network = False
    lease_end = max(progress.lease_until_seconds for progress in leader.raft.leadership.progress.values())
    just_before, just_after = lease_end - TICK_RESOLUTION_SECONDS / 3, lease_end + TICK_RESOLUTION_SECONDS / 3
    for now, answered in ((just_before, True), (just_after, False)):
        world.now = now
        leader.take(Call(CallKind.READ, b"x", consistency=Consistency.LEASE, deadline=now + 9.0))
        assert bool(read) == answered
        read.clear()
    assert leader.messages(Heartbeat)[-1][1].round == leader.raft.leadership.round, "a round shall confirm it"


class Ticked:
    """A log writer, an inbox and a schedule, as the ticker uses them."""

    def __init__(self) -> None:
        self.since: float | None = None
        self.writes_bytes = 0
        self.storage_warning = ""
        self.ticks = 0
        self.storage_warning = ""

    def busy_since(self) -> float | None:
        return self.since

    def due_seconds(self) -> float:
        return 0.0

    def put(self, item: object) -> None:
        self.ticks += 1


def test_pause_of_the_process_does_not_count_as_a_hanging_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(ticker, "monotonic", lambda: now)
    desk: Any = Ticked()
    stalls: list[BaseException] = []
    ticks = Ticker(desk, desk, desk, interval_seconds=0.025, stall_seconds=10.0, stalled=stalls.append, pulse=PULSE)
    desk.since = now
    assert ticks.tick()
    now += 3600.0  # the machine slept during a write
    assert ticks.tick()
    for _ in range(90):
        now += 0.1
        assert ticks.tick()
    desk.since = now  # the next write starts from zero
    for _ in range(100):
        assert ticks.tick()
        now += 0.1
    assert stalls == []
    while ticks.tick():
        now += 0.1
    assert now - desk.since == pytest.approx(10.1, abs=0.2)
    assert isinstance(stalls[0], StorageFailed)


def test_large_write_gets_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(ticker, "monotonic", lambda: now)
    desk: Any = Ticked()
    ticks = Ticker(
        desk, desk, desk, interval_seconds=0.025, stall_seconds=10.0, stalled=lambda error: None, pulse=PULSE
    )
    desk.since, desk.writes_bytes = now, 20 * 1024 * 1024
    while ticks.tick():
        now += 0.1
    assert now - desk.since == pytest.approx(30.1, abs=0.3)


def test_sleeping_ticker_can_be_made_to_tick_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an election would begin a heartbeat later, or more."""
    desk: Any = Ticked()
    due = [3600.0]
    schedule = World().leader.parts.ticks
    monkeypatch.setattr(schedule, "due_seconds", lambda: due[0])
    ticks = Ticker(desk, desk, schedule, interval_seconds=0.025, stall_seconds=10.0, stalled=[].append, pulse=PULSE)
    sleeper = gevent.spawn(ticks.run)
    try:
        gevent.idle()
        assert desk.ticks == 0
        due[0] = 0.0
        schedule.tick_now()
        with gevent.Timeout(30):
            while desk.ticks < 3:
                gevent.sleep(0.01)
    finally:
        sleeper.kill()


def test_idle_follower_wakes_once_per_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    """It ticks in the same turn of the loop: each further wake-up would cost as much again."""
    world = World(idle_seconds=0.0)
    world.pass_seconds(1.0)
    follower = world.nodes["2"]
    follower.ticking = follower.parts.ticks.may_quiesce = False
    services: Any = SimpleNamespace(_parts=follower.parts, _report=Mock())
    hand_in = world._hand_in

    def deliver(node: Node, message: Any) -> None:
        if node is follower:
            NodeServices.deliver(services, message)
        else:
            hand_in(node, message)

    monkeypatch.setattr(world, "_hand_in", deliver)
    follower.forget()
    while len(follower.stepped(Heartbeat)) < 40:
        assert follower.parts.ticks.due_seconds() > STEP_SECONDS, "the ticker would wake the loop"
        world.pass_seconds(STEP_SECONDS)
