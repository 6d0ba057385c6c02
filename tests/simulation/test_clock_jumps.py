"""Wall clocks jump by hours and years: date and time recover, and no job runs twice."""

from __future__ import annotations

from collections import Counter

import pytest

from geraft.core.log_time import LeaderClock
from geraft.structures.coordination.once import OnceState
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow
SEEDS = (5, 10, 13, 24)


def play(seed: int) -> Counter[str]:
    return Simulation(seed, seconds=15, clock_jumps=True).run(replay=False).counters


def test_date_and_time_recover_and_no_job_runs_twice() -> None:
    counters: Counter[str] = Counter()
    for seed in SEEDS:
        counters.update(play(seed))
    assert counters["wall clocks that jump"] >= 5
    assert counters["date and time went back"] >= 2


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_more_seeds_pass() -> None:
    for seed in range(1000, 1200):
        play(seed)


def test_date_and_time_that_stay_ahead_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderClock, "must_step_back", lambda *_: False)
    with pytest.raises(SimulationFailed, match="ahead though the clocks are right"):
        play(SEEDS[0])


def test_job_that_runs_twice_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OnceState, "latest", lambda state, now: min(state.last, now - 1))
    with pytest.raises(SimulationFailed, match="the job runs twice"):
        play(SEEDS[1])
