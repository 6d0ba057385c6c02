"""The role "spawn": the node has a process of its own. And a command leaves the node to web servers."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from site_machines import SOURCE

import geraft
from geraft.errors import AddressInUse, ConfigError
from geraft.node import spawning
from geraft.node.candidates import Candidate, fittest, read_candidates
from geraft.opening import storage_in
from geraft.security.secret import new_secret
from geraft.storage.store_lock import holder_of, is_held
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

BANK = """
import dataclasses, os, sys
import geraft

@dataclasses.dataclass
class Cheque:
    cents: int

class Bank(geraft.ReplicatedObject):
    def __init__(self):
        self.cheques = []

    @geraft.command
    def deposit(self, cheque):
        self.cheques.append(cheque)
        return sum(one.cents for one in self.cheques)

    @geraft.query
    def motto(self):
        import rules
        return rules.MOTTO

def open_bank():
    options = {"role": os.environ["ROLE"], "secret": os.getenv("SECRET"), "members": {"n1": os.environ["ADDRESS"]}}
    return geraft.open("n1", Bank, **options).with_options(exactly_once=True, timeout_seconds=60)

opened_at_import = open_bank() if os.getenv("AT_IMPORT") else None
"""
WORKER = """
import os, sys
if os.getenv("PATCHED"):
    from gevent import monkey, fileobject
    monkey.patch_all()
    sys.stdin = fileobject.FileObjectPosix(0, "r")
if os.getenv("SERVER"):
    import waitress
from bank import *
geraft.register_type(name="cheque")(Cheque)
bank = opened_at_import or open_bank()
import threading
class Writer(threading.Timer):
    def __init__(self):
        super().__init__(0, None)

    def run(self):
        while not self.finished.wait(0.01):
            bank.deposit(Cheque(0))

def try_deposit(cheque):
    try:
        return bank.deposit(cheque)
    except geraft.Refused:
        return None

while line := sys.stdin.readline():
    print(eval(line), flush=True)
"""


class Worker:
    """A process that has opened the bank, and evaluates expressions."""

    def __init__(self, program: str, variables: dict[str, str], descriptors: list[int]) -> None:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = [sys.executable, "-B", program]
        self.child = subprocess.Popen(command, env=os.environ | variables, pass_fds=descriptors, **pipes)
        assert self("'opened'") == "opened"

    def __call__(self, expression: str) -> str:
        assert self.child.stdout is not None
        print(expression, file=self.child.stdin, flush=True)
        return self.child.stdout.readline().strip()

    def stop(self) -> None:
        self.child.communicate(timeout=30)  # it would block if the node process had kept the pipe


Start = Callable[..., Worker]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ADDRESS", free_addresses(1)[0])
    monkeypatch.setenv("ROLE", "spawn")
    for name, text in {"bank.py": BANK, "worker.py": WORKER, "manage.py": WORKER, "rules.py": "MOTTO = 'old'"}.items():
        Path(name).write_text(text)
    started: list[Worker] = []

    def start(program: str = "worker.py", descriptors: tuple[int, ...] = (), **variables: str) -> Worker:
        started.append(Worker(program, variables, list(descriptors)))
        return started[-1]

    yield start
    for worker in started:
        with worker.child:
            worker.child.kill()
    with suppress(ProcessLookupError):
        if owner():
            os.kill(owner(), signal.SIGKILL)


def owner() -> int:
    """Return the id of the process that runs the node; 0 if none does."""
    path = storage_in(Path("n1").absolute()).lock_path
    holder, address = holder_of(path)
    return holder if address and is_held(path) else 0


def records() -> list[Candidate]:
    return read_candidates(storage_in(Path("n1").absolute()))


def log() -> str:
    return Path("n1", spawning.LOG_NAME).read_text()


@pytest.mark.parametrize(
    "variables",
    [pytest.param({}, marks=pytest.mark.extended), {"PATCHED": "1", "AT_IMPORT": "1", "SECRET": new_secret()}],
    ids=["a", "b"],
)
@pytest.mark.real_limits("local_hand_over_seconds")  # with AT_IMPORT, each start waits until this limit expires
def test_node_process_outlives_its_launcher_and_is_started_again(start: Start, variables: dict[str, str]) -> None:
    first, second = start(**variables), start(**variables)
    # With AT_IMPORT, the first node process lacks the type. It refuses the call, and gives the node up.
    wait_until("the node process has the type", lambda: first("try_deposit(Cheque(1))") == "1", 60)
    node = owner()
    assert node not in (0, first.child.pid, second.child.pid)
    first.child.kill()
    assert (second("bank.deposit(Cheque(2))"), owner()) == ("3", node)
    for total, number in (7, signal.SIGKILL), (11, signal.SIGTERM):
        wait_until("it has started", lambda pid=node: f"{pid} INFO {spawning.__name__}: the node process has" in log())
        os.kill(node, number)
        node = wait_until("another process runs the node", lambda old=node: (new := owner()) != old and new, 60)
        assert (second("bank.deposit(Cheque(4))"), second("bank.node.running")) == (str(total), "False")
    assert "the node process ends, as it got SIGTERM" in log()


def test_node_process_keeps_no_socket_of_its_launcher_and_ends_after_its_last_user(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        worker, address = start(descriptors=(server.fileno(),)), server.getsockname()
    assert worker("bank.deposit(Cheque(1))") == "1"
    node, last_user = owner(), start()
    worker.stop()
    socket.create_server(address).close()
    assert owner() == node != 0
    last_user.stop()
    spawning.wait_until_unused_process_ends(storage_in(Path("n1").absolute()))
    assert not owner()
    assert "the node process ends, as no process uses it" in log()


def test_restart_replaces_the_node_process_only_for_other_code_or_settings(start: Start) -> None:
    old = start()
    node = owner()
    same = start()
    assert old("bank.motto()") == "old"
    old.stop()
    Path("rules.py").write_text("MOTTO = 'newer'")
    new = start()
    assert (new("bank.motto()"), owner()) == ("old", node), "an old worker still uses the node"
    same.stop()
    wait_until("the node has the new code", lambda: new("bank.motto()") == "newer", 60)
    node = owner()
    new.stop()
    other = start(SECRET=new_secret())
    assert other("bank.motto()") == "newer"
    assert owner() not in (0, node)


def test_first_call_after_a_restart_reaches_the_new_code(start: Start) -> None:
    old = start()
    old.stop()
    Path("bank.py").write_text(BANK.replace("return rules.MOTTO", "return 'edited'"))
    assert start()("bank.motto()") == "edited"


def test_workers_of_a_restarted_server_would_start_another_node_process(monkeypatch: pytest.MonkeyPatch) -> None:
    def digest(master: int) -> str:
        monkeypatch.setattr(os, "getppid", lambda: master)
        return spawning.Launcher(storage_in("n1"), dict, list).digest

    monkeypatch.setattr(spawning, "is_web_server", lambda: True)
    assert digest(100) == digest(100) != digest(101)


NOTE_CHECKS = """
from geraft.node.process_users import Users

