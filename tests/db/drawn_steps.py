"""The steps that test_against_sqlite3.py draws. SQLite 3.40 and newer versions agree on all of this SQL.

`{n}` and `{m}` become small numbers, so that keys often collide. `{table}` becomes a replicated, a temporary or an
attached table, and `{conflict}` a conflict clause. `execute(sql)` and `counted(value)` are user functions.
"""

from __future__ import annotations

import re
from random import Random
from typing import Any

Levels = list[str | None]
"""The isolation_level of each connection."""
Step = tuple[Any, ...]
"""The number of a connection, the name of a method of Program, and its arguments."""

STEPS = 50
"""Least number of steps in one example."""
ALL_ROWS = 1_000_000
FETCH_COUNTS = (10, 150, ALL_ROWS)
"""No fetch ends exactly at the last row of the read-ahead, where `sqlite3` would compute one row more."""

NUMBERS = "WITH RECURSIVE numbers(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM numbers WHERE i < 400)"
COLUMNS = "(id INTEGER PRIMARY KEY, v UNIQUE CHECK (v IS NOT 5))"
TABLES = ("item", "item", "item", "extra", "scratch", "aux.outside")
CONFLICTS = ("", "OR IGNORE", "OR REPLACE", "OR FAIL", "OR ROLLBACK")

SCHEMA = f"""
    CREATE TABLE item {COLUMNS};
    CREATE TABLE extra {COLUMNS};
    CREATE TABLE child (id INTEGER PRIMARY KEY, item REFERENCES item ON DELETE CASCADE);
    CREATE TABLE deferred (item REFERENCES item DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, v);
    CREATE TABLE long (id INTEGER PRIMARY KEY, v, padding);
    CREATE TRIGGER log_update AFTER UPDATE ON item BEGIN INSERT INTO log (v) VALUES (changes()); END;
    INSERT INTO item VALUES (1, 1), (2, 2);
    INSERT INTO child VALUES (1, 1);
    {NUMBERS} INSERT INTO long SELECT i, 0, zeroblob(60) FROM numbers;
"""
ATTACHED_SCHEMA = f"CREATE TABLE outside {COLUMNS}; INSERT INTO outside VALUES (1, 3); CREATE TABLE notes (v)"
TEMPORARY_SCHEMA = f"CREATE TEMP TABLE scratch {COLUMNS}; CREATE TEMP TABLE notes (v)"

