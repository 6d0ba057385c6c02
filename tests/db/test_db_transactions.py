"""Transactions of geraft.db on one node: isolation, the write lease, and what happens to abandoned ones."""

from __future__ import annotations

import gc
import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest

import geraft
import geraft.db
from geraft import Config, MemoryStorage, RaftNode, to_raft_app
from geraft.calls.web_requests import may_have_committed, request_block
from geraft.db import Connection, Locked, TransactionAborted, Unavailable, keeper
from geraft.db.write_lease import WAITING
from geraft.errors import ConfigError, NoLeader, StorageFailed
from geraft.kv import KeyValueApp
from geraft.objects.app import ObjectApp
from geraft.pages.commands import Kind
from geraft.pages.files.store import PageStore
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.web import answer_to

Connect = Callable[..., Connection]
MEMBERS = {"n1": "127.0.0.1:0"}
ROWS = "WITH RECURSIVE rows(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM rows WHERE i < {})"


def rows(connection: Connection, sql: str = "SELECT * FROM t") -> list[Any]:
    return connection.execute(sql).fetchall()


def status(store: Any, name: str) -> Any:
    return next(one for one in store.node.status().databases if one.name == name)


def lose_lease(connection: Connection) -> None:
    """End the lease as its expiry does, without the wait, and keep the process from renewing it."""
    lease = connection._lease
    lease.phase = WAITING
    connection._link._write(Kind.RELEASE, lease)


def test_other_connections_see_a_transaction_from_its_commit_on(connect: Connect) -> None:
    writer, reader = connect(), connect()
    writer.executescript("BEGIN; UPDATE t SET v = 1; SAVEPOINT a; DELETE FROM t; CREATE TABLE u (x); ROLLBACK TO a")
    assert (rows(writer), rows(reader)) == ([(1, 1)], [(1, 0)])
    writer.commit()
    assert (rows(reader), rows(reader, "SELECT name FROM sqlite_master")) == ([(1, 1)], [("t",)])


def test_rollback_and_reading_under_the_lease_commit_nothing(store: Any, name: str, connect: Connect) -> None:
    before = status(store, name)
    connect().executescript("BEGIN; DELETE FROM t; ROLLBACK; BEGIN IMMEDIATE; SELECT * FROM t; COMMIT")
    assert status(store, name) == before


@pytest.mark.parametrize(
    "sql",
    [
        "WITH new AS (SELECT 2) INSERT INTO t SELECT *, 0 FROM new",
        "PRAGMA user_version = 7",
        "SAVEPOINT a; DELETE FROM t; RELEASE a",
        "VACUUM",
        "ANALYZE",
    ],
)
def test_every_kind_of_write_is_committed(store: Any, name: str, connect: Connect, sql: str) -> None:
    commits = status(store, name).commits
    connect().executescript(sql)
    assert status(store, name).commits == commits + 1


def test_statement_that_commits_and_raises_is_committed(connect: Connect) -> None:
    with pytest.raises(sqlite3.IntegrityError):
        connect().execute("INSERT OR FAIL INTO t VALUES (2, 0), (1, 0)")
    assert rows(connect()) == [(1, 0), (2, 0)]


def test_commit_that_violates_a_deferred_key_leaves_the_transaction_open(connect: Connect) -> None:
    connection = connect()
    connection.executescript(
        "PRAGMA foreign_keys = ON; CREATE TABLE u (t REFERENCES t DEFERRABLE INITIALLY DEFERRED);"
        " BEGIN; INSERT INTO u VALUES (2)"
    )
    with pytest.raises(sqlite3.IntegrityError):
        connection.commit()
    connection.execute("INSERT INTO t VALUES (2, 0)")
    connection.commit()
    assert rows(connect(), "SELECT * FROM u") == [(2,)]


def test_connection_sees_the_new_table_of_another_one(connect: Connect) -> None:
    first, second = connect(), connect()
    rows(first)
    second.execute("CREATE TABLE u AS SELECT 5")
    first.execute("INSERT INTO u VALUES (6)")
    second.execute("CREATE TABLE w (x)")
    assert (rows(second, "SELECT * FROM u"), len(rows(first, "PRAGMA table_info(w)"))) == ([(5,), (6,)], 1)


