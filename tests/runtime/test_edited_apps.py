"""A deploy of a user's state machine does not change the past, and other replies do not go unnoticed."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from own_apps import Account, Directory, FoldedAccount, Orders, crash
from runtime_parts import QUICK, ROOT, wait_until

from geraft import DiskRaftApp, MakeSnapshot, RaftNode, Refused, SqliteStorage, signals
from geraft.cli import main
from geraft.common.time_limits import time_limits
from geraft.core import reply_checks
from geraft.errors import ClassEdited, GeraftError, OutcomeUnknown
from geraft.runtime.applying import batches
from geraft.testing.cluster import free_addresses
from geraft.testing.idle import wait_until_idle

pytestmark = pytest.mark.slow

KINDS = pytest.mark.parametrize("kind", [Account, FoldedAccount])
OVERDRAFT = -5000


class Overdrawn(Account):
    def __init__(self) -> None:
        super().__init__(OVERDRAFT)


class Hashed(Account):
    def state_hash(self, entry_index: int, anew: bool) -> bytes:
        return self.snapshot()


class HashedOverdrawn(Hashed, Overdrawn):
    pass


class Worded(Account):
    """Has another form of replies."""

    state_hash_version = 2

    def process_write(self, request: bytes, entry_index: int) -> Any:
        return b"balance: " + super().process_write(request, entry_index)


class Unsaved(Account):
    def snapshot(self) -> bytes:
        raise NotImplementedError


def write_past(node: RaftNode) -> None:
    node.apply(b"1000")
    with suppress(Refused):
        node.apply(b"-3000")


def wait_until_checked(leader: RaftNode, *others: RaftNode) -> None:
    """Wait until the log has the result of a check of all replies."""
    raft, index = leader._runtime.parts.raft, leader.read_index()
    assert raft.leadership is not None
    tally = raft.leadership.reply_tally
    state = leader._runtime.parts.applier.cluster_state
    wait_until(lambda: state.replies and tally.agreed and tally.agreed.hash == state.replies.hash)
    wait_until(lambda: raft.log.last_entry.index > index and not reply_checks.is_due(raft, raft.leadership))
    wait_until_idle(leader, *others)


@KINDS
def test_rule_54_clean_stop_keeps_the_past_from_edited_code(tmp_path: Path, kind: Callable[..., Any]) -> None:
    directory, announced = Directory(tmp_path), []
    announcing = signals.snapshot_created.connected_to(lambda node, *, index, **_: announced.append(index))
    with announcing, directory.node(kind()) as node:
        write_past(node)
    with directory.node(kind(OVERDRAFT)) as node:
        assert (node.read(b""), [node.status().snapshot_index]) == (b"1000", announced)
    with directory.node(kind()) as node:
        assert [node.status().snapshot_index] == announced, "a run without commands needs no snapshot"


def test_rule_54_empty_snapshot_does_not_count_at_a_stop(tmp_path: Path) -> None:
    class Placeholder(Orders):
        def snapshot(self) -> bytes:
            return b""

    directory, app = Directory(tmp_path), Placeholder()
    with directory.node(Placeholder()) as node:
        index = int(node.apply(b""))
    with directory.node(app) as node:
        node.read(b"")
        assert (node.status().snapshot_index, app.orders) == (0, {str(index): 1})


@KINDS
def test_rule_53_replay_with_other_replies_stops_the_start(
    tmp_path: Path, kind: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, unchecked = Directory(tmp_path), replace(QUICK, state_check_entries=0)
    with directory.node(kind(), config=unchecked) as node:
        write_past(node)
        crash(node)
    for _ in range(2):
        with pytest.raises(ClassEdited, match="GERAFT_ACCEPT_EDITS=account"):
            directory.node(kind(OVERDRAFT)).start().stop()
    with directory.node(Account(refusal="reworded")) as node:
        assert node.read(b"") == b"1000"
        crash(node)
    monkeypatch.setenv("GERAFT_ACCEPT_EDITS", "account")
    with directory.node(kind(OVERDRAFT)) as node:
        assert node.read(b"") == b"-2000"


def test_rule_53_long_replay_serves_and_stores_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_waiting, may_go_on = threading.Event(), threading.Event()

    class Slow(Overdrawn):
        reads_in_callers = False

        def process_write(self, request: bytes, entry_index: int) -> Any:
            if request == b"0":
                is_waiting.set()
                assert may_go_on.wait(60)
            return super().process_write(request, entry_index), MakeSnapshot.COPY

    directory = Directory(tmp_path)
    with directory.node(Account()) as node:
        write_past(node)
        node.apply(b"0")
        crash(node)
    monkeypatch.setattr(time_limits, "local_replay_seconds", 0.0)
    with directory.node(Slow()) as node:
        assert is_waiting.wait(60)
        with pytest.raises(GeraftError):
            node.read(b"", "stale", timeout_seconds=0.2)
        may_go_on.set()
        wait_until(lambda: isinstance(node._runtime.life.cause, ClassEdited))
    with directory.node(Account()) as node:
        assert (node.read(b""), node.status().snapshot_index) == (b"1000", 0)


def test_rule_53_log_stops_the_replay_if_a_power_failure_has_lost_the_record(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    with directory.node(Account()) as node:
        write_past(node)
        wait_until_checked(node)
        crash(node)
    (tmp_path / "log.db.replies").write_bytes(bytes(100))
    with suppress(ClassEdited), directory.node(Overdrawn()) as node:
        wait_until(lambda: isinstance(node._runtime.life.cause, ClassEdited))
    with directory.node(Account()) as node:
        assert node.read(b"") == b"1000"


def test_new_form_of_replies_needs_only_a_new_version(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    for count, app in enumerate([Account(), Worded(), Worded()], 1):
        with directory.node(app) as node:
            write_past(node)
            assert node.read(b"") == (b"1000", b"2000", b"0")[count - 1]
            wait_until_checked(node)
            crash(node)


@KINDS
@pytest.mark.parametrize("end", [crash, RaftNode.stop])
def test_stuck_command_is_repaired_by_an_edit(tmp_path: Path, kind: type[Any], end: Callable[[RaftNode], None]) -> None:
    class Careless(kind):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            self.cents += request == b"tea"
            return super().process_write(request, entry_index)

        def copy_snapshot(self, snapshot_index: int) -> Any:
            return lambda: self.files.save(snapshot_index, [b"%d" % self.cents])

    class Repaired(kind):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            if request == b"tea":
                raise Refused("no number")
            return super().process_write(request, entry_index)

    directory = Directory(tmp_path)
    with directory.node(Careless()) as node:
        write_past(node)
        with pytest.raises(OutcomeUnknown):
            node.apply(b"tea", 0.1)
        wait_until(lambda: node.status().apply_error)
        end(node)
    with directory.node(Repaired()) as node:
        assert node.apply(b"1") == b"1001"


@pytest.mark.parametrize(("kind", "edited"), [(Account, Overdrawn), (Hashed, HashedOverdrawn)])
def test_rule_53_restore_with_other_replies_stores_nothing(tmp_path: Path, kind: type[Account], edited: type) -> None:
    backup = str(tmp_path / "monday.geraft")
    with Directory(tmp_path / "old").node(kind()) as node:
        node.apply(b"0")
        assert CliRunner().invoke(main, ["backup", backup, "--seeds", node.address]).exit_code == 0
        write_past(node)
        wait_until_checked(node)
        crash(node)
    (tmp_path / "old" / "log.db.replies").unlink()  # so that only the checks in the log can show the edit
    restore = ["restore", backup, "--log", str(tmp_path / "old"), "--id", "n1", "--data-dir", str(tmp_path / "new")]
    restore += ["--bootstrap", "n1=127.0.0.1:1", "--app"]
    refused = CliRunner().invoke(main, [*restore, f"{__name__}:{edited.__name__}"])
    assert refused.exit_code and "gives other replies" in refused.output
    assert not list((tmp_path / "new").rglob("log.db"))
    assert CliRunner().invoke(main, [*restore, f"{__name__}:{kind.__name__}"]).exit_code == 0


class Cluster:
    """n1 leads."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.nodes: dict[str, RaftNode] = {}

    def start(self, **apps: Any) -> RaftNode:
        """Start or restart these nodes, and return the leader."""
        for id, app in apps.items():
            if id in self.nodes:
                self.nodes[id].stop()
            config, storage = replace(QUICK, leader_priority=int(id == "n1")), SqliteStorage(self.path / id / "log.db")
            self.nodes[id] = RaftNode(app, storage, id=id, bootstrap=self.members, config=config).start()
        leader = self.nodes["n1"]
        wait_until(lambda: leader.status().role == "leader" and leader.status().feature_level >= 8)
        return leader

    def passes_check(self) -> bool:
        return not CliRunner().invoke(main, ["status", "--check", "--seeds", ",".join(self.members.values())]).exit_code


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    for node in made.nodes.values():
        node.stop()