READS = (
    "SELECT * FROM {table} ORDER BY id",
    "SELECT changes(), total_changes(), last_insert_rowid()",
    "SELECT id, changes(), total_changes(), last_insert_rowid() FROM {table} ORDER BY id",
    "SELECT counted({n}), (SELECT count(*) FROM {table})",
    "SELECT count(*), sum(counted(v)) FROM long",
    "SELECT id FROM scratch UNION ALL SELECT id FROM aux.outside UNION ALL SELECT id FROM item ORDER BY 1",
    "SELECT counted(1), execute('SELECT count(*) FROM {table}')",
    "SELECT * FROM log ORDER BY id",
    "SELECT * FROM summary",
    "SELECT name FROM sqlite_master ORDER BY name",
    "SELECT abs(-9223372036854775807 - id) FROM {table}",
    "PRAGMA user_version",
    "PRAGMA table_info(extra)",
    "PRAGMA foreign_key_check(deferred)",
)
WRITES = (
    "INSERT {conflict} INTO {table} (id, v) VALUES ({n}, {m})",
    "INSERT {conflict} INTO {table} (v) VALUES (NULL), ({n}), ({m})",
    "INSERT {conflict} INTO {table} (v) VALUES (counted({n})), (NULL) RETURNING id, v",
    "INSERT INTO {table} (id, v) VALUES ({n}, {m}) ON CONFLICT (id) DO UPDATE SET v = v + 10 RETURNING v",
    "WITH new(v) AS (VALUES (counted({n})), ({m})) INSERT {conflict} INTO {table} (v) SELECT v FROM new",
    "REPLACE INTO {table} (id, v) VALUES ({n}, {m})",
    "UPDATE {conflict} {table} SET v = counted(v) + {n} WHERE id >= {m}",
    "UPDATE {table} SET v = v + 10 RETURNING id, v",
    "DELETE FROM {table} WHERE id = {n}",
    "DELETE FROM {table} WHERE id > {n} RETURNING id",
    "INSERT {conflict} INTO {table} (v) SELECT v + {n} FROM item ORDER BY id LIMIT 3",
    "INSERT {conflict} INTO item (v) SELECT v + {n} FROM {table} ORDER BY id LIMIT 3",
    "INSERT INTO child (item) VALUES ({n})",
    "INSERT INTO deferred VALUES ({n})",
    "DELETE FROM deferred",
    "UPDATE long SET v = v + 1 WHERE id % 7 = {n}",
    "DELETE FROM long WHERE id % 7 = {n}",
    "DELETE FROM long WHERE id > 60 * {n}",
    NUMBERS + " INSERT INTO long (v, padding) SELECT {n}, zeroblob(60) FROM numbers",
)
WRITES_WITH_FUNCTIONS = (
    "INSERT INTO log (v) VALUES (changes())",
    "INSERT INTO log (v) VALUES (total_changes()), (last_insert_rowid())",
    "INSERT INTO {table} (v) SELECT NULL WHERE changes() = 0",
    "WITH new(v) AS (SELECT counted(changes())) INSERT INTO log (v) SELECT v FROM new",
    "UPDATE {conflict} {table} SET v = 100 * changes() + last_insert_rowid() WHERE id = {n}",
    "INSERT INTO log (v) VALUES (execute('SELECT count(*) FROM {table}'))",
    # With WITH, the inner statement does not begin a transaction.
    "INSERT INTO log (v) VALUES (execute('WITH one AS (SELECT 1) INSERT INTO {table} (v) VALUES ({n})'))",
    # No trigger leads from these tables to a replicated one. No open result reads them, as its rows would be undefined.
    "SELECT execute('WITH one AS (SELECT 1) INSERT INTO temp.notes VALUES ({n})')",
    "SELECT execute('WITH one AS (SELECT 1) INSERT INTO aux.notes VALUES ({n})') FROM item WHERE id = {m}",
)
TRANSACTIONS = (
    *("BEGIN", "BEGIN", "BEGIN IMMEDIATE", "BEGIN EXCLUSIVE", "COMMIT", "COMMIT", "END", "ROLLBACK"),
    *("SAVEPOINT a", "SAVEPOINT a", "SAVEPOINT b", "RELEASE a", "RELEASE b", "ROLLBACK TO a", "ROLLBACK TO b"),
)
DEFINITIONS = (
    f"CREATE TABLE IF NOT EXISTS extra {COLUMNS}",
    "DROP TABLE extra",
    "ALTER TABLE extra ADD COLUMN added DEFAULT {n}",
    "ALTER TABLE extra RENAME TO renamed",
    "ALTER TABLE renamed RENAME TO extra",
    "CREATE UNIQUE INDEX one_child ON child (item)",
    "DROP INDEX IF EXISTS one_child",
    "CREATE VIEW summary AS SELECT count(*), {n} FROM item",
    "DROP VIEW summary",
    "CREATE TRIGGER guard BEFORE INSERT ON item WHEN new.v = {n} BEGIN SELECT RAISE(ROLLBACK, 'refused'); END",
    "CREATE TRIGGER guard AFTER INSERT ON item BEGIN INSERT INTO log (v) VALUES (last_insert_rowid()); END",
    "DROP TRIGGER guard",
    "CREATE TEMP TRIGGER copy_in AFTER INSERT ON scratch BEGIN INSERT INTO log (v) VALUES (counted(new.v)); END",
    "CREATE TEMP TRIGGER copy_out AFTER DELETE ON item BEGIN INSERT INTO scratch (v) VALUES (old.v); END",
    "CREATE TEMP TABLE report AS SELECT * FROM item",
    "DROP TABLE IF EXISTS temp.report",
    "CREATE TABLE aux.archive AS SELECT * FROM item",
    "DROP TABLE IF EXISTS aux.archive",
    "PRAGMA user_version = {n}",
    "VACUUM",
    "VACUUM aux",
)
WRITES_OF_MANY = (
    "INSERT {conflict} INTO {table} (v) VALUES (counted(?))",
    "INSERT INTO log (v) VALUES (? + 10 * changes())",
    "UPDATE {conflict} {table} SET v = v + 1 WHERE id = ?",
    "WITH new(v) AS (SELECT ?) INSERT INTO deferred SELECT v FROM new",
)
HALF_READ = (
    "SELECT id, v FROM long ORDER BY id",
    "SELECT id, v FROM long ORDER BY v, id DESC",
    # No subquery: newer versions of SQLite abort it after an ALTER TABLE.
    "SELECT long.id, other.v FROM long LEFT JOIN {table} AS other ON other.id = long.id % 7 ORDER BY long.id",
    NUMBERS + " SELECT i FROM numbers",
    "SELECT * FROM {table} ORDER BY id",
    "UPDATE long SET v = v + 1 RETURNING id, v",
)


