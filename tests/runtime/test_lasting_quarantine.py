"""A restart or a deploy ends a quarantine only if the state is right, and an added field begins none."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from runtime_parts import QUICK, wait_until

from geraft import RaftNode, SqliteStorage
from geraft.cli import main
from geraft.core.entries import EntryId
from geraft.errors import SnapshotFailed, StateDiverged, StorageError
from geraft.feeds.items import FeedRequest
from geraft.kv import KeyValueApp, get, put
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager
from geraft.runtime.startup import lifecycle
from geraft.runtime.startup.lifecycle import Lifecycle
from geraft.simple import to_raft_app
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

EVERY = 5
QUARANTINE = "differs from the majority's"
PROBATION = "was in quarantine before its restart"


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
        """Write until the node has halted, or has applied some further checks. Return its state_error."""
        node = self.nodes[id]
        for _ in range(3):
            self.write_until_next_check()
        index = self.nodes["n1"].status().commit_index
        wait_until(lambda: QUARANTINE in node.status().state_error or node.status().last_applied >= index, 60)
        return node.status().state_error

    def write_until_next_check(self) -> None:
        checks = self.nodes["n1"]._runtime.parts.raft.checks
        checked_index = checks.last_index
        with self.nodes["n1"].session() as session:
            while checks.last_index <= checked_index:
                session.apply(put("key", b"value"), timeout_seconds=60)

    def is_marked(self, id: str) -> bool:
        return (self.directory / id / "log.db.diverged").exists()

    def wait_until_halted(self, id: str) -> None:
        """The node stops its reads before it writes the record."""
        wait_until(lambda: QUARANTINE in self.nodes[id].status().state_error and self.is_marked(id), 60)

    def wait_until_free(self, id: str) -> None:
        wait_until(lambda: not self.nodes[id].status().state_error and not self.is_marked(id), 60)

    def ask_for_snapshot(self, id: str) -> None:
        asked = CliRunner().invoke(main, ["snapshot", self.members[id]])
        assert asked.exit_code == 0, asked.output

    def repair(self, id: str) -> None:
        self.ask_for_snapshot(id)
        self.wait_until_free(id)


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
    new_cluster.wait_until_halted("n3")
    return new_cluster


DEPLOYS = pytest.mark.parametrize("deploy", [{"release": b"0002"}, {"changes_version": True}], ids=["field", "version"])


@DEPLOYS
def test_rule_17_deploy_ends_no_quarantine_of_a_wrong_state(cluster: Cluster, deploy: dict[str, Any]) -> None:
    cluster.start("n3", error=b"wrong", **deploy)
    assert PROBATION in cluster.settle("n3")
    for id in ("n2", "n1"):
        cluster.start(id, **deploy)
    cluster.wait_until_halted("n3")
    cluster.repair("n3")


@DEPLOYS
def test_corrected_state_is_free_once_a_majority_has_its_deploy(cluster: Cluster, deploy: dict[str, Any]) -> None:
    cluster.start("n3", **deploy)
    assert PROBATION in cluster.settle("n3")
    cluster.start("n2", **deploy)
    cluster.wait_until_free("n3")


def test_corrected_state_is_free_although_its_replay_gives_no_hash(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Databases have no hash while their files are ahead of the replay."""
    hash_of, last_index = DeployedApp.state_hash, cluster.nodes["n1"].status().commit_index
    monkeypatch.setattr(
        DeployedApp, "state_hash", lambda self, index, anew: hash_of(self, index, anew) if index > last_index else None
    )
    cluster.start("n3")
    cluster.wait_until_free("n3")


