"""A stall of the process is detected, and a server that stalls repeatedly does not stay leader."""

from __future__ import annotations

import pytest
from runtime_parts import QUICK, wait_until
from test_runtime_rules import Servers

from geraft import Config
from geraft.runtime.applying.watchdog import STALL_LIMIT, STALL_RECOVERY_SECONDS, STALL_WINDOW_SECONDS, StallHistory
from geraft.threads import stalls as watching
from geraft.threads.stalls import Stall, WatchedHub


def noted(*times: float) -> StallHistory:
    stalls = StallHistory()
    for at in times:
        stalls.note(at, 0.7)
    return stalls


def test_process_is_starved_after_several_stalls_within_a_short_time() -> None:
    times = [10.0 * number for number in range(STALL_LIMIT)]
    assert not noted(*times[:-1]).is_starved(times[-1])
    assert noted(*times).is_starved(times[-1])
    assert not noted(*times).is_starved(STALL_WINDOW_SECONDS + 1), "it was long ago by the time that somebody asks"
    assert not noted(*(STALL_WINDOW_SECONDS * number for number in range(10))).is_starved(9 * STALL_WINDOW_SECONDS)


def test_process_stays_starved_until_a_long_time_without_stalls() -> None:
    """Otherwise leadership would return with each pause between two stalls."""
    stalls, now = noted(1.0, 2.0, 3.0), 3.0
    assert stalls.is_starved(now)
    for _ in range(5):
        now += STALL_RECOVERY_SECONDS - 1
        assert stalls.is_starved(now)
        stalls.note(now, 0.7)
    assert stalls.is_starved(now + STALL_RECOVERY_SECONDS - 1)
    assert not stalls.is_starved(now + STALL_RECOVERY_SECONDS + 1)
    stalls.note(now + STALL_RECOVERY_SECONDS + 2, 0.7)
    assert not stalls.is_starved(now + STALL_RECOVERY_SECONDS + 2), "it takes as many as at first"
    assert (stalls.count, stalls.seconds) == (9, pytest.approx(6.3))


@pytest.mark.slow
def test_leader_whose_process_stalls_repeatedly_transfers_leadership() -> None:
    servers = Servers(3, QUICK)
    try:
        for node in servers.nodes:
            node.start()
        old = servers.leader()
        for number in {old, (old + 1) % 3}:  # one of the others stalls as well
            for _ in range(STALL_LIMIT):
                servers.nodes[number]._runtime.parts.stall_reporter.stalled(Stall("process", 0.7, ""))
        wait_until(lambda: servers.role((old + 2) % 3) == "leader")
        assert servers.nodes[old].status().hub_stalls >= STALL_LIMIT
    finally:
        servers.close()


@pytest.mark.real_limits("slow_process_seconds")
def test_acceptable_pause_does_not_count_as_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(watching, "monotonic", lambda: now)
    pulse = WatchedHub(0, print, pause_seconds=Config(acceptable_pause_seconds=2.0).acceptable_pause_seconds)
    pulse.beat(0.1)
    for passed, count in ((2.0, 0), (2.2, 1), (9.0, 0)):  # once for each stall
        assert len(watching._new_stalls(pulse, now + passed)) == count
    now += 10.0
    pulse.beat(0.1)
    assert watching._new_stalls(pulse, now) == []
    assert [stall.what for stall in watching._new_stalls(pulse, now + 3.0)] == ["hub"]
