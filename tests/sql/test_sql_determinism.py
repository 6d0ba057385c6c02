"""Values that could differ between nodes come from the log, and statements that would differ are refused."""

from __future__ import annotations

import contextlib
import gc
import resource
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
from sql_replicas import WALL_ZERO, Replica, ReplicaPair, outcome_of

from geraft import ReplicatedObject
from geraft.errors import ArgumentRefused, Refused, StorageCorrupt, StorageFailed
from geraft.sql import Database
from geraft.sql.result import Result
from geraft.sql.scripts import split_script
from geraft.sql.statements import (
    LOCAL_SQLITE_VERSION,
    MalformedStatements,
    Statement,
    check_replicable,
    is_read_only,
    make_statement,
    pack_statements,
    read_results,
    read_statements,
)
from geraft.testing.determinism import assert_deterministic
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow


@pytest.fixture(params=[1, 2, 3], ids=["level1", "level2", "level3"])
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ReplicaPair]:
    nodes = ReplicaPair(tmp_path, request.param)
    yield nodes
    nodes.close()


NOW = "2027-01-15 08:00:0"  # WALL_ZERO, and a second for each entry


def test_time_and_random_numbers_come_from_the_log(nodes: ReplicaPair) -> None:
    nodes.write(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, at TEXT DEFAULT CURRENT_TIMESTAMP, day DEFAULT (date('now')),"
        " chance INT DEFAULT (random()))",
        "CREATE TABLE noted (at, chance, bytes)",
        "CREATE VIEW moment AS SELECT datetime('NOW', '+1 day') AS at, CURRENT_TIME AS time, random() AS chance",
        "CREATE TRIGGER t_new AFTER INSERT ON t BEGIN"
        " INSERT INTO noted VALUES (strftime('%Y', 'now'), random(), randomblob(8)); END",
    )
    nodes.write("INSERT INTO t DEFAULT VALUES", "INSERT INTO t (id) VALUES (10), (11)")
    rows = nodes.rows("SELECT at, day, chance FROM t")
    assert {row[:2] for row in map(tuple, rows)} == {(NOW + "2", "2027-01-15")}
    assert len({row[2] for row in rows}) == 3, "each row has its own random number"
    assert len({(row[1], row[2]) for row in nodes.rows("SELECT * FROM noted")}) == 3
    nodes.write("INSERT INTO noted SELECT at, chance, time FROM moment")
    (row,) = nodes.rows("SELECT at, bytes FROM noted WHERE rowid = 4")
    assert list(row) == ["2027-01-16 08:00:03", "08:00:03"]


VALUES = [
    ("datetime()", NOW + "1"),
    ("date('now', 'start of year')", "2027-01-01"),
    ("time('now')", "08:00:01"),
    ("strftime('%s', 'now')", str(int(WALL_ZERO) + 1)),
    ("strftime('%H')", "08"),
    ("round(julianday('now') - julianday('2027-01-15 08:00:01'), 9)", 0.0),
    ("unixepoch('now')", int(WALL_ZERO) + 1),
    ("datetime('2001-02-03', '+1 day')", "2001-02-04 00:00:00"),
    ("datetime(NULL)", None),
    ("last_insert_rowid()", 0),
]


def test_time_functions_return_the_results_of_sqlite(nodes: ReplicaPair) -> None:
    (result,) = nodes.write(f"SELECT {', '.join(expression for expression, _ in VALUES)}")
    assert list(result.rows[0]) == [value for _, value in VALUES]


REFUSED = [
    ("ATTACH 'other.db' AS other", "ATTACH"),
    ("/* -- */ detach main", "DETACH"),
    ("VACUUM INTO 'copy.db'", "VACUUM"),
    ("-- now\nBEGIN IMMEDIATE", "BEGIN"),
    ("SAVEPOINT entry", "SAVEPOINT"),
    ("PRAGMA journal_mode = DELETE", "journal_mode"),
    ("PRAGMA main.synchronous=OFF", "synchronous"),
    ("pragma writable_schema(1)", "writable_schema"),
    ("PRAGMA foreign_keys = OFF", "foreign_keys"),
    ("CREATE TEMP TABLE x (a)", "temporary"),
    ("CREATE TABLE temp.x (a)", "temporary"),
    ("INSERT INTO t SELECT load_extension('x')", "load_extension"),
    ("INSERT INTO t SELECT sqlite_version()", "sqlite_version"),
    ("INSERT INTO t SELECT total_changes()", "total_changes"),
    ("INSERT INTO t SELECT datetime('now', 'LocalTime')", "LocalTime"),
    ("INSERT INTO t SELECT page_count FROM pragma_page_count", "pragma_page_count"),
    ("INSERT INTO t VALUES (randomblob(1000001))", "randomblob"),
    ("INSERT INTO t SELECT rootpage FROM sqlite_schema", "rootpage"),
    ("CREATE VIRTUAL TABLE x USING dbstat", "dbstat"),
    ("INSERT INTO t SELECT value FROM _GERAFT", "_geraft"),
    ("CREATE TABLE x (a REFERENCES t DEFERRABLE INITIALLY /**/ DEFERRED)", "INITIALLY DEFERRED"),
    ("INSERT INTO t (rowid) VALUES (9223372036854775807)", "largest id"),
]


