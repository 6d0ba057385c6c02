"""The node of a directory runs in a process of its owner whose class can apply the log."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import geraft
from geraft.kv import KeyValueApp
from geraft.storage.store_lock import FileLock, is_held, lock_directory
from geraft.testing.cluster import free_addresses, wait_until
from geraft.transport.serving import unix_socket

pytestmark = pytest.mark.slow
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can start processes of other users")

PROGRAM = Path(__file__).parent / "programs" / "deployed.py"
SITE, COLLEAGUE = 54321, 54322


class Process:
    """A running programs/deployed.py. opened: its first line."""

    def __init__(self, *arguments: object, patched: str = "", **options: object) -> None:
        command = [sys.executable, PROGRAM, *map(str, arguments)]
        env = {**os.environ, "PATCHED": patched, "OPTIONS": json.dumps(options)}
        self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env)
        self.opened = self._answer()

    def _answer(self) -> str:
        assert self.child.stdout is not None
        return self.child.stdout.readline().strip()

    def __call__(self, expression: str) -> str:
        print(expression, file=self.child.stdin, flush=True)
        return self._answer()

    def runs_node(self) -> bool:
        return self("bank.node.running") == "True"

    def stop(self) -> None:
        self.child.communicate(timeout=30)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


Start = Callable[..., Process]


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that other users can reach, in contrast to tmp_path."""
    made = Path(tempfile.mkdtemp(prefix="geraft-fit-", dir="/tmp"))
    yield made
    shutil.rmtree(made)


@pytest.fixture
def start(directory: Path) -> Iterator[Start]:
    (address,) = free_addresses(1)
    started: list[Process] = []

    def start(*arguments: object, patched: str = "", below: str = "", **options: object) -> Process:
        started.append(Process(directory / below, address, *arguments, patched=patched, **options))
        return started[-1]

    yield start
    for process in started:
        with process.child:
            process.kill()


def owners_in(directory: Path) -> set[int]:
    return {path.lstat().st_uid for path in directory.rglob("*")}


# Classes -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("patched", ["", "yes"])
def test_rolling_deploy_and_rollback_apply_each_write_once(start: Start, patched: str) -> None:
    first, second = start("Old", patched=patched), start("Old")
    new = start("New", patched=patched)
    for process in (first, second, new):
        process("(depositor := Depositor())")
    assert new("bank.balance() >= 0") == "True"
    assert first.runs_node(), "a newer class alone is no reason to interrupt the node"
    assert new("bank.withdraw(7)").lstrip("-").isdigit()
    assert new.runs_node()
    deposits = int(new("depositor.end()"))
    new.stop()
    wait_until("an old process runs the node again", lambda: first.runs_node() or second.runs_node())
    deposits += int(first("depositor.end()")) + int(second("depositor.end()"))
    assert first("bank.balance()") == str(deposits - 7)


@pytest.mark.extended
def test_new_query_gets_the_node_and_a_forgotten_process_leaves_it_to_newer_ones(start: Start) -> None:
    shell = start("Old")
    workers = [start("New") for _ in range(3)]
    assert workers[0]("bank.is_empty()") == "True"
    while len(workers) > 1:
        (holder,) = [worker for worker in workers if worker.runs_node()]
        workers.remove(holder)
        holder.kill()
        assert shell("bank.with_options(timeout_seconds=30).balance()") == "0"
        assert not shell.runs_node()


@pytest.mark.extended
def test_caller_outside_the_directory_gets_the_node_to_a_newer_class(start: Start) -> None:
    shell, new = start("Old"), start("New")
    new("(remote := New.over(geraft.Client(address)))")
    refusal = new("remote.withdraw(1)")
    assert refusal.startswith("Refused") and f"process {shell.child.pid} on " in refusal
    wait_until("the node is handed over", new.runs_node)
    assert new("remote.with_options(timeout_seconds=30).withdraw(1)") == "-1"


@pytest.mark.extended
def test_process_that_is_stuck_at_an_entry_is_named_and_gives_the_node_up(start: Start) -> None:
    new, shell = start("New"), start("Old")
    assert new("bank.deposit(Cheque(5))") == "5"
    new.kill()
    wait_until("the shell is stuck", lambda: shell.runs_node() and shell("bank.node.status().apply_error") != "")
    other = start("Old")
    for process in (shell, other):
        for call in ("balance()", "deposit(0)"):
            error = process(f"bank.with_options(timeout_seconds=0.3).{call}")
            assert f"process {shell.child.pid} on " in error and "(deployed.py): the dataclass 'Cheque'" in error
    assert shell.runs_node(), "a process with the same class would be stuck as well"
    new = start("New")
    assert shell("bank.with_options(timeout_seconds=30).balance()") == "5"
    assert new.runs_node()


