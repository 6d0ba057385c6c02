"""A database on three nodes: written through each of them, read from each file, also of a node added later."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner
from late_founders import late_founder

import geraft
from geraft import Client, Config, RaftNode, SqliteStorage
from geraft.cli import main
from geraft.errors import ArgumentRefused, CommandTooLarge, ConfigError, Refused, StorageForeign
from geraft.feeds.items import FeedItem
from geraft.sql import Database, DatabaseApp, Statement, read_results, read_statements
from geraft.sql.statements import pack_statements
from geraft.testing.cluster import Cluster, free_addresses, wait_until
from geraft.testing.disk_apps import assert_survives_crashes, cut_wal

pytestmark = pytest.mark.slow

CONFIG = Config(compaction_log_bytes=20_000, trailing_entries=0)
"""With frequent snapshots, so that the log is truncated."""
IDS = ("n1", "n2", "n3")


@pytest.fixture
def members() -> dict[str, str]:
    return dict(zip(IDS, free_addresses(3), strict=True))


def opened(directory: Path, id: str, members: dict[str, str]) -> Database:
    db = geraft.open(directory / id, Database, id=id, members=members, config=CONFIG)
    return db.with_options(timeout_seconds=60.0, exactly_once=True)


def test_three_nodes_replicate_a_database(tmp_path: Path, members: dict[str, str]) -> None:
    with contextlib.ExitStack() as stack:
        with late_founder(members):
            one, two = (stack.enter_context(opened(tmp_path, id, members)) for id in ("n1", "n2"))
        one.execute("create table dogs (id integer primary key, name text unique, chance default (random()))")
        assert two.execute("insert into dogs (name) values (?) returning name", ["Cleo"]).fetchone() == ("Cleo",)
        assert (
            one.executemany("insert into dogs (name) values (:name)", [{"name": f"n{i}"} for i in range(500)]).rowcount
            == 500
        )
        with pytest.raises(sqlite3.IntegrityError, match="UNIQUE") as caught:
            two.transaction([("delete from dogs", ()), "insert into dogs (name) values ('a'), ('a')"])
        assert (
            caught.value.sqlite_errorname == "SQLITE_CONSTRAINT_UNIQUE" and "statement 2" in caught.value.__notes__[0]
        )
        assert two.query("select count(*) as n from dogs") == [{"n": 501}]

        # A read transaction sees one state while others write.
        with contextlib.closing(two.connect()) as reader:
            reader.execute("begin")
            (before,) = reader.execute("select count(*) from dogs").fetchone()
            one.executemany("insert into dogs (name) values (?)", [[f"{'x' * 50}{i}"] for i in range(1000)])
            assert reader.execute("select count(*) from dogs").fetchone() == (before,)
            reader.execute("commit")
            two.catch_up()
            assert reader.execute("select count(*) from dogs").fetchone() == (before + 1000,)
            with pytest.raises(sqlite3.OperationalError, match="readonly"):
                reader.execute("delete from dogs")
        rows = two.sqlite_utils()["dogs"]
        assert rows.count == 1501

        # A node that is added later gets a snapshot, as the log was truncated.
        for _ in range(2):
            one.node.take_snapshot(60.0)
            one.execute("update dogs set name = name || '!' where id = 1")
        three = stack.enter_context(opened(tmp_path, "n3", members))
        everything = "select * from dogs order by id"
        expected = one.query(everything)
        three.catch_up()
        with contextlib.closing(three.connect()) as reader:
            assert [tuple(one.values()) for one in expected] == reader.execute(everything).fetchall()
            assert reader.execute("pragma integrity_check").fetchone() == ("ok",)

        # A client without a node.
        with Client(list(members.values()), timeout_seconds=60.0) as client:
            remote = Database.over(client)
            assert remote.execute("delete from dogs where id > 2").rowcount == 1499
            assert [dog["name"] for dog in remote.query("select name from dogs order by id")] == ["Cleo!!", "n0"]
            for refused in ("vacuum into 'copy.db'", "attach 'x' as y"):
                with pytest.raises(Refused):
                    remote.query(refused)
            with pytest.raises(ConfigError, match="no file"):
                remote.connect()


def test_raft_node_runs_a_database_app(tmp_path: Path) -> None:
    """The node continues from its file after a restart."""
    (address,) = free_addresses(1)
    for count in (1, 2):
        with RaftNode(DatabaseApp(), SqliteStorage(tmp_path / "log.db"), id="n1", bootstrap={"n1": address}) as node:
            db = Database.over(node, path=tmp_path / "data.db", timeout_seconds=60.0)
            if count == 1:
                with contextlib.closing(sqlite3.connect(":memory:")) as old:
                    old.executescript("create table t (a); insert into t values ('old'), ('older');")
                    db.executescript("\n".join(old.iterdump()))
            assert db.execute("insert into t values (?)", [count]).lastrowid == count + 2
            with contextlib.closing(db.connect()) as reader:
                assert reader.execute("select count(*) from t").fetchone() == (count + 2,)
            with pytest.raises(CommandTooLarge):
                db.execute("insert into t values (?)", [b"x" * (65 << 20)])
            with pytest.raises(ArgumentRefused):
                db.execute("insert into t values (?)", "ab" and 5)  # type: ignore[arg-type]
    assert not (tmp_path / "data.db-wal").exists(), "the database was closed properly"


def test_database_survives_a_crash_at_any_point(tmp_path: Path) -> None:
    calls = ["create table t (id integer primary key, at default current_timestamp, chance default (random()))"]
    calls += ["insert into t default values", "insert into t (id) values (1)", "update t set chance = chance / 2"] * 4
    commands = [pack_statements([Statement(call)]) for call in calls]
    queries = [pack_statements([Statement(sql)]) for sql in ("select * from t", "select count(*) from sqlite_schema")]

    def make(directory: Path) -> DatabaseApp:
        app = DatabaseApp()
        app.keep_beside(str(directory / "snapshots"))
        return app

    survived = assert_survives_crashes(make, tmp_path, commands, queries=queries, lose_power=cut_wal, disks_max=25)
    assert survived.disks > 30 and survived.older > 5


WRITER = """
import sys, geraft
from geraft.sql import Database
directory, address = sys.argv[1:]
db = geraft.open(directory, Database, id="n1", members={"n1": address}).with_options(timeout_seconds=60.0)
db.execute("create table if not exists t (id integer primary key, n int unique)")
print("opened", flush=True)
(first,) = db.query("select coalesce(max(n), 0) as n from t")
for n in range(first["n"] + 1, 1_000_000):
    db.execute("insert into t (n) values (?)", [n])
    print(n, flush=True)