def test_statements_that_can_not_be_replicated_are_refused(nodes: ReplicaPair) -> None:
    nodes.write("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
    for statement, name in REFUSED:
        refused = nodes.write("INSERT INTO t VALUES (2)", statement)
        assert isinstance(refused, str) and refused.startswith("Refused: ") and name in refused, (statement, refused)
        assert len(nodes.rows("SELECT * FROM t")) == 1, "the whole call is undone"


ALLOWED = [
    "CREATE INDEX i ON t (date(a))",
    "CREATE VIRTUAL TABLE search USING fts5 (body)",
    "PRAGMA user_version = 7",
    "PRAGMA table_info(t)",
    "INSERT INTO t VALUES ('initially deferred')",
    "INSERT INTO t SELECT name FROM pragma_table_info('t')",
    "ALTER TABLE t RENAME COLUMN a TO b",
    "DROP TABLE t",
]


def test_replicable_statements_are_allowed(nodes: ReplicaPair) -> None:
    nodes.write("CREATE TABLE t (a)")
    for statement in ALLOWED:
        assert not isinstance(outcome := nodes.write(statement), str), (statement, outcome)


def test_queries_may_read_the_state_of_a_node(nodes: ReplicaPair) -> None:
    nodes.write("CREATE TABLE t (a)")
    for name, answer in (("integrity_check", "ok"), ("foreign_keys", 1), ("encoding", "UTF-8")):
        assert list(map(list, nodes.rows(f"PRAGMA {name}"))) == [[answer]]
    for statement, name in (
        ("PRAGMA journal_mode", "journal_mode"),
        ("PRAGMA wal_checkpoint", "wal_checkpoint"),
        ("SELECT * FROM pragma_database_list", "database_list"),
        ("ATTACH 'x' AS y", "ATTACH"),
    ):
        with pytest.raises(Refused, match=name):
            nodes.rows(statement)


def test_full_text_search_and_reused_ids(nodes: ReplicaPair) -> None:
    nodes.write("CREATE VIRTUAL TABLE search USING fts5 (body)", "CREATE TABLE t (id INTEGER PRIMARY KEY)")
    nodes.write("INSERT INTO search VALUES ('a dog'), ('a cat')", "INSERT INTO t VALUES (1), (2)")
    assert list(map(list, nodes.rows("SELECT body FROM search WHERE search MATCH 'dog'"))) == [["a dog"]]
    nodes.write("DELETE FROM t WHERE id = 2")
    assert nodes.write("INSERT INTO t DEFAULT VALUES")[0].lastrowid == 2


def test_exhausted_ids_are_a_result_and_a_full_disk_is_retried(nodes: ReplicaPair) -> None:
    """SQLite raises the same error for both."""
    nodes.write("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a)")
    all_drawn = "INSERT INTO sqlite_sequence VALUES ('t', 9223372036854775807)"
    answer = nodes.write(all_drawn, "INSERT INTO t VALUES (NULL, 2)")
    assert answer.startswith("OperationalError: database or disk is full")
    node = nodes.one
    nodes.log += [pack_statements([Statement(f"INSERT INTO t (a) VALUES ({number})")]) for number in range(3)]
    node.apply()
    node.apply()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        for _ in range(2):
            with pytest.raises(sqlite3.OperationalError):
                node.commit()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    node.apply()
    node.commit()
    nodes.other.catch_up()
    assert list(map(list, nodes.rows("SELECT * FROM t"))) == [[1, 0], [2, 1], [3, 2]]


def test_growing_wal_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.sql.app.WAL_BYTES_WARNED", 1_000_000)
    log = [pack_statements([Statement("CREATE TABLE t (a)")])]
    log += [pack_statements([Statement("INSERT INTO t VALUES (zeroblob(100000))")])] * 20
    node = Replica(tmp_path, log)
    for _ in log:
        node.apply()
        node.commit()
    node.app.close()
    assert len([one for one in caplog.messages if "has grown to 1 MB" in one]) == 1


def test_database_app_is_deterministic() -> None:
    calls = [
        "CREATE TABLE t (id INTEGER PRIMARY KEY, at DEFAULT CURRENT_TIMESTAMP, chance DEFAULT (random()), a UNIQUE)",
        *["INSERT INTO t (a) VALUES (abs(random()) % 5), (strftime('%s', 'now', '-1 month'))"] * 8,
        *["UPDATE t SET a = a + 1, chance = randomblob(4) WHERE id = abs(random()) % 9"] * 4,
    ]
    commands = [pack_statements([Statement(call)]) for call in calls]
    query = pack_statements([Statement("SELECT * FROM t")])
    outcome = assert_deterministic("geraft.sql:DatabaseApp", commands, queries=[query], timeout_seconds=3600)
    assert outcome.copies > 10 and outcome.states > 10


def test_other_programs_can_not_write_to_the_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A write would exist on one node only. One that slips in between two transactions is logged."""
    node = Replica(tmp_path, [pack_statements([Statement("CREATE TABLE t (a)")])] * 2)
    node.apply()
    for _ in range(2):
        node.commit()
        with contextlib.closing(sqlite3.connect(node.app.path, timeout=0.01, isolation_level=None)) as other:
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                other.execute("INSERT INTO t VALUES (1)")
            assert other.execute("SELECT count(*) FROM t").fetchone() == (0,)
    assert not caplog.messages
    node.app._writer._roll_back()
    with contextlib.closing(sqlite3.connect(node.app.path, isolation_level=None)) as other:
        other.execute("INSERT INTO t VALUES (1)")
    node.apply()
    node.app.close()
    assert len([one for one in caplog.messages if "written to by another program" in one]) == 1


def test_installed_snapshot_is_no_write_of_another_program(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    node = Replica(tmp_path, [pack_statements([Statement(f"CREATE TABLE {name} (a)")]) for name in ("t", "u")])
    node.apply()
    node.commit()
    store = node.app.copy_snapshot(1)
    assert store is not None
    store()
    node.app.install_snapshot(1)
    node.apply()
    node.app.close()
    assert not caplog.messages


def test_other_sqlite_version_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    one = Statement("SELECT 1")
    node = Replica(
        tmp_path, [pack_statements([one], number) for number in (0, LOCAL_SQLITE_VERSION, 3_099_000, 3_099_000)]
    )
    node.catch_up()
    node.app.close()
    assert len([one for one in caplog.messages if "another node has SQLite 3.99" in one]) == len(caplog.messages) == 1


def test_undecodable_text_leaves_no_locked_table(nodes: ReplicaPair) -> None:
    """The traceback of the error references the statement, which must not stay open."""
    nodes.write("CREATE TABLE t (a)", "INSERT INTO t VALUES (CAST(x'ff' AS TEXT)), (1)")
    gc.disable()
    try:
        assert "Could not decode to UTF-8" in nodes.write("SELECT a FROM t")
        assert "Could not decode to UTF-8" in nodes.write("UPDATE t SET a = a RETURNING a")
        assert not isinstance(nodes.write("CREATE INDEX i ON t (a)", "DROP TABLE t"), str)
    finally:
        gc.enable()


def test_answers_are_limited_in_rows_and_time(nodes: ReplicaPair, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes.write("CREATE TABLE t (a)")
    numbers = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT 100001)"
    answer = nodes.write(f"{numbers} INSERT INTO t SELECT i FROM r RETURNING a")
    assert answer.startswith("Refused: an answer has 100,000 rows at most") and not nodes.rows("SELECT * FROM t")
    with pytest.raises(Refused, match="100,000 rows"):
        nodes.rows(f"{numbers} SELECT i FROM r")
    monkeypatch.setattr("geraft.sql.queries.QUERY_SECONDS", 0.01)
    with pytest.raises(Refused, match="may take 0 s"):
        nodes.rows("WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r) SELECT max(i) FROM r")


def test_endless_statement_is_refused_at_the_same_step_on_all_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise no restart would help, as the entry stays in the log. One replica reuses a prepared statement, the
    other one does not.
    """
    monkeypatch.setattr("geraft.sql.writer.STEPS_PER_CHECK", 1000)
    monkeypatch.setattr("geraft.sql.writer.CHECKS_MAX", 3)
    nodes = ReplicaPair(tmp_path)
    count_to = "INSERT INTO t WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT ?) SELECT i FROM r"
    nodes.write("CREATE TABLE t (a)")
    outcomes = set()
    for number in range(60, 140):
        nodes.log.append(pack_statements([Statement("INSERT INTO t VALUES ('before')")]))
        nodes.log.append(pack_statements([Statement(count_to, [number])]))
        if number % 3 == 0:
            nodes.other.restart(commit=True)
        for _ in range(2):
            first, second = (str(outcome_of(node.apply())) for node in nodes.both)
            assert first == second, number
        for node in nodes.both:
            node.commit()
        outcomes.add(first[:20])
    assert len(outcomes) > 1 and any("Refused: it takes" in one for one in outcomes), outcomes
    ((before,),) = nodes.rows("SELECT count(*) FROM t WHERE a = 'before'")
    assert before == 80, "earlier entries of the same transaction are kept"
    endless = "INSERT INTO t WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r) SELECT i FROM r"
    assert "steps" in nodes.write(endless)
    nodes.close()


def test_removed_damaged_file_is_created_again(tmp_path: Path) -> None:
    log = [pack_statements([Statement("CREATE TABLE t (a)")])]
    node = Replica(tmp_path, log)
    node.catch_up()
    node.app.close()
    path = Path(node.app.path)
    path.write_bytes(b"no database" * 1000)
    with pytest.raises(StorageCorrupt, match="Remove it"):
        Replica(tmp_path, log)
    path.unlink()
    node = Replica(tmp_path, log)
    assert node.applied == 0
    node.app.close()
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageFailed, match="locked"):
            patch.setattr("geraft.sql.snapshots.BUSY_SECONDS", 0.01)
            Replica(tmp_path, log)


