"""Every command that takes a log store works with the store of a plugin."""

from __future__ import annotations

import stat
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from cli_processes import ROOT, run_here

import geraft
from geraft import FileStorage, RaftNode
from geraft.cli.serve import make_app_and_storage
from geraft.errors import ConfigError
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

ACCEPT = "--yes-i-accept-that-acknowledged-writes-may-be-lost"
STRUCTURES = "geraft.structures:Structures"


class Mine(FileStorage):
    pass


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install the stores `mine`, which is a directory, and `lmdb`, which is a file."""
    package = tmp_path / "packages" / "stores-1.0.dist-info"
    package.mkdir(parents=True)
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: stores\nVersion: 1.0\n")
    points = f"[geraft.stores]\nmine = {__name__}:Mine\nlmdb = lmdb_storage:LmdbStorage\n"
    (package / "entry_points.txt").write_text(points)
    monkeypatch.syspath_prepend(package.parent)
    monkeypatch.syspath_prepend(ROOT / "examples" / "lmdb_store")
    monkeypatch.delenv("GERAFT_PLUGINS_OFF", raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["mine", "lmdb"])
def kind(request: pytest.FixtureRequest) -> str:
    if request.param == "lmdb" and find_spec("lmdb") is None:
        pytest.skip("lmdb is not installed")
    return str(request.param)


def served(kind: str, directory: str, address: str, factory: Callable[[], Any] = Structures) -> RaftNode:
    """Return the node that `geraft serve --storage KIND` runs."""
    app, store = make_app_and_storage(kind, Path(directory), "full", factory)
    return RaftNode(app, store, id="n1", bootstrap={"n1": address})


def output_of(*arguments: str) -> str:
    done = run_here(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_commands_work_with_the_store_of_a_plugin(kind: str) -> None:
    (address,) = free_addresses(1)
    with served(kind, "n1", address) as node:
        notes = Structures.over(node).list("notes")
        notes.append("saved")
        output_of("backup", "monday.geraft", "--seeds", address)
        notes.append("later")
    for place in ("n1", f"n1/log.{kind}"):
        assert "later" in output_of("log", "dump", place)
        replayed = output_of("replay", place, STRUCTURES, "--data", "notes")
        assert "saved" in replayed and "later" in replayed
    restore = ["restore", "monday.geraft", "--id", "n1", "--bootstrap", f"n1={address}", "--app", STRUCTURES]
    assert f"--storage {kind}" in output_of(*restore, "--storage", kind, "--data-dir", "new", "--log", "n1")
    assert "nothing to do" in output_of(*restore, "--data-dir", "new", "--if-empty")
    assert f"log.{kind} exists" in run_here(*restore, "--data-dir", "new").stderr
    recovered = output_of("recover", "--data-dir", "n1", ACCEPT)
    assert f"--storage {kind}" in recovered and "Warning" not in recovered
    for directory in ("n1", "new"):
        with served(kind, directory, address) as node:
            assert list(Structures.over(node).list("notes")) == ["saved", "later"]


def test_app_with_its_own_files_is_restored_into_a_private_directory(kind: str) -> None:
    (address,) = free_addresses(1)
    with served(kind, "n1", address, Database) as node:
        Database.over(node).execute("create table saved (x)")
        output_of("backup", "monday.geraft", "--seeds", address)
    output_of("replay", "n1", "geraft.sql:Database")
    place = ["--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", "new", "--storage", kind]
    output_of("restore", "monday.geraft", *place, "--app", "geraft.sql:Database")
    with served(kind, "new", address, Database) as node:
        Database.over(node).execute("insert into saved values (1)")
    assert [stat.S_IMODE(Path(directory).stat().st_mode) for directory in ("n1", "new")] == [0o700, 0o700]


def test_log_of_a_missing_plugin_is_protected(monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    with served("mine", "n1", address) as node:
        Structures.over(node).list("notes").append("saved")
    output = run_here("replay", "n1", STRUCTURES, "--snapshot-to", "n1/log.mine/state")
    assert "belongs to the node" in output.stderr
    monkeypatch.setenv("GERAFT_PLUGINS_OFF", "mine")
    assert "store plugin mine, which is not installed or is switched off" in run_here("log", "dump", "n1").stderr
    with pytest.raises(Exception, match=r"holds a log of --storage mine: install the plugin of log\.mine"):
        served("sqlite", "n1", address)
    with pytest.raises(ConfigError, match="the store plugin mine"):
        geraft.open("n1", Structures, members={"n1": address}).node.stop()
    assert not Path("n1/log.db").exists()
