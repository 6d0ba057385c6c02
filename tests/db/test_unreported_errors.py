"""A statement commits nothing after a callback has failed, even if the callback can't report that to SQLite."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from geraft.db import Connection, TransactionAborted
from geraft.db.adapter import callbacks

pytestmark = pytest.mark.slow

Connect = Callable[..., Connection]
INSERT = "INSERT INTO users SELECT 'guest of ' || name FROM users NOT INDEXED"
WRITES = [
    INSERT,
    f"{INSERT} RETURNING name",
    f"WITH unused AS (SELECT 1) {INSERT} RETURNING name",
    "INSERT OR FAIL INTO users VALUES ('one')",
    "REPLACE INTO users VALUES ('one') RETURNING name",
    "UPDATE users SET name = 'former ' || name",
    "DELETE FROM users WHERE +name = 'nobody'",
    "CREATE INDEX descending ON users (name DESC)",
    "REINDEX",
    "INSERT INTO own SELECT name FROM users NOT INDEXED",
]


class Stop(BaseException):
    pass


class Collation:
    """Compares strings. After fail_with(), its third call raises or returns the given outcome."""

    def __init__(self) -> None:
        self._calls_left = -1
        self._outcome: Any = None

    def fail_with(self, outcome: Any, calls: int = 3) -> None:
        self._calls_left, self._outcome = calls, outcome

    def __call__(self, left: str, right: str) -> Any:
        self._calls_left -= 1
        if self._calls_left:
            return (left > right) - (left < right)
        if isinstance(self._outcome, type):
            raise self._outcome
        return self._outcome


class FailingSum:
    def step(self, value: object) -> None:
        pass

    inverse = step

    def value(self) -> int:
        return 1

    def finalize(self) -> int:
        raise ValueError


@pytest.fixture
def collation() -> Collation:
    return Collation()


@pytest.fixture
def db(connect: Connect, collation: Collation) -> Connection:
    db = connect()
    db.create_collation("own", collation)
    db.executescript(
        """
        BEGIN;
        CREATE TABLE users (name TEXT COLLATE own);
        CREATE INDEX by_name ON users (name);
        CREATE TEMP TABLE own (name TEXT COLLATE own UNIQUE);
        """
    )
    db.executemany("INSERT INTO users VALUES (?)", [(f"user {number * 37 % 50}",) for number in range(50)])
    db.commit()
    return db


def content_of(db: Connection) -> list[Any]:
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    return [db.execute(f"SELECT * FROM {table}").fetchall() for table in ("users", "own", "t", "sqlite_schema")]


@pytest.mark.parametrize("outcome", [ValueError, OverflowError, MemoryError, Stop, None])
@pytest.mark.parametrize("method", ["execute", "executemany", "executescript"])
def test_failed_comparison_commits_nothing(db: Connection, collation: Collation, method: str, outcome: Any) -> None:
    before = content_of(db)
    arguments = [[()]] if method == "executemany" else []
    for sql in [*WRITES, "VACUUM"]:
        collation.fail_with(outcome)
        with pytest.raises(outcome if outcome in (Stop, MemoryError) else sqlite3.DatabaseError):
            getattr(db, method)(sql, *arguments)
        assert content_of(db) == before, sql


def test_exception_that_the_wrapper_misses_commits_nothing(
    db: Connection, collation: Collation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler may raise before the first line of the wrapper."""
    monkeypatch.setattr(callbacks, "wrap_collation", lambda compare: compare)
    db.create_collation("own", collation)
    db.set_progress_handler(lambda: False, 1000)
    db.set_authorizer(lambda *_: sqlite3.SQLITE_OK)
    before = content_of(db)
    for sql in [*WRITES, "VACUUM"]:
        collation.fail_with(ValueError)
        with pytest.raises(ValueError):
            db.execute(sql)
        assert content_of(db) == before, sql


@pytest.mark.parametrize("outcome", [ValueError, Stop])
@pytest.mark.parametrize(("begin", "commit"), [("BEGIN", "COMMIT"), ("SAVEPOINT first", "RELEASE first")])
def test_transaction_needs_a_rollback(
    db: Connection, collation: Collation, begin: str, commit: str, outcome: Any
) -> None:
    before = content_of(db)
    for sql in WRITES:
        db.execute(begin)
        collation.fail_with(outcome)
        with pytest.raises((sqlite3.OperationalError, Stop)):
            db.execute(sql)
        with pytest.raises(sqlite3.OperationalError):
            db.execute("ROLLBACK TO unknown")
        for refused in ("SAVEPOINT later", "SELECT * FROM users", commit):
            with pytest.raises(TransactionAborted, match="roll back before"):
                db.execute(refused)
        assert db.needs_rollback
        db.rollback()
        assert not db.needs_rollback
        assert content_of(db) == before, sql