def test_wal_space_is_reused(tmp_path: Path) -> None:
    log = [pack_statements([Statement("CREATE TABLE t (id INTEGER PRIMARY KEY, a)")])]
    log += [pack_statements([Statement("REPLACE INTO t VALUES (1, zeroblob(1000000))")])] * 40
    node = Replica(tmp_path, log)
    for _ in log:
        node.apply()
        node.commit()
    assert Path(f"{node.app.path}-wal").stat().st_size < 12_000_000
    node.app.close()


# Checks before sending -----------------------------------------------------------------------------------------------


def test_parameters_are_converted_as_by_sqlite3() -> None:
    assert make_statement("x", (1, True, 1.5, "a", bytearray(b"b"), None)).parameters == [1, 1, 1.5, "a", b"b", None]
    assert make_statement("x", {"a": 1}).parameters == {"a": 1}
    with pytest.raises(OverflowError):
        make_statement("x", [2**63])
    for wrong in ([object()], "ab", 5):
        for kind in (ArgumentRefused, sqlite3.ProgrammingError):
            with pytest.raises(kind):
                make_statement("x", wrong)  # type: ignore[arg-type]
    with pytest.raises(ArgumentRefused, match="must be a list"):
        Database.over(MemoryCluster(ReplicatedObject)).transaction("select 1")
    with pytest.raises(ArgumentRefused, match="can't be sent"):
        pack_statements([make_statement("x", ["\ud800"])])