def note_and_ask(users, ask=Users.why_unneeded):
    with open("checks", "a") as checks:
        checks.write(".")
    return ask(users)

Users.why_unneeded = note_and_ask
"""


@pytest.mark.extended
def test_open_shell_neither_restarts_the_node_process_nor_keeps_it_from_a_deploy(start: Start) -> None:
    Path("bank.py").write_text(BANK + NOTE_CHECKS)
    server = start(SERVER="1")
    shell, node = start("manage.py"), owner()
    Path("checks").write_text("")  # while a server is present, no record shows that the shell has been seen
    wait_until("the node process has checked its users", lambda: len(Path("checks").read_text()) >= 2)
    server.stop()
    tokens = [one.token for one in records() if one.is_command]
    wait_until("only the shell uses the node", lambda: tokens in [one.users for one in records()])
    assert (shell("bank.motto()"), owner()) == ("old", node)
    Path("bank.py").write_text(BANK.replace("return rules.MOTTO", "return 'edited'"))
    assert start(SERVER="1")("bank.motto()") == "edited"


def test_node_process_gives_way_to_a_class_with_a_new_command(start: Start) -> None:
    old = start()
    assert old("bank.deposit(Cheque(1))") == "1"
    added = "    @geraft.command\n    def count(self):\n        return len(self.cheques)\n\n    @geraft.query\n"
    Path("bank.py").write_text(BANK.replace("    @geraft.query\n", added))
    assert start()("bank.count()") == "1"
    assert old("bank.deposit(Cheque(2))") == "3"


REPLACE_WHILE_WATCHED = """
from geraft.node import process_users
from geraft.node.process_users import Users

process_users.LINGER_SECONDS = 3600  # only the replacement ends the process

def replace_and_ask(users, ask=Users.why_unneeded):
    if os.path.exists("replace"):
        os.rename("n1", "old")
        os.makedirs("n1/snapshots")
    return ask(users)

