"""A guard never changes what a statement computes, and stored logs keep their outcomes."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sql_replicas import Replica

from geraft.errors import Refused
from geraft.replicated.costly_commands import CostlyCommand
from geraft.sql import Database
from geraft.sql.light_calls import deadline
from geraft.sql.statements import Statement, for_any_python


class Node:
    """A follower that finds each entry accepted. It commits only before a read."""

    leads = False

    def __init__(self, directory: Path, level: int, raised_at: int) -> None:
        self.log: list[bytes] = []
        self.replica = Replica(directory, self.log, level=level, raised_at=raised_at)
        self.replica.app.leader_first = self
        self.db = Database(self, "")

    def apply(self, request: bytes) -> bytes:
        self.log.append(request)
        try:
            return self.replica.apply()
        except CostlyCommand as costly:
            return costly.apply()[0]

    def read(self, request: bytes) -> bytes:
        self.replica.commit()
        return self.replica.app.process_read(request)

    def rows(self, sql: str) -> list[Any]:
        return self.db.execute(sql).fetchall()


Start = Callable[..., Node]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    nodes: list[Node] = []

    def start(level: int = 3, raised_at: int = 1) -> Node:
        nodes.append(Node(tmp_path / str(len(nodes)), level, raised_at))
        return nodes[-1]

    yield start
    for node in nodes:
        node.replica.app.close()


@pytest.mark.parametrize("level", [2, 3])
def test_budget_does_not_shorten_the_result_of_printf(start: Start, level: int) -> None:
    node = start(level)
    node.db.executescript("create table t (a, b default (printf('%.*c', 20000, 'x'))); create table u (a)")
    node.db.execute("insert into t (a) values (1)")
    node.db.execute("insert into u values (1)")
    node.db.execute("create trigger x after insert on u begin insert into t (a) values (2); end")
    node.db.execute("insert into u values (1)")
    assert node.rows("select length(b) from t") == [(20000,), (20000,)]


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("module", ["fts4", "fts5"])
def test_budget_does_not_damage_a_search_index(start: Start, level: int, module: str) -> None:
    node = start(level)
    node.db.executescript(f"create virtual table docs using {module} (body); create table t (a)")
    node.db.executemany("insert into docs values (?)", [("the " * 200,)] * 100)
    node.db.execute("insert into t values (1)")
    assert node.rows("select count(*) from docs where body match 'the'") == [(100,)]
    triggers = "select count(*) from sqlite_temp_master where tbl_name like 'docs%'"
    assert node.replica.app._writer.connection.execute(triggers).fetchone() == (0,)


@pytest.mark.parametrize(
    "statement",
    [
        "insert into t values (replace(cast(x'41e9' as text), cast(x'e9' as text), 'e'))",
        "alter table t add column b check (b > 0)",
        "insert into t (rowid, a) values (5, 'about sqlite_sequence')",
        "insert into t select name from names",
        "pragma defer_foreign_keys = on",
    ],
)
def test_statement_that_level_2_refuses_runs_from_level_3_on(start: Start, statement: str) -> None:
    node = start(2)
    node.db.executescript("create table t (a); create view names as select name from sqlite_master")
    with pytest.raises((Refused, sqlite3.OperationalError)):
        node.db.execute(statement)
    node.replica.app.feature_level_raised(3)
    node.db.execute(statement)
    assert node.rows("select name from names where name = 't'") == [("t",)]


def test_table_may_have_the_name_of_a_built_in_one(start: Start) -> None:
    node = start()
    node.db.execute("create table dbstat (name)")
    assert node.db.execute("insert into dbstat values (1) returning name").fetchall() == [(1,)]
    with pytest.raises(Refused):
        node.db.execute("insert into dbstat select name from temp.dbstat")


def test_now_is_kept_out_of_indexes(start: Start) -> None:
    node = start()
    node.db.executescript("create table t (at default (datetime('now')), b); create index i on t (date(at))")
    node.db.execute("insert into t (b) values ('Now')")
    for statement in ("insert into t (at) values ('Now')", "update t set at = b", "create index j on t (date(b))"):
        with pytest.raises(sqlite3.OperationalError, match="non-deterministic use"):
            node.db.execute(statement)
    assert node.rows("pragma integrity_check") == [("ok",)]


def test_outdated_index_of_level_2_does_not_stop_the_node(start: Start) -> None:
    node = start(2)
    node.db.executescript("create table t (a); create index i on t (datetime(a)); insert into t values ('now')")
    with contextlib.suppress(Refused):  # newer versions of SQLite find the entry by the id of its row
        node.db.execute("delete from t where rowid = 1")
    node.db.executescript("drop index i; delete from t")
    assert node.rows("select * from t") == []


def test_node_does_not_show_through_defaults_or_blobs(start: Start) -> None:
    node = start()
    with pytest.raises(Refused, match="total_changes"):  # newer versions of SQLite show the call in the definition
        node.db.executescript("create table t (a default (total_changes())); insert into t default values")
    node.db.execute("create table t (a)")
    returned = node.db.execute("insert into t values (date(cast('now' as blob))) returning a")
    assert returned.fetchall() == [("2027-01-15",)]


def test_script_that_turns_foreign_keys_off_is_refused_unless_it_is_a_dump(start: Start) -> None:
    node = start()
    node.db.executescript("create table p (id integer primary key); create table c (p references p on delete cascade)")
    node.db.executescript("insert into p values (1); insert into c values (1)")
    with pytest.raises(Refused, match="not a dump"):
        node.db.executescript("PRAGMA foreign_keys=OFF; BEGIN; drop table p; COMMIT;")
    assert node.rows("select * from c") == [(1,)]


def test_dump_of_tables_that_refer_to_each_other_is_imported_if_it_is_sound(start: Start) -> None:
    node = start()
    tables = "CREATE TABLE a (id integer primary key, b references b); CREATE TABLE b (id primary key, a references a);"
    dump = f"BEGIN; {tables} INSERT INTO a VALUES(1,1); INSERT INTO b VALUES(1,{{}}); ANALYZE sqlite_master; COMMIT;"
    with pytest.raises(sqlite3.IntegrityError):
        node.db.executescript(dump.format(2))
    node.db.executescript(dump.format(1))
    with pytest.raises(sqlite3.IntegrityError):
        node.db.execute("insert into a values (2, 2)")
    assert node.rows("select * from a, b") == [(1, 1, 1, 1)]


def test_list_for_named_placeholders_is_converted_for_any_python() -> None:
    sql = "select :a, ':x', @b, :a"
    assert for_any_python(Statement(sql, [1, 2])) == Statement(sql, {"a": 1, "b": 2})
    assert for_any_python(Statement("select ?, :a, @a, :a", [1, 2, 3])).sql == "select ?, ?2, ?3, ?2"


def test_hash_does_not_depend_on_the_layout_of_a_search_index(start: Start) -> None:
    nodes = start(), start(), start()
    for node, last in zip(nodes, ("dog", "dog", "cat"), strict=True):
        node.db.execute("create virtual table docs using fts5 (body, content='')")
        for word in ("a", last):
            node.db.execute("insert into docs values (?)", [word])
    nodes[1].db.execute("insert into docs (docs) values ('optimize')")
    for node in nodes:
        node.replica.commit()
    first, second, third = (node.replica.app.state_hash(9, True)() for node in nodes)
    assert first == second != third


def test_deadline_reports_a_statement_that_it_can_not_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.sql.light_calls.STUCK_SECONDS", 0.0)
    reported = threading.Event()
    with contextlib.closing(sqlite3.connect(":memory:")) as connection, deadline(connection, 0.0, reported.set):
        assert reported.wait(60)


def test_deferred_keys_ignore_rows_that_violated_them_before(start: Start) -> None:
    node, defer = start(3), "pragma defer_foreign_keys = on"
    node.db.executescript(
        "create table tree (id integer primary key, parent references tree); insert into tree values (1, null), (2, 1);"
        "create table leaves (id integer primary key, parent references tree);"
    )
    node.replica.commit()
    node.replica.app.close()
    with closing(sqlite3.connect(node.replica.app.path)) as outside:  # as some changes of the schema leave such rows
        outside.executescript("insert into leaves values (2, 9)")
    node.replica.restart(commit=False)
    node.replica.app.leader_first = node
    node.db.executescript(f"{defer}; insert into leaves values (3, 4); insert into tree values (4, 1)")
    with pytest.raises(sqlite3.IntegrityError):
        node.db.executescript(f"{defer}; insert into leaves values (4, 9)")
    assert node.rows("select id from leaves") == [(2,), (3,)]