def test_result_has_the_methods_of_a_cursor() -> None:
    result = Result(["a", "a"], [(1, 2), (3, 4), (5, 6)])
    assert (next(result), result.fetchone(), result.fetchall(), result.fetchone()) == ((1, 2), (3, 4), [(5, 6)], None)
    with pytest.raises(StopIteration):
        next(result)
    assert result.dicts()[0] == {"a": 1, "a_2": 2}, "renamed as by sqlite_utils, so that a join loses no column"


def test_script_is_split_into_statements() -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(
            "create table t (a); insert into t values ('a;b');"
            "create trigger x after insert on t begin select 1; select 2; end;"
        )
        dump = "\n".join(plain.iterdump())
    statements = split_script(dump + "\n-- the end")
    assert len(statements) == 3 and "select 2" in statements[2]
    assert split_script("select 1; ; -- nothing\n select 2") == ["select 1;", "-- nothing\n select 2"]
    page = "<p style='color: red;'>&nbsp;</p>".replace("'", "''") * 50_000  # must take linear time
    assert split_script(f"insert into t values ('{page}'); select 1") == [
        f"insert into t values ('{page}');",
        "select 1",
    ]
    with pytest.raises(ArgumentRefused, match="ends within"):
        split_script("insert into t values ('a")


def test_dump_with_forward_references_is_imported(nodes: ReplicaPair) -> None:
    """A dump lists the tables by name, for a database that does not check foreign keys meanwhile."""
    with contextlib.closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(
            "create table dogs (id integer primary key autoincrement, owner references owners(id), name);"
            'create table owners (id integer primary key, boss references Owners, "town" references [the towns](id));'
            "create table [the towns] (id integer primary key, name); create table also (a);"
            "create trigger new_dog after insert on dogs begin insert into also values (new.id); end;"
            "insert into [the towns] values (1, 'a); b'); insert into owners values (1, 2, 1), (2, null, 1);"
            "insert into dogs values (5, 2, 'Cleo;'), (6, 1, null); create index by_name on dogs (name);"
        )
        dump = list(plain.iterdump())
        tables = ("also", "dogs", "owners", "the towns", "sqlite_sequence")
        expected = {name: plain.execute(f'select * from "{name}"').fetchall() for name in tables}
    of_the_shell = "PRAGMA foreign_keys=OFF;\n" + "\n".join(dump)
    assert split_script(of_the_shell) == split_script("\n".join(dump))
    assert not isinstance(answer := nodes.write(*split_script(of_the_shell)), str), answer
    assert {name: [*map(tuple, nodes.rows(f'select * from "{name}"'))] for name in tables} == expected