def test_rule_53_member_that_differs_stays_in_quarantine_until_the_leaders_snapshot(cluster: Cluster) -> None:
    leader = cluster.start(n1=Account(), n2=Account(), n3=Overdrawn())
    write_past(leader)
    wait_until(lambda: cluster.nodes["n3"].status().state_error and (cluster.path / "n3/log.db.diverged").exists())
    assert not cluster.passes_check()
    leader = cluster.start(n3=Account())
    leader.apply(b"1")
    wait_until_checked(leader)
    assert "was in quarantine" in cluster.nodes["n3"].status().state_error
    assert CliRunner().invoke(main, ["snapshot", cluster.members["n3"]]).exit_code == 0
    wait_until(cluster.passes_check)
    assert cluster.nodes["n3"].read(b"") == b"1001"
    parts = cluster.nodes["n3"]._runtime.parts
    repaired_index = parts.raft.app.installed_index
    assert parts.applier.replies.record.find_newest(0, repaired_index, leader._runtime.parts.raft.log.term_at) is None


@pytest.mark.parametrize(
    ("apps", "report"),
    [
        (lambda: [Account(), Account(-2500), Account(OVERDRAFT)], "no majority agrees"),
        (lambda: [Unsaved(), Unsaved(), Unsaved(OVERDRAFT)], "the replies of n3"),
    ],
    ids=["no majority", "no snapshots"],
)
def test_rule_53_difference_that_no_snapshot_can_end_fails_the_check(
    cluster: Cluster, apps: Callable[[], list[Account]], report: str
) -> None:
    leader = cluster.start(**dict(zip(cluster.members, apps(), strict=True)))
    write_past(leader)
    with suppress(Refused):
        leader.apply(b"-2000")
    wait_until(lambda: report in leader.status().state_difference)
    raft = leader._runtime.parts.raft
    wait_until(lambda: not reply_checks.is_due(raft, raft.leadership))
    wait_until_idle(*cluster.nodes.values())
    assert not cluster.passes_check()
    assert not any(node.status().state_error for node in cluster.nodes.values())


