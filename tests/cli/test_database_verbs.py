"""geraft db, and the other verbs on a cluster that has databases."""

from __future__ import annotations

import base64
import json
import os
import pty
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cli_processes import (
    Command,
    ForkedCluster,
    assert_one_line,
    environment,
    geraft_command,
    ready_line,
    run_here,
    serving,
)

from geraft.testing.idle import wait_until_idle

pytest.importorskip("apsw", reason="the extra db installs it")

from geraft import Client, opening
from geraft.admin.command import Failed
from geraft.admin.local_cluster import ADMIN, CERTIFICATES, free_addresses
from geraft.cli import run_for_site
from geraft.db import connect, import_file
from geraft.errors import AccessDenied
from geraft.objects import command, method_calls
from geraft.pages.commands import COMMIT_HEAD, NO_TOKEN, Kind, encode_request, is_database_request
from geraft.pages.deltas import encode_whole
from geraft.security.authority import CertificateAuthority, identity_for, write_credentials
from geraft.security.identity import SecurityRole
from geraft.security.secret import new_secret
from geraft.sites import Site
from geraft.structures import Structures

pytestmark = pytest.mark.slow  # real nodes are started and asked from the command line

APP = ("--app", "geraft.structures:Structures")
ACCEPT = "--yes-i-accept-that-acknowledged-writes-may-be-lost"
TOKEN = b"t" * 16


class Shop(Structures):
    """The class of a site."""

    @command
    def open_doors(self) -> None:
        pass


def make_file(path: Path, rows: int) -> Path:
    """Create a database with a page for each row."""
    with closing(sqlite3.connect(path)) as file:
        file.execute("CREATE TABLE notes (text)")
        file.executemany("INSERT INTO notes VALUES (?)", [(f"{number:4000}",) for number in range(rows)])
        file.commit()
    return path


def rows_in(path: Path) -> int:
    with closing(sqlite3.connect(path)) as file:
        assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return int(file.execute("SELECT count(*) FROM notes").fetchone()[0])


