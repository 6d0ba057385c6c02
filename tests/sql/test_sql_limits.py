"""What a statement may read, call and use from feature level 2 on, the same on every node."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from sql_replicas import Replica, outcome_of

from geraft.errors import Refused
from geraft.objects.omitted import VARIABLE
from geraft.sql import limits
from geraft.sql.level_2 import TEXT_FUNCTIONS, LinearTextFunctions, rewrite_schema_names
from geraft.sql.statements import Statement, pack_statements

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
NUMBERS = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT {}) "


def replica_of(directory: Path, *calls: Any, level: int = 2, raised_at: int = 1) -> Replica:
    log = [pack_statements([Statement(one)] if isinstance(one, str) else one) for one in calls]
    return Replica(directory, log, level=level, raised_at=raised_at)


def outcomes(node: Replica) -> list[str]:
    """Apply the remaining entries. Return "done" or the error text of each."""
    found = []
    while node.applied < len(node._log):
        outcome = outcome_of(node.apply())
        found.append(outcome if isinstance(outcome, str) else "done")
    node.commit()
    return found


HIDDEN = [
    "SELECT count(*) AS n FROM sqlite_master WHERE tbl_name LIKE '%geraft%'",
    "WITH s AS (SELECT * FROM \"sqlite_schema\") SELECT count(*) FROM s WHERE s.sql LIKE '%geraft%'",
    "SELECT count(*) FROM pragma_table_list WHERE name LIKE '%geraft%'",
    "SELECT count(*) FROM sqlite_master AS m, pragma_table_info(m.name) WHERE m.name LIKE '%geraft%'",
]
REFUSED_QUERIES = [
    "SELECT * FROM _geraft",
    "SELECT count(*) FROM main.[_geraft]",
    "SELECT sql FROM sqlite_stmt",
    "SELECT length(fts3_tokenizer('simple'))",
    "SELECT load_extension('x')",
    "SELECT sqlite_log(1, 'x')",
]
ALLOWED_QUERIES = [
    "SELECT sqlite_version(), total_changes(), sum(a) OVER (), json_extract('{\"a\": 1}', '$.a') -> '$' FROM t",
    "SELECT name, pgsize FROM dbstat WHERE aggregate = TRUE",
    "PRAGMA table_list",
    "SELECT * FROM by_view",
    "SELECT * FROM pragma_table_list('t')",
    "SELECT name FROM sqlite_master ORDER BY rowid",
    "SELECT key FROM json_each('[1]')",
    "SELECT '_geraft', 'sqlite_master' AS sqlite_name",
    "SELECT highlight(search, 0, '<', '>') FROM search WHERE search MATCH 'dog' ORDER BY bm25(search)",
    "EXPLAIN QUERY PLAN SELECT * FROM t",
]


def test_queries_can_not_read_internal_data(tmp_path: Path) -> None:
    node = replica_of(
        tmp_path,
        "CREATE TABLE t (a)",
        "INSERT INTO t VALUES (1)",
        "CREATE VIEW by_view AS SELECT * FROM sqlite_master",
        "CREATE VIRTUAL TABLE search USING fts5 (body)",
        "INSERT INTO search VALUES ('a dog')",
    )
    assert set(outcomes(node)) == {"done"}
    for query in HIDDEN:
        assert node.ask(query) == [(0,)], query
    for query in REFUSED_QUERIES:
        with pytest.raises(Refused):
            pytest.fail(f"{query}: {node.ask(query)}")
    for query in ALLOWED_QUERIES:
        assert node.ask(query), query
    assert {"t", "search", "by_view"} <= {name for (name,) in node.ask("SELECT name FROM sqlite_master")}
    node.app.close()


def test_writes_can_not_read_the_internal_table_from_level_2_on(tmp_path: Path) -> None:
    """Also if the level rises within a transaction that is lost and executed again."""
    copy = "INSERT INTO names SELECT name FROM sqlite_master"
    calls = ["CREATE TABLE names (name)", copy, copy, "CREATE TABLE made AS SELECT name FROM main.sqlite_schema"]
    node = replica_of(tmp_path, *calls, raised_at=3)
    for _ in calls:
        assert not isinstance(outcome := outcome_of(node.apply()), str), outcome
    node.app._writer._roll_back()
    node.commit()
    assert node.ask("SELECT name FROM names") == [("_geraft",), ("names",), ("names",)]
    assert node.ask("SELECT name FROM made") == [("names",)]
    node.app.close()


REFUSED_WRITES = [
    ("INSERT INTO t SELECT name FROM dbstat", "dbstat"),
    ("INSERT INTO t SELECT name FROM by_view", "sqlite_master"),
    ("INSERT INTO t SELECT sql FROM sqlite_stmt", "sqlite_stmt"),
    ("INSERT INTO t SELECT name FROM pragma_table_info('_ger' || 'aft')", "_geraft"),
    ("INSERT INTO t SELECT fts5_source_id()", "fts5_source_id"),
    ("INSERT INTO t SELECT length(hex(zeroblob(100000000)))", "a value or row may have"),
    ("INSERT INTO t SELECT replace(hex(zeroblob(100000)), '0', hex(zeroblob(1000)))", "a value or row may have"),
    ("INSERT INTO t SELECT group_concat(hex(zeroblob(1000000))) FROM r", "a value or row may have"),
    ("INSERT INTO t SELECT 'x' LIKE '%' || hex(zeroblob(600))", "pattern too complex"),
    ("INSERT INTO t SELECT hex(zeroblob(1000000)) FROM r RETURNING a", "results of a call may have"),
    ("INSERT INTO t SELECT json_extract(replace(hex(zeroblob(5000)), '0', '['), '$')", "malformed JSON"),
]


def test_limits_refuse_the_same_calls_on_all_nodes(tmp_path: Path) -> None:
    before = ["CREATE TABLE t (a)", "CREATE VIEW by_view AS SELECT * FROM sqlite_master"]
    calls = [NUMBERS.format(100) + sql if " FROM r" in sql else sql for sql, _ in REFUSED_WRITES]
    nodes = [replica_of(tmp_path / id, *before, *calls, "INSERT INTO t VALUES (1)") for id in ("n1", "n2")]
    nodes[1].apply()
    nodes[1].restart(commit=True)
    first, second = (outcomes(node) for node in nodes)
    assert first[1:] == second and first[-1] == "done"
    for (sql, why), outcome in zip(REFUSED_WRITES, second[1:], strict=False):
        assert why in outcome, (sql, outcome)
    assert nodes[0].ask("SELECT a FROM t") == [(1,)]
    for node in nodes:
        node.app.close()


def test_growth_limit_does_not_depend_on_free_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One node commits after each entry, one has other free pages, and one executes all in a single transaction."""
    monkeypatch.setattr(limits, "GROWTH_BYTES_MAX", 4 * MIB)
    rows = "INSERT INTO t WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT {}) "
    rows += "SELECT zeroblob(100000) FROM r"
    calls = ["CREATE TABLE t (a)"]
    for count in (20, 39, 43, 30, 41, 42):
        calls += [rows.format(count), "DELETE FROM t WHERE rowid % 3 = 0"]
    calls += ["DROP TABLE t", "CREATE TABLE t (a)", rows.format(39), rows.format(60), rows.format(41)]
    nodes = [replica_of(tmp_path / id, *calls) for id in ("n1", "n2", "n3")]
    nodes[1].app.commit({"sessions": bytes(300_000)}, 0)
    nodes[1].app.commit({"sessions": None}, 0)
    found: list[list[str]] = [[], [], []]
    for _ in calls:
        for place, node in enumerate(nodes):
            outcome = outcome_of(node.apply())
            found[place].append(outcome if isinstance(outcome, str) else "done")
            if place < 2:
                node.commit()
    nodes[2].commit()
    assert found[0] == found[1] == found[2]
    assert {"done", "OperationalError"} == {one.partition(":")[0] for one in found[0]}, found[0]
    assert found[0][-3:-1] != ["done", "done"] and found[0][-3] == "done"
    assert len({str(node.ask("SELECT count(*) FROM t")) for node in nodes}) == 1
    for node in nodes:
        node.app.commit({"sessions": bytes(8 * MIB)}, 0)  # the limit does not apply to the node's own records
        node.app.close()


