"""Each way of reading on a follower that has not yet applied a commit which the leader has answered.

The follower applies the commit only when the reader waits for it. So a read that does not wait always gets the old
value. The writer uses another node, and thus shares no DatabaseLink with the reader.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa

import geraft
import geraft.db
from geraft.calls.web_requests import request_block
from geraft.db import Connection
from geraft.db.adapter.cursor import BATCH_ROWS
from geraft.pages.files.store import PageStore
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

OLD, NEW = 1, 2
SELECT = "SELECT v FROM t"
UPDATE = f"UPDATE t SET v = {NEW}"
RESET = f"BEGIN; UPDATE t SET v = {OLD}; PRAGMA user_version = {OLD}; DROP TABLE IF EXISTS added; COMMIT"
TEMPORARY = "CREATE TEMP TABLE own (v)"
SCHEMA = f"""
CREATE TABLE t AS SELECT {OLD} AS v;
CREATE TABLE many AS WITH n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT {3 * BATCH_ROWS}) SELECT i FROM n
"""


class Stores(NamedTuple):
    leader: Any
    follower: Any
    attached: Any
    """The follower, as another process of its machine sees it."""
    follower_directory: Path


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stores]:
    directory = tmp_path_factory.mktemp("late")
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:

        def open_node(id: str, role: Any = "own") -> Any:
            config = geraft.Config(
                leader_priority=int(id == "n1"),
                heartbeat_interval_seconds=0.05,
                election_timeout_seconds=0.4,
            )
            opened = geraft.open(directory / id, Structures, id=id, members=members, config=config, role=role)
            return stack.enter_context(opened)

        leader, _, follower = map(open_node, members)
        wait_until("n1 leads", lambda: leader.node.status().role == "leader")
        with closing(geraft.db.connect(leader)) as connection:
            connection.executescript(SCHEMA)
        yield Stores(leader, follower, open_node("n3", "attach"), directory / "n3")


class LateFollower:
    """Holds back the commits of the follower until a reader of `store` waits for that node.

    answering: the node that answers the question for the newest version. An attached process may get that answer from
    another machine, and then has to wait for its own node in a second step.
    """

    def __init__(self, stores: Stores, store: Any, answering: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store, self._stores = store, stores
        self.may_apply = threading.Event()
        self.may_apply.set()
        self.stack = ExitStack()
        commit, read = PageStore.commit, store.node.read

        def commit_late(page_store: PageStore, *arguments: Any) -> None:
            if Path(page_store.prefix).is_relative_to(stores.follower_directory):
                self.may_apply.wait()
            commit(page_store, *arguments)

        def read_and_release(request: bytes, **options: Any) -> Any:
            if answering is not store and "min_index" not in options:
                return answering.node.read(request, **options)
            self.may_apply.set()
            return read(request, **options)

        monkeypatch.setattr(PageStore, "commit", commit_late)
        monkeypatch.setattr(store.node, "read", read_and_release)

    def connect(self, **options: Any) -> Connection:
        """Return a connection that has the old value and the old schema in its cache."""
        connection = geraft.db.connect(self.store, isolation_level=None, **options)
        self.stack.callback(connection.close)
        assert value(connection) == OLD
        return connection

    def write_on_leader(self, script: str) -> None:
        with closing(geraft.db.connect(self._stores.leader)) as writer:
            writer.executescript(script)

    def miss(self, script: str = UPDATE) -> None:
        """Commit on the leader, and keep the follower from applying the commit."""
        self.may_apply.clear()
        self.write_on_leader(script)


@pytest.fixture
def late(request: pytest.FixtureRequest, stores: Stores, monkeypatch: pytest.MonkeyPatch) -> Iterator[LateFollower]:
    route = getattr(request, "param", "own node")
    store = stores.follower if route == "own node" else stores.attached
    late = LateFollower(stores, store, stores.leader if route == "leader answers" else store, monkeypatch)
    with late.stack:
        late.stack.callback(late.may_apply.set)
        late.write_on_leader(RESET)
        late.connect()  # waits until the follower has applied all earlier commits
        yield late


def value(connection: Connection | sqlite3.Connection, sql: str = SELECT) -> Any:
    return connection.execute(sql).fetchall()[0][0]


class Reading(NamedTuple):
    """before: the reader's script before the commit. last: its statements afterwards, of which the last one must
    return NEW. change: the script of the commit."""

    before: str
    last: list[str]
    change: str = UPDATE


READINGS = {
    "select": Reading("", [SELECT]),
    "values": Reading("", [f"VALUES (({SELECT}))"]),
    "with": Reading("", [f"WITH found AS ({SELECT}) SELECT * FROM found"]),
    "pragma": Reading("", ["PRAGMA user_version"], f"PRAGMA user_version = {NEW}"),
    "new table": Reading("", ["SELECT * FROM added"], f"CREATE TABLE added AS SELECT {NEW}"),
    "deferred": Reading("BEGIN", [SELECT]),
    "deferred after SELECT 1": Reading("BEGIN; SELECT 1", [SELECT]),
    "immediate": Reading("", ["BEGIN IMMEDIATE", SELECT]),
    "update": Reading("", ["UPDATE t SET v = v RETURNING v"]),
    "update beside a temporary table": Reading(TEMPORARY, ["UPDATE t SET v = v RETURNING v"]),
    "copy to a temporary table": Reading(TEMPORARY, [f"INSERT INTO own {SELECT} RETURNING v"]),
}


@pytest.mark.parametrize("reading", READINGS.values(), ids=READINGS)
def test_statement_sees_the_commit(late: LateFollower, reading: Reading) -> None:
    reader = late.connect()
    reader.executescript(reading.before)
    late.miss(reading.change)
    results = [reader.execute(sql).fetchall() for sql in reading.last]
    assert results[-1] == [(NEW,)]


@pytest.mark.parametrize("late", ["attached", "leader answers"], indirect=True)
@pytest.mark.parametrize("name", ["select", "update"])
def test_attached_process_sees_the_commit(late: LateFollower, name: str) -> None:
    test_statement_sees_the_commit(late, READINGS[name])


def read_in_function(reader: Connection, path: Path) -> Any:
    reader.create_function("nested", 0, lambda: value(reader))
    return value(reader, "WITH one AS (SELECT nested()) SELECT * FROM one")  # the outer statement reads no table


def read_in_script(reader: Connection, path: Path) -> Any:
    found: list[int] = []
    reader.create_function("keep", 1, found.append)
    reader.executescript("SELECT keep(v) FROM t")
    return found[0]


def read_backup(reader: Connection, path: Path) -> Any:
    with closing(sqlite3.connect(path)) as copy:
        reader.backup(copy)
        return value(copy)


def read_serialized(reader: Connection, path: Path) -> Any:
    path.write_bytes(reader.serialize())
    with closing(sqlite3.connect(path)) as copy:
        return value(copy)


def read_dump(reader: Connection, path: Path) -> Any:
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.executescript("\n".join(reader.iterdump()))
        return value(copy)


def read_export(reader: Connection, path: Path) -> Any:
    geraft.db.export_file(reader._link.node, path)
    with closing(sqlite3.connect(path)) as copy:
        return value(copy)


@pytest.mark.parametrize(
    "read", [read_in_function, read_in_script, read_backup, read_serialized, read_dump, read_export]
)
def test_method_sees_the_commit(late: LateFollower, tmp_path: Path, read: Callable[[Connection, Path], Any]) -> None:
    reader = late.connect()
    late.miss()
    assert read(reader, tmp_path / "copy.db") == NEW


@pytest.mark.parametrize("sql", [SELECT, f"WITH found AS ({SELECT}) SELECT * FROM found"], ids=["select", "with"])
def test_statement_beside_a_half_read_cursor_sees_the_commit(late: LateFollower, sql: str) -> None:
    reader = late.connect()
    half_read = reader.execute("SELECT v FROM many, t")
    half_read.fetchone()
    late.miss()
    assert (value(reader, sql), half_read.fetchall()) == (NEW, [(OLD,)] * (3 * BATCH_ROWS - 1))


def test_second_read_of_a_request_sees_the_commit(late: LateFollower) -> None:
    geraft.db.begin_request()
    late.stack.callback(geraft.db.end_request)
    reader = late.connect()
    late.miss()
    assert value(reader) == NEW


def test_sqlalchemy_sees_the_commit(late: LateFollower) -> None:
    engine = sa.create_engine("geraft://", connect_args={"store": late.store}, future=True)
    late.stack.callback(engine.dispose)
    with engine.connect() as connection:
        assert connection.scalar(sa.text(SELECT)) == OLD
        connection.commit()
        late.miss()
        assert connection.scalar(sa.text(SELECT)) == NEW


def test_transaction_that_has_read_before_the_commit_cannot_write(late: LateFollower) -> None:
    reader = late.connect()
    reader.executescript(f"BEGIN; {SELECT}")
    late.miss()
    with pytest.raises(geraft.db.Locked) as raised:
        reader.execute("UPDATE t SET v = v + 10")
    assert (raised.value.is_outdated, value(reader)) == (True, OLD)


def test_request_consistency_waits_only_for_commits_from_before_the_request(late: LateFollower) -> None:
    reader = late.connect(consistency="request")
    late.miss()
    with request_block():
        assert value(reader) == NEW
        late.miss("UPDATE t SET v = 3")
        assert (value(reader), late.may_apply.is_set()) == (NEW, False)
    assert value(reader) == 3


def test_stale_read_does_not_wait(late: LateFollower) -> None:
    reader = late.connect(consistency="stale")
    late.miss()
    assert (value(reader), late.may_apply.is_set()) == (OLD, False)


@pytest.mark.parametrize("consistency", ["request", "stale"])
def test_weaker_read_sees_the_commits_of_its_process(late: LateFollower, consistency: str) -> None:
    with request_block():
        reader, writer = late.connect(consistency=consistency), late.connect()
        writer.executescript(f"BEGIN; {UPDATE}")
        late.may_apply.clear()
        writer.commit()
        assert (late.may_apply.is_set(), value(reader)) == (False, NEW)


def test_stale_read_waits_if_its_node_has_no_commit_of_the_database(late: LateFollower, stores: Stores) -> None:
    late.may_apply.clear()
    with closing(geraft.db.connect(stores.leader, "new")) as writer:
        writer.execute(f"CREATE TABLE t AS SELECT {NEW} AS v")
    with closing(geraft.db.connect(late.store, "new", consistency="stale")) as reader:
        assert value(reader) == NEW


def test_stale_read_beside_a_half_read_cursor_sees_what_its_node_has(late: LateFollower, stores: Stores) -> None:
    reader = late.connect(consistency="stale")
    half_read = reader.execute("SELECT v FROM many, t")
    late.write_on_leader(UPDATE)
    with closing(geraft.db.connect(stores.attached)) as other_process:
        assert value(other_process) == NEW
    assert (value(reader), half_read.fetchone()) == (NEW, (OLD,))


def test_writer_gets_the_newest_commit_with_its_lease(late: LateFollower) -> None:
    writer = late.connect()
    late.miss()
    writer.execute("BEGIN IMMEDIATE")
    assert (value(writer), late.may_apply.is_set()) == (NEW, False)


def test_writer_waits_for_a_commit_that_is_too_large_to_come_with_its_lease(late: LateFollower) -> None:
    writer = late.connect()
    late.miss(f"BEGIN; {UPDATE}; CREATE TABLE added AS SELECT randomblob(400000); COMMIT")
    writer.execute("BEGIN IMMEDIATE")
    assert (value(writer), late.may_apply.is_set()) == (NEW, True)