def succeeded(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, done.stderr
    return done.stdout


def failed(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode != 0
    assert_one_line(done.stderr)
    return done.stderr


# A running cluster ----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkedCluster]:
    """Two processes of geraft serve, with certificates."""
    with ForkedCluster(2, tmp_path_factory.mktemp("running"), options=APP, encrypted=True) as cluster:
        yield cluster


def of_node(cluster: ForkedCluster, id: str) -> tuple[str, ...]:
    return "--data-dir", str(cluster.directory / id), "--tls-dir", str(cluster.credentials_of(id))


def as_admin(cluster: ForkedCluster) -> tuple[str, ...]:
    return "--seeds", ",".join(cluster.addresses), "--tls-dir", str(cluster.credentials_of(ADMIN)), "--timeout", "30"


def test_file_is_imported_on_one_node_and_exported_on_another(
    geraft: Command, running: ForkedCluster, tmp_path: Path
) -> None:
    source, copy = make_file(tmp_path / "db.sqlite3", 300), tmp_path / "copy"
    done = geraft("db", "import", str(source), "--name", "shop", *of_node(running, "n1"))
    assert (done.stdout, done.stderr) == (f"database shop: imported {source.stat().st_size} bytes from {source}\n", "")
    succeeded(geraft("db", "export", str(copy), "--name", "shop", *of_node(running, "n2")))
    assert rows_in(copy) == 300
    assert "--replace" in failed(geraft("db", "import", str(source), "--name", "shop", *of_node(running, "n2")))
    assert "--force" in failed(geraft("db", "export", str(copy), "--name", "shop", *of_node(running, "n2")))
    copy.write_text("id,text\n" * 512)
    assert "not a database" in failed(geraft("db", "import", str(copy), "--name", "new", *of_node(running, "n1")))


def test_import_rewrites_misrounded_decimals_unless_it_must_keep_them(
    geraft: Command, running: ForkedCluster, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as file, file:
        file.execute("CREATE TABLE places (latitude decimal)")
        file.execute("INSERT INTO places VALUES (?)", (48.001417000000004,))  # SQLite 3.40 stores this for 48.001417
    arguments = ("db", "import", str(tmp_path / "db"), "--name", "atlas", *of_node(running, "n1"))
    for options, expected in ((), 48.001417), (("--replace", "--keep-decimals"), 48.001417000000004):
        assert "imported" in succeeded(geraft(*arguments, *options))
        succeeded(geraft("db", "export", str(tmp_path / "out"), "--force", *arguments[3:]))
        with closing(sqlite3.connect(tmp_path / "out")) as file:
            assert file.execute("SELECT * FROM places").fetchall() == [(expected,)]


def test_import_shows_its_progress_on_a_terminal(running: ForkedCluster, tmp_path: Path) -> None:
    arguments = ("db", "import", str(make_file(tmp_path / "db", 300)), "--name", "shown", *of_node(running, "n1"))
    screen, terminal = pty.openpty()
    shown, variables = b"", environment() | {"TERM": "xterm"}
    with subprocess.Popen(geraft_command(*arguments), stderr=terminal, env=variables) as process:
        os.close(terminal)
        with open(screen, "rb", buffering=0) as file, suppress(OSError):  # Linux reports the end as an error
            while piece := file.read(65536):
                shown += piece
    assert process.returncode == 0
    assert b"sending" in shown and b"100%" in shown


@pytest.mark.parametrize(("answer", "status", "rows"), [(b"n\n", 1, 1), (b"y\n", 0, 2)])
def test_replacement_without_a_name_needs_a_confirmation_on_a_terminal(
    geraft: Command, running: ForkedCluster, tmp_path: Path, answer: bytes, status: int, rows: int
) -> None:
    replace = ("db", "import", "--replace", *of_node(running, "n1"))
    succeeded(geraft(*replace, str(make_file(tmp_path / "old", 1)), "--name", "default"))
    screen, terminal = pty.openpty()
    command = geraft_command(*replace, str(make_file(tmp_path / "new", 2)))
    shown = b""
    with subprocess.Popen(command, stdin=terminal, stderr=terminal, env=environment()) as process:
        os.close(terminal)
        with open(screen, "r+b", buffering=0) as file, suppress(OSError):  # Linux reports the end as an error
            file.write(answer)
            while piece := file.read(65536):
                shown += piece
    assert b"the import replaces the database 'default', which has the tables notes" in shown
    succeeded(geraft("db", "export", str(tmp_path / "copy"), *of_node(running, "n1")))
    assert (process.returncode, rows_in(tmp_path / "copy")) == (status, rows)


def test_status_shows_the_holder_of_a_lease_as_text(running: ForkedCluster) -> None:
    with Client(running.addresses, 30.0, tls=running.credentials_of(ADMIN)) as client:

        def status(*options: str) -> str:
            client.apply(encode_request(Kind.ACQUIRE, "busy", TOKEN, b"[red]web\x1b[2J\n:7"))
            client.apply(encode_request(Kind.ACQUIRE, "busy", b"u" * 16, b"web:8"))
            return succeeded(run_here("status", *as_admin(running), *options))

        line = "database busy: 0 bytes, 0 commits, write lease held by [red]web\\x1b[2J\\n:7, 1 waiting writer"
        assert line in status().splitlines()
        (leader,) = [node for node in json.loads(status("--json"))["nodes"] if node["role"] == "leader"]
    figures = {"size_bytes": 0, "commits": 0, "waiting_writers": 1, "holder": "[red]web\\x1b[2J\\n:7"}
    assert {"name": "busy", **figures} in leader["databases"]


def test_client_that_is_restricted_to_keys_cannot_use_databases(running: ForkedCluster, tmp_path: Path) -> None:
    authority = CertificateAuthority.read(str(running.directory / CERTIFICATES))
    identity = identity_for(SecurityRole.WRITE, "web", authority.cluster)
    write_credentials(str(tmp_path / "web"), *authority.issue(identity), authority.pem)
    with (
        Client(running.addresses, 30.0, tls=running.credentials_of(ADMIN)) as admin,
        Client(running.addresses, 30.0, tls=tmp_path / "web") as web,
    ):
        admin.set_access("web", write=["orders"])
        Structures.over(web).counter("orders").add(1)
        for kind in (Kind.ACQUIRE, Kind.STAGE, Kind.COMMIT):
            with pytest.raises(AccessDenied, match="may not write all keys"):
                web.apply(encode_request(kind, "orders", TOKEN))
        with pytest.raises(AccessDenied, match="may not read all keys"):
            web.read(encode_request(Kind.QUERY, "orders"))


# The directory and the backup of a node that has stopped --------------------------------------------------------------


class Stopped(NamedTuple):
    """A node with 300 rows in its snapshot and 600 in its log.

    backup: encrypted with the key, and taken while the second version was staged. first_index: of the first version.
    """

    directory: Path
    backup: Path
    key: Path
    first_index: int
    commands: list[bytes]
    followed: str


@pytest.fixture(scope="module")
def stopped(geraft: Command, tmp_path_factory: pytest.TempPathFactory) -> Stopped:
    place, (address,) = tmp_path_factory.mktemp("stopped"), free_addresses(1)
    backup, key = place / "backup", place / "key"
    key.write_text("12" * 32)

    def back_up(stage: str, done_bytes: int, total_bytes: int) -> None:
        if stage == "sending" and not backup.exists():
            assert done_bytes < total_bytes
            succeeded(geraft("backup", str(backup), "--seeds", address, "--key-file", str(key)))

    with opening.open(place / "n1", Structures, id="n1", members={"n1": address}) as store:
        assert "database" not in succeeded(run_here("status", "--seeds", address, "--timeout", "60"))
        store.list("notes").append("hello")
        import_file(store, make_file(place / "first", 300))
        first_index = store.node.take_snapshot()
        import_file(store, make_file(place / "second", 600), replace=True, on_progress=back_up)
        wait_until_idle(store)
        with store.node.feed(after=0, timeout_seconds=0.1) as feed:
            commands = [item.command for item in feed]
        followed = succeeded(
            run_here("feed", "follow", "--after", "0", "--idle", "0.3", "--seeds", address, "--timeout", "60")
        )
    return Stopped(place / "n1", backup, key, first_index, commands, followed)


def files_of(directory: Path) -> dict[Path, Any]:
    return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in (directory, *directory.iterdir())}


def exported_rows(geraft: Command, directory: Path, *options: str) -> int:
    target = directory.parent / "exported"
    succeeded(geraft("db", "export", str(target), "--force", "--data-dir", str(directory), *options))
    return rows_in(target)


def restore(geraft: Command, stopped: Stopped, directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    node = ("--id", "n1", "--data-dir", str(directory), "--bootstrap", f"n1={free_addresses(1)[0]}")
    return geraft("restore", str(stopped.backup), "--key-file", str(stopped.key), *node, *options)


def test_backup_within_a_large_transaction_restores_the_version_before_it(
    geraft: Command, stopped: Stopped, tmp_path: Path
) -> None:
    assert "--app geraft.structures:Structures" in failed(restore(geraft, stopped, tmp_path / "n1"))
    succeeded(restore(geraft, stopped, tmp_path / "n1", *APP))
    with serving("--data-dir", str(tmp_path / "n1"), *APP) as process:
        ready_line(process)
        assert exported_rows(geraft, tmp_path / "n1") == 300
        source = make_file(tmp_path / "third", 400)  # waits until the lease in the backup has expired
        succeeded(geraft("db", "import", str(source), "--replace", "--data-dir", str(tmp_path / "n1")))
        assert exported_rows(geraft, tmp_path / "n1") == 400


def test_restore_completes_a_large_transaction_from_the_log(geraft: Command, stopped: Stopped, tmp_path: Path) -> None:
    before, directory = files_of(stopped.directory / "databases"), tmp_path / "n1"
    (directory / "databases").mkdir(parents=True)
    assert "databases exists" in failed(restore(geraft, stopped, directory, *APP))
    (directory / ".restoring").mkdir()  # as after a restore that was killed while it moved its files
    (directory / "databases" / "default.9.pages").touch()
    succeeded(restore(geraft, stopped, directory, *APP, "--log", str(stopped.directory)))
    left = [path.name for path in (directory / "databases").iterdir() if path.suffix != ".data"]
    assert left == ["default.0.pages"]
    assert exported_rows(geraft, directory, *APP) == 600
    assert files_of(stopped.directory / "databases") == before


def test_recovered_node_has_its_databases(geraft: Command, stopped: Stopped, tmp_path: Path) -> None:
    directory = Path(shutil.copytree(stopped.directory, tmp_path / "n1"))
    succeeded(geraft("recover", "--data-dir", str(directory), ACCEPT))
    assert exported_rows(geraft, directory, *APP) == 600


def test_replay_has_the_databases_and_leaves_those_of_the_node(
    geraft: Command, stopped: Stopped, tmp_path: Path
) -> None:
    before = files_of(stopped.directory / "databases")
    replay = ("replay", str(stopped.directory), APP[1], "--snapshot-to")
    assert succeeded(geraft(*replay, str(tmp_path / "last"), "--data", "notes")) == "hello\n"
    succeeded(geraft(*replay, str(tmp_path / "first"), "--to", str(stopped.first_index)))
    first, last = (tmp_path / "first").read_bytes(), (tmp_path / "last").read_bytes()
    assert b"  299" in first and b"  599" not in first and b"  599" in last
    assert files_of(stopped.directory / "databases") == before


def test_log_and_feeds_describe_commands_without_their_pages(stopped: Stopped) -> None:
    for printed in (
        succeeded(run_here("log", "dump", str(stopped.directory))),
        succeeded(run_here("log", "dump", str(stopped.directory), "--json")),
        stopped.followed,
    ):
        assert "database default: stage pages (1" in printed and "database default: commit (" in printed
        assert len(printed) < 20_000
    of_databases = list(filter(is_database_request, stopped.commands))
    assert of_databases and not any(map(method_calls, of_databases))


def test_check_app_copies_databases_with_its_snapshots(geraft: Command) -> None:
    first = COMMIT_HEAD.pack(0, NO_TOKEN, 1, 0) + encode_whole(1, b"a" * 4096)
    second = COMMIT_HEAD.pack(1, TOKEN, 1, 0) + encode_whole(1, b"b" * 4096)
    steps = [(Kind.ACQUIRE, b""), (Kind.COMMIT, first), (Kind.COMMIT, second)]
    commands = [encode_request(kind, "shop", TOKEN, body) for kind, body in steps]
    lines = "\n".join(base64.b64encode(each).decode() for each in commands)
    succeeded(geraft("check-app", APP[1], "--base64", "--commands", "-", stdin=lines))


# Directory and class --------------------------------------------------------------------------------------------------


def test_class_of_a_stopped_node_is_never_guessed(stopped: Stopped, tmp_path: Path) -> None:
    export = ("db", "export", str(tmp_path / "copy"))
    assert "--data-dir is required" in failed(run_here(*export))
    assert "holds no node" in failed(run_here(*export, "--data-dir", str(tmp_path), *APP))
    export += ("--data-dir", str(stopped.directory))
    assert "name its class" in failed(run_here(*export))
    assert "not a subclass of Structures" in failed(run_here(*export, "--app", "geraft.kv:KeyValueApp"))
    assert "of a Structures, not of a Shop" in failed(run_here(*export, "--app", f"{__name__}:Shop"))
    assert list(tmp_path.iterdir()) == []


def test_class_must_be_that_of_the_calls_in_the_log(tmp_path: Path) -> None:
    with opening.open(tmp_path / "n1", Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        store.with_options(exactly_once=True).counter("visits").add(1)
    command = ("db", "import", str(make_file(tmp_path / "db", 1)), "--data-dir", str(tmp_path / "n1"))
    assert "calls of the class Structures, not of Shop" in failed(run_here(*command, "--app", f"{__name__}:Shop"))
    succeeded(run_here(*command, *APP))


def test_command_of_a_site_works_whether_the_site_runs_or_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(str(tmp_path / "data"), Shop, members={"n1": free_addresses(1)[0]}, secret=new_secret())

    def run(*arguments: object) -> None:
        run_for_site(site, ["db", *map(str, arguments)], standalone_mode=False)

    with pytest.raises(Failed, match="holds no node"):
        run("export", tmp_path / "copy")
    run("import", make_file(tmp_path / "db.sqlite3", 3))
    with site.open() as store, closing(connect(store, isolation_level=None)) as connection:
        store.open_doors()
        connection.execute("INSERT INTO notes VALUES ('new')")
        run("export", tmp_path / "copy")
        assert rows_in(tmp_path / "copy") == 4
        monkeypatch.setenv("GERAFT_SECRET", str(site.secret))
        succeeded(run_here("db", "import", str(tmp_path / "db.sqlite3"), "--replace", "--data-dir", site.directory))
        assert store.node.running
    run("export", tmp_path / "copy", "--force")
    assert rows_in(tmp_path / "copy") == 3


def test_without_apsw_the_command_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "apsw", None)
    assert "pip install apsw" in failed(run_here("db", "export", str(tmp_path / "copy")))