def test_rule_17_equal_incremental_hashes_end_no_quarantine(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a hash may cover only a sample of the state. The hash of the whole state never ends here."""
    monkeypatch.setattr(SnapshotManager, "run_in_background", lambda self, run: None)
    cluster.start("n3", is_slow=True)
    assert PROBATION in cluster.settle("n3")
    check_index = json.loads((cluster.directory / "n3" / "log.db.diverged").read_text())[1]
    assert cluster.nodes["n3"]._runtime.parts.applier.hash_checker.sound_index < check_index, "snapshots stay suspect"


def test_rule_17_check_before_the_failed_one_ends_no_quarantine(cluster: Cluster) -> None:
    """The record is changed so that all checks of this test are earlier than the failed one."""
    path = cluster.directory / "n3" / "log.db.diverged"
    identity, check_index = json.loads(path.read_text())
    path.write_text(json.dumps([identity, check_index + 10**9]))
    cluster.start("n3")
    assert PROBATION in cluster.settle("n3")


def test_rule_17_node_on_probation_gives_nothing_from_its_state(cluster: Cluster) -> None:
    cluster.start("n3", error=b"wrong", changes_version=True)
    node = cluster.nodes["n3"]
    assert PROBATION in cluster.settle("n3")
    feeds, request = node._runtime.feeds, FeedRequest(after=node.status().last_applied, bytes_max=10_000)
    feeds.answer(request)  # from now on, a healthy node would keep the results of commands
    cluster.settle("n3")
    assert {item.result for item in feeds.answer(request._replace(wait_seconds=60)).items} == {None}
    with pytest.raises(StateDiverged):
        node.read(get("key"), consistency="stale")
    assert node.read(get("key"), timeout_seconds=60) == cluster.nodes["n1"].read(get("key"), timeout_seconds=60)
    with pytest.raises(StorageError, match=PROBATION):
        node._runtime.services.reading_snapshot(EntryId(1, 1))
    with pytest.raises(SnapshotFailed, match=PROBATION):
        feeds._read_snapshot()
    cluster.repair("n3")


@pytest.mark.parametrize("error", [b"", b"wrong"])
def test_rule_17_state_that_was_stored_during_the_failed_check_is_checked_again(
    new_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, error: bytes
) -> None:
    """A node may make a snapshot while it is still hashing its whole state. That snapshot lacks the hash."""
    cluster, hashing = new_cluster, []
    with monkeypatch.context() as patches:
        patches.setattr(SnapshotManager, "run_in_background", lambda self, run: hashing.append(run))
        for id in cluster.members:
            cluster.start(id, error=b"wrong" if id == "n3" else b"", is_slow=id == "n3")
        wait_until(lambda: hashing or cluster.write_until_next_check(), 60)
        cluster.ask_for_snapshot("n3")
        hashing[0]()
        cluster.wait_until_halted("n3")
    halted_index = cluster.nodes["n3"].status().last_applied
    cluster.start("n3", error=error)
    if error:
        cluster.wait_until_halted("n3")
    else:
        cluster.wait_until_free("n3")
        wait_until(lambda: cluster.nodes["n3"].status().snapshot_index > halted_index, 60)


def test_rule_17_quarantine_from_a_replayed_check_is_recorded(cluster: Cluster) -> None:
    """So it is if the node has restarted between a check and its result."""
    cluster.nodes.pop("n3").stop()
    (cluster.directory / "n3" / "log.db.diverged").unlink()
    cluster.start("n3", error=b"wrong")
    cluster.wait_until_halted("n3")
    cluster.start("n3", error=b"wrong", changes_version=True)
    assert PROBATION in cluster.settle("n3")


def test_rule_17_replacement_is_later_than_all_that_the_wrong_state_has_applied(cluster: Cluster) -> None:
    """The node's files may hold outcomes of that state, which the replay after an older snapshot would contradict."""
    cluster.start("n3", error=b"wrong", changes_version=True)
    for id in ("n1", "n2"):
        cluster.ask_for_snapshot(id)
    cluster.settle("n3")
    last_wrong_index = cluster.nodes["n3"].status().last_applied
    cluster.start("n3", error=b"wrong")
    cluster.wait_until_halted("n3")
    cluster.repair("n3")
    wait_until(lambda: cluster.nodes["n3"].status().snapshot_index >= last_wrong_index, 60)


def test_snapshot_waits_for_the_end_of_the_probation(cluster: Cluster) -> None:
    cluster.start("n3", changes_version=True)
    manager = cluster.nodes["n3"]._runtime.parts.snapshot_manager
    manager.make()
    assert PROBATION in cluster.settle("n3")
    asked_index = cluster.nodes["n3"].status().last_applied
    cluster.start("n2", changes_version=True)
    assert wait_until(lambda: manager.newest, 60).index >= asked_index


def test_stop_on_probation_makes_the_snapshot_that_edited_code_needs(cluster: Cluster) -> None:
    cluster.start("n3", changes_version=True)
    assert PROBATION in cluster.settle("n3")
    applied_index = cluster.nodes["n3"].status().last_applied
    cluster.start("n3", changes_version=True)
    assert cluster.nodes["n3"].status().snapshot_index >= applied_index


def test_node_is_repaired_although_its_app_is_not_ready_for_a_snapshot(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it is with databases whose files are ahead of the replay."""
    monkeypatch.setattr(cluster.nodes["n3"]._runtime.parts.extension, "before_snapshot", lambda: False)
    cluster.repair("n3")


def test_crash_right_after_the_repair_does_not_bring_the_quarantine_back(cluster: Cluster) -> None:
    path = cluster.directory / "n3" / "log.db.diverged"
    before_repair = path.read_bytes()
    cluster.repair("n3")
    cluster.nodes.pop("n3").stop()
    path.write_bytes(before_repair)
    cluster.start("n3")
    cluster.wait_until_free("n3")


def test_new_version_frees_all_nodes_after_a_deploy_that_has_forgotten_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests for snapshots, as from a backup on each machine, must not prevent that."""
    monkeypatch.setattr(Lifecycle, "transfer_leadership", lambda self, seconds: None)  # no node would take over
    monkeypatch.setattr(lifecycle, "do_last_work", lambda parts: None)  # as after a crash, so that they replay a check
    cluster.settle("n2")
    for id in ("n1", "n2"):
        cluster.start(id, error=b"wrong")
    for id in cluster.members:
        cluster.wait_until_halted(id)
    backups = []
    for id in cluster.members:
        cluster.start(id, error=b"wrong", changes_version=True)
        backups.append(cluster.nodes[id]._runtime.parts.snapshot_manager.request())
    assert all(backup.result(60, TimeoutError) for backup in backups)
    for id in cluster.members:
        cluster.wait_until_free(id)
    assert not cluster.settle("n3")


def test_node_without_state_checks_is_not_put_on_probation(cluster: Cluster) -> None:
    cluster.check_entries = 0
    cluster.start("n3", changes_version=True)
    assert not cluster.nodes["n3"].status().state_error


def test_node_whose_restart_has_corrected_its_state_passes_a_later_deploy(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    assert [id for id in cluster.members if cluster.is_marked(id)] == ["n3"]
    cluster.start("n3")
    cluster.wait_until_free("n3")
    cluster.start("n3", release=b"0002")
    assert not cluster.settle("n3")
    wait_until(lambda: "can't be compared with the majority's" in caplog.text, 60)
    assert caplog.text.count("can't be compared with the majority's") == 1
