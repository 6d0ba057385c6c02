"""State hashes of databases: equal for equal content, however it came about."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from sql_replicas import Replica

from geraft.sql.statements import Statement, pack_statements

SCHEMA = [
    "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, n REAL)",
    "CREATE TABLE without (k TEXT PRIMARY KEY, v BLOB) WITHOUT ROWID",
    "CREATE VIRTUAL TABLE words USING fts5(text)",
    'CREATE TABLE odd (rowid TEXT, "a b" ANY)',
]
WRITES = [
    "INSERT INTO t (name, n) SELECT 'x' || ?1, ?1 / 3.0",
    "INSERT OR REPLACE INTO without VALUES (?1 % 7, randomblob(3))",
    "INSERT INTO words VALUES ('word' || ?1)",
    "INSERT INTO odd VALUES ('r' || ?1, x'00')",
    "UPDATE t SET n = n + 1 WHERE id % 3 = ?1 % 3 RETURNING id",
    "DELETE FROM t WHERE id = ?1 / 2",
]


class Nodes:
    def __init__(self, directory: Path) -> None:
        self.log = [pack_statements(map(Statement, SCHEMA))]
        self.log += [pack_statements([Statement(WRITES[n % len(WRITES)], [n])]) for n in range(120)]
        self.one, self.other = (Replica(directory / name, self.log) for name in ("n1", "n2"))

    def hashes(self, node: Replica, *, full: bool = False, entries: int = 10) -> bytes | None:
        """Apply the next entries and return the state hash."""
        for _ in range(entries):
            node.apply()
        if full:
            node.commit()
        made = node.app.state_hash(node.applied, full)
        return made() if callable(made) else made


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    yield nodes
    nodes.one.app.close()
    nodes.other.app.close()


def test_equal_databases_have_equal_hashes(nodes: Nodes) -> None:
    assert nodes.hashes(nodes.one) is nodes.hashes(nodes.other) is None, "there was no check before"
    seen = set()
    for _ in range(6):
        one, other = nodes.hashes(nodes.one), nodes.hashes(nodes.other)
        assert one == other is not None
        seen.add(one)
    assert len(seen) == 6
    nodes.other.restart(commit=True)
    assert nodes.hashes(nodes.one) is not None
    assert nodes.hashes(nodes.other) is None
    assert nodes.hashes(nodes.one, full=True) == nodes.hashes(nodes.other, full=True) is not None
    nodes.one.send_snapshot_to(nodes.other)
    assert nodes.hashes(nodes.one, full=True) == nodes.hashes(nodes.other, full=True)


def test_hash_includes_entries_that_are_executed_again(nodes: Nodes) -> None:
    """SQLite has rolled back the whole transaction on one node, with the entries since its last commit."""
    nodes.log.insert(19, pack_statements([Statement("INSERT OR ROLLBACK INTO t (id) VALUES (0), (0)")]))
    nodes.hashes(nodes.one), nodes.hashes(nodes.other)
    for _ in range(9):
        nodes.other.apply()
    nodes.other.commit()
    assert nodes.hashes(nodes.one) == nodes.hashes(nodes.other, entries=1) is not None


def test_hash_finds_a_change_on_one_node(nodes: Nodes) -> None:
    nodes.hashes(nodes.one), nodes.hashes(nodes.other)
    writer = nodes.other.app._writer.connection
    writer.execute("UPDATE t SET name = 'another' WHERE id = (SELECT max(id) FROM t)")
    found = [nodes.hashes(nodes.one, entries=3) != nodes.hashes(nodes.other, entries=3) for _ in range(30)]
    assert any(found), "the samples cover all tables in time"
    assert nodes.hashes(nodes.one, full=True) != nodes.hashes(nodes.other, full=True)


def test_table_with_a_failing_generated_column_is_hashed(tmp_path: Path) -> None:
    """ADD COLUMN does not compute a virtual column for the stored rows."""
    hashes = []
    for text in ("not JSON", "no JSON either"):
        create = ["CREATE TABLE t (a)", f"INSERT INTO t VALUES ('{text}')", "ALTER TABLE t ADD b AS (json_type(a))"]
        node = Replica(tmp_path / text, [pack_statements(map(Statement, create))])
        node.catch_up()
        whole = node.app.state_hash(1, True)
        assert callable(whole)
        hashes += [whole(), node.app.state_hash(1, False)]
        node.app.close()
    assert len(set(hashes)) == 4
