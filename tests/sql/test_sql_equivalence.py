"""Random statements have the same results as on plain SQLite, on every node, across crashes, restarts and snapshots."""

from __future__ import annotations

import contextlib
import sqlite3
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sql_replicas import Replica, outcome_of

from geraft.sql.queries import fetch_result
from geraft.sql.result import Result
from geraft.sql.statements import Statement, pack_statements

pytestmark = pytest.mark.slow

SCHEMA = [
    "CREATE TABLE a (id INTEGER PRIMARY KEY, n INT UNIQUE, s TEXT DEFAULT 'x' CHECK (s <> 'bad'))",
    "CREATE TABLE b (id INTEGER PRIMARY KEY AUTOINCREMENT, a INT REFERENCES a(id) ON DELETE CASCADE, v)",
    "CREATE TABLE noted (what TEXT, id INT, last INT)",
    "CREATE TRIGGER a_new AFTER INSERT ON a BEGIN INSERT INTO noted VALUES ('new', new.id, last_insert_rowid()); END",
    "CREATE TRIGGER a_gone BEFORE DELETE ON a WHEN old.n = 7 BEGIN SELECT RAISE(ABORT, 'seven stays'); END",
    "CREATE TRIGGER b_gone AFTER DELETE ON b WHEN old.v = 3 BEGIN SELECT RAISE(ROLLBACK, 'three stays'); END",
    "CREATE VIEW both AS SELECT a.id, s, v FROM a LEFT JOIN b ON b.a = a.id",
]

numbers = st.integers(0, 9)
REST = st.one_of(st.binary(max_size=3), st.floats(allow_nan=False))
values = st.one_of(numbers, st.none(), st.sampled_from(["bad", "good", "\u00e9\0x"]), REST)
TEMPLATES = [
    "INSERT INTO a (n, s) VALUES (?, ?)",
    "INSERT INTO a (n, s) VALUES (?, ?) RETURNING id, n",
    "INSERT OR REPLACE INTO a (n, s) VALUES (?, ?)",
    "INSERT OR IGNORE INTO a (n, s) VALUES (?, ?)",
    "INSERT OR ROLLBACK INTO a (n, s) VALUES (?, ?)",
    "INSERT INTO a (n, s) VALUES (?, ?) ON CONFLICT (n) DO UPDATE SET s = quote(excluded.s) || quote(s)",
    "INSERT INTO b (a, v) VALUES (?, ?)",
    "INSERT INTO b (a, v) SELECT id, ? FROM a WHERE n > ?",
    "UPDATE a SET n = ?, s = ? WHERE id % 2",
    "UPDATE b SET v = v + ? WHERE a > ? RETURNING *",
    "DELETE FROM a WHERE n = ? OR s = ?",
    "DELETE FROM b WHERE id > ? AND v IS NOT ?",
    "DELETE FROM noted WHERE id < ? AND last IS NOT ?",
    "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT 3) INSERT INTO noted SELECT ?, i, ? FROM r",
    "SELECT s, count(*) FROM both WHERE v IS NOT ? AND s IS NOT ? GROUP BY s",
    "INSERT INTO nothing VALUES (?, ?)",
    "INSERT INTO a (n) VALUES (?)",
]
DDL = [
    "CREATE INDEX i ON a (s)",
    "DROP INDEX i",
    "ALTER TABLE a ADD COLUMN more INT DEFAULT 5",
    "CREATE TABLE IF NOT EXISTS extra AS SELECT * FROM both ORDER BY 1, 2, 3",  # else ANALYZE may change the order
    "DROP TABLE extra",
    "REINDEX",
    "ANALYZE",
]
statement = st.one_of(
    st.builds(lambda sql, one, two: Statement(sql, [one, two]), st.sampled_from(TEMPLATES), values, values),
    st.builds(
        lambda sql, rows: Statement(sql, rows, True),
        st.sampled_from(TEMPLATES[2:11]),
        st.lists(st.tuples(numbers, values).map(list), max_size=3),
    ),
    st.sampled_from(DDL).map(Statement),
)
call = st.one_of(statement.map(lambda one: [one]), st.lists(statement, min_size=2, max_size=4))
event = st.sampled_from(["commit", "commit", "crash", "restart", "snapshot"])


def on_plain_sqlite(plain: sqlite3.Connection, statements: list[Statement]) -> list[Result] | str:
    """Execute the statements as one transaction on a plain connection."""
    plain.execute("BEGIN")
    results = []
    try:
        for sql, parameters, many in statements:
            results.append(fetch_result((plain.executemany if many else plain.execute)(sql, parameters)))
        plain.execute("COMMIT")
    except (sqlite3.Error, OverflowError) as error:
        if plain.in_transaction:
            plain.execute("ROLLBACK")
        return f"{type(error).__name__}: {error}"
    return results


def shown(outcome: list[Result] | str, statements: list[Statement]) -> Any:
    """The comparable parts of an outcome. lastrowid counts after an INSERT only, as a connection keeps it."""
    if isinstance(outcome, str):
        return outcome
    rows = []
    for one, of in zip(outcome, statements, strict=True):
        inserted = of.sql.startswith("INSERT INTO") and "CONFLICT" not in of.sql and one.rowcount
        rows.append((one.columns, list(map(tuple, one.rows)), one.rowcount, one.lastrowid if inserted else 0))
    return rows


def check(steps: list[Any], level: int = 1) -> int:
    log: list[bytes] = []
    with tempfile.TemporaryDirectory(prefix="geraft-sql-") as directory, contextlib.ExitStack() as stack:
        plain = stack.enter_context(contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)))
        plain.execute("PRAGMA foreign_keys = ON")
        leader, follower = (Replica(Path(directory, id), log, level=level) for id in ("n1", "n2"))
        stack.callback(leader.app.close)
        first = [Statement(sql) for sql in SCHEMA]
        for step in [first, *steps]:
            if isinstance(step, list):
                log.append(pack_statements(step))
                expected = shown(on_plain_sqlite(plain, step), step)
                assert shown(outcome_of(leader.apply()), step) == expected
            elif step == "commit":
                leader.commit()
            elif step == "snapshot":
                if follower.applied < leader.applied:
                    leader.send_snapshot_to(follower)
            else:
                leader.restart(commit=step == "restart")
                while leader.applied < len(log):
                    leader.apply()
        leader.commit()
        follower.catch_up()
        content = leader.content()
        assert follower.content() == content
        for name, rows in content.items():
            if name != "schema":
                assert [tuple(row) for row in rows] == plain.execute(f'SELECT * FROM "{name}"').fetchall()
        follower.app.close()
    return len(log)


histories = st.lists(st.one_of(call, call, call, call, event), max_size=60)


@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(histories, st.sampled_from([1, 2, 3]))
def test_random_statements_have_the_results_of_sqlite(steps: list[Any], level: int) -> None:
    check(steps, level)


@pytest.mark.long
def test_ten_thousand_random_statements_have_the_results_of_sqlite() -> None:
    count = 0

    @settings(max_examples=600, suppress_health_check=list(HealthCheck))
    @given(st.lists(st.one_of(call, call, call, call, event), min_size=20, max_size=80))
    def play(steps: list[Any]) -> None:
        nonlocal count
        count += check(steps)

    play()
    assert count > 10_000
