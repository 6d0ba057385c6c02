"""geraft bench: small runs with consistent figures."""

from __future__ import annotations

import json

import pytest
from cli_processes import Command, ForkedCluster, run_here

from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.cli import bench
from geraft.kv import KeyValueApp
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow


@pytest.mark.extended
@pytest.mark.parametrize(
    "arguments",
    [
        ["write", "--through", "node"],
        ["write", "--through", "client", "--storage", "file"],
        ["write", "--through", "client", "--threads"],
        ["write", "--nodes", "1", "--sync", "off"],
        ["read", "--consistency", "lease", "--storage", "memory"],
    ],
    ids=" ".join,
)
def test_bench_reports_consistent_figures(
    geraft: Command, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    """The run with a single node is started as by users; the others use forked nodes."""
    monkeypatch.setattr(bench, "LocalCluster", ForkedCluster)
    run = geraft if "--nodes" in arguments else run_here
    done = run("bench", *arguments, "--operations", "300", "--callers", "8", "--json")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["operation"], result["operations"], result["callers"]) == (arguments[0], 300, 8)
    assert result["operations_per_second"] == pytest.approx(300 / result["seconds"])
    assert 0 < result["p50_ms"] <= result["p99_ms"] <= result["max_ms"]
    assert len(result["cpu_us_per_operation"]) == result["nodes"] + (result["through"] == "client")


def test_bench_makes_its_node_the_leader_if_another_one_was_elected() -> None:
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    nodes = {id: RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members) for id in members}
    with nodes["n1"], nodes["n2"]:
        del nodes[nodes["n1"].wait_for_leader()]
        (follower,) = nodes.values()
        bench._make_leader(follower)
        assert follower.status().role == "leader"