def test_transaction_continues_from_a_savepoint(db: Connection, collation: Collation) -> None:
    for sql in WRITES:
        db.executescript("BEGIN; UPDATE t SET v = v + 1; SAVEPOINT attempt")
        before = content_of(db)
        collation.fail_with(ValueError)
        with pytest.raises(sqlite3.OperationalError, match="collation raised"):
            db.execute(sql)
        db.execute("ROLLBACK TO attempt")
        db.commit()
        assert content_of(db) == before, sql


def test_pages_that_have_left_the_cache_are_discarded(db: Connection, collation: Collation) -> None:
    before = content_of(db)
    db.execute("PRAGMA cache_size = 10")
    collation.fail_with(ValueError, calls=200)
    with pytest.raises(sqlite3.OperationalError, match="collation raised"):
        db.execute("INSERT INTO users SELECT name || hex(zeroblob(5000)) FROM users")
    assert content_of(db) == before


@pytest.mark.parametrize("returning", ["", " RETURNING 1"])
@pytest.mark.parametrize("begin", ["", "BEGIN"])
def test_failed_finalize_and_invalid_text_commit_nothing(db: Connection, begin: str, returning: str) -> None:
    db.create_window_function("moving", 1, FailingSum)
    before = content_of(db)
    for rows in ("VALUES (CAST(x'ff' AS TEXT))", "SELECT moving(v) OVER (ROWS 1 PRECEDING) FROM t"):
        db.execute(begin)
        with pytest.raises(sqlite3.OperationalError):
            db.execute(f"INSERT INTO users {rows}{returning}")
        with suppress(TransactionAborted):
            db.commit()
        db.rollback()
        assert content_of(db) == before, rows


@pytest.mark.parametrize("returning", ["", " RETURNING 1"])
def test_failed_finalize_of_a_partition_commits_nothing(connect: Connect, returning: str) -> None:
    """SQLite finalizes here before the first row of the result. The connection has no collation."""
    db = connect()
    db.create_window_function("moving", 1, FailingSum)
    with pytest.raises(sqlite3.OperationalError, match="finalize"):
        db.execute(
            "INSERT INTO t (v) SELECT moving(column1) OVER (PARTITION BY column1 ROWS 1 PRECEDING)"
            f" FROM (VALUES (1), (2)){returning}"
        )
    assert db.execute("SELECT * FROM t").fetchall() == [(1, 0)]


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("UPDATE t SET v = attempt()", INSERT),
        ("BEGIN IMMEDIATE; SELECT attempt(); COMMIT", INSERT),
        ("INSERT INTO own VALUES (attempt())", "REPLACE INTO own VALUES ('a'), ('b'), ('c'), ('d')"),
    ],
)
def test_function_cannot_hide_the_failure(db: Connection, collation: Collation, outer: str, inner: str) -> None:
    def attempt() -> None:
        with suppress(sqlite3.Error):
            db.execute(inner)

    db.create_function("attempt", 0, attempt)
    before = content_of(db)
    collation.fail_with(ValueError)
    with pytest.raises(TransactionAborted):
        db.executescript(outer)
    db.rollback()
    assert content_of(db) == before


@pytest.mark.parametrize(
    ("rest", "message"),
    [("FROM t", "finalize"), ("FROM t RETURNING 1", "finalize"), ("OVER () FROM t", "may not be used as a window")],
)
def test_failed_aggregate_commits_nothing(connect: Connect, rest: str, message: str) -> None:
    db = connect()
    db.create_aggregate("failing", 1, FailingSum)
    with pytest.raises(sqlite3.OperationalError, match=message):
        db.execute(f"INSERT INTO t (v) SELECT failing(v) {rest}")
    assert db.execute("SELECT * FROM t").fetchall() == [(1, 0)]


def test_failed_queries_and_reported_errors_keep_the_transaction(db: Connection, collation: Collation) -> None:
    db.create_aggregate("failing", 1, FailingSum)
    db.executescript("BEGIN; UPDATE t SET v = 1")
    collation.fail_with(ValueError)
    for sql in (
        "WITH unused AS (SELECT 1) SELECT * FROM users NOT INDEXED ORDER BY name",
        "INSERT INTO t VALUES (1, 0)",
        "INSERT INTO t (v) SELECT failing(v) FROM t",
    ):
        with pytest.raises(sqlite3.DatabaseError):
            db.execute(sql)
    db.commit()
    assert db.execute("SELECT * FROM t").fetchall() == [(1, 1)]