@pytest.mark.extended
def test_renamed_command_is_refused_until_the_last_process_with_the_old_name_has_ended(start: Start) -> None:
    older, newer = [start("Other"), start("Other")], start("New")
    assert older[1]("bank.close_account()") == "None"
    for holder in older:
        wait_until("an older process runs the node", holder.runs_node)
        refusal = newer("bank.withdraw(1)")
        assert refusal.startswith("Refused") and f"process {holder.child.pid} on " in refusal
        assert older[1]("bank.close_account()") == "None"
        holder.stop()
    assert newer("bank.with_options(timeout_seconds=30).withdraw(1)") == "-1"


@pytest.mark.extended
def test_script_that_only_attaches_is_refused_a_new_command_and_the_site_goes_on(start: Start) -> None:
    worker, script = start("Old"), start("New", role="attach")
    refusal = script("bank.withdraw(Cheque(1))")
    assert refusal.startswith("Refused") and f"process {worker.child.pid} on " in refusal
    script.kill()
    assert worker("bank.deposit(5), bank.node.running") == "(5, True)"


@pytest.mark.extended
def test_more_registered_types_are_no_reason_for_a_hand_over(start: Start) -> None:
    worker, _ = start("Old"), start("Importing")
    worker("(first := bank.node.raft_node)")
    assert worker("New.over(geraft.Client(address)).is_empty()").startswith("ReadFailed")
    worker("(candidacy := bank.node._access().candidacy), (mock := __import__('unittest.mock').mock)")
    worker("setattr(candidacy, 'choose_successor', looks := mock.Mock(wraps=candidacy.choose_successor))")
    # The second look begins only if the first has found no fitter process.
    wait_until("the process has looked for a fitter one", lambda: int(worker("looks.call_count")) >= 2)
    assert worker("bank.node.raft_node is first") == "True"


@pytest.mark.extended
@pytest.mark.parametrize("caller", ["of the directory", "elsewhere"])
def test_hand_over_that_a_suspended_process_has_missed_is_repeated(start: Start, caller: str) -> None:
    old, new = start("Old"), start("New")
    old("(first := bank.node.raft_node), setattr(geraft.node.candidates, 'DEFER_SECONDS', 0.5)")
    new.child.send_signal(signal.SIGSTOP)
    remote_call = "New.over(geraft.Client(address)).is_empty()"
    old(remote_call)
    wait_until("the node is taken back", lambda: old("bank.node.raft_node not in (None, first)") == "True")
    new.child.send_signal(signal.SIGCONT)
    if caller == "elsewhere":
        old("setattr(geraft.node.candidates, 'AGAIN_SECONDS', 0.0)")
        old(remote_call)
        wait_until("the node is handed over", new.runs_node)
    assert new("bank.is_empty(), bank.node.running") == "(True, True)"


def test_leader_of_three_is_handed_over_under_writes_and_applies_each_once(start: Start) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    old = start("Old", below="n1", members=members)
    others = [start("New", below=id, id=id, members=members) for id in ("n2", "n3")]
    assert old("bank.with_options(timeout_seconds=30).deposit(0)") == "0"
    new = start("New", below="n1", members=members)
    old("bank.node.transfer_leadership('n1')")
    assert old("bank.node.wait_for_leader()") == "n1"
    writers = [old, new, others[0]]
    for process in writers:
        process("(depositor := Depositor())")
    assert new("bank.with_options(timeout_seconds=30, exactly_once=True).withdraw(7)").lstrip("-").isdigit()
    wait_until("the node is handed over", new.runs_node)
    deposits = sum(int(process("depositor.end()")) for process in writers)
    assert [process("bank.balance()") for process in (old, new, *others)] == [str(deposits - 7)] * 4


@pytest.mark.extended
def test_suspended_process_with_a_newer_class_only_delays_a_takeover(start: Start) -> None:
    holder, old, new = start("Old"), start("Old"), start("New")
    new.child.send_signal(signal.SIGSTOP)
    holder.kill()
    assert old("bank.with_options(timeout_seconds=30, exactly_once=True).deposit(5)") == "5"