def is_local(call: tuple[Any, ...]) -> bool:
    """Return whether the call names a temporary or an attached table."""
    return re.search(r"\b(scratch|aux|temp)\b", str(call), re.IGNORECASE) is not None


def draw_sql(random: Random, templates: tuple[str, ...]) -> str:
    table, conflict = random.choice(TABLES), random.choice(CONFLICTS)
    n, m = random.randint(1, 6), random.randint(1, 6)
    sql = random.choice(templates).format(table=table, conflict=conflict, n=n, m=m)
    # The comment bypasses the statement cache. Versions of SQLite differ in when they notice that an object is gone.
    return f"/* {random.randrange(10**6)} */ {sql}" if templates is DEFINITIONS or "extra" in sql else sql


def draw_call_of_each_kind(random: Random) -> list[tuple[Any, ...]]:
    changes = (WRITES, WRITES_WITH_FUNCTIONS, TRANSACTIONS, DEFINITIONS)
    script = "; ".join(draw_sql(random, random.choice(changes)) for _ in range(random.randint(1, 3)))
    return [
        *(("execute", draw_sql(random, templates)) for templates in (READS, *changes)),
        ("executemany", draw_sql(random, WRITES_OF_MANY), random.choices(range(1, 7), k=random.randint(0, 3))),
        ("executescript", script),
        ("open_result", draw_sql(random, HALF_READ)),
        ("fetch", random.choice(FETCH_COUNTS)),
        (random.choice(("commit", "rollback", "close_result", "reconnect")),),
    ]


def draw_example(random: Random) -> tuple[Levels, list[Step]]:
    levels: Levels = random.choices((None, None, "", "", "IMMEDIATE"), k=random.randint(2, 3))
    # Each example favors some kinds of calls, so that rare combinations occur.
    weights = [random.choice((1, 1, 5)) for _ in draw_call_of_each_kind(random)]
    has_local_tables, has_open_results = random.random() < 0.7, random.random() < 0.6
    steps: list[Step] = []
    while len(steps) < STEPS:
        # A connection makes several calls in a row and often commits, or most writes would find the database locked.
        calls = [random.choices(draw_call_of_each_kind(random), weights)[0] for _ in range(random.randint(1, 5))]
        if not has_local_tables:
            calls = [call for call in calls if not is_local(call)]
        if not has_open_results:
            calls = [call for call in calls if call[0] not in ("open_result", "fetch", "close_result")]
        if random.random() < 0.2:
            # Outside a transaction, the pragma lasts only until SQLite happens to load its schema.
            deferring = [("execute", "PRAGMA defer_foreign_keys = ON")] if random.random() < 0.2 else []
            calls = [("execute", "BEGIN"), *deferring, *calls]
        if random.random() < 0.5:
            calls.append(("commit",))
        connection = random.randrange(len(levels))
        steps += [(connection, *call) for call in calls]
    return levels, steps
