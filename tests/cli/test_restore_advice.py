"""The options and commands that `geraft restore` suggests work as they are printed."""

from __future__ import annotations

import re
import shlex
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from cli_processes import Command, assert_one_line, ready_line, serving

from geraft import Client
from geraft import open as opened
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

CLASSES = """
from geraft import ReplicatedObject, command
from geraft.structures import Structures

class Tally(ReplicatedObject):
    def __init__(self):
        self.count = 0

    @command
    def add(self):
        self.count += 1
        return self.count

class Kiosk(Structures):
    pass
"""


def count_up(store: Any) -> int:
    if hasattr(store, "add"):
        return int(store.add())
    store.list("notes").append("Hello")
    return len(store.list("notes"))


@pytest.mark.parametrize(
    ("name", "storage", "has_database"),
    [("Tally", "file", False), ("Structures", "sqlite", False), ("Kiosk", "sqlite", True)],
)
def test_suggested_option_and_command_bring_the_data_back(
    geraft: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, storage: str, has_database: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "restored_classes", raising=False)
    Path("restored_classes.py").write_text(CLASSES)
    kind = getattr(import_module("restored_classes"), name)
    (address,) = free_addresses(1)
    with opened("old", kind, id="n1", members={"n1": address}) as store:
        count_up(store)
        if has_database:
            pytest.importorskip("apsw", reason="make .venv/dev installs it")
            with closing(import_module("geraft.db").connect(store)) as db:
                db.execute("CREATE TABLE notes (text)")
        assert geraft("backup", "monday", "--seeds", address).returncode == 0
    restore = shlex.split(f"restore monday --id n1 --data-dir 'new n1' --bootstrap n1={address} --storage {storage}")

    refused = geraft(*restore)
    assert_one_line(refused.stderr)
    assert f"the backup is of the class {name}:" in refused.stderr
    assert refused.returncode == 1 and not Path("new n1").exists()

    (app,) = re.findall(r"--app ([\w.:]+)", refused.stderr)
    restored = geraft(*restore, "--app", app.replace("MODULE", "restored_classes"))
    assert restored.returncode == 0, restored.stderr

    options = shlex.split(restored.stdout.partition("start it with geraft serve ")[2])
    with serving(*options, directory=tmp_path) as process:
        ready_line(process)
        with Client([address]) as client:
            assert count_up(kind.over(client)) == 2


def test_restore_does_not_fail_after_writing_if_the_secret_is_lost(
    geraft: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The advice for `geraft serve` depends on the secret. The advice for a site does not."""
    monkeypatch.chdir(tmp_path)
    (address,) = free_addresses(1)
    with opened("old", Structures, id="n1", members={"n1": address}) as store:
        count_up(store)
        assert geraft("backup", "monday", "--seeds", address).returncode == 0
    monkeypatch.setenv("GERAFT_SECRET_FILE", "lost")

    options = shlex.split(f"--id n1 --data-dir new --bootstrap n1={address} --app geraft.structures:Structures")
    refused = geraft("restore", "monday", *options)
    assert "GERAFT_SECRET_FILE names can't be read" in refused.stderr
    assert refused.returncode == 1 and not Path("new").exists()

    monkeypatch.setenv("GERAFT_DIRECTORY", str(tmp_path / "n1"))
    monkeypatch.setenv("GERAFT_MEMBERS", f"n1={address}")
    restored = geraft("restore", "monday")
    assert restored.returncode == 0 and "start the site" in restored.stdout, restored.stderr