def test_rule_53_checks_go_on_after_a_rolling_deploy_of_a_new_version(cluster: Cluster) -> None:
    leader = cluster.start(n1=Account(), n2=Account(), n3=Account())
    for id in cluster.members:
        leader.apply(b"100")
        wait_until_idle(*cluster.nodes.values())
        leader = cluster.start(**{id: Worded()})
    leader.apply(b"100")
    appliers = [node._runtime.parts.applier for node in cluster.nodes.values()]
    wait_until(lambda: len({applier.cluster_state.replies.hash for applier in appliers}) == 1)
    wait_until(cluster.passes_check)
    leader = cluster.start(n3=Worded(OVERDRAFT))
    write_past(leader)
    wait_until(lambda: cluster.nodes["n3"].status().state_error)


def test_rule_53_replay_with_other_replies_commits_nothing_to_the_apps_disk(tmp_path: Path) -> None:
    class OnDisk(FoldedAccount, DiskRaftApp):
        """Its disk loses everything at each start."""

        commits: list[int]

        def open(self) -> dict[str, bytes]:
            self.commits = []
            return {}

        def commit(self, records: Any, entry_index: int) -> None:
            self.commits.append(self.cents)

        def close(self) -> None:
            pass

        def copy_snapshot(self, snapshot_index: int) -> None:
            raise AssertionError("an app with its own disk needs no snapshot at a stop")

    directory, edited = Directory(tmp_path), OnDisk(OVERDRAFT)
    with directory.node(OnDisk()) as node:
        write_past(node)
    with pytest.MonkeyPatch.context() as patches, pytest.raises(ClassEdited):
        patches.setattr(batches, "LOAD_BYTES", 1)
        directory.node(edited).start().stop()
    assert not any(edited.commits)
    with directory.node(OnDisk()) as node:
        assert (node.read(b""), node.status().snapshot_index) == (b"1000", 0)


