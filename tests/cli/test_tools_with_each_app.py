"""Each command and test tool that takes an app works with the required methods of each base class."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import click
import plain_apps
import pytest
from cli_processes import run_here

import geraft
from geraft.admin.command import AppFactoryParam
from geraft.calls.requests import Call, CallKind, SessionWrite
from geraft.cli import main
from geraft.errors import ConfigError
from geraft.testing.cluster import Cluster, free_addresses, wait_until
from geraft.testing.determinism import assert_deterministic
from geraft.testing.disk_apps import assert_survives_crashes
from geraft.testing.memory_machine import site_cluster
from geraft.testing.simulation import Simulation, SimulationFailed
from geraft.threads.native import monotonic

pytest.importorskip("fsspec", reason="the extra fsspec installs it")
pytestmark = pytest.mark.slow

APPS = [plain_apps.Simple, plain_apps.Seven, plain_apps.Beside, plain_apps.OnDisk]
COMMANDS = [b"1", b"refused", b"20"]


class Past(NamedTuple):
    """A stopped node with the sum 1111, its continuous backup `bucket`, and the backup `full` of the sum 1.

    at, index: the time and the entry at which the sum was 111. The node has a snapshot of the sum 1.
    """

    kind: Any
    directory: Path
    at: datetime
    index: int

    @property
    def app(self) -> str:
        return f"plain_apps:{self.kind.__name__}"


@contextmanager
def placed(directory: Path) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(plain_apps.PLACE, str(directory))
        yield


def run(*arguments: object, stdin: str = "") -> str:
    done = run_here(*map(str, arguments), stdin=stdin)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module", params=APPS, ids=lambda kind: kind.__name__)
def past(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Past:
    directory, (address,) = tmp_path_factory.mktemp("past"), free_addresses(1)
    backup = geraft.ContinuousBackup(url=str(directory / "bucket"), segment_seconds=0.05)
    with (
        placed(directory / "own"),
        geraft.open(directory / "live", request.param, id="n1", members={"n1": address}, backup=backup) as node,
        node.session() as session,
    ):
        wait_until("there is a full backup", lambda: list(directory.glob("bucket/*.geraft")))
        session.apply(b"1", 60)
        run("backup", directory / "full", "--seeds", address)
        session.apply(b"10", 60)
        repeated = SessionWrite(session._session.name, 2, 2)
        again = Call(CallKind.APPLY, b"10", deadline=monotonic() + 60, session=repeated)
        assert node.raft_node is not None
        node.raft_node._runtime.put(again)
        assert again.result(60, TimeoutError) == b"11"
        with pytest.raises(geraft.Refused):
            node.apply(b"refused", 60)
        node.apply(b"100", 60)
        at, index = datetime.now(UTC), node.status().last_applied
        time.sleep(0.01)  # the next entry must have a later time
        node.apply(b"1000", 60)
        last = node.status().last_applied
        wait_until("all is saved", lambda: any(feed.index >= last for feed in node.status().feeds))
    (directory / "live").rename(directory / "n1")
    return Past(request.param, directory, at, index)


def restored_sum(past: Past, source: str, *options: object) -> bytes:
    (address,) = free_addresses(1)
    with placed(Path("own").absolute()):
        node = "--id", "n1", "--data-dir", "new", "--bootstrap", f"n1={address}"
        run("restore", past.directory / source, "--app", past.app, *node, *options)
        with geraft.open("new", past.kind, id="n1", members={"n1": address}) as opened:
            return opened.apply(b"0", 60)


def restore(past: Past) -> None:
    assert restored_sum(past, "bucket") == b"1111"


def restore_full(past: Past) -> None:
    assert restored_sum(past, "full") == b"1"


def restore_at(past: Past) -> None:
    assert restored_sum(past, "bucket", "--at", past.at.isoformat()) == b"111"


def restore_log(past: Past) -> None:
    assert restored_sum(past, "full", "--log", past.directory / "n1", "--at", past.at.isoformat()) == b"111"


def restore_cut_log(past: Past) -> None:
    """The log of the node no longer continues the backup, so the restore begins with a snapshot of the node."""
    (address,) = free_addresses(1)
    config = geraft.Config(trailing_entries=0)
    with (
        placed(Path("old" if past.kind is plain_apps.OnDisk else "own").absolute()),
        geraft.open("old", past.kind, id="n1", members={"n1": address}, config=config) as node,
    ):
        run("backup", "full", "--seeds", address)
        assert node.raft_node is not None
        for _ in range(3):
            node.apply(b"1", 60)
            node.raft_node.take_snapshot(60)
        node.apply(b"10", 60)
    assert restored_sum(past._replace(directory=Path.cwd()), "full", "--log", "old") == b"13"


def verify_backup(past: Past) -> None:
    (nobody,) = free_addresses(1)
    options = "--app", past.app, "--app-is-isolated", "--json", "--seeds", nobody, "--timeout", "0.1"
    assert json.loads(run("verify-backup", past.directory / "bucket", *options))["faults"] == []


def replay(past: Past) -> None:
    def snapshots() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in past.directory.rglob("sum-*")}

    before = snapshots()
    is_on_disk = past.kind is plain_apps.OnDisk
    options = ["--snapshots", past.directory / "own" / "snapshots"] if is_on_disk else []
    with placed(Path("own").absolute() if is_on_disk else past.directory / "own"):
        options += ["--to", past.index, "--read", "sum", "--snapshot-to", "state"]
        assert run("replay", past.directory / "n1", past.app, *options) == "111\n"
    assert Path("state").read_bytes() == b"111"
    assert snapshots() == before


def serve(past: Past) -> None:
    """Cluster is what the fixture raft_cluster starts."""
    shutil.copy(plain_apps.__file__, ".")
    with Cluster(Path.cwd(), 1, options=["--app", past.app]) as cluster, cluster.client() as client:
        assert client.apply(b"7", 60) == b"7"
        assert client.take_snapshot() > 0


def check_app(past: Past) -> None:
    Path("reads").write_text("sum\n")
    output = run("check-app", past.app, "--commands", "-", "--reads", "reads", stdin="1\nrefused\n20\n")
    assert output.startswith("deterministic: 3 commands, 3 states compared")


def simulate(past: Past) -> None:
    options = "--seeds", "1:1", "--seconds", "2", "--commands", "-"
    assert "violations 0" in run("simulate", "--app", past.app, *options, stdin="1\nrefused\n20\n")


def deterministic(past: Past) -> None:
    assert assert_deterministic(past.kind, COMMANDS, queries=[b"sum"]).states == len(COMMANDS)


def simulation(past: Past) -> None:
    """Simulation is what the fixture simulated_cluster runs."""
    servers = Simulation(2, seconds=2, app_factory=past.kind, commands=COMMANDS).run().servers.values()
    (total,) = {server.app_under_test.snapshot() for server in servers if server.app_under_test is not None}
    assert int(total) > 0


def memory_cluster(past: Past) -> None:
    with site_cluster(past.kind) as cluster:
        assert cluster.apply(b"7") == cluster.read(b"sum") == b"7"


RESTORES = [restore, restore_full, restore_at, restore_log, restore_cut_log, verify_backup]
TOOLS = [*RESTORES, replay, serve, check_app, simulate, deterministic, simulation, memory_cluster]


@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.__name__)
def test_tool_works_with_only_the_required_methods(
    past: Past, tool: Callable[[Past], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # undoes the changes that the commands make to sys.path
    tool(past)


def test_crash_check_works_with_only_the_required_methods(tmp_path: Path) -> None:
    counts = assert_survives_crashes(
        plain_apps.OnDisk, tmp_path, COMMANDS, queries=[b"sum"], lose_power=lambda *_: None
    )
    assert counts.disks > 0


class FoldsTwice(plain_apps.Beside):
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        super().fold_snapshot(old_snapshot_index, [*requests, *requests], snapshot_index)


class NeverFolds(plain_apps.Beside):
    def fold_snapshot(self, old_snapshot_index: int | None, requests: Sequence[bytes], snapshot_index: int) -> None:
        raise NotImplementedError


class UsesTime(plain_apps.Beside):
    def time_passed(self, time: geraft.LogTime, entry_index: int) -> None:
        pass


def test_simulation_finds_a_wrong_fold() -> None:
    with pytest.raises(SimulationFailed, match="not deterministic"):
        Simulation(2, seconds=2, app_factory=FoldsTwice, commands=COMMANDS).run()


@pytest.mark.parametrize("past", [plain_apps.Beside], indirect=True, ids=["Beside"])
@pytest.mark.parametrize("kind", [NeverFolds, UsesTime])
def test_app_that_can_neither_copy_nor_fold_is_refused(past: Past, kind: type, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="neither copy nor fold"):
        Simulation(1, app_factory=kind, commands=COMMANDS)
    node = "--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", "n1=127.0.0.1:1"
    done = run_here("restore", str(past.directory / "bucket"), "--app", f"{__name__}:{kind.__name__}", *node)
    assert done.returncode == 1 and "neither copy nor fold" in done.stderr
    assert not list(tmp_path.rglob("log.db"))


def test_each_command_that_takes_an_app_is_among_the_tools() -> None:
    context = click.Context(main)
    names = {
        name.replace("-", "_")
        for name in main.list_commands(context)
        for parameter in getattr(main.get_command(context, name), "params", ())
        if isinstance(parameter.type, AppFactoryParam) or parameter.metavar == "MODULE:FACTORY"
    }
    assert {"restore", "check_app"} <= names <= {tool.__name__ for tool in TOOLS}
