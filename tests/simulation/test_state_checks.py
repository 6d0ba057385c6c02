"""Servers compare their states: who has lost a bit is found, through whatever befalls the cluster, and nobody else."""

from __future__ import annotations

from collections import Counter

import pytest

from geraft.core.entries import StateHash
from geraft.replicated.sessions import SessionTable
from geraft.runtime.state_hash_checker import StateJudge
from geraft.testing.simulation import Simulation, SimulationFailed


@pytest.mark.slow
def test_a_lost_bit_is_found_and_mended_and_sound_servers_are_not_accused() -> None:
    counters: Counter[str] = Counter()
    for seed in (2, 5, 12, 16, 20):
        simulation = Simulation(seed, seconds=4, state_checks=True, own_disks=seed % 4 == 0)
        counters.update(simulation.run(replay=False).counters)
    assert counters["state that was found to be wrong"] == 5
    assert counters["leader whose state has lost a bit"] >= 1
    assert counters["state compared"] > 200


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_so_it_is_through_many_histories() -> None:
    for seed in range(100, 200):
        Simulation(seed, seconds=8, state_checks=True, own_disks=seed % 4 == 0).run(replay=False)


@pytest.mark.slow
def test_a_server_that_does_not_look_at_what_a_majority_has_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def content(judge: StateJudge, table: SessionTable, agreed: StateHash | None) -> bool:
        return False

    monkeypatch.setattr(StateJudge, "is_wrong", content)
    with pytest.raises(SimulationFailed, match="has lost a bit, and nobody notices"):
        Simulation(2, seconds=1, state_checks=True).run(replay=False)