@pytest.mark.parametrize(
    "table",
    [
        "PRAGMA writable_schema=ON;\nINSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)"
        "VALUES('table','search','search',0,'CREATE VIRTUAL TABLE search using fts5 (body)');",
        "CREATE VIRTUAL TABLE search using fts5 (body);",
    ],
    ids=["of-the-shell", "of-older-Pythons"],
)
def test_dump_with_virtual_tables_is_refused(table: str) -> None:
    behind_it = "CREATE TABLE 'search_config'(k PRIMARY KEY, v) WITHOUT ROWID;"
    with pytest.raises(Refused, match="virtual tables"):
        split_script(f"BEGIN TRANSACTION;\n{table}\n{behind_it}\nCOMMIT;")


def test_names_like_those_of_virtual_tables_are_imported() -> None:
    own = [
        "CREATE VIRTUAL TABLE docs USING fts5 (body);",
        "CREATE TABLE docs_authors (a);",
        "CREATE TABLE authors_data (a);",
    ]
    assert split_script(f"BEGIN;{''.join(own)}COMMIT;") == own
    reported = [
        "CREATE TABLE writable_schema (a);",
        "CREATE TABLE notes (a);",
        "INSERT INTO \"notes\" VALUES('PRAGMA writable_schema=ON');",
    ]
    assert split_script(f"BEGIN;{''.join(reported)}COMMIT;") == reported


def test_dump_of_another_cluster_loses_the_internal_table(nodes: ReplicaPair) -> None:
    nodes.write("CREATE TABLE t (a)", "INSERT INTO t VALUES ('x')")
    with contextlib.closing(sqlite3.connect(nodes.one.app.path)) as file:
        dump = "\n".join(file.iterdump())
    assert "_geraft" in dump
    assert split_script(dump) == ["CREATE TABLE t (a);", "INSERT INTO \"t\" VALUES('x');"]


def test_script_that_is_no_dump_keeps_its_order() -> None:
    own = ["CREATE TABLE a (b REFERENCES c);", "CREATE TABLE c (d);", "DELETE FROM a;", "INSERT INTO a VALUES (1);"]
    assert split_script("BEGIN;" + "".join(own) + "COMMIT;") == own


def test_read_only_statements_are_recognised() -> None:
    reads = ["select 1", " -- x\nVALUES (1)", "explain delete from t", "pragma user_version", "pragma table_info(t)"]
    reads.append("with x as (select 'delete') select * from x -- update")
    assert all(map(is_read_only, reads))
    writes = ["with x as (select 1) insert into t select 1", "pragma user_version = 1", "", "insert into t values (1)"]
    assert not any(map(is_read_only, writes))


def test_checks_take_linear_time() -> None:
    """Also for a name that is never closed. Every node would spend hours on it."""
    check_replicable("deferred" + "[" * 1_000_000)
    assert is_read_only("with " + "[" * 1_000_000)
    with pytest.raises(ArgumentRefused, match="ends within"):
        split_script("x; select " + "[;" * 500_000)
    check_replicable("/*" * 50_000 + " " * 50_000 + "-")
    with pytest.raises(Refused):
        check_replicable(" \n" * 50_000 + "pragma" + " " * 50_000 + "!")


def test_malformed_statements_are_refused_on_all_nodes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for wrong in (b"", b"\x91\x02", b"\x93\x01\x01\x01", b"\x92\x01\x92\x01\x90", b"\xff" * 9):
        with pytest.raises(MalformedStatements):
            read_statements(wrong)
    node = Replica(tmp_path, [b"\x91\x02"] * 2)
    for _ in "ab":
        with pytest.raises(Refused, match="version 2"):
            read_results(node.apply())
    assert len([one for one in caplog.messages if "statements of version 2" in one]) == 1
    node.app.close()