def test_large_calls_are_executed_again_after_a_lost_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "GROWTH_BYTES_MAX", 4 * MIB)
    monkeypatch.setattr("geraft.sql.limits.COUNT_INTERVAL_SECONDS", -1.0)
    large, conflict = "INSERT INTO t VALUES (1, zeroblob(3000000))", "INSERT OR ROLLBACK INTO t VALUES (1, 1)"
    first = ["CREATE TABLE t (id UNIQUE, a)", "INSERT INTO t VALUES (0, 0)"]
    node = replica_of(tmp_path, *first, large, conflict, conflict)
    assert [one[:14] for one in outcomes(node)] == ["done"] * 3 + ["IntegrityError"] * 2
    assert node.ask("SELECT length(a) FROM t") == [(1,), (3_000_000,)]
    node.app.close()


def test_large_call_stores_its_definition_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise nodes that have executed other entries again would store a different text."""
    monkeypatch.setattr(limits, "GROWTH_BYTES_MAX", 4 * MIB)
    create = "CREATE TABLE t (id PRIMARY KEY, a) WITHOUT ROWID"
    node = replica_of(tmp_path, [Statement(create), Statement("INSERT INTO t VALUES (1, zeroblob(3000000))")])
    assert outcomes(node) == ["done"]
    assert node.ask("SELECT sql FROM sqlite_master WHERE name = 't'") == [(create,)]
    node.app.close()


def test_column_index_is_exempt_from_the_growth_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It can't be created in parts."""
    monkeypatch.setattr(limits, "GROWTH_BYTES_MAX", MIB)
    row = "INSERT INTO t VALUES (randomblob(400000), 1)"
    calls = ["CREATE TABLE t (a, b)", *[row] * 5, "CREATE INDEX i ON t (a COLLATE nocase DESC, b) WHERE b = 1"]
    node = replica_of(tmp_path, *calls, "CREATE INDEX j ON t (hex(a))", "CREATE INDEX k ON t (a || a)", "DROP INDEX i")
    assert [one[:16] for one in outcomes(node)] == ["done"] * 7 + ["OperationalError"] * 2 + ["done"]
    node.app.close()


