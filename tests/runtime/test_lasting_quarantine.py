"""A deploy that adds a field to a stored type neither ends a quarantine nor begins one."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from runtime_parts import QUICK, wait_until

from geraft import RaftNode, SqliteStorage
from geraft.cli import main
from geraft.kv import KeyValueApp, put
from geraft.runtime.extension import NodeExtension
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

EVERY = 5


class DeployedApp(KeyValueApp):
    """error: an addition to each hash, which stands for a wrong state. release: the deploy that the app belongs to."""

    def __init__(self, error: bytes, release: bytes) -> None:
        super().__init__()
        self.addition = error + release

    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return super().state_hash(entry_index, anew) + self.addition


class Cluster:
    """n3 has a wrong state, and never leads."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.nodes: dict[str, RaftNode] = {}

    def start(self, id: str, *, error: bytes = b"", release: bytes = b"0001", changes_version: bool = False) -> None:
        if id in self.nodes:
            self.nodes[id].stop()
        app = DeployedApp(error, release)
        app.state_hash_version = int(changes_version)
        config = dataclasses.replace(QUICK, state_check_entries=EVERY, leader_priority=int(id != "n3"))
        (self.directory / id).mkdir(exist_ok=True)
        storage = SqliteStorage(str(self.directory / id / "log.db"))
        with pytest.MonkeyPatch.context() as patches:  # the node keeps this function
            patches.setattr(NodeExtension, "schema_checksums", lambda self: b"page" + release)
            node = RaftNode(to_raft_app(app), storage, id=id, bootstrap=self.members, config=config)
            node.start()
        self.nodes[id] = node

    def settle(self, id: str) -> str:
        """Write until the node is in quarantine, or has applied some further checks. Return its state_error."""
        node = self.nodes[id]
        for _ in range(3):
            self.write_until_next_check()
        index = self.nodes["n1"].status().commit_index
        wait_until(lambda: node.status().state_error or node.status().last_applied >= index, 60)
        return node.status().state_error

    def write_until_next_check(self) -> None:
        checks = self.nodes["n1"]._runtime.parts.raft.checks
        checked_index = checks.last_index
        with self.nodes["n1"].session() as session:
            while checks.last_index <= checked_index:
                session.apply(put("key", b"value"), timeout_seconds=60)

    def is_marked(self, id: str) -> bool:
        return (self.directory / id / "log.db.diverged").exists()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    try:
        for id in cluster.members:
            cluster.start(id, error=b"wrong" if id == "n3" else b"")
        wait_until(lambda: cluster.settle("n3"), 60)
        yield cluster
    finally:
        for node in cluster.nodes.values():
            node.stop()


def test_rule_17_quarantine_lasts_until_the_repair(cluster: Cluster) -> None:
    cluster.start("n3", error=b"wrong", release=b"0002")
    assert "differs from the majority's" in cluster.settle("n3")
    cluster.start("n3", release=b"0002")
    assert "differs from the majority's" in cluster.settle("n3")
    asked = CliRunner().invoke(main, ["snapshot", cluster.members["n3"]])
    assert asked.exit_code == 0, asked.output
    wait_until(lambda: not cluster.nodes["n3"].status().state_error, 60)
    assert not cluster.settle("n3") and not cluster.is_marked("n3")


def test_new_version_of_the_hash_ends_the_quarantine(cluster: Cluster) -> None:
    """Without this way out, a deploy that has forgotten to raise the version would leave all nodes in quarantine."""
    cluster.start("n3", error=b"wrong", changes_version=True)
    assert not cluster.settle("n3")


def test_node_whose_restart_has_corrected_its_state_passes_a_later_deploy(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    assert [id for id in cluster.members if cluster.is_marked(id)] == ["n3"]
    cluster.start("n3")
    assert not cluster.settle("n3")
    cluster.start("n3", release=b"0002")
    assert not cluster.settle("n3")
    wait_until(lambda: "can't be compared with the majority's" in caplog.text, 60)
    assert caplog.text.count("can't be compared with the majority's") == 1
