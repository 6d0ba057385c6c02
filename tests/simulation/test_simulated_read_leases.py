"""Read leases in the simulator (docs/internals/hazards.md, rule 33). test_found_mutations.py breaks each part of the
rule.

The simulated nodes take read leases with every third seed (2, 5, 8 and so on), unless idle groups may stop their
heartbeats. Each machine has a worker that reads under its node's lease, even while the node is suspended or dead.
Further faults cut off, restart or remove a holder, or replace the leader while a lease is valid. In runs with
membership changes, one holder returns with an empty log store at the end.

The simulator checks the answers to reads, and also the leases themselves:

- At each commit, the read index of every lease that is valid by its holder's clock must cover all committed entries.
- A read of one register need not wait for unapplied writes to other registers. The list of unapplied entries that the
  read examines must end exactly at the read index.
- A node must not replace a log entry without first dropping its lease.

A real node shares its lease with workers through shared memory, a file and a socket. The simulator keeps only the
record of the lease, so it does not test the record's checksum, the file's header or the socket.
"""

from __future__ import annotations

from collections import Counter

import pytest

from geraft.core import read_leases
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow

SITUATIONS = (
    "local lease read on a leader",
    "local lease read on a follower",
    "local lease read on a learner",
    "read through the lease file",
    "read through the lease file of a dead node",
    "read through the lease file of a paused node",
    "inline read passed pending entries",
    "queued read passed pending entries",
    "queued read met a conflicting entry",
    "holder replaced by an empty store",
)


def test_every_kind_of_holder_answers_reads_under_its_lease() -> None:
    met: Counter[str] = Counter()
    for seed in range(14, 600, 30):  # members change, and the faults aim at holders
        counters = Simulation(seed).run().counters
        met += counters
        met["read leases switched on again"] += counters["read leases switched on"] > 1
        if all(met[situation] for situation in (*SITUATIONS, "read leases switched on again")):
            return
    pytest.fail(f"some situations did not occur: {met}")


@pytest.mark.parametrize(
    ("nodes", "holder", "state_checks"), [(1, "leader", False), (5, "follower", False), (3, "follower", True)]
)
def test_leases_are_used_with_any_number_of_voters_and_beside_quarantines(
    nodes: int, holder: str, state_checks: bool
) -> None:
    simulation = Simulation(2, nodes=nodes, seconds=10, followers_read=True, state_checks=state_checks).run()
    assert simulation.counters[f"local lease read on a {holder}"] > 0
    assert simulation.counters["read through the lease file"] > 0


def test_other_seeds_use_only_the_leases_of_the_leader() -> None:
    counters = Simulation(1, seconds=10).run().counters
    assert counters["lease granted"] > 0
    assert counters["read leases switched on"] == 0


def test_commit_beside_a_valid_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_leases, "commit_limit", lambda raft, leader, agreed_index: agreed_index)
    with pytest.raises(SimulationFailed, match="allows reads at entry"):
        for seed in range(2, 60, 6):
            Simulation(seed).run(replay=False)
