"""Servers compare their states: a server with a changed bit is found under all faults, and no other server is
accused."""

from __future__ import annotations

from collections import Counter

import pytest

from geraft.core.entries import StateHash
from geraft.replicated.cluster_state import ClusterState
from geraft.runtime.applying.state_hash_checker import StateHashChecker
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow


def test_changed_bit_is_detected_and_repaired() -> None:
    counters: Counter[str] = Counter()
    for seed in (2, 5, 7, 12, 17):
        simulation = Simulation(seed, seconds=4, state_checks=True, own_disks=seed % 4 == 0)
        counters.update(simulation.run(replay=False).counters)
    assert counters["state that was found to be wrong"] == 5
    assert counters["leader whose state has lost a bit"] >= 1
    assert counters["state compared"] > 200
    assert counters["server in quarantine under faults"] >= 3
    assert counters["leader lost beside a server in quarantine that alone had an entry"] >= 3


def test_request_for_a_snapshot_of_a_wrong_state_is_answered() -> None:
    """Here the request comes just after the state of another server was recorded, and before it was installed."""
    Simulation(51003, state_checks=True).run(replay=False)


def test_leader_in_quarantine_continues_to_probe_a_silent_follower() -> None:
    """It offers no snapshots. So it must not continue at an entry that is cut off, though its messages were not
    answered."""
    Simulation(51275, state_checks=True).run(replay=False)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_more_seeds_pass() -> None:
    for seed in range(100, 200):
        Simulation(seed, seconds=8, state_checks=True, own_disks=seed % 4 == 0).run(replay=False)


def test_server_that_ignores_the_majority_hash_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def content(judge: StateHashChecker, table: ClusterState, agreed: StateHash | None) -> bool:
        return False

    monkeypatch.setattr(StateHashChecker, "is_wrong", content)
    with pytest.raises(SimulationFailed, match="has a changed bit, which is not detected"):
        Simulation(2, seconds=1, state_checks=True).run(replay=False)


def test_server_whose_state_was_renewed_early_may_lead() -> None:
    """A leader that has compacted its log sends a snapshot, which ends the quarantine before anyone asks for it."""
    Simulation(721385, state_checks=True).run()


def test_process_that_pauses_beyond_the_faults_need_not_report_in_time() -> None:
    """Its delayed events arrive at the end of the pause, after another server was elected."""
    Simulation(721112, nodes=5, state_checks=True).run()


def test_restart_ends_the_quarantine_of_a_leader_that_no_voter_can_follow() -> None:
    """The other voter needs a snapshot, which a leader in quarantine does not give. A restart rebuilds its state."""
    Simulation(723904, state_checks=True).run()


def test_server_may_take_long_to_catch_up_entry_by_entry() -> None:
    Simulation(723843, clock_jumps=True, state_checks=True).run()