def test_steps_are_counted_over_all_statements_of_a_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.sql.writer.STEPS_PER_CHECK", 10_000)
    monkeypatch.setattr("geraft.sql.writer.CHECKS_MAX", 10)
    count = NUMBERS.format(500) + "INSERT INTO t SELECT i FROM r"  # about 10,000 steps
    create = "CREATE TABLE t (a)"
    for level, outcome in ((1, "done"), (2, "Refused: it takes more than 100,000 steps")):
        node = replica_of(tmp_path / str(level), create, [Statement(count)] * 5, [Statement(count)] * 40, level=level)
        assert [one[:41] for one in outcomes(node)] == ["done", "done", outcome]
        node.app.close()


def test_prepared_statements_are_authorized_again_on_a_new_level(tmp_path: Path) -> None:
    """Otherwise a restarted node would refuse what the others execute."""
    call = "INSERT INTO t SELECT fts5_source_id()"
    node = replica_of(tmp_path, "CREATE TABLE t (a)", call, call, raised_at=3)
    assert [one[:16] for one in outcomes(node)] == ["done", "done", "Refused: fts5_so"]
    node.app.close()


LITTLE_MEMORY = """
import sys
from pathlib import Path
from geraft.sql import limits
from geraft.sql.statements import Statement, pack_statements
from sql_replicas import Replica

limits.memory_bytes = lambda: 400_000_000
rows = "WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT 100) "
sort = "INSERT INTO t SELECT count(a) FROM (SELECT zeroblob(10000000) || i AS a FROM r ORDER BY a)"
gather = "INSERT INTO t SELECT zeroblob(10000000) FROM r RETURNING 1"
for call in (sort, gather):
    log = [pack_statements([Statement(one)]) for one in ("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)", rows + call)]
    node = Replica(Path(sys.argv[1], str(len(call))), log, level=2)
    node.apply(), node.apply()
    try:
        node.apply()
    except MemoryError as error:
        print(*error.__notes__)
    node.app.commit({}, 2)
    print(node.ask("SELECT a FROM t"))
    node.app.close()
print(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])  # ru_maxrss has that of the parent
"""


def test_entry_that_exceeds_the_memory_is_logged_and_retried(tmp_path: Path) -> None:
    """In a process of its own, as the memory limit stays in force."""
    path = os.pathsep.join([str(Path(__file__).parent), *filter(None, sys.path)])
    command = [sys.executable, "-c", LITTLE_MEMORY, tmp_path]
    environment = {**os.environ, "PYTHONPATH": path}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    *lines, most_kib = done.stdout.splitlines()
    assert [VARIABLE in line for line in lines] == [True, False] * 2
    assert lines[1] == lines[3] == "[(1,)]"
    assert int(most_kib) < 500_000


VALUES = [None, "", "a", "aaa", " a ä\0 ", "äöa", b"", b"a", b"\x00a", 0, 11, -1.5, 1e300, "1"]


def test_text_functions_return_the_results_of_sqlite() -> None:
    import sqlite3
    from contextlib import closing
    from itertools import product

    with closing(sqlite3.connect(":memory:")) as plain, closing(sqlite3.connect(":memory:")) as quick:
        LinearTextFunctions(quick, plain)
        for name, counts in TEXT_FUNCTIONS.items():
            for count in counts:
                sql = f"SELECT {name}({', '.join('?' * count)})"
                for given in product(VALUES, repeat=count):
                    expected, found = (one.execute(sql, given).fetchone() for one in (plain, quick))
                    assert found == expected, (name, given)
        long = "a" * 4_000_000  # takes minutes with the functions of SQLite
        assert quick.execute("SELECT instr(?, ?)", (long, long[:2_000_000] + "b")).fetchone() == (0,)
        letters = "".join(map(chr, range(0x4E00, 0x9000)))
        assert quick.execute("SELECT trim(?, ?)", (long, letters + "a")).fetchone() == ("",)
        assert quick.execute("SELECT length(replace(?, ?, 1))", (long.encode(), long[:2_000_000])).fetchone() == (2,)


def test_schema_names_are_replaced_outside_of_texts() -> None:
    same = [
        "SELECT 'sqlite_master', \"my sqlite_master\", [x dbstat] -- sqlite_master\n FROM sqlite_masters",
        "CREATE VIEW v AS SELECT * FROM sqlite_master",
        "INSERT INTO t VALUES ('it''s sqlite_master')",
    ]
    for sql in same:
        assert rewrite_schema_names(sql) == sql
    changed = rewrite_schema_names(
        "SELECT m.name FROM main.sqlite_master m, `sqlite_schema` /* x */ WHERE '' = 'dbstat'"
    )
    assert changed == "SELECT m.name FROM _geraft_schema m, _geraft_schema /* x */ WHERE '' = 'dbstat'"
