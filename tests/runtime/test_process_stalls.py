"""A process that stands still is noticed, and one that does so again and again does not go on leading."""

from __future__ import annotations

import pytest
from runtime_parts import QUICK, wait_until
from test_runtime_rules import Servers

from geraft import Config
from geraft.runtime.stalls import CALM_SECONDS, STALLS, WITHIN_SECONDS, Stalls
from geraft.threads import stalls as watching
from geraft.threads.stalls import Pulse, Stall


def noted(*times: float) -> Stalls:
    stalls = Stalls()
    for at in times:
        stalls.note(at, 0.7)
    return stalls


def test_a_few_stalls_are_nothing_and_some_within_a_short_time_are() -> None:
    times = [10.0 * number for number in range(STALLS)]
    assert not noted(*times[:-1]).come_again(times[-1])
    assert noted(*times).come_again(times[-1])
    assert not noted(*times).come_again(WITHIN_SECONDS + 1), "it was long ago by the time that somebody asks"
    assert not noted(*(WITHIN_SECONDS * number for number in range(10))).come_again(9 * WITHIN_SECONDS)


def test_it_lasts_until_there_was_none_for_long() -> None:
    """Or leadership would come back with each pause between two stalls."""
    stalls, now = noted(1.0, 2.0, 3.0), 3.0
    assert stalls.come_again(now)
    for _ in range(5):
        now += CALM_SECONDS - 1
        assert stalls.come_again(now)
        stalls.note(now, 0.7)
    assert stalls.come_again(now + CALM_SECONDS - 1)
    assert not stalls.come_again(now + CALM_SECONDS + 1)
    stalls.note(now + CALM_SECONDS + 2, 0.7)
    assert not stalls.come_again(now + CALM_SECONDS + 2), "it takes as many as at first"
    assert (stalls.count, stalls.seconds) == (9, pytest.approx(6.3))


@pytest.mark.slow
def test_a_leader_whose_process_stands_still_again_and_again_hands_over_to_one_whose_does_not() -> None:
    servers = Servers(3, QUICK)
    try:
        for node in servers.nodes:
            node.start()
        old = servers.leader()
        for number in {old, (old + 1) % 3}:  # one of the others is no better
            for _ in range(STALLS):
                servers.nodes[number]._runtime.parts.stalled(Stall("process", 0.7, ""))
        wait_until(lambda: servers.role((old + 2) % 3) == "leader")
        assert servers.nodes[old].status().hub_stalls >= STALLS
    finally:
        servers.close()


def test_what_a_node_is_to_bear_is_no_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[Stall] = []
    now = 100.0
    monkeypatch.setattr(watching, "monotonic", lambda: now)
    pulse = Pulse(0, told.append, pause_seconds=Config(acceptable_pause_seconds=2.0).acceptable_pause_seconds)
    pulse.beat(0.1)
    for passed, count in ((2.0, 0), (2.2, 1), (9.0, 1)):  # once for each
        watching._look_at(pulse, now + passed)
        assert len(told) == count
    now += 10.0
    pulse.beat(0.1)
    watching._look_at(pulse, now)
    watching._look_at(pulse, now + 3.0)
    assert [stall.what for stall in told] == ["hub", "hub"]
