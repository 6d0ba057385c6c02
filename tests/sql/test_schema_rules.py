"""Rules that depend on the schema: the largest row id, shadow tables, and statistics of the query planner."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

import pytest
from sql_replicas import Replica, outcome_of

from geraft.common.versions import FEATURE_LEVEL
from geraft.sql.schema_rules import LARGEST_ID_ERROR
from geraft.sql.statements import Statement, pack_statements

pytestmark = pytest.mark.slow

MAX = 2**63 - 1


class Pair:
    """Two replicas that apply the same entries. The second one restarts before each."""

    def __init__(self, directory: Path, *, level: int = FEATURE_LEVEL, raised_at: int = 1) -> None:
        self.log: list[bytes] = []
        self.nodes = [Replica(directory / id, self.log, level=level, raised_at=raised_at) for id in ("n1", "n2")]

    def write(self, *statements: str) -> str:
        """Apply a call on both replicas. Return "done", or the text of the error."""
        self.log.append(pack_statements(map(Statement, statements)))
        self.nodes[1].restart(commit=True)
        first, second = (outcome_of(node.apply()) for node in self.nodes)
        assert str(first) == str(second)
        for node in self.nodes:
            node.commit()
        assert self.nodes[0].content() == self.nodes[1].content(), statements
        return first if isinstance(first, str) else "done"

    def close(self) -> None:
        for node in self.nodes:
            node.app.close()


def modules() -> set[str]:
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        return {name for (name,) in connection.execute("PRAGMA module_list")}


LARGEST_IDS = [
    [f"INSERT INTO t (id) VALUES ({MAX}), (NULL)"],
    [f"INSERT INTO t (id) VALUES ({MAX - 1}), (NULL), (NULL)", f"DELETE FROM t WHERE id > {MAX - 2}"],
    [f"INSERT INTO t SELECT id + {MAX - 1}, 1 FROM t WHERE id = 1 UNION ALL SELECT NULL, 2"],
    [f"INSERT OR IGNORE INTO t (id) VALUES ({MAX})", "INSERT INTO t (n) VALUES (1)", f"DELETE FROM t WHERE id = {MAX}"],
    [f"INSERT INTO t (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET id = {MAX}", "INSERT INTO t (n) VALUES (1)"],
    [f"UPDATE t SET oid = {MAX} WHERE id = 1", "REPLACE INTO t (n) VALUES (1)"],
    [f"UPDATE t SET ID = {MAX} WHERE id = 1", "REPLACE INTO t (n) VALUES (1)"],
    [f"INSERT INTO by_trigger VALUES ({MAX}), (NULL)"],
    [f"INSERT INTO without_key (_rowid_) VALUES ({MAX}), (NULL)"],
    ["CREATE TABLE made (a)", f"INSERT INTO made (rowid) VALUES ({MAX}), (NULL)"],
    ["ALTER TABLE t RENAME TO u", f"INSERT INTO u (id) VALUES ({MAX}), (NULL)"],
    ["ALTER TABLE t RENAME COLUMN id TO number", f"UPDATE t SET number = {MAX}"],
    [f"INSERT INTO sqlite_sequence (rowid, name) VALUES ({MAX}, 'x')", "INSERT INTO counted (a) VALUES (1)"],
]
LARGEST_IDS_OF_MODULES = {
    "fts5": [
        [f"INSERT INTO fts5_t (rowid, a, b) VALUES ({MAX}, 1, 1), (NULL, 1, 1)"],
        [f"INSERT OR IGNORE INTO fts5_t (rowid, a) VALUES ({MAX}, 1)", "INSERT INTO fts5_t (a) VALUES (1)"],
        ["INSERT INTO fts5_t (a) VALUES (1)", f"UPDATE fts5_t SET rowid = {MAX}", "INSERT INTO fts5_t (a) VALUES (1)"],
    ],
    "fts4": [[f"INSERT OR IGNORE INTO fts4_t (docid, a) VALUES ({MAX}, 1)", "INSERT INTO fts4_t (a) VALUES (1)"]],
    "rtree": [[f"INSERT OR IGNORE INTO rtree_t VALUES ({MAX}, 1, 2)", "INSERT INTO rtree_t VALUES (NULL, 1, 2)"]],
}


def test_no_statement_makes_sqlite_draw_random_ids(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    tables = [
        "CREATE TABLE t (id INTEGER PRIMARY KEY, n)",
        "INSERT INTO t VALUES (1, 1)",
        "CREATE TABLE by_trigger (a)",
        "CREATE TRIGGER copies AFTER INSERT ON by_trigger BEGIN INSERT INTO t VALUES (new.a, 1); END",
        "CREATE TABLE without_key (a)",
        "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, a)",
        "CREATE TABLE keyed (a PRIMARY KEY) WITHOUT ROWID",
        "CREATE TABLE named (id INTEGER PRIMARY KEY, rowid, oid, _rowid_)",
        "INSERT INTO keyed VALUES (1)",
        "INSERT INTO named (rowid) VALUES (1)",
    ]
    assert pair.write(*tables) == "done"
    calls = list(LARGEST_IDS)
    for module in sorted(modules() & set(LARGEST_IDS_OF_MODULES)):
        columns = "id, a, b" if module == "rtree" else "a, b"
        assert pair.write(f"CREATE VIRTUAL TABLE {module}_t USING {module} ({columns})") == "done"
        calls += LARGEST_IDS_OF_MODULES[module]
    for call in calls:
        assert pair.write(*call).startswith(("Refused: ", "IntegrityError: constraint failed")), call
        assert pair.write("INSERT INTO t (n) VALUES (2)", "DELETE FROM t WHERE n = 2") == "done"
    assert pair.write(f"INSERT INTO t (id) VALUES ({MAX - 1})") == "done"
    assert LARGEST_ID_ERROR in pair.write("INSERT INTO t (n) VALUES (1)")
    pair.close()


def test_existing_largest_id_blocks_further_rows(tmp_path: Path) -> None:
    pair = Pair(tmp_path, raised_at=4)
    assert pair.write("CREATE TABLE t (id INTEGER PRIMARY KEY, n)") == "done"
    assert pair.write(f"INSERT INTO t VALUES ({MAX}, 1), (5, 1)") == "done"
    assert pair.write("CREATE TABLE other (a)") == "done"
    assert LARGEST_ID_ERROR in pair.write("INSERT INTO t (n) VALUES (2)")
    assert pair.write("UPDATE t SET id = 6, n = 3 WHERE id > 6") == "done"
    assert pair.write("INSERT INTO t (n) VALUES (4)") == "done"
    assert pair.nodes[0].ask("SELECT max(id) FROM t") == [(7,)]
    pair.close()


MEDDLING = [
    "CREATE TRIGGER x AFTER INSERT ON docs_data BEGIN SELECT raise(ABORT, 'x'); END",
    "CREATE TRIGGER x AFTER INSERT ON 'DOCS_docsize' BEGIN SELECT 1; END",
    'CREATE INDEX x ON "docs_docsize" (hex(sz))',
    "CREATE TABLE x (a REFERENCES [docs_data] (id))",
    "INSERT INTO docs_content VALUES (1, 1)",
    "ALTER TABLE docs_data ADD COLUMN x CHECK (abs(x) = 1)",
    "DROP TABLE docs_data",
    "UPDATE OR IGNORE main . `docs_data` SET block = 1",
    "DELETE FROM/**/'docs_data'",
    'REPLACE INTO "MAIN".docs_config VALUES (1, 1)',
    "CREATE TABLE x (a, FOREIGN KEY (a) REFERENCES -- y\n docs_data)",
]


@pytest.mark.skipif("fts5" not in modules(), reason="this SQLite has no FTS5")
def test_statements_can_not_change_shadow_tables(tmp_path: Path) -> None:
    """A trigger or foreign key there can crash the process during a statement, on every node and after each restart."""
    pair = Pair(tmp_path)
    create = "CREATE VIRTUAL TABLE docs USING fts5 (body)"
    assert pair.write("CREATE TABLE x (a REFERENCES docs_data (id))") == "done"
    assert "x refers to docs_data" in pair.write(create)
    assert pair.write("DROP TABLE x", create, "CREATE TABLE docs_data2 (a)") == "done"
    for statement in MEDDLING:
        assert "belongs to a search index" in pair.write(statement), statement
    hidden = 'CREATE VIRTUAL TABLE "\u00c4" USING/**/"fts5" (body /* using rtree */)'
    assert pair.write(hidden) == "done"
    trigger = "CREATE TRIGGER x AFTER INSERT ON \u00c4_Data BEGIN SELECT raise(ABORT, 'x'); END"
    assert "belongs to a search index" in pair.write(trigger)
    assert pair.write("INSERT INTO docs VALUES ('a dog')", "SELECT * FROM docs_content") == "done"
    assert pair.write("ALTER TABLE docs RENAME TO pages", "INSERT INTO pages VALUES ('a cat')") == "done"
    assert pair.nodes[0].ask("SELECT body FROM pages WHERE pages MATCH 'dog'") == [("a dog",)]
    own = ["CREATE TABLE docs_data (a)", "CREATE TRIGGER x AFTER INSERT ON docs_data BEGIN SELECT 1; END"]
    assert pair.write("DROP TABLE pages", *own) == "done"
    pair.close()


def test_order_of_rows_is_the_same_after_changed_statistics(tmp_path: Path) -> None:
    """A restarted node uses the statistics on disk; another one could still use those of a failed call."""
    pair = Pair(tmp_path)
    rows = (
        "INSERT INTO t WITH RECURSIVE r(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM r LIMIT 50) SELECT i, -i FROM r"
    )
    create = [
        "CREATE TABLE t (a, b)",
        "CREATE INDEX by_a ON t (a)",
        "CREATE INDEX by_b ON t (b)",
        "CREATE TABLE found (a)",
    ]
    assert pair.write(*create, rows, "ANALYZE") == "done"
    copy = "INSERT INTO found SELECT a FROM t WHERE a IN (1, 2, 3) AND b IN (-1, -2, -3)"
    orders = set()
    for few, many in (("by_a", "by_b"), ("by_b", "by_a")):
        reported = [
            f"UPDATE sqlite_stat1 SET stat = '100000 {n}' WHERE idx = '{i}'" for i, n in ((few, 1), (many, 50000))
        ]
        if "sqlite_stat4" in pair.nodes[0].content():  # the planner prefers these samples, which some builds take
            reported.append("DELETE FROM sqlite_stat4")
        assert pair.write(*reported) == "done"
        assert pair.write("DELETE FROM found", copy) == "done"
        orders.add(str(pair.nodes[0].ask("SELECT a FROM found")))
        assert "no such table" in pair.write("DELETE FROM sqlite_stat1", "ANALYZE", "INSERT INTO missing VALUES (1)")
        assert pair.write("DELETE FROM found", copy) == "done"
        orders.add(str(pair.nodes[0].ask("SELECT a FROM found")))
    assert len(orders) == 2, "the order must depend on the statistics"
    pair.close()


ORDINARY = [
    "CREATE TABLE docs_content (id INTEGER PRIMARY KEY, body)",
    "CREATE INDEX by_body ON docs_content (body)",
    "CREATE VIRTUAL TABLE docs USING fts5 (body, content='docs_content', content_rowid='id')",
    "CREATE TRIGGER added AFTER INSERT ON docs_content BEGIN"
    " INSERT INTO docs (rowid, body) VALUES (new.id, new.body); END",
    "INSERT INTO docs_content (body) VALUES ('a dog')",
    "CREATE VIRTUAL TABLE words USING fts5vocab ('docs', 'row')",
    "CREATE TABLE words_data (docs_data)",
    "CREATE INDEX of_column ON words_data (docs_data)",
    "INSERT INTO words_data (docs_data) VALUES ('docs_config'), ('it went into docs_data')",
    "UPDATE words_data SET docs_data = 'docs_idx' -- of docs_data",
    "INSERT INTO words_data SELECT id FROM docs_docsize",
]


@pytest.mark.skipif("fts5" not in modules(), reason="this SQLite has no FTS5")
def test_strings_columns_and_own_tables_may_have_names_of_shadow_tables(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    for statement in ORDINARY:
        assert pair.write(statement) == "done", statement
    assert pair.nodes[0].ask("SELECT rowid FROM docs WHERE docs MATCH 'dog'") == [(1,)]
    pair.close()


def test_explained_pragma_does_not_defer_foreign_keys(tmp_path: Path) -> None:
    """SQLite sets the flag when it compiles the PRAGMA. A missing key would then fail the commit on every node."""
    pair = Pair(tmp_path)
    assert (
        pair.write("CREATE TABLE parent (id INTEGER PRIMARY KEY)", "CREATE TABLE child (id REFERENCES parent)")
        == "done"
    )
    orphan = "INSERT INTO child VALUES (1)"
    assert "can't be replicated" in pair.write("EXPLAIN PRAGMA defer_foreign_keys = ON", orphan)
    assert "FOREIGN KEY" in pair.write(orphan)
    pair.close()


@pytest.mark.parametrize("raised_at", [5, 100])
@pytest.mark.parametrize("now", ["unixepoch('now')", "unixepoch()", "strftime('%s') + 0"])
def test_outdated_partial_index_is_refused_until_it_is_dropped(tmp_path: Path, now: str, raised_at: int) -> None:
    """The entry of an expired row stays in the index when the row is deleted. Each entry takes a second."""
    pair = Pair(tmp_path, raised_at=raised_at)
    create = ["CREATE TABLE t (name, expires)", f"CREATE INDEX valid ON t (name) WHERE expires > {now}"]
    assert pair.write(*create, f"INSERT INTO t VALUES ('a', {now} + 1)") == "done"
    assert pair.write("DELETE FROM t WHERE rowid = 1") == "done"
    assert pair.write("CREATE TABLE found (expires)") == "done"
    copy = f"INSERT INTO found SELECT expires FROM t WHERE name = 'a' AND expires > {now}"
    assert "drop that index" in pair.write(copy)

    node = pair.nodes[0]  # without a commit between the entries
    pair.log += [
        pack_statements([Statement(sql)]) for sql in ("INSERT INTO found VALUES (1)", copy, "DROP INDEX valid")
    ]
    assert [isinstance(outcome_of(node.apply()), str) for _ in range(3)] == [False, True, False]
    node.commit()
    assert (node.ask("SELECT * FROM found"), node.ask("PRAGMA integrity_check")) == ([(1,)], [("ok",)])
    pair.close()


@pytest.mark.parametrize("module", sorted({"fts3", "fts4", "fts5"} & modules()))
def test_last_id_and_changes_of_a_search_index_reach_the_next_statement(tmp_path: Path, module: str) -> None:
    """The id triggers make SQLite flush the index before the next statement, which resets both in some versions."""
    pair = Pair(tmp_path)
    assert pair.write(f"CREATE VIRTUAL TABLE docs USING {module} (body)", "CREATE TABLE t (a, b)") == "done"
    insert, note = (
        "INSERT INTO docs VALUES ('a'), ('b'), ('c')",
        "INSERT INTO t VALUES (last_insert_rowid(), changes())",
    )
    assert pair.write(insert, note, insert, "DELETE FROM docs WHERE rowid = 99", note) == "done"
    assert pair.write(insert, note) == "done"
    assert pair.nodes[0].ask("SELECT * FROM t") == [(3, 3), (6, 0), (9, 3)]
    pair.close()


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("other", ["VIRTUAL TABLE docs USING fts4 (body)", "VIEW docs AS SELECT printf('%d', 1)"])
def test_changes_does_not_depend_on_the_statements_that_a_node_has_seen(tmp_path: Path, other: str, level: int) -> None:
    """With such a schema a node has SQLite explain each new statement, which sets changes() to 0."""
    pair = Pair(tmp_path, level=level)
    create = ["CREATE TABLE t (n)", "CREATE TABLE seen (n)", "CREATE VIEW last AS SELECT changes()"]
    assert pair.write(f"CREATE {other}", *create) == "done"
    for _ in range(2):
        assert pair.write("UPDATE t SET n = n + 1", "INSERT INTO t SELECT 1 WHERE changes() = 0") == "done"
        assert pair.write("UPDATE t SET n = n", "INSERT INTO seen SELECT * FROM last") == "done"
    assert (pair.nodes[0].ask("SELECT n FROM t"), pair.nodes[0].ask("SELECT n FROM seen")) == ([(2,)], [(1,), (1,)])
    pair.close()


@pytest.mark.parametrize("level", [1, 2, 3])
def test_error_is_the_same_on_a_node_that_connects_a_search_index(tmp_path: Path, level: int) -> None:
    """FTS4 then reads PRAGMA page_size, and continues when that is denied."""
    pair = Pair(tmp_path, level=level)
    create = ["CREATE VIRTUAL TABLE docs USING fts4 (body)", "CREATE TABLE t (id PRIMARY KEY)"]
    trigger = "CREATE TRIGGER added AFTER INSERT ON t BEGIN INSERT INTO docs VALUES (new.id); END"
    assert pair.write(*create, trigger) == pair.write("INSERT INTO t VALUES (1)") == "done"
    assert pair.write("INSERT INTO t VALUES (1)") == "IntegrityError: UNIQUE constraint failed: t.id"
    pair.close()


def test_search_index_is_flushed_at_the_same_statement_on_all_nodes_of_level_2(tmp_path: Path) -> None:
    """Only the restarted node has to restore changes() after it has explained a statement."""
    pair = Pair(tmp_path, level=2)
    assert pair.write("CREATE VIRTUAL TABLE docs USING fts4 (body)", "CREATE TABLE t (a, b)") == "done"
    insert, note = "INSERT INTO docs VALUES ('a'), ('b')", "INSERT INTO t VALUES (last_insert_rowid(), changes())"
    for _ in range(2):
        assert pair.write(insert, "SELECT changes()", insert, note) == "done"
    pair.close()