@pytest.mark.extended
def test_callers_get_the_cause_of_a_refused_takeover(start: Start) -> None:
    old, edited = start("Old"), start("Edited")
    assert old("bank.deposit(5)") == "5"
    old.kill()
    for call in ("balance()", "deposit(1)"):
        error = edited(f"bank.with_options(timeout_seconds=1).{call}")
        assert error.startswith(f"NoFitProcess: process {edited.child.pid} on ")
        assert "ClassEdited: " in error and "renamed_cents" in error
    start("Old")
    assert edited("bank.with_options(timeout_seconds=30).balance()") == "5"


def test_snapshots_are_free_as_soon_as_the_store_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def release_and_take_over(lock: FileLock) -> None:
        release(lock)
        if not is_held(str(tmp_path / "log.db.lock")):
            release(taken := lock_directory(str(tmp_path / "snapshots")))
            takeovers.append(taken)

    release, takeovers = FileLock.release, list[FileLock]()
    with geraft.open(tmp_path, KeyValueApp, id="n1", members={"n1": free_addresses(1)[0]}) as node:
        node.wait_for_leader()
        monkeypatch.setattr(FileLock, "release", release_and_take_over)
    monkeypatch.undo()
    assert takeovers


# Users ---------------------------------------------------------------------------------------------------------------


def test_links_beside_the_log_lead_to_no_change_of_other_files(start: Start, directory: Path, tmp_path: Path) -> None:
    files = dict.fromkeys(("notes", "request", "1-0123abcd"), "kept")
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (directory / "log.db.processes").symlink_to(tmp_path)
    (directory / "notes").write_text("kept")
    (directory / "log.db.identity-new").hardlink_to(directory / "notes")
    first, second = start("Old"), start("Old")
    assert second("bank.deposit(5)") == "5"
    first.kill()
    assert second("bank.with_options(timeout_seconds=30).balance()") == "5"
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files
    assert (directory / "notes").read_text() == "kept"


def test_mode_of_the_socket_is_not_set_through_a_link(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Replaced(unix_socket.socket):  # type: ignore[name-defined,misc]
        def bind(self, name: str) -> None:
            super().bind(name)
            assert os.stat(name).st_mode & 0o077 == 0 or sys.platform != "linux"
            os.unlink(name)
            os.symlink(other, name)

    other = directory / "other"
    other.touch()
    other.chmod(0o644)
    monkeypatch.setattr(unix_socket, "socket", Replaced)
    unix_socket.listen_unix(str(directory / "socket")).close()
    assert other.stat().st_mode & 0o777 == 0o644


@pytest.mark.extended
@as_root
def test_root_gives_the_node_up_to_the_owner_and_leaves_no_file_of_its_own(start: Start, directory: Path) -> None:
    os.chown(directory, SITE, SITE)
    first, second = start("Old"), start("Old")
    assert first("bank.deposit(5), bank.node.take_snapshot() > 0") == "(5, True)"
    first.kill()
    wait_until("root takes over from root", second.runs_node)
    assert owners_in(directory) == {SITE}
    site = start("Old", SITE)
    assert site("bank.deposit(1)") == "6"
    assert site.runs_node()
    assert second("bank.balance()") == "6"


@pytest.mark.extended
@as_root
def test_user_of_a_shared_directory_leaves_files_that_the_owner_can_use(start: Start, directory: Path) -> None:
    """The directory is as Kubernetes prepares a volume with fsGroup, at each start of a pod."""
    for user, balance in ((SITE, "1"), (COLLEAGUE, "2")):
        subprocess.run(f"chgrp -R 2000 {directory} && chmod -R g+rwX {directory}", shell=True, check=True)
        process = start("Old", user)
        assert process("bank.deposit(1), bank.node.take_snapshot() > 0") == f"({balance}, True)"
        process.kill()
    assert start("Old", SITE)("bank.deposit(1)") == "3"


@pytest.mark.extended
@as_root
def test_files_of_another_user_are_reported_with_the_remedy(start: Start, directory: Path) -> None:
    os.chown(directory, SITE, SITE)
    site = start("Old", SITE)
    site("bank.deposit(5)")
    site.stop()
    for file in (*(directory / "snapshots").iterdir(), directory / "log.db"):
        os.chown(file, 0, 0)
        error = start("Old", SITE).opened
        assert error.startswith(f"StorageFailed: {file} belongs to the user root") and f"chown -R {SITE}" in error
        os.chown(file, SITE, SITE)