def test_deferred_transaction_that_has_read_an_outdated_version_cannot_write(connect: Connect) -> None:
    late = connect()
    late.execute("BEGIN")
    rows(late)
    connect().execute("UPDATE t SET v = 1")
    assert rows(late) == [(1, 0)]
    with pytest.raises(Locked) as raised:
        late.execute("UPDATE t SET v = 2")
    assert (raised.value.is_outdated, rows(connect())) == (True, [(1, 1)])


@pytest.mark.slow
def test_writers_get_the_lease_in_the_order_of_arrival(store: Any, name: str, connect: Connect) -> None:
    holder = connect()
    holder.execute("BEGIN IMMEDIATE")
    threads = []
    for number in range(1, 6):
        threads.append(threading.Thread(target=connect().execute, args=("UPDATE t SET v = v || ?", (number,))))
        threads[-1].start()
        wait_until("the writer waits", lambda: status(store, name).waiting_writers == len(threads))
    assert status(store, name).holder.endswith(f":{os.getpid()}")
    holder.commit()
    for thread in threads:
        thread.join()
    assert rows(holder) == [(1, "012345")]


def test_writer_gives_up_at_its_timeout_and_leaves_the_queue(store: Any, name: str, connect: Connect) -> None:
    connect().execute("BEGIN IMMEDIATE")
    with pytest.raises(Locked, match="database is locked") as raised:
        connect(timeout=0.05).execute("DELETE FROM t")
    assert (raised.value.is_outdated, answer_to(raised.value).status) == (False, 503)
    assert status(store, name).waiting_writers == 0


def test_request_that_has_committed_is_not_answered_as_if_nothing_happened(connect: Connect) -> None:
    connection = connect()
    geraft.db.begin_request()
    try:
        connection.executescript("BEGIN; DELETE FROM t; ROLLBACK")
        assert answer_to(Locked("")).status == 503
        connection.execute("DELETE FROM t")
        assert (answer_to(Locked("")).status, answer_to(Locked("")).headers) == (409, {})
        assert answer_to(StorageFailed("")).needs_repair
    finally:
        geraft.db.end_request()
    assert answer_to(Locked("")).status == 503


def test_open_result_neither_hides_commits_nor_loses_rows(connect: Connect) -> None:
    first, second = connect(), connect()
    first.execute(f"{ROWS.format(1000)} INSERT INTO t SELECT NULL, 0 FROM rows")
    result = first.execute("SELECT v FROM t")
    result.fetchone()
    for connection in (second, first, second, first):
        connection.execute("UPDATE t SET v = v + 1")
    assert (rows(second, "SELECT DISTINCT v FROM t"), result.fetchall()) == ([(4,)], [(0,)] * 1000)


@pytest.mark.parametrize("for_pragmas", [sqlite3.SQLITE_OK, sqlite3.SQLITE_IGNORE, sqlite3.SQLITE_DENY])
def test_refused_commit_leaves_no_page_and_no_schema_behind(store: Any, connect: Connect, for_pragmas: int) -> None:
    loser = connect()
    loser.set_authorizer(lambda action, *_: for_pragmas if action == sqlite3.SQLITE_PRAGMA else sqlite3.SQLITE_OK)
    loser.executescript("BEGIN; UPDATE t SET v = 1; CREATE TABLE lost (x)")
    lose_lease(loser)
    connect().executescript("BEGIN; UPDATE t SET v = 2; CREATE TABLE kept (y); COMMIT")
    for _ in range(2):  # a second attempt must not look like a success
        with pytest.raises(TransactionAborted):
            loser.commit()
    loser.rollback()
    assert (rows(loser), rows(loser, "SELECT y FROM kept")) == ([(1, 2)], [])
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        rows(loser, "SELECT * FROM lost")


@pytest.mark.parametrize("is_block", [False, True])
@pytest.mark.usefixtures("asking_reads")
def test_task_that_outlives_its_request_asks_for_each_read(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, is_block: bool
) -> None:
    connection, asked = connect(consistency="request"), []
    with ExitStack() as request:
        if is_block:
            request.enter_context(request_block())
        else:
            geraft.db.begin_request()
            request.callback(geraft.db.end_request)
        rows(connection)
        task = copy_context()
    query = connection._link._query
    monkeypatch.setattr(connection._link, "_query", lambda: asked.append(query()))
    for _ in range(2):
        task.run(rows, connection)
    assert len(asked) == 2