@pytest.mark.parametrize("page", ["start/script.md", "start/state-machine.md", "data/sql.md"])
def test_program_of_the_manual_stops_cleanly_at_sigterm(tmp_path: Path, page: str) -> None:
    (address,) = free_addresses(1)
    text = (ROOT / "docs" / page).read_text()
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
        (tmp_path / name).write_text(re.sub(r"MEMBERS = \{.*?\}", f"MEMBERS = {{'n1': {address!r}}}", code, flags=re.S))
    with subprocess.Popen([sys.executable, "machine.py", "n1"], cwd=tmp_path) as program:
        try:
            wait_until(lambda: not CliRunner().invoke(main, ["status", "--seeds", address]).exit_code)
        finally:
            program.terminate()
        assert program.wait(60) == 0


class StoredAccount(FoldedAccount, DiskRaftApp):
    """disk: stands for the app's own files."""

    def __init__(self, disk: dict[str, Any], limit: int = 0) -> None:
        super().__init__(limit)
        self.disk = disk

    def open(self) -> dict[str, bytes]:
        self.cents = self.disk.get("cents", 0)
        return dict(self.disk.get("records", {}))

    def commit(self, records: Any, entry_index: int) -> None:
        kept = {name: value for name, value in (self.disk.get("records", {}) | records).items() if value is not None}
        self.disk.update(cents=self.cents, records=kept)

    def install_snapshot(self, snapshot_index: int | None) -> None:
        self.disk.clear()
        super().install_snapshot(snapshot_index)

    def close(self) -> None:
        pass


class CopiedStoredAccount(StoredAccount):
    def copy_snapshot(self, snapshot_index: int) -> Callable[[], None]:
        return partial(self.files.save, snapshot_index, [b"%d" % self.cents])


class UnsavedStoredAccount(StoredAccount):
    def fold_snapshot(self, *_: Any) -> None:
        raise NotImplementedError


@pytest.mark.parametrize(
    ("make", "limit"),
    [
        (lambda _, limit: Account(limit), OVERDRAFT),
        (StoredAccount, OVERDRAFT),
        (CopiedStoredAccount, OVERDRAFT),
        (UnsavedStoredAccount, 0),
    ],
    ids=["simple", "on disk, folded", "on disk, copied", "without snapshots"],
)
def test_rule_54_absent_member_gets_no_entries_from_before_the_deploy(
    cluster: Cluster, make: Callable[..., Any], limit: int
) -> None:
    disks: dict[str, dict[str, Any]] = {id: {} for id in cluster.members}
    leader = cluster.start(**{id: make(disks[id], 0) for id in disks})
    leader.apply(b"0")
    with leader.feed("behind") as feed:
        next(iter(feed))
        feed.acknowledge()
    wait_until_idle(*cluster.nodes.values())
    cluster.nodes["n3"].stop()
    write_past(leader)
    wait_until_idle(leader, cluster.nodes["n2"])
    for node in cluster.nodes.values():
        node.stop()
    cluster.start(**{id: make(disks[id], limit) for id in disks})
    assert cluster.nodes["n3"].read(b"") == b"1000"


def test_rule_53_follower_that_was_behind_compares_with_the_leaders_replies(cluster: Cluster) -> None:
    class Stuck(Account):
        def process_write(self, request: bytes, entry_index: int) -> Any:
            raise OSError("the disk is full")

    leader = cluster.start(n1=Account(), n2=Account(), n3=Stuck())
    leader.tune(state_check_entries=0)
    write_past(leader)
    last = leader._runtime.parts.raft.log.last_entry
    record = cluster.nodes["n3"]._runtime.parts.applier.replies.record
    wait_until(lambda: record.find(last))
    with pytest.raises(ClassEdited):
        cluster.start(n3=Overdrawn())
    cluster.start(n3=Account())
    assert cluster.nodes["n3"].read(b"") == b"1000"
