"""MemoryCluster: its time, its feature level, and rolling it back."""

from __future__ import annotations

import pytest

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import ConfigError, NoLeader
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft.testing.objects import record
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
    assert readiness(cluster) == (503, {"ready": False})


class Levels(geraft.ReplicatedObject):
    @geraft.command
    def level(self) -> int:
        return self.context.rules.level


def test_test_doubles_run_at_the_newest_feature_level() -> None:
    levels = [MemoryCluster(Levels).object().level()]
    record(Levels, lambda recorded: levels.append(recorded.level()))
    assert levels == [FEATURE_LEVEL, FEATURE_LEVEL]


@pytest.mark.parametrize("level", range(1, FEATURE_LEVEL + 1))
def test_feature_level_stays_after_a_rollback(level: int) -> None:
    cluster = MemoryCluster(Levels, feature_level=level)
    with cluster.rolled_back():
        assert cluster.object().level() == level
    assert cluster.object().level() == cluster.status().feature_level == level


@pytest.mark.parametrize("level", [0, FEATURE_LEVEL + 1])
def test_unknown_feature_level_is_refused(level: int) -> None:
    with pytest.raises(ConfigError, match="feature_level"):
        MemoryCluster(Levels, feature_level=level)
