"""Temporary and attached tables: they need no write lease, and they survive failed commits and crashes."""

from __future__ import annotations

import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import gevent
import pytest
from test_db_transactions import lose_lease, rows

from geraft.db import CommitUnknown, Connection, TransactionAborted, Unavailable, vfs
from geraft.db.spill import WrittenPages

Connect = Callable[..., Connection]
ALL_TABLES = "SELECT (SELECT v FROM t), (SELECT count(*) FROM own), (SELECT count(*) FROM beside)"
WRITE_ALL = "BEGIN; UPDATE t SET v = 1; INSERT INTO own VALUES (1); INSERT INTO beside VALUES (1)"


@pytest.fixture
def local(connect: Connect, tmp_path: Path) -> Connection:
    """A connection with the temporary table `own` and the attached table `beside`, which does not wait for a lease."""
    connection = connect(timeout=0)
    connection.execute("ATTACH ? AS other", (str(tmp_path / "other.db"),))
    connection.executescript("CREATE TEMP TABLE own (x); CREATE TABLE other.beside (x)")
    return connection


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TEMP TABLE copy AS SELECT * FROM t; DROP TABLE copy",
        "CREATE TABLE other.copy AS SELECT * FROM t; ALTER TABLE copy ADD COLUMN y",
        "INSERT INTO own SELECT v FROM t; UPDATE own SET x = (SELECT id FROM t)",
        "BEGIN; INSERT INTO beside SELECT v FROM t; DELETE FROM own WHERE x IN (SELECT v FROM t); COMMIT",
    ],
)
def test_write_to_a_local_table_needs_no_lease(connect: Connect, local: Connection, sql: str) -> None:
    connect().executescript("BEGIN; UPDATE t SET v = 1")
    local.executescript(sql)


@pytest.mark.parametrize("first", ["CREATE TEMP TABLE own (x)", "ATTACH '' AS other; CREATE TABLE other.own (x)"])
def test_transaction_on_a_local_table_does_not_stop_writers(connect: Connect, first: str) -> None:
    connect().executescript(f"{first}; BEGIN; INSERT INTO own SELECT v FROM t")
    assert connect(timeout=0).execute("UPDATE t SET v = 1").rowcount == 1


def test_transaction_commits_replicated_and_local_tables(connect: Connect, local: Connection) -> None:
    local.executescript(f"{WRITE_ALL}; COMMIT")
    assert (rows(local, ALL_TABLES), rows(connect())) == ([(1, 1, 1)], [(1, 1)])


@pytest.mark.parametrize("journal_mode", ["DELETE", "WAL"])
def test_refused_commit_rolls_back_the_local_tables(
    store: Any, connect: Connect, local: Connection, journal_mode: str
) -> None:
    local.executescript(f"PRAGMA other.journal_mode = {journal_mode}; {WRITE_ALL}")
    lose_lease(local)
    connect().execute("UPDATE t SET v = 2")
    with pytest.raises(TransactionAborted):
        local.commit()
    local.rollback()
    assert rows(local, ALL_TABLES) == [(2, 0, 0)]


def test_attached_file_that_fails_after_the_replicated_commit_is_reported_and_whole(
    local: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise apsw.FullError("disk full")

    local.executescript(WRITE_ALL)
    with monkeypatch.context() as patch, pytest.raises(CommitUnknown, match="replicated tables are committed"):
        patch.setattr(vfs.AttachedJournal, "xSync", fail)
        local.commit()
    local.rollback()
    assert rows(local, ALL_TABLES) == [(1, 0, 0)]


# The limit for file sizes ends the process when SQLite extends the second file, after it has overwritten pages of both.
CRASHING = """
import os, resource, signal, sys, geraft, geraft.db, geraft.structures
os.chdir(sys.argv[1])
store = geraft.open("n1", geraft.structures.Structures, id="n1", members={"n1": "127.0.0.1:0"})
connection = geraft.db.connect(store)
connection.executescript("CREATE TABLE t (v); ATTACH 'a.db' AS a; ATTACH 'b.db' AS b")
connection.execute("INSERT INTO t VALUES (1)")
connection.execute("UPDATE a.t SET v = 1 WHERE rowid = 1")
connection.execute("INSERT INTO b.t VALUES (zeroblob(1e6))")
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (os.path.getsize("b.db") + 40960, resource.RLIM_INFINITY))
connection.commit()
"""


@pytest.mark.slow  # starts an interpreter
def test_attached_files_are_whole_after_a_crash_in_the_commit(tmp_path: Path) -> None:
    paths = [tmp_path / "a.db", tmp_path / "b.db"]
    for path in paths:
        with closing(sqlite3.connect(path)) as file:
            file.executescript("CREATE TABLE t (v); INSERT INTO t VALUES (0), (zeroblob(2e7))")
    assert subprocess.run([sys.executable, "-c", CRASHING, tmp_path], timeout=100).returncode == -signal.SIGXFSZ
    for path in paths:
        assert Path(f"{path}-journal").exists()
        with closing(sqlite3.connect(path)) as file:
            assert rows(file, "PRAGMA integrity_check") + rows(file, "SELECT count(*), min(v) FROM t") == [
                ("ok",),
                (2, 0),
            ]


@pytest.mark.parametrize("restores_pages", [True, False])
def test_rollback_of_a_half_written_commit_is_not_sent(
    connect: Connect, local: Connection, monkeypatch: pytest.MonkeyPatch, restores_pages: bool
) -> None:
    """A rollback syncs the file as a commit does. SQLite restores no page if the journal names a super-journal."""
    put, failing = WrittenPages.put, [2]

    def put_or_fail(pages: WrittenPages, number: int, page: bytes) -> None:
        if number in failing:
            failing.clear()
            raise OSError("No space left on device")
        put(pages, number, page)

    local.executescript(f"{WRITE_ALL}; CREATE TABLE u (x)")
    monkeypatch.setattr(WrittenPages, "put", put_or_fail)
    if not restores_pages:
        monkeypatch.setattr(vfs, "_without_super_journal", bytes)
    with pytest.raises(Unavailable, match="No space left"):
        local.commit()
    assert rows(connect(), "SELECT name, v FROM sqlite_schema, t") == [("t", 0)]


def test_wait_for_an_attached_file_lets_other_greenlets_run(
    connect: Connect, local: Connection, tmp_path: Path
) -> None:
    waiting = connect(timeout=30)
    waiting.execute("ATTACH ? AS other", (str(tmp_path / "other.db"),))
    local.executescript("BEGIN; INSERT INTO beside VALUES (1)")
    gevent.spawn(local.commit)
    waiting.execute("INSERT INTO beside VALUES (3)")
    assert rows(waiting, "SELECT * FROM beside") == [(1,), (3,)]