Users.why_unneeded = replace_and_ask
"""


@pytest.mark.parametrize("is_watching", [False, True], ids=["between two checks", "during a check"])
def test_node_process_writes_nothing_into_a_directory_that_has_replaced_its_own(
    start: Start, is_watching: bool
) -> None:
    Path("bank.py").write_text(BANK + REPLACE_WHILE_WATCHED)
    worker = start()
    assert worker("bank.deposit(Cheque(1))") == "1"
    worker.stop()
    if is_watching:
        Path("replace").touch()
        wait_until("the directory is replaced", Path("old").exists)
    else:
        Path("n1").rename("old")
        Path("n1/snapshots").mkdir(parents=True)
    wait_until("the node process ends", lambda: not is_held(storage_in(Path("old").absolute()).lock_path))
    assert "its directory was moved or deleted" in Path("old", spawning.LOG_NAME).read_text()
    assert list(Path("n1").rglob("*")) == [Path("n1/snapshots")]


@pytest.mark.extended
def test_long_log_is_renamed(start: Start) -> None:
    start()
    os.truncate(Path("n1", spawning.LOG_NAME), spawning.LOG_BYTES_MAX + 1)
    wait_until("the log is renamed", Path("n1", f"{spawning.LOG_NAME}.1").exists)
    os.kill(owner(), signal.SIGTERM)
    wait_until("the new file is used", lambda: Path("n1", spawning.LOG_NAME).exists() and "SIGTERM" in log())


def is_logging() -> bool:
    """Make the node log a snapshot, and return whether its log has such a line."""
    with geraft.Client(os.environ["ADDRESS"]) as client:
        client.take_snapshot()
    return Path("n1", spawning.LOG_NAME).exists() and "snapshot" in log()


def test_log_is_reopened_after_it_was_moved(start: Start) -> None:
    worker = start()
    for is_created in (True, False):
        Path("n1", spawning.LOG_NAME).rename("rotated")
        if is_created:
            Path("n1", spawning.LOG_NAME).touch()
        wait_until("the new file is used", lambda: worker("bank.deposit(Cheque(1))") and is_logging())


@pytest.mark.extended
@pytest.mark.skipif(not shutil.which("logrotate"), reason="logrotate is not installed")
@pytest.mark.parametrize("option", ["create", "nocreate", "copytruncate"])
def test_log_continues_after_logrotate(start: Start, option: str) -> None:
    worker = start()
    Path("rotation").write_text(f'"{Path("n1", spawning.LOG_NAME).absolute()}" {{\nrotate 2\ncompress\n{option}\n}}\n')
    for _ in range(2):
        subprocess.run(["logrotate", "--force", "--state", "state", "rotation"], check=True)
        wait_until("the new file is used", lambda: worker("bank.deposit(Cheque(1))") and is_logging())
        assert "\0" not in log() and "has started" not in log()


def test_error_of_the_start_is_raised_in_the_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.opening.by_name", {})  # other tests have registered local classes
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(AddressInUse):
        geraft.open(tmp_path, Structures, members={"n1": f"127.0.0.1:{taken.getsockname()[1]}"}, role="spawn")


def test_class_that_can_not_be_imported_is_rejected_before_anything_is_written(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="must be able to import the class"):
        geraft.open(tmp_path / "n1", lambda: Structures(), members={"n1": "127.0.0.1:0"}, role="spawn")
    assert list(tmp_path.iterdir()) == []


def test_node_process_writes_to_and_reads_from_one_copy_of_a_given_app(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.opening.by_name", {})  # a node process can't import the local types of other tests
    (tmp_path / "spawned_machines.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    app = import_module("spawned_machines").adapted()
    app.app.restore(None)
    with geraft.open(tmp_path / "n1", app, id="n1", members={"n1": free_addresses(1)[0]}, role="spawn") as node:
        assert (node.apply(b"tea 5"), node.read(b"tea")) == (b"5", b"5")


def test_command_leaves_the_node_to_servers_and_not_to_scripts(start: Start) -> None:
    command = start("manage.py", ROLE="")
    assert (command("bank.deposit(Cheque(1))"), owner()) == ("1", command.child.pid)
    script = start(ROLE="")
    ranked = [int(one.token.partition("-")[0]) for one in fittest(records())]
    assert ranked == [command.child.pid, script.child.pid]
    script.stop()
    command("(writer := Writer()).start()")
    wait_until("the command counts as busy", lambda: not any(one.is_command for one in records()))
    first, second = start(ROLE="", SERVER="1"), start(ROLE="", SERVER="1")
    assert owner() == command.child.pid
    command("writer.cancel()")
    wait_until("the idle command has given the node up", lambda: owner() in (first.child.pid, second.child.pid))
    first, second = (first, second) if owner() == first.child.pid else (second, first)
    assert (first("bank.deposit(Cheque(1))"), owner()) == ("2", first.child.pid)
    first.stop()
    assert (command("bank.deposit(Cheque(1))"), owner()) == ("3", second.child.pid)
    second.stop()
    assert (command("bank.deposit(Cheque(1))"), owner()) == ("4", command.child.pid)