"""


def test_sigkill_loses_no_acknowledged_write(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    answered = 0
    for turn in range(3):
        process = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path / "n1"), address], stdout=subprocess.PIPE, text=True
        )
        try:
            assert process.stdout is not None
            for line in process.stdout:
                if line != "opened\n":
                    answered = int(line)
                    if answered % 100 == 30 * turn + 10:
                        break
        finally:
            os.kill(process.pid, signal.SIGKILL)
            process.wait()
        with contextlib.closing(sqlite3.connect(tmp_path / "n1" / "data.db")) as reader:  # as any tool does
            count, last = reader.execute("select count(*), max(n) from t").fetchone()
            assert count == last >= answered, "each write was applied once"


@pytest.fixture
def one_node(tmp_path: Path) -> Iterator[Database]:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path / "n1", Database, id="n1", members={"n1": address}) as db:
        yield db.with_options(timeout_seconds=60.0)


def test_database_is_backed_up_restored_and_recovered(one_node: Database, tmp_path: Path) -> None:
    """A database without its log is neither used nor overwritten."""
    one_node.execute("create table t (id integer primary key, a default (random()))")
    one_node.executemany("insert into t (id) values (?)", [[number] for number in range(100)])
    expected = one_node.query("select * from t")
    node = one_node.node
    assert isinstance(node, geraft.OpenedNode)

    def call(*arguments: object) -> None:
        done = CliRunner().invoke(main, [str(one) for one in arguments])
        assert done.exit_code == 0, done.output

    (address,) = free_addresses(1)
    call("backup", tmp_path / "file", "--seeds", node.address)
    place = tmp_path / "again"
    made_by = ("--app", "geraft.sql:Database")
    call("restore", tmp_path / "file", "--id", "n1", "--data-dir", place, "--bootstrap", f"n1={address}", *made_by)
    for members in ({"n1": address}, None):
        with geraft.open(place, Database, id="n1", members=members) as again:
            again = again.with_options(timeout_seconds=60.0)
            assert again.query("select * from t where id < 100") == expected
            again.execute("insert into t default values")
        call("recover", "--data-dir", place, "--yes-i-accept-that-acknowledged-writes-may-be-lost")
    with geraft.open(place, Database, id="n1") as again:
        assert again.with_options(timeout_seconds=60.0).query("select count(*) as n from t") == [{"n": 102}]
    (place / "log.db").unlink()
    with pytest.raises(StorageForeign, match="data of an earlier log"):
        geraft.open(place, Database, id="n1", members={"n1": address})
    (place / "snapshots").rename(tmp_path / "moved")
    with pytest.raises(StorageForeign, match="comes from another log"):
        geraft.open(place, Database, id="n1", members={"n1": address})


def test_serve_runs_a_database(tmp_path: Path) -> None:
    options = ("--app", "geraft.sql:Database")
    with (
        Cluster(tmp_path, 1, options=options) as cluster,
        Client(cluster.members["n1"], timeout_seconds=60.0) as client,
    ):
        db = Database.over(client)
        db.execute("create table t (a)")
        assert db.execute("insert into t values (1) returning a").fetchall() == [(1,)]
        with pytest.raises(ConfigError, match="client has no database file"):
            Database.over(client, path=tmp_path / "n1" / "data.db")


def test_feed_returns_statements_and_results(one_node: Database) -> None:
    one_node.execute("create table t (a)")
    one_node.executemany("insert into t values (?)", [[1], [2]])
    with one_node.node.feed("audit", timeout_seconds=0.5) as feed:
        done = [one for item in feed if isinstance(item, FeedItem) for one in read_statements(item.command)]
    assert done == [Statement("create table t (a)", []), Statement("insert into t values (?)", [[1], [2]], True)]
    with pytest.raises(sqlite3.OperationalError):
        one_node.execute("insert into nothing values (1)")
    with one_node.node.feed("audit", timeout_seconds=0.5) as feed:
        (failed,) = feed
    with pytest.raises(sqlite3.OperationalError, match="nothing"):
        read_results(failed.result)


def command_of(tool: str, path: str, query: str) -> list[str]:
    """Command line with which the tool prints the rows as JSON."""
    if tool == "sqlite3":
        return [tool, "-readonly", "-json", path, query]
    options = [query] if tool == "sqlite_utils" else ["--get", f"/data.json?sql={quote(query)}&_shape=array"]
    return [sys.executable, "-m", tool, path, *options]


def test_tools_read_a_follower_database_during_writes(tmp_path: Path, members: dict[str, str]) -> None:
    tools = [tool for tool in ("sqlite3", "sqlite_utils", "datasette") if shutil.which(tool) or find_spec(tool)]
    pair = {id: members[id] for id in IDS[:2]}
    with opened(tmp_path, "n1", pair) as one, opened(tmp_path, "n2", pair) as two:
        one.executescript("create table dogs (id integer primary key); create table cats (id integer primary key);")
        ended, written = threading.Event(), [0]

        def write() -> None:
            while not ended.is_set():
                one.transaction(["insert into dogs default values", "insert into cats default values"])
                written[0] += 1

        writer = threading.Thread(target=write)
        writer.start()
        try:
            node = one.node
            assert isinstance(node, geraft.OpenedNode)
            follower = two if node.wait_for_leader(60.0) == "n1" else one
            for tool in tools:
                before = written[0]
                follower.catch_up()
                query = "select (select count(*) from dogs) as dogs, (select count(*) from cats) as cats"
                command = command_of(tool, follower.path, query)
                done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
                assert done.returncode == 0, (tool, done.stderr)
                (row,) = json.loads(done.stdout)
                assert before <= row["dogs"] == row["cats"], "the tool sees one state"
                wait_until("the writer goes on", lambda before=before: written[0] > before)
        finally:
            ended.set()
            writer.join()
