"""State hashes of databases: equal for equal content, however it came about."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from sql_replicas import Replica, ReplicaPair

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


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ReplicaPair]:
    """Two replicas that have not applied their log yet."""
    nodes = ReplicaPair(tmp_path)
    nodes.log.append(pack_statements(map(Statement, SCHEMA)))
    nodes.log.extend(pack_statements([Statement(WRITES[n % len(WRITES)], [n])]) for n in range(120))
    yield nodes
    nodes.close()


def next_hash(node: Replica, *, full: bool = False, entries: int = 10) -> bytes | None:
    """Apply the next entries and return the state hash."""
    for _ in range(entries):
        node.apply()
    if full:
        node.commit()
    made = node.app.state_hash(node.applied, full)
    return made() if callable(made) else made


def test_equal_databases_have_equal_hashes(nodes: ReplicaPair) -> None:
    assert next_hash(nodes.one) is next_hash(nodes.other) is None, "there was no check before"
    seen = set()
    for _ in range(6):
        one, other = next_hash(nodes.one), next_hash(nodes.other)
        assert one == other is not None
        seen.add(one)
    assert len(seen) == 6
    nodes.other.restart(commit=True)
    assert next_hash(nodes.one) is not None
    assert next_hash(nodes.other) is None
    assert next_hash(nodes.one, full=True) == next_hash(nodes.other, full=True) is not None
    nodes.one.send_snapshot_to(nodes.other)
    assert next_hash(nodes.one, full=True) == next_hash(nodes.other, full=True)


def test_hash_includes_entries_that_are_executed_again(nodes: ReplicaPair) -> None:
    """SQLite has rolled back the whole transaction on one node, with the entries since its last commit."""
    nodes.log.insert(19, pack_statements([Statement("INSERT OR ROLLBACK INTO t (id) VALUES (0), (0)")]))
    next_hash(nodes.one), next_hash(nodes.other)
    for _ in range(9):
        nodes.other.apply()
    nodes.other.commit()
    assert next_hash(nodes.one) == next_hash(nodes.other, entries=1) is not None


def test_hash_finds_a_change_on_one_node(nodes: ReplicaPair) -> None:
    next_hash(nodes.one), next_hash(nodes.other)
    writer = nodes.other.app._writer.connection
    writer.execute("UPDATE t SET name = 'another' WHERE id = (SELECT max(id) FROM t)")
    found = [next_hash(nodes.one, entries=3) != next_hash(nodes.other, entries=3) for _ in range(30)]
    assert any(found), "the samples cover all tables in time"
    assert next_hash(nodes.one, full=True) != next_hash(nodes.other, full=True)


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
