"""geraft serve: one node in a process of its own, from its start to its end."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cli_processes import Command, assert_one_line, environment, geraft_command, ready_line, serving
from click.testing import CliRunner

from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.cli import main
from geraft.cli.serve import StopRequest, describe_readiness
from geraft.client import Client
from geraft.kv import KeyValueApp
from geraft.opening import open as opened
from geraft.storage import LOG_NAMES
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_serve_prints_one_line_and_stops_on_a_signal(tmp_path: Path, number: signal.Signals) -> None:
    (address,) = free_addresses(1)
    command = geraft_command("serve", "--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", str(tmp_path / "n1"))
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment()
    ) as process:
        line = ready_line(process)
        assert "n1" in line and address in line
        process.send_signal(number)
        stdout, stderr = process.communicate(timeout=30)
    assert (process.returncode, stdout, stderr) == (0, "", "")


def test_serve_stops_on_a_signal_while_its_output_is_not_read() -> None:
    (address,) = free_addresses(1)
    reader, pipe = os.pipe()
    os.set_blocking(pipe, False)
    os.write(pipe, bytes(1 << 20))
    os.set_blocking(pipe, True)
    command = geraft_command("serve", "--id", "n1", "--bootstrap", f"n1={address}", "--storage", "memory")
    process = subprocess.Popen(command, stdout=pipe, stderr=pipe, env=environment())
    try:
        with Client(address) as client:
            client.read_index()
        time.sleep(0.2)  # serve tries to print its line
        process.terminate()
        assert process.wait(60) == 0
    finally:
        process.kill()
        process.wait()
        os.close(reader)
        os.close(pipe)


def test_stop_request_does_not_deadlock_in_a_signal_handler() -> None:
    stopping = StopRequest()
    with stopping._event._cond:  # type: ignore[attr-defined]  # the interrupted thread may hold this lock
        stopping.ask()
        stopping.ask()  # a terminal and a parent process may both send a signal
    assert stopping.wait(20)


def test_joining_node_stops_on_a_signal(tmp_path: Path) -> None:
    nobody, address = free_addresses(2)
    command = geraft_command(
        "serve", "--id", "n4", "--listen", address, "--join", nobody, "--data-dir", str(tmp_path / "n4")
    )
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment()
    ) as process:
        wait_until("it has its store", lambda: any(tmp_path.glob("n4/log.*")))
        process.terminate()
        stdout, stderr = process.communicate(timeout=60)
    assert (process.returncode, stdout, stderr) == (0, "", "")


@pytest.mark.parametrize("storage", LOG_NAMES)
def test_restart_without_bootstrap_keeps_the_data(tmp_path: Path, geraft: Command, storage: str) -> None:
    if storage == "rocksdb":
        pytest.importorskip("rocksdict")
    (address,) = free_addresses(1)
    ask = ("--seeds", address, "--timeout", "20")
    settings = ("--set", "election_timeout_seconds=2", "--set", "trailing_entries=7", "--trailing-entries", "9")
    wanted = ("election_timeout_seconds", "trailing_entries")
    for arguments in (["--bootstrap", f"n1={address}", *settings], []):
        with serving("--id", "n1", "--data-dir", str(tmp_path), "--storage", storage, *arguments) as process:
            ready_line(process)
            got = CliRunner().invoke(main, ["config", "get", *wanted, "--json", *ask])
            assert got.exit_code == 0, got.stderr
            if arguments:
                assert geraft("kv", "put", "color", "green", *ask).returncode == 0
                assert json.loads(got.stdout) == {"n1": {"election_timeout_seconds": 2, "trailing_entries": 7}}
            else:
                assert geraft("kv", "get", "color", *ask).stdout == "green"
                assert json.loads(got.stdout) == {"n1": {"election_timeout_seconds": 1, "trailing_entries": 10_000}}


@pytest.mark.parametrize(
    ("setting", "code", "said"),
    [
        ("no_such=1", 1, "there is no setting 'no_such'; there are heartbeat_interval_seconds, "),
        ("election_timeout_seconds=long", 2, "'election_timeout_seconds=long' is not of the form NAME=VALUE"),
        ("trailing_entries", 2, "'trailing_entries' is not of the form NAME=VALUE"),
        ("heartbeat_interval_seconds=0.5", 1, "must be at least four times heartbeat_interval_seconds"),
    ],
)
def test_invalid_setting_is_rejected_before_files_are_created(
    tmp_path: Path, geraft: Command, setting: str, code: int, said: str
) -> None:
    (address,) = free_addresses(1)
    place = ("--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", str(tmp_path / "n1"))
    refused = geraft("serve", *place, "--set", "trailing_entries=7", "--set", setting)
    assert (refused.returncode, refused.stdout) == (code, "")
    assert_one_line(refused.stderr)
    assert said in refused.stderr
    assert list(tmp_path.iterdir()) == []


def test_advertised_address_is_added_to_the_bootstrap_list(tmp_path: Path, geraft: Command) -> None:
    (address,) = free_addresses(1)
    port = address.rpartition(":")[2]
    others = free_addresses(1)[0]
    with serving(
        *("--id", "n1", "--data-dir", str(tmp_path), "--listen", f"0.0.0.0:{port}", "--advertise", address),
        *("--insecure", "--bootstrap", f"n2={others}"),
    ) as process:
        ready_line(process)
        done = geraft("status", "--seeds", address, "--timeout", "60")
        assert address in done.stdout and others in done.stdout


def test_second_node_on_the_same_data_is_rejected(tmp_path: Path, geraft: Command) -> None:
    first, second = free_addresses(2)
    with serving("--id", "n1", "--bootstrap", f"n1={first}", "--data-dir", str(tmp_path)) as process:
        ready_line(process)
        done = geraft("serve", "--id", "n1", "--listen", second, "--data-dir", str(tmp_path))
    assert done.returncode == 1
    assert_one_line(done.stderr)
    assert str(tmp_path) in done.stderr


def test_port_in_use_is_a_one_line_error(tmp_path: Path, geraft: Command) -> None:
    (address,) = free_addresses(1)
    with serving("--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", str(tmp_path / "n1")) as process:
        ready_line(process)
        done = geraft("serve", "--id", "n2", "--bootstrap", f"n2={address}", "--data-dir", str(tmp_path / "n2"))
    assert done.returncode == 1
    assert_one_line(done.stderr)
    assert address in done.stderr


def test_state_of_another_app_is_rejected(tmp_path: Path, geraft: Command) -> None:
    """The directory of a program with structures is served without --app. Like an older one, it has no record."""
    (address,) = free_addresses(1)
    place = str(tmp_path / "n1")
    with opened(place, Structures, id="n1", members={"n1": address}) as structures:
        structures.dict("colors")["sky"] = "blue"
        structures.node.take_snapshot()
    Path(place, "log.db.app").unlink()
    for verb, message in (
        (["serve", "--id", "n1", "--data-dir", place], "name its app with --app MODULE:CLASS\n"),
        (["replay", place, "geraft.kv:KeyValueApp"], f"can't load the state in {place}. If it belongs to another app"),
    ):
        refused = geraft(*verb)
        assert refused.returncode == 1
        assert_one_line(refused.stderr)
        assert message in refused.stderr


def test_serve_stops_when_stdin_closes() -> None:
    (address,) = free_addresses(1)
    arguments = ["--id", "n1", "--bootstrap", f"n1={address}", "--storage", "memory"]
    with serving(*arguments, "--until-stdin-closes") as process:
        ready_line(process)
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(timeout=30) == 0


def test_second_log_of_another_storage_is_rejected(tmp_path: Path, geraft: Command) -> None:
    (tmp_path / "log.db").touch()
    refused = geraft("serve", "--id", "n1", "--data-dir", str(tmp_path), "--storage", "file")
    assert refused.returncode == 2
    assert "--storage sqlite" in refused.stderr
    refused = geraft("serve", "--id", "n1", "--data-dir", str(tmp_path / "new"), "--storage", "file", "--sync", "off")
    assert refused.returncode == 2
    assert "--sync off" in refused.stderr


COUNTER = """
from geraft import SimpleRaftApp

