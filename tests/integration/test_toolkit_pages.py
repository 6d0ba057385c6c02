"""The app of docs/toolkit/state-machine.md, the plugins of docs/toolkit/plugins.md and the gRPC client of
docs/toolkit/clients.md."""

from __future__ import annotations

import inspect
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from geraft import Client, Config, OpenedNode, RaftApp, RaftNode, Refused, SqliteStorage
from geraft.cli import main
from geraft.cli.plugins import CODE
from geraft.errors import NodeStopped
from geraft.structures import Structures
from geraft.testing.cluster import Cluster, free_addresses, wait_until

ROOT = Path(__file__).resolve().parents[2]


def example(page: str, mark: str) -> str:
    """Return the only code block of the page that contains `mark`."""
    blocks: list[str] = re.findall(r"```\w+\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    (block,) = [block for block in blocks if mark in block]
    return block


@pytest.mark.slow
@pytest.mark.parametrize(("name", "fold_count"), [("Stock", 2), ("CopiedStock", 0)])
def test_snapshots_of_the_app_reach_a_new_member(tmp_path: Path, name: str, fold_count: int) -> None:
    names: dict[str, Any] = {}
    exec(
        example("toolkit/state-machine.md", "class Stock") + example("toolkit/state-machine.md", "class CopiedStock"),
        names,
    )
    first, second = free_addresses(2)
    app = names[name]()
    app.fold_snapshot = Mock(wraps=app.fold_snapshot)
    storage = SqliteStorage(tmp_path / "n1.db")
    with RaftNode(app, storage, id="n1", bootstrap={"n1": first}, config=Config(trailing_entries=0)) as leader:
        for count in (b"5", b"10"):
            assert leader.apply(b"tea 5", timeout_seconds=30) == count
            for invalid in (b"tea -11", b"tea", b"\xff 1", b"tea " + b"9" * 4300):
                with pytest.raises(Refused):
                    leader.apply(invalid, timeout_seconds=30)
            index = leader.take_snapshot()
        assert app.fold_snapshot.call_count == fold_count
        joining = names[name]()
        with RaftNode(joining, SqliteStorage(tmp_path / "n2.db"), id="n2", listen=second, join=[first]) as follower:
            assert follower.read(b"tea", min_index=index, timeout_seconds=30) == b"10"
            assert joining.list_snapshots() == [index]


@pytest.mark.parametrize("code", [CODE, example("toolkit/plugins.md", "def watch")], ids=["generated", "documented"])
@pytest.mark.parametrize(("sender", "thread_count"), [(RaftNode, 1), (OpenedNode, 0)])
def test_alarm_acts_only_in_the_process_of_the_node(code: str, sender: type, thread_count: int) -> None:
    names: dict[str, Any] = {}
    exec(code, names)
    names["threading"] = Mock()
    names["leader_changed"](Mock(spec=sender), leader_id="")
    assert names["threading"].Thread.call_count == thread_count


@pytest.mark.parametrize(
    ("access_role", "error", "status"),
    [("read", None, "200 OK"), ("", None, "403 Forbidden"), ("read", NodeStopped("n1"), "503 Service Unavailable")],
)
def test_plugin_page_checks_access_and_reports_a_stopped_node(
    access_role: str, error: Exception | None, status: str
) -> None:
    names: dict[str, Any] = {}
    exec(example("toolkit/plugins.md", "def page"), names)
    start_response = Mock()
    names["page"](Mock(status=Mock(side_effect=error)))({"geraft.role": access_role}, start_response)
    assert [call.args[0] for call in start_response.call_args_list] == [status]


SITE = """
import geraft
from geraft.structures import Structures

store = geraft.open("n1", Structures, id="n1", members={{"n1": "{address}"}}, timeout_seconds=60, {options})

def app(environ, start_response): ...
"""

WITNESS = """
import os
from geraft import signals

def note(event):
    with open("events", "a") as events:
        print(event, os.getpid(), file=events)

def connect():
    signals.node_started.connect(lambda node: note("started"), weak=False)
    signals.leader_changed.connect(lambda node, term, **_: note(f"term-{term}"), weak=False)
    signals.snapshot_created.connect(lambda node, index, **_: note(f"snapshot-{index}"), weak=False)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("options", "process_count"), [("", 2), ('role="spawn"', 3)], ids=["default", "spawn"])
def test_plugin_acts_once_for_a_node_also_after_a_takeover(tmp_path: Path, options: str, process_count: int) -> None:
    address, web_address = free_addresses(2)
    files = {
        "shop.py": SITE.format(address=address, options=options),
        "snapshot_journal.py": example("toolkit/plugins.md", "# snapshot_journal.py"),
        "witness.py": WITNESS,
        "journal-1.dist-info/METADATA": "Name: journal\nVersion: 1\n",
        "journal-1.dist-info/entry_points.txt": "[geraft.plugins]\na = snapshot_journal:connect\nb = witness:connect\n",
        "events": "",
        "snapshots.log": "",
    }
    (tmp_path / "journal-1.dist-info").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def pids_of(event: str) -> list[int]:
        return [int(pid) for pid in re.findall(rf"^{event} (\d+)\n", (tmp_path / "events").read_text(), re.MULTILINE)]

    def snapshot_in(term: int) -> str:
        """Take a snapshot, wait until each process has got its signal, and return the expected line of the journal."""
        wait_until("all processes listen", lambda: len(set(pids_of(f"term-{term}"))) == process_count, 60)
        with Client(address, timeout_seconds=30) as client:
            Structures.over(client).dict("terms")["last"] = term
            index = client.take_snapshot(address)
        wait_until("all processes have the signal", lambda: len(pids_of(f"snapshot-{index}")) == process_count)
        line = f"n1 {index}\n"
        wait_until("the plugin has acted", lambda: line in (tmp_path / "snapshots.log").read_text())
        return line

    command = [sys.executable, "-m", "gunicorn", "--workers", "2", "--bind", web_address, "shop:app"]
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "GERAFT_PLUGINS_OFF": "prometheus,otel,audit"}
    server = subprocess.Popen(command, cwd=tmp_path, env=environment)
    try:
        before = snapshot_in(term=2)  # the bootstrap takes term 1
        (owner,) = pids_of("started")
        os.kill(owner, signal.SIGKILL)
        after = snapshot_in(term=3)
        _, successor = pids_of("started")
    finally:
        server.terminate()
        server.wait(60)
    if options:  # the spawned process would stay for another five seconds
        with suppress(ProcessLookupError):
            os.kill(successor, signal.SIGTERM)
    assert (tmp_path / "snapshots.log").read_text() == before + after


@pytest.mark.slow
def test_generated_stubs_skip_a_dead_node_and_call_a_follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("grpc_tools", reason="generating needs the dev extra")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    secret = CliRunner().invoke(main, ["secret"]).stdout.strip()
    generate, issue = map(shlex.split, example("toolkit/clients.md", "grpc_tools").splitlines())
    subprocess.run([sys.executable, *generate[1:]], check=True, timeout=60)
    assert CliRunner().invoke(main, issue[1:], env={"GERAFT_SECRET": secret}).exit_code == 0

    code = example("toolkit/clients.md", "# shop.py")
    (write,) = re.findall(r"^call.*mutation=True.*$", code, re.MULTILINE)
    # If the repeated put were applied again, its reply would report that the key had a value.
    code = code.replace(write, f"assert {write} == {write}")
    with Cluster(tmp_path, secret=secret) as cluster:
        leader = cluster.leader()
        dead, follower = (node for node in ("n1", "n2", "n3") if node != leader)
        cluster.wait_until_even()
        cluster.kill(dead)
        for number, node in enumerate((dead, follower, follower), 1):
            code = code.replace(f"10.0.0.{number}:7001", cluster.address(node))
        assert "10.0.0." not in code
        without_geraft = f"import sys\nsys.modules['geraft'] = None\n{code}"
        assert subprocess.check_output([sys.executable, "-c", without_geraft], text=True, timeout=100) == "green\n"


def test_required_methods_of_raft_app_are_listed_with_their_parameters() -> None:
    page = (ROOT / "docs" / "toolkit/state-machine.md").read_text()
    listed = re.findall(r"^\| `(\w+)\((.*?)\)` \|", page, re.MULTILINE)
    required = [
        (name, ", ".join(list(inspect.signature(getattr(RaftApp, name)).parameters)[1:]))
        for name in RaftApp.__abstractmethods__
    ]
    assert sorted(listed) == sorted(required)
    assert len(required) == 7 and "seven required methods" in page
