"""The command `geraft` takes the settings of a site from the variables GERAFT_*."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import click
import pytest

from geraft import command, kv, query
from geraft.admin.command import Failed
from geraft.cli import main
from geraft.cli.recover import ACCEPT
from geraft.errors import ConfigError
from geraft.security.secret import new_secret
from geraft.sites import Site
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

Run = Callable[..., str]


class Shop(Structures):
    """The class of a site."""


class Grown(Structures, name="Structures"):
    """The class of a site that began without one."""

    def __init__(self) -> None:
        super().__init__()
        self.sales = 0

    @command
    def sell(self) -> None:
        self.sales += 1

    @query
    def sold(self) -> int:
        return self.sales


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command line for the directory n1, with further variables as its keywords."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("geraft.sites.LONE_ADDRESS", free_addresses(1)[0])
    with closing(sqlite3.connect("old.sqlite3")) as connection:
        connection.execute("CREATE TABLE notes (text)")

    def run_command(line: str, **variables: str) -> str:
        with monkeypatch.context() as patch:
            for name, value in ({"DIRECTORY": "n1"} | variables).items():
                patch.setenv(f"GERAFT_{name}", value)
            main(line.split(), standalone_mode=False)
        return "".join(capsys.readouterr())

    return run_command


@pytest.mark.slow
def test_site_is_inspected_and_repaired_with_its_variables(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    monkeypatch.setenv("GERAFT_SECRET", new_secret())
    monkeypatch.setenv("GERAFT_MEMBERS", f"web={address}")
    site = Site("n1", Structures, members={"web": address})
    with site.open() as store:
        store.list("notes").append("Hello")
        assert address in run("status")
        assert "names the cluster" not in run("secret")
        run("backup monday")
    assert "web" in run("log dump")
    Path("n1").rename("old")
    assert run("restore monday").endswith("start the site, whose members are web\n")
    assert "Start the site" in run(f"recover {ACCEPT}")
    with site.open():
        assert run("data notes") == "Hello\n"


@pytest.mark.slow
def test_restore_takes_its_source_from_the_variable(run: Run, tmp_path: Path) -> None:
    pytest.importorskip("fsspec", reason="make .venv/dev installs it")
    url = (tmp_path / "bucket").as_uri()
    with Site("n1", Structures).open() as store:
        store.list("notes").append("Hello")
        run(f"backup {url}")
    printed = run(f"restore --at {datetime.now(UTC).year + 1}-12-24T18:00", DIRECTORY="new/n1", BACKUP_URL=url)
    assert "this is the state of" in printed and "this node is a cluster of its own" in printed


@pytest.mark.slow
def test_command_line_with_a_target_ignores_the_site(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_ROLE", "invalid")
    with Site("other", kv.KeyValueApp).open() as node:
        node.wait_for_leader()
        address = node.address
        run("kv put color green", SEEDS=address)
        assert address in run(f"status --seeds={address}") and address in run("status", SEEDS=address)
        run(f"backup monday --node {address} --seeds {address}")
    assert "geraft serve" in run(f"restore monday --id a --data-dir a --bootstrap a={address}")
    assert "geraft serve" in run(f"recover --data-dir a {ACCEPT}")
    assert "other" in run("log dump other")
    with pytest.raises(click.UsageError, match="--data-dir is required"):
        run("db drop uploads --yes", SEEDS=address)


def test_invalid_variable_stops_only_commands_for_the_site(run: Run) -> None:
    for line in ("--help", "status --help", "db --help", "db import --help"):
        assert "Usage" in run(line, ROLE="invalid")
    with pytest.raises(click.UsageError):
        run("serve --storage unknown", ROLE="invalid")
    assert run("secret", ROLE="invalid").startswith("geraft_")
    with pytest.raises(ConfigError, match="GERAFT_ROLE: it must be one of"):
        run("restore monday", ROLE="invalid")


@pytest.mark.slow
def test_data_of_another_class_is_neither_run_nor_restored_as_structures(run: Run) -> None:
    pytest.importorskip("apsw", reason="make .venv/dev installs it")
    with Site("n1", Shop).open() as store:
        store.list("notes").append("Hello")
        assert run("data notes") == "Hello\n"
        run("db import old.sqlite3")
        run("backup monday")
    with pytest.raises(Failed, match="name its class"):
        run("db drop default --yes")
    with pytest.raises(Failed, match="--app MODULE:CLASS"):
        run("db export copy")
    with pytest.raises(Failed, match="repeat the command with --app MODULE:Shop"):
        run("db export copy --app geraft.structures:Structures")
    with pytest.raises(Failed, match="repeat the command with --app MODULE:Shop"):
        run("restore monday", DIRECTORY="new/n1")
    assert not Path("new/n1").exists()
    run(f"restore monday --app {__name__}:Shop", DIRECTORY="new/n1")
    assert "exported" in run(f"db export copy --app {__name__}:Shop", DIRECTORY="new/n1")


@pytest.mark.slow
def test_export_needs_the_class_only_if_it_has_another_name(run: Run) -> None:
    pytest.importorskip("apsw", reason="make .venv/dev installs it")
    run("db import old.sqlite3")
    assert "exported 8192 bytes" in run("db export copy")
    with Site("n1", Grown).open() as store:
        store.sell()
    assert "exported 8192 bytes" in run("db export second")
    with Site("n1", Grown).open() as store:
        assert store.sold() == 1


@pytest.mark.slow
def test_class_that_kept_the_name_structures_loses_nothing_in_a_restore(run: Run) -> None:
    with Site("n1", Grown).open() as store:
        store.sell()
        run("backup early")
        store.sell()
        run("backup late")
        store.list("notes").append("Hello")
    for backup in ("early", "late"):
        run(f"restore {backup} --log n1", DIRECTORY=f"from {backup}/n1")
        with Site(f"from {backup}/n1", Grown).open() as store:
            assert (store.sold(), list(store.list("notes"))) == (2, ["Hello"])


@pytest.mark.slow
def test_member_of_a_larger_cluster_needs_the_list(run: Run) -> None:
    pytest.importorskip("apsw", reason="make .venv/dev installs it")
    first, second = free_addresses(2)
    with Site("n1", Structures, listen=first).open() as store:
        store.list("notes").append("Hello")
        run("backup alone")
        with Site("n2", Structures, join=(first,), listen=second).open() as joined:
            joined.list("notes").append("again")
            wait_until("n2 is a member", lambda: "n2" in run("cluster-info"))
            run("backup both")
    for line, directory in [
        ("restore both", "new/n1"),
        ("restore alone --log n1", "new/n1"),
        ("restore alone", "new/n2"),
        ("db export copy --stale --app geraft.structures:Structures", "n1"),
    ]:
        with pytest.raises(Failed, match="without GERAFT_MEMBERS"):
            run(line, DIRECTORY=directory)
    assert not Path("new").exists()
    assert "members are n1, n2" in run("restore both", DIRECTORY="new/n2", MEMBERS=f"n1={first},n2={second}")
    assert "members are n1\n" in run(f"restore both --bootstrap n1={first}", DIRECTORY="new/n1")


@pytest.mark.slow
def test_import_founds_only_a_cluster_of_one_node_without_a_class(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("apsw", reason="make .venv/dev installs it")
    with pytest.raises(Failed, match="name its class"):
        run("db import old.sqlite3", MEMBERS="n1={},n2={}".format(*free_addresses(2)))
    assert not Path("n1").exists()
    run("db import old.sqlite3", ROLE="spawn")
    monkeypatch.setattr("geraft.node.spawning.sleep", lambda _: pytest.fail("the command waits for a node that stays"))
    with Site("n1", Structures, role="own").open():
        assert "exported 8192 bytes" in run("db export copy")
