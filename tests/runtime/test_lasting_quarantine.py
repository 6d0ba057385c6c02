"""A restart or a deploy ends no quarantine while the state is wrong, and an added field begins none."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from runtime_parts import QUICK, wait_until

from geraft import RaftNode, SqliteStorage
from geraft.cli import main
from geraft.kv import KeyValueApp, put
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

EVERY = 5
QUARANTINE = "differs from the majority's"


class DeployedApp(KeyValueApp):
    """error: an addition to each hash, which stands for a wrong state. release: the deploy that the app belongs to.

    is_slow: whether the app leaves the hashes of its whole state to another thread.
    """

    def __init__(self, error: bytes, release: bytes, is_slow: bool) -> None:
        super().__init__()
        self.addition = error + release
        self.is_slow = is_slow

    def state_hash(self, entry_index: int, anew: bool) -> bytes | Callable[[], bytes]:
        hash = super().state_hash(entry_index, anew) + self.addition
        return (lambda: hash) if self.is_slow and anew else hash


class Cluster:
    """n3 has a wrong state, and never leads."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.nodes: dict[str, RaftNode] = {}
        self.check_entries = EVERY

    def start(
        self,
        id: str,
        *,
        error: bytes = b"",
        release: bytes = b"0001",
        changes_version: bool = False,
        is_slow: bool = False,
    ) -> None:
        if id in self.nodes:
            self.nodes[id].stop()
        app = DeployedApp(error, release, is_slow)
        app.state_hash_version = int(changes_version)
        config = dataclasses.replace(QUICK, state_check_entries=self.check_entries, leader_priority=int(id != "n3"))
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

    def ask_for_snapshot(self, id: str) -> None:
        asked = CliRunner().invoke(main, ["snapshot", self.members[id]])
        assert asked.exit_code == 0, asked.output

    def repair(self, id: str) -> None:
        self.ask_for_snapshot(id)
        wait_until(lambda: not self.nodes[id].status().state_error, 60)


@pytest.fixture
def new_cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    yield cluster
    for node in cluster.nodes.values():
        node.stop()


@pytest.fixture
def cluster(new_cluster: Cluster) -> Cluster:
    """A cluster whose n3 is in quarantine."""
    for id in new_cluster.members:
        new_cluster.start(id, error=b"wrong" if id == "n3" else b"")
    wait_until(lambda: new_cluster.settle("n3"), 60)
    wait_until(lambda: new_cluster.is_marked("n3"), 60)  # the node stops its reads before it writes the file
    return new_cluster


@pytest.mark.parametrize("deploy", [{"release": b"0002"}, {"changes_version": True}], ids=["field", "version"])
def test_rule_17_quarantine_lasts_until_the_repair(cluster: Cluster, deploy: dict[str, Any]) -> None:
    cluster.start("n3", error=b"wrong", **deploy)
    assert QUARANTINE in cluster.settle("n3")
    cluster.start("n3", **deploy)
    assert QUARANTINE in cluster.settle("n3")
    cluster.repair("n3")
    assert not cluster.settle("n3") and not cluster.is_marked("n3")


def test_rule_17_restarted_node_applies_nothing_while_it_hashes_its_state(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hash never ends on another thread, so only a node that waits for it enters quarantine."""
    monkeypatch.setattr(SnapshotManager, "run_in_background", lambda self, run: None)
    cluster.start("n3", error=b"wrong", is_slow=True)
    assert QUARANTINE in cluster.settle("n3")


def test_rule_17_snapshot_that_lacks_the_hash_does_not_end_the_quarantine(
    new_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node may make a snapshot while it is still hashing its whole state."""
    cluster, hashing = new_cluster, []
    monkeypatch.setattr(SnapshotManager, "run_in_background", lambda self, run: hashing.append(run))
    for id in cluster.members:
        cluster.start(id, error=b"wrong" if id == "n3" else b"", is_slow=id == "n3")
    wait_until(lambda: hashing or cluster.write_until_next_check(), 60)
    cluster.ask_for_snapshot("n3")
    hashing[0]()
    wait_until(lambda: cluster.nodes["n3"].status().state_error, 60)
    cluster.start("n3", error=b"wrong", changes_version=True)
    assert QUARANTINE in cluster.nodes["n3"].status().state_error
    cluster.repair("n3")


def test_rule_17_node_that_may_have_stored_a_wrong_state_starts_in_quarantine(new_cluster: Cluster) -> None:
    """The snapshot is older than the first check. Without the others, the node never replays up to that check."""
    cluster = new_cluster
    cluster.check_entries = 0
    for id in cluster.members:
        cluster.start(id)
    with cluster.nodes["n1"].session() as session:
        session.apply(put("key", b"value"), timeout_seconds=60)
    wait_until(lambda: cluster.nodes["n3"].status().last_applied, 60)
    cluster.ask_for_snapshot("n3")
    with cluster.nodes["n1"].session() as session:
        session.apply(put("key", b"later"), timeout_seconds=60)
    cluster.ask_for_snapshot("n1")
    cluster.ask_for_snapshot("n2")
    cluster.check_entries = EVERY
    for id in reversed(cluster.members):
        cluster.start(id, error=b"wrong" if id == "n3" else b"")
    wait_until(lambda: cluster.settle("n3"), 60)
    last_wrong_index = cluster.nodes["n3"].status().last_applied
    for node in cluster.nodes.values():
        node.stop()
    cluster.start("n3")
    assert QUARANTINE in cluster.nodes["n3"].status().state_error
    for id in ("n1", "n2"):
        cluster.start(id)
    cluster.repair("n3")
    # The node's files may hold outcomes of the wrong state, which the replay after an older snapshot would contradict.
    wait_until(lambda: cluster.nodes["n3"].status().snapshot_index > last_wrong_index, 60)


def test_node_is_repaired_although_its_app_is_not_ready_for_a_snapshot(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it is with databases whose files are ahead of the replay."""
    monkeypatch.setattr(cluster.nodes["n3"]._runtime.parts.extension, "before_snapshot", lambda: False)
    cluster.repair("n3")


def test_rule_17_replay_that_gives_no_hash_does_not_end_the_quarantine(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Databases have no hash while their files are ahead of the replay."""
    hash_of = DeployedApp.state_hash
    monkeypatch.setattr(
        DeployedApp, "state_hash", lambda self, index, anew: None if anew else hash_of(self, index, anew)
    )
    cluster.start("n3", error=b"wrong")
    assert QUARANTINE in cluster.settle("n3")


def test_crash_right_after_the_repair_does_not_bring_the_quarantine_back(cluster: Cluster) -> None:
    path = cluster.directory / "n3" / "log.db.diverged"
    before_repair = path.read_bytes()
    cluster.repair("n3")
    cluster.nodes.pop("n3").stop()
    path.write_bytes(before_repair)
    cluster.start("n3")
    assert not cluster.settle("n3") and not cluster.is_marked("n3")


def test_new_version_frees_the_majority_after_a_deploy_that_has_forgotten_it(cluster: Cluster) -> None:
    cluster.settle("n2")
    for id in ("n1", "n2"):
        cluster.start(id, error=b"wrong")
    wait_until(lambda: all(node.status().state_error for node in cluster.nodes.values()), 60)
    for id in cluster.members:
        cluster.start(id, error=b"wrong", changes_version=True)
    assert QUARANTINE in cluster.settle("n3")
    assert [id for id in cluster.members if cluster.is_marked(id)] == ["n3"]
    cluster.repair("n3")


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
