"""A restore deletes no file that it finds, and can be repeated after a kill at any step."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from cli_processes import run_here

import geraft
from geraft.cli.restore_directory import restoring
from geraft.errors import StorageForeign
from geraft.storage.node_files import RESTORING
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # real nodes

KILLED = """
import os, signal, sys
from geraft.cli import main

def kill_before_rename(event, arguments):
    if event == "os.rename" and str(arguments[1]) == sys.argv[1]:
        os.kill(os.getpid(), int(sys.argv[2]))

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(kill_before_rename)
main(sys.argv[3:])
"""


@pytest.fixture(scope="module")
def address() -> str:
    return free_addresses(1)[0]


@pytest.fixture(scope="module")
def restore(tmp_path_factory: pytest.TempPathFactory, address: str) -> list[str]:
    """The arguments of a restore, without the name of the data directory."""
    top = tmp_path_factory.mktemp("original")
    with geraft.open(top / "n1", Structures, id="n1", members={"n1": address}) as store:
        store.list("orders").append("saved")
        assert run_here("backup", str(top / "full"), "--seeds", address).returncode == 0
    node = "--id", "n1", "--bootstrap", f"n1={address}", "--app", "geraft.structures:Structures"
    return ["restore", str(top / "full"), *node, "--data-dir"]


def orders_in(directory: Path, address: str) -> list[str]:
    with geraft.open(directory, Structures, id="n1", members={"n1": address}) as store:
        return list(store.list("orders"))


def add_file(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("the last copy")


@pytest.mark.parametrize("name", ["snapshots/snapshot-7", "databases/default.1.data", "data.db"])
def test_rule_30_restore_refuses_a_directory_that_has_lost_its_log(
    restore: list[str], tmp_path: Path, name: str
) -> None:
    add_file(tmp_path / name)
    before = sorted(tmp_path.rglob("*"))
    done = run_here(*restore, str(tmp_path))
    assert done.returncode == 1 and "put the log back" in done.stderr
    assert "its log is missing" in run_here(*restore, str(tmp_path), "--if-empty").stdout
    assert sorted(tmp_path.rglob("*")) == before


def test_rule_30_mark_of_an_earlier_restore_is_no_reason_to_delete(
    restore: list[str], tmp_path: Path, address: str
) -> None:
    names = "snapshots/snapshot-7", "databases/default.1.data", "log.db-wal"
    for name in names:
        add_file(tmp_path / name)
    (tmp_path / RESTORING).mkdir()
    done = run_here(*restore, str(tmp_path))
    (kept,) = (tmp_path / "set-aside").iterdir()
    assert done.returncode == 0 and str(kept) in done.stderr
    assert orders_in(tmp_path, address) == ["saved"]
    assert [(kept / name).read_text() for name in names] == ["the last copy"] * 3


@pytest.mark.parametrize(
    ("name", "kill"), [("snapshots", signal.SIGKILL), ("log.db", signal.SIGKILL), ("log.db", signal.SIGINT)]
)
def test_rule_30_killed_restore_can_be_repeated(
    restore: list[str], tmp_path: Path, address: str, name: str, kill: signal.Signals
) -> None:
    command = [sys.executable, "-c", KILLED, str(tmp_path / name), str(int(kill)), *restore, str(tmp_path)]
    assert subprocess.run(command, timeout=120, check=False).returncode != 0
    with pytest.raises(StorageForeign, match="run geraft restore again"):
        orders_in(tmp_path, address)
    assert run_here("restore", os.devnull, *restore[2:], str(tmp_path)).returncode == 1
    assert (tmp_path / RESTORING).exists(), "a repetition that fails must leave the mark"
    assert run_here(*restore, str(tmp_path)).returncode == 0
    assert orders_in(tmp_path, address) == ["saved"]


def test_rule_30_second_restore_leaves_the_files_of_a_running_one(restore: list[str], tmp_path: Path) -> None:
    with restoring(tmp_path, "log.db") as temporary:
        add_file(temporary / "log.db")
        assert "another restore" in run_here(*restore, str(tmp_path)).stderr
    assert (tmp_path / "log.db").read_text() == "the last copy"