def test_healthy_writes_commit_and_keep_the_interval_of_the_progress_handler(db: Connection) -> None:
    db.set_progress_handler(lambda: True, 10**8)
    for sql in [*WRITES[:-1], "VACUUM"]:
        db.execute(sql)
    assert len(content_of(db)[0]) == 402
    db.set_progress_handler(lambda: True, 100)
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        db.execute(f"{INSERT} RETURNING name")
    assert db.execute("SELECT 1").fetchall() == [(1,)]


@pytest.mark.parametrize("begin", ["", "BEGIN"])
@pytest.mark.parametrize("method", ["execute", "executemany", "executescript"])
def test_returned_invalid_text_keeps_the_write(db: Connection, begin: str, method: str) -> None:
    """The same happens on a connection without collations."""
    db.autocommit = True
    db.execute(begin)
    arguments = [[()]] if method == "executemany" else []
    with pytest.raises((sqlite3.OperationalError, UnicodeDecodeError), match="decode"):
        getattr(db, method)("UPDATE t SET v = 1 RETURNING CAST(x'ff' AS TEXT)", *arguments)
    assert not db.needs_rollback
    if begin:
        db.execute("COMMIT")
    assert db.execute("SELECT * FROM t").fetchall() == [(1, 1)]


def test_rows_of_other_statements_do_not_prevent_a_commit(db: Connection) -> None:
    db.create_function("nested", 0, lambda: db.execute("INSERT INTO own VALUES ('a') RETURNING 0").fetchone()[0])
    db.executescript("CREATE VIRTUAL TABLE words USING fts5(word); INSERT INTO words VALUES ('one')")
    for condition in ("nested()", "v IN (SELECT word FROM words('one'))"):
        assert db.execute(f"DELETE FROM t WHERE {condition} RETURNING v").fetchall() == []
    assert db.execute("SELECT * FROM own").fetchall() == [("a",)]


@pytest.mark.parametrize(
    "sql",
    [f"{INSERT} WHERE nested() RETURNING 1", f" ; /* é */ {INSERT} RETURNING 1 ; -- end", f"{INSERT} RETURNING 1\n"],
)
def test_nested_statements_and_comments_do_not_hide_the_failure(db: Connection, collation: Collation, sql: str) -> None:
    db.create_function("nested", 0, lambda: db.execute("UPDATE t SET v = 1 RETURNING v").fetchone()[0])
    before = content_of(db)
    for run in (db.execute, db.executescript):
        collation.fail_with(ValueError)
        with pytest.raises(sqlite3.OperationalError, match="collation raised"):
            run(sql)
        assert content_of(db) == before


def test_virtual_table_does_not_hide_the_failure(db: Connection, collation: Collation) -> None:
    db.execute("CREATE VIRTUAL TABLE words USING fts5(word)")
    db.execute("CREATE TRIGGER copy AFTER INSERT ON users BEGIN INSERT INTO words VALUES (new.name); END")
    before = content_of(db)
    collation.fail_with(ValueError)
    with pytest.raises(sqlite3.OperationalError, match="collation raised"):
        db.execute(f"{INSERT} RETURNING name")
    assert content_of(db) == before


def test_statement_is_checked_after_a_change_of_the_schema(db: Connection, collation: Collation) -> None:
    sql = f"{INSERT} WHERE ? RETURNING name"
    for number in range(2):
        assert db.execute(sql, [False]).fetchall() == []
        db.execute(f"CREATE TABLE later_{number} (v)")
    before = content_of(db)
    collation.fail_with(ValueError)
    with pytest.raises(sqlite3.OperationalError, match="collation raised"):
        db.execute(sql, [True])
    assert content_of(db) == before


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # APSW raises only the first exception
def test_second_exception_during_the_reset_commits_nothing(
    db: Connection, collation: Collation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler of a signal that arrives after the collation has failed runs in the next callback."""

    def interrupt(*_: object) -> None:
        raise Stop

    monkeypatch.setattr("geraft.db.unreported_errors._ResetWatch._on_end", interrupt)
    before = content_of(db)
    collation.fail_with(ValueError)
    with pytest.raises((sqlite3.OperationalError, Stop)):
        db.execute(f"{INSERT} RETURNING name")
    assert content_of(db) == before