def test_failed_commit_does_not_hide_a_parallel_one_of_its_request(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing, other = connect(), connect()
    failing.executescript("BEGIN; UPDATE t SET v = 1")
    write, is_parallel = failing._link._write, False
    monkeypatch.setattr("geraft.db.keeper.Keeper.is_blocked_by_caller", lambda *_: False)  # as in another thread

    def fail_to_commit(kind: Kind, lease: Any, *arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(failing._link, "_write", write)
        write(Kind.RELEASE, lease)
        if is_parallel:
            other.execute("UPDATE t SET v = 2")
        raise NoLeader("the commit was not sent")

    for is_parallel in (False, True):
        monkeypatch.setattr(failing._link, "_write", fail_to_commit)
        with request_block():
            with pytest.raises(geraft.db.Unavailable):
                failing.commit()
            assert may_have_committed() is is_parallel
        failing.rollback()
        failing.executescript("BEGIN; UPDATE t SET v = 1")


def test_idle_transaction_is_ended_and_refuses_statements_until_rollback(connect: Connect) -> None:
    idle = connect(idle_seconds=0.05)
    idle.executescript("BEGIN; UPDATE t SET v = 1")
    connect().execute("INSERT INTO t VALUES (2, 0)")
    for sql in ("INSERT INTO t VALUES (3, 0)", "COMMIT"):
        with pytest.raises(TransactionAborted, match="idle"):
            idle.execute(sql)
    assert idle.needs_rollback
    idle.rollback()
    assert not idle.needs_rollback
    assert rows(idle) == [(1, 0), (2, 0)]


@pytest.mark.slow
def test_lease_is_renewed_while_the_transaction_is_open(store: Any, name: str) -> None:
    """The lease has its real length here."""
    with (
        closing(geraft.db.connect(store, name)) as holder,
        closing(geraft.db.connect(store, name, timeout=keeper.LEASE_SECONDS + 0.5)) as waiting,
    ):
        holder.executescript("CREATE TABLE t AS SELECT 0 AS v; BEGIN; UPDATE t SET v = 1")
        with pytest.raises(Locked):
            waiting.execute("UPDATE t SET v = 2")
        holder.commit()


@pytest.mark.long  # waits for three leases
def test_lease_of_an_attached_process_is_renewed_while_the_applier_is_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage, pauses = PageStore.stage, [keeper.LEASE_SECONDS * 3]

    def slow_stage(*arguments: Any) -> None:
        if pauses:
            time.sleep(pauses.pop())  # as a disk that stalls
        stage(*arguments)

    monkeypatch.setattr(PageStore, "stage", slow_stage)
    program = (
        "import sys, geraft, geraft.db, geraft.structures\n"
        "with geraft.open(sys.argv[1], geraft.structures.Structures, role='attach') as store:\n"
        "    geraft.db.connect(store).execute('CREATE TABLE t AS SELECT zeroblob(3000000) AS v')"
    )
    with geraft.open(tmp_path, Structures, id="n1", members=MEMBERS) as store:
        subprocess.run([sys.executable, "-c", program, tmp_path], check=True, timeout=120)
        with closing(geraft.db.connect(store)) as connection:
            assert (pauses, connection.execute("SELECT length(v) FROM t").fetchall()) == ([], [(3000000,)])


def test_dropped_connection_passes_the_lease_on(store: Any, name: str, connect: Connect) -> None:
    gc.disable()
    try:
        geraft.db.connect(store, name).execute("DELETE FROM t")
        connect().execute("UPDATE t SET v = 1")
    finally:
        gc.enable()
    assert rows(connect()) == [(1, 1)]


def test_settings_on_which_replication_depends_do_not_change(connect: Connect) -> None:
    connection = connect()
    connection.executescript("PRAGMA Locking_Mode = EXCLUSIVE; PRAGMA main.journal_mode = OFF; PRAGMA page_size = 512")
    connection.executescript("VACUUM; BEGIN; DELETE FROM t; ROLLBACK")
    connect().execute("UPDATE t SET v = 1")
    assert (rows(connection), rows(connection, "PRAGMA page_size")) == ([(1, 1)], [(4096,)])


@pytest.mark.parametrize("page_bytes", [1024, 8192])
def test_vacuum_to_another_page_size_is_not_committed(connect: Connect, page_bytes: int) -> None:
    connection = connect()
    connection.execute(f"PRAGMA temp.page_size = {page_bytes}")  # SQLite applies it to the next VACUUM of any file
    with pytest.raises(sqlite3.NotSupportedError):
        connection.execute("VACUUM")
    connection.execute("UPDATE t SET v = 1")
    assert (rows(connect()), rows(connect(), "PRAGMA integrity_check")) == ([(1, 1)], [("ok",)])


def test_pages_that_sqlite_never_wrote_are_committed_too(connect: Connect) -> None:
    connection, copy = connect(), sqlite3.connect(":memory:")
    connection.executescript("BEGIN; INSERT INTO t VALUES (2, zeroblob(50000)); DELETE FROM t WHERE id = 2; COMMIT")
    connect().backup(copy)  # reads each page
    assert (rows(copy), rows(copy, "PRAGMA integrity_check")) == ([(1, 0)], [("ok",)])
    copy.close()


def test_page_that_has_vanished_is_not_read_as_zeros(tmp_path: Path) -> None:
    with geraft.open(tmp_path, Structures, id="n1", members=MEMBERS) as store:  # other tests need an undamaged node
        with closing(geraft.db.connect(store)) as writer:
            writer.execute(f"CREATE TABLE t AS SELECT '{'v' * 20000}' AS v")
        (path,) = tmp_path.glob("databases/*.data")
        with path.open("r+b") as file:
            file.seek(file.read().rindex(b"v" * 4000) // 4096 * 4096)
            file.write(bytes(4096))  # as a hole in the file
        with closing(geraft.db.connect(store)) as reader, pytest.raises(Unavailable, match="has the wrong checksum"):
            rows(reader)


def test_reader_that_a_signal_handler_holds_up_does_not_stop_the_node(store: Any, name: str, connect: Connect) -> None:
    connection, found = connect(), []

    def handler(frame: Any, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name == "place_of":
            found.append(status(store, name).commits)

    sys.setprofile(handler)
    try:
        rows(connection)
    finally:
        sys.setprofile(None)
    assert found == [2]


def test_connection_works_after_a_backup_from_a_file_in_wal_mode(connect: Connect, tmp_path: Path) -> None:
    source, target = connect(), connect()
    source.execute("ATTACH ? AS other", (str(tmp_path / "other.db"),))
    source.executescript("PRAGMA other.journal_mode = WAL; CREATE TABLE other.t AS SELECT 7")
    source.backup(target, name="other")
    assert (rows(target), rows(connect())) == ([(7,)], [(7,)])


@pytest.mark.parametrize("function", ["xRead", "xWrite", "has_commit", "encode_difference"])
def test_signal_handler_cannot_write_during_a_statement(connect: Connect, function: str) -> None:
    connection, errors = connect(), []

    def handler(frame: Any, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name == function and not errors:
            with pytest.raises(sqlite3.OperationalError, match="signal handler") as raised:
                connection.execute("INSERT INTO t VALUES (2, 0)")
            errors.append(raised.value)

    sys.setprofile(handler)
    try:
        connection.execute("UPDATE t SET v = 1")
    finally:
        sys.setprofile(None)
    assert (len(errors), rows(connect())) == (1, [(1, 1)])


@pytest.mark.parametrize("sql", ["SELECT f()", "VALUES (f())", "WITH one AS (SELECT f()) SELECT * FROM one"])
def test_function_may_read_the_database(connect: Connect, sql: str) -> None:
    connection = connect()
    connection.create_function("f", 0, lambda: len(rows(connection)))
    assert rows(connection, sql) == [(1,)]


def test_function_cannot_commit_the_transaction_that_calls_it(connect: Connect) -> None:
    connection = connect()
    connection.create_function("finish", 0, connection.commit)
    connection.executescript("BEGIN; UPDATE t SET v = 1")
    with pytest.raises(sqlite3.OperationalError):
        connection.execute("SELECT finish()")
    connection.commit()
    assert rows(connect()) == [(1, 1)]


def test_closing_a_connection_during_its_statement_does_not_drop_the_commit(connect: Connect) -> None:
    connection = connect()

    def close() -> int:
        with suppress(sqlite3.Error):
            connection.close()
        return 1

    connection.create_function("close", 0, close)
    connection.execute("UPDATE t SET v = close()")
    assert rows(connect()) == [(1, 1)]


@pytest.mark.parametrize(
    ("consistency", "outside", "within"), [("linearizable", 2, 2), ("request", 2, 1), ("stale", 0, 0)]
)
@pytest.mark.usefixtures("asking_reads")
def test_consistency_decides_how_often_reads_ask(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, consistency: str, outside: int, within: int
) -> None:
    link, asked = connect()._link, []
    query = link._query
    monkeypatch.setattr(link, "_query", lambda: asked.append(query()))

    def count_questions() -> int:
        asked.clear()
        assert rows(connect(consistency=consistency)) == rows(connect(consistency=consistency))
        return len(asked)

    with request_block():
        assert count_questions() == within
    assert count_questions() == outside


@pytest.mark.extended
def test_large_transaction_needs_little_memory(tmp_path: Path) -> None:
    program = f"""
import sys, tracemalloc, geraft, geraft.db
from geraft.db.write_lease import WAITING
from geraft.structures import Structures
connection = geraft.db.connect(geraft.open(sys.argv[1], Structures, id="n1", role="attach"), isolation_level=None)
tracemalloc.start()
connection.execute("CREATE TABLE t AS {ROWS.format(10_000)} SELECT i, zeroblob(3000) AS b FROM rows")
connection.executescript("BEGIN; UPDATE t SET b = randomblob(3000); SAVEPOINT a; DELETE FROM t; ROLLBACK TO a; END")
print(tracemalloc.get_traced_memory()[1])
"""
    with geraft.open(tmp_path, Structures, id="n1", members=MEMBERS) as store:
        peak_bytes = int(subprocess.check_output([sys.executable, "-c", program, tmp_path], timeout=120))
        with closing(geraft.db.connect(store)) as connection:
            assert rows(connection, "SELECT count(DISTINCT b) FROM t") == [(10_000,)]
            assert rows(connection, "PRAGMA integrity_check") == [("ok",)]
    assert peak_bytes < 20_000_000  # pages and journal have 40 MB each


def test_transaction_fits_itself_to_the_size_limit_of_commands() -> None:
    app, config = to_raft_app(ObjectApp(Structures)), Config(command_bytes_max=20_000)
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap=MEMBERS, config=config) as node:
        with closing(geraft.db.connect(node)) as connection:
            connection.execute("CREATE TABLE t AS SELECT randomblob(100000) AS b")
        with closing(geraft.db.connect(Structures.over(node))) as connection:
            assert rows(connection, "SELECT length(b) FROM t") == [(100_000,)]
        directory = app.databases_directory
    assert not os.path.exists(directory)


def test_stopped_node_makes_statements_fail_with_an_error_of_sqlite3(tmp_path: Path) -> None:
    with geraft.open(tmp_path, Structures, id="n1", members=MEMBERS) as store:
        connection = geraft.db.connect(store)
        connection.executescript("CREATE TABLE t (x); BEGIN; INSERT INTO t VALUES (1)")
    with pytest.raises(Unavailable):
        connection.commit()
    connection.rollback()
    with pytest.raises(Unavailable):
        rows(connection)
    connection.close()


@pytest.mark.parametrize(
    "options",
    [
        *({"name": name} for name in ("", "../x", "x\n")),
        *({"timeout": -1}, {"timeout": float("nan")}, {"idle_seconds": 0}, {"consistency": "own_writes"}),
    ],
    ids=str,
)
def test_invalid_arguments_are_rejected(store: Any, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        geraft.db.connect(store, **options)


def test_nothing_is_written_to_another_app(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="pass the result of"):
        geraft.db.connect(str(tmp_path))
    with geraft.open(tmp_path, KeyValueApp, id="n1", members=MEMBERS) as node:
        with closing(geraft.db.connect(node)) as connection, pytest.raises(sqlite3.NotSupportedError):
            connection.execute("CREATE TABLE t (x)")
        assert list(node.feed(after=0, timeout_seconds=0.05)) == []


def test_progress_handler_does_not_abort_the_clean_up(connect: Connect) -> None:
    def interrupt() -> None:
        connection.set_progress_handler(lambda: True, 1)
        raise KeyboardInterrupt

    connection = connect()
    connection.create_function("interrupt", 0, interrupt)
    connection.executescript("BEGIN IMMEDIATE; UPDATE t SET v = 1")
    with pytest.raises(KeyboardInterrupt):
        connection.execute("SELECT interrupt()")
    connection.rollback()
    assert connect().execute("UPDATE t SET v = v + 2 RETURNING v").fetchall() == [(2,)]
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        connection.execute("SELECT * FROM t")
