"""MemoryCluster in tests that sleep, or that replace the clock."""

from __future__ import annotations

from geraft.errors import NoLeader
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft.web import readiness


def test_time_passes_by_the_clock_and_never_back() -> None:
    now = [100.0]
    cluster = MemoryCluster(Structures)
    cluster.run_by(lambda: now[0])
    codes = cluster.object().cache("codes")
    codes.set("ann", 1234, ttl_seconds=60)
    now[0] += 59
    assert "ann" in codes
    now[0] -= 50  # the clock was set back
    assert "ann" in codes
    now[0] += 2
    assert "ann" not in codes


def test_changes_of_time_and_cluster_end_with_the_test() -> None:
    cluster = MemoryCluster(Structures)
    codes = cluster.object().cache("codes")
    for _ in range(3):
        with cluster.rolled_back():
            codes.set("ann", 1234, ttl_seconds=60)
            cluster.pass_time(45)
            assert "ann" in codes, "the time of the others counts, too"
            cluster.unreachable = NoLeader("cut off")
    assert "ann" not in codes


def test_readiness_is_that_of_a_node() -> None:
    cluster = MemoryCluster(Structures)
    assert readiness(cluster)[0] == 200
    cluster.unreachable = NoLeader("cut off")
    assert readiness(cluster) == (503, {"ready": False, "node": "n1", "explanation": "cut off"})
