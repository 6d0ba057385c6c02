"""serve, restore and status use the names of apps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cli_processes import assert_one_line, ready_line, run_here, serving

import geraft
from geraft import Config, MemoryStorage, RaftNode, SimpleRaftApp
from geraft.core.store_validation import ServerReport
from geraft.doctor import faults
from geraft.kv import KeyValueApp, put
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.clients import seeds

pytestmark = pytest.mark.slow


class Plain(KeyValueApp):
    pass


class Red(KeyValueApp, name="red"):
    pass


class Blue(KeyValueApp, name="blue"):
    pass


def refusal_of_serve(directory: Path, *options: str) -> str:
    """Return the error of `geraft serve`. It gets an id of another node, so that it ends also without the refusal."""
    done = run_here("serve", "--id", "other", "--listen", "127.0.0.1:0", "--data-dir", str(directory), *options)
    assert done.returncode == 1
    assert_one_line(done.stderr)
    return done.stderr


@pytest.fixture(autouse=True)
def without_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep `geraft serve` from changing the signal handlers and the logging of the test's process."""
    monkeypatch.setattr("geraft.cli.serve.StopSignals.install", lambda *arguments, **options: None)
    monkeypatch.setattr("logging.basicConfig", lambda **options: None)


@pytest.mark.parametrize(("app", "name"), [(Plain, "Plain"), (Red, "red"), (Structures, "object Structures")])
def test_rule_46_serve_without_app_refuses_another_app(tmp_path: Path, app: Callable[[], Any], name: str) -> None:
    with geraft.open(tmp_path / "shop", app, members={"n1": free_addresses(1)[0]}):
        pass
    files = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    refusal = refusal_of_serve(tmp_path / "shop")
    assert f"belongs to the app {name!r}" in refusal and "--app MODULE:CLASS" in refusal
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == files
    assert f"belongs to the app {name!r}" in refusal_of_serve(tmp_path, "--group", "shop")


def test_serve_without_app_runs_a_key_value_store_of_a_program(tmp_path: Path) -> None:
    with geraft.open(tmp_path, KeyValueApp, members={"n1": free_addresses(1)[0]}):
        pass
    with serving("--data-dir", str(tmp_path)) as process:
        assert "is ready" in ready_line(process)


def test_restored_directory_knows_its_app(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    backup = str(tmp_path / "monday.geraft")
    with geraft.open(tmp_path / "old", Red, members={"n1": address}) as node:
        node.apply(put("color", b"red"))
        assert run_here("backup", backup, "--seeds", address).returncode == 0
    place = ["--id", "n1", "--data-dir", str(tmp_path / "new"), "--bootstrap", f"n1={address}"]
    assert run_here("restore", backup, *place, "--app", f"{__name__}:Red").returncode == 0
    assert "belongs to the app 'red'" in refusal_of_serve(tmp_path / "new")


@pytest.mark.parametrize(
    ("third", "shown", "is_fault"), [(Blue, "Blue named 'blue' on n3", True), (Plain, "Plain on n3", False)]
)
def test_rule_46_check_fails_only_if_declared_names_differ(
    third: type[SimpleRaftApp], shown: str, is_fault: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(faults, "CONFIRM_SECONDS", 0.0)
    without_names = Config(feature_level_max=7)  # like a cluster of 0.8.0, whose founders have reported no app
    monkeypatch.setattr(seeds, "ServerReport", lambda **fields: ServerReport(**fields | {"app_name": ""}))
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(RaftNode(app(), MemoryStorage(), id=id, bootstrap=members, config=without_names))
            for id, app in zip(members, (Red, Red, third), strict=True)
        ]
        wait_until("all are ready", lambda: not any(node.status().not_ready_reason for node in nodes))
        done = run_here("status", "--check", "--timeout", "60", "--seeds", ",".join(members.values()))
    assert f"app: Red named 'red' on n1, n2; {shown}\n" in done.stdout
    assert (done.returncode, "its members run different apps" in done.stderr) == (int(is_fault), is_fault), done.stderr