class Counter(SimpleRaftApp):
    value = 0
    def process_write(self, request, entry_index):
        self.value += int(request)
        return b"%d" % self.value
    def process_read(self, request): return b"%d" % self.value
    def snapshot(self): return b"%d" % self.value
    def restore(self, snapshot): self.value = int(snapshot or 0)

def nothing(): return "no app"
"""


def test_serve_runs_an_app_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(COUNTER)
    (address,) = free_addresses(1)
    arguments = ["--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", "n1", "--app", "own:Counter"]
    for total in (b"5", b"10"):  # the second node continues with the data of the first one
        with serving(*arguments, directory=tmp_path) as process:
            ready_line(process)
            with Client(address, timeout_seconds=20) as client:
                assert client.apply(b"5") == total
                assert client.read(b"") == total


@pytest.mark.parametrize(
    ("app", "code", "said"),
    [
        ("own", 2, "not of the form module:name"),
        ("nowhere:App", 2, "No module named 'nowhere'"),
        ("own:App", 2, "has no attribute 'App'"),
        ("own:COUNT", 2, "not a class or function"),
        ("own:nothing", 1, "not a ReplicatedObject, SimpleRaftApp or RaftApp"),
        ("own.py:Counter", 2, "change to its directory and use own:Counter"),
        ("../site/own.py:Counter", 2, "change to its directory and use own:Counter"),
        ("broken:App", 2, "can't be imported: SyntaxError: "),
        ("failing:App", 2, "/failing.py, line 3)"),
        ("own:picky", 1, "the app can't be created: TypeError: "),
    ],
)
def test_invalid_app_is_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, geraft: Command, app: str, code: int, said: str
) -> None:
    (tmp_path / "own.py").write_text(COUNTER + "COUNT = 3\ndef picky(size): ...\n")
    (tmp_path / "broken.py").write_text("def x(:\n")
    (tmp_path / "failing.py").write_text("import geraft\n\ngeraft.Client('')\n")
    monkeypatch.chdir(tmp_path)
    refused = geraft("serve", "--id", "n1", "--bootstrap", "n1=127.0.0.1:1", "--storage", "memory", "--app", app)
    assert refused.returncode == code
    assert_one_line(refused.stderr)
    assert said in refused.stderr


def test_rejected_node_is_not_reported_as_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[describe_readiness.__module__], "PEER_ANSWER_SECONDS", 30.0)
    first, second = free_addresses(2)

    def node(id: str, members: dict[str, str]) -> RaftNode:
        return RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members)

    with node("n1", {"n1": first}) as founder, node("n2", {"n1": first, "n2": second}) as stranger:
        assert describe_readiness([founder], first) == f"is ready on {first}"
        reported = describe_readiness([stranger], second)
    assert reported.startswith(f"runs on {second}, but the cluster rejects it (n1 belongs to cluster ")
