"""A statement of geraft.db runs once, whatever it waits for. Also open results, and the states of a connection."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any
from unittest.mock import Mock

import pytest
from test_db_transactions import ROWS, lose_lease, rows

import geraft.db
from geraft.db import Connection, Locked, state
from geraft.db.repeated_reads import RepeatingConnection

pytestmark = pytest.mark.slow

Connect = Callable[..., Connection]
COUNTERS = "changes(), total_changes(), last_insert_rowid()"
READ_AND_WRITE = "SELECT 1; DELETE FROM t WHERE 0; UPDATE t SET v = {}"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT id FROM t UNION ALL SELECT i + 1 FROM n) SELECT i, zeroblob(1000) FROM n"


def commit_while_it_waits(waiting: Connection, other: Connection, patch: pytest.MonkeyPatch) -> None:
    """Let the other connection commit just before the waiting one gets the lease."""
    acquire = waiting._link.acquire

    def acquire_second(*arguments: Any) -> Any:
        patch.setattr(waiting._link, "acquire", acquire)
        other.execute("UPDATE t SET v = 7 WHERE id = 1")
        return acquire(*arguments)

    patch.setattr(waiting._link, "acquire", acquire_second)


@pytest.mark.parametrize("begin", ["", "BEGIN"])
@pytest.mark.parametrize("setup", ["", "CREATE TEMP TABLE own (x)"])
@pytest.mark.parametrize("prefix", ["", "WITH unused AS (SELECT 1)"])
def test_wait_for_the_lease_leaves_no_trace(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, begin: str, setup: str, prefix: str
) -> None:
    connection, seen = connect(), []
    connection.create_function("note", -1, lambda *values: seen.append(values))
    connection.executescript(f"{setup}; INSERT INTO t VALUES (2, 0), (3, 0); {begin}")
    commit_while_it_waits(connection, connect(), monkeypatch)
    connection.execute(f"{prefix} INSERT INTO t SELECT 4, note(v, {COUNTERS}) FROM t WHERE id = 1")
    connection.commit()
    assert (seen, len(rows(connect()))) == ([(7, 2, 2, 3)], 4)


def test_transaction_stops_waiting_for_the_lease_once_its_read_is_outdated(connect: Connect) -> None:
    late = connect(timeout=600)
    late.executescript("BEGIN; SELECT * FROM t")
    connect().executescript("UPDATE t SET v = 1; BEGIN IMMEDIATE")
    late._link._seen = 0, 0, 0  # as if another process had written
    with pytest.raises(Locked) as raised:
        late.execute("UPDATE t SET v = 2")
    assert raised.value.is_outdated


def test_invalid_write_does_not_wait_for_the_lease(connect: Connect) -> None:
    connect().execute("BEGIN IMMEDIATE")
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        connect(timeout=0).execute("DELETE FROM missing")


def test_write_that_sqlite_does_not_retry_releases_the_lease(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    connection = connect()
    connection.executescript("PRAGMA busy_timeout = 0; BEGIN")
    commit_while_it_waits(connection, connect(), monkeypatch)
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        connection.execute("DROP TABLE t")
    connect(timeout=0).execute("UPDATE t SET v = 1")
    assert (connection.in_transaction, rows(connection)) == (True, [(1, 1)])


def test_statement_starts_again_on_a_replaced_page_store_unless_it_would_notice(connect: Connect) -> None:
    connection = connect()
    for sql in ("INSERT INTO t VALUES (2, 0)", "INSERT INTO t SELECT 3, last_insert_rowid()"):
        connection.execute(sql)
        connection._file.lineage = b"earlier"  # as if the page store were replaced
    with pytest.raises(Locked, match="has reset changes"):
        connection.execute("INSERT INTO t SELECT 4, 0 WHERE changes() = 0")
    assert rows(connection) == [(1, 0), (2, 0), (3, 2)]


def test_repeated_transaction_does_not_show_a_trigger_a_wrong_count_of_changes(connect: Connect) -> None:
    connection = connect(factory=RepeatingConnection)
    connection.executescript(
        "CREATE TABLE u (x); CREATE TABLE seen (x); INSERT INTO t VALUES (2, 0);"
        "CREATE TRIGGER note BEFORE INSERT ON u BEGIN INSERT INTO seen VALUES (changes()); END"
    )
    connection.execute("BEGIN")
    rows(connection, "SELECT * FROM u")
    connect().execute("UPDATE t SET v = 1")
    with pytest.raises(Locked, match="has reset changes"):
        connection.execute("INSERT INTO u VALUES (1)")


@pytest.mark.parametrize("pragma", ["synchronous = OFF", "cache_size = 1", "auto_vacuum = FULL; VACUUM"])
def test_commit_that_shrinks_or_grows_the_file_is_whole_with_any_setting(connect: Connect, pragma: str) -> None:
    connection = connect()
    connection.executescript(f"PRAGMA {pragma}; INSERT INTO t VALUES (2, zeroblob(1e5)); DELETE FROM t WHERE id = 2")
    connection.execute("VACUUM")
    assert rows(connect(), "PRAGMA integrity_check") == [("ok",)]
    assert connection._file.page_count == rows(connect(), "PRAGMA page_count")[0][0] <= 3


@pytest.mark.parametrize("sql", ["UPDATE t SET v = 1", "CREATE TEMP TABLE own (x)"])
def test_exception_after_the_commit_does_not_deny_that_commit(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    connection = connect()
    connection.executescript(f"BEGIN; {sql}")
    monkeypatch.setattr(connection, "_note_use", Mock(side_effect=KeyboardInterrupt))
    for error in (KeyboardInterrupt, geraft.db.CommitUnknown):
        with pytest.raises(error):
            connection.commit()


# Open results


def test_query_beside_an_open_result_does_not_read_that_result(connect: Connect) -> None:
    connection = connect()
    result = connection.execute(ENDLESS)
    assert (rows(connection), result._spilled, len(result.fetchmany(1000))) == ([(1, 0)], None, 1000)


@pytest.mark.parametrize("sql", ["SELECT v FROM t", "UPDATE t SET v = v RETURNING v"])
def test_result_that_exceeds_its_buffer_raises_after_the_buffered_rows(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    monkeypatch.setattr("geraft.db.connection.BUFFERED_BYTES", 2**20)
    connection, numbers = connect(), []
    result = connection.execute(ENDLESS)
    connect().execute("UPDATE t SET v = 1")
    assert rows(connection, sql) == [(1,)]
    with pytest.raises(sqlite3.OperationalError, match="exceed 1 MiB"):
        numbers.extend(number for number, _ in result)
    assert numbers == list(range(1, len(numbers) + 1)) and 1000 < len(numbers) < 1500


@pytest.mark.parametrize("begin", ["", "BEGIN"])
def test_whole_table_fits_into_the_buffer(connect: Connect, monkeypatch: pytest.MonkeyPatch, begin: str) -> None:
    monkeypatch.setattr("geraft.db.connection.BUFFERED_BYTES", 0)
    connection = connect()
    connection.executescript(f"{ROWS.format(999)} INSERT INTO t SELECT NULL, zeroblob(100) FROM rows")
    connection.executescript(f"PRAGMA cache_size = 1; {begin}")
    result = connection.execute("SELECT * FROM t")
    connection.execute("UPDATE t SET v = 1 WHERE id = 1")
    connection.commit()
    assert len(result.fetchall()) == 1000


# States


def test_connection_makes_exactly_the_documented_transitions(
    monkeypatch: pytest.MonkeyPatch, store: Any, name: str, connect: Connect
) -> None:
    documented = {
        (source, target)
        for sources, target in re.findall(r"^\| ([A-Z, ]+?) +\| ([A-Z]+) ", state.__doc__, re.MULTILINE)
        for source in sources.split(", ")
    }
    made = set()

    class Recording(Connection):
        def __setattr__(self, key: str, value: Any) -> None:
            if key == "_state" and key in vars(self):
                made.add((self._state.name, value.name))
            super().__setattr__(key, value)

        def _step(self, step: Callable[[], Any]) -> Any:
            result = super()._step(step)
            if self._state is interrupted and self._statement.keyword not in ("BEGIN", "ROLLBACK"):
                raise KeyboardInterrupt
            return result

    monkeypatch.setattr("geraft.db.keeper.Keeper.is_blocked_by_caller", lambda *_: False)  # as in another thread

    def lose_lease_to_a_writer() -> None:
        lose_lease(connection)
        connect().execute("VACUUM")

    with closing(geraft.db.connect(store, name, factory=Recording, isolation_level=None)) as connection:
        connection.create_function("lose", 0, lose_lease_to_a_writer)
        for interrupted in (None, state.READY, state.WRITING, state.COMMITTED):  # noqa: B007  # Recording reads it
            for begin, end in (("", ""), ("BEGIN", "COMMIT")):
                for value in ("random()", "lose()"):
                    with suppress(KeyboardInterrupt, geraft.db.TransactionAborted):
                        connection.executescript(f"{begin}; {READ_AND_WRITE.format(value)}; {end}")
                    connection.rollback()
    assert made == documented
