"""migration_lock: one process at a time migrates, and an earlier holder commits nothing more (rule 28)."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from test_db_transactions import lose_lease

import geraft.db
from geraft.common.time_limits import time_limits
from geraft.db import Connection, Locked, TransactionAborted, Unavailable, migration_lock
from geraft.db.link import DatabaseLink
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # the first test starts a node

Connect = Callable[..., Connection]


def lose_lock(link: DatabaseLink) -> None:
    """End the claim in the cluster, as the expiry of its lease does."""
    lease = link.structures.rlock(f"geraft migrations of {link.name}")._lease()
    link.structures.claim_end(lease.name, lease.claim, False)


@pytest.fixture
def second(store: Any, name: str) -> Iterator[Connection]:
    """A connection that shares no fences with the others, as in another process."""
    with geraft.open(Path(store.node.lock_path).parent, Structures, role="attach") as attached:
        yield geraft.db.connect(attached, name, isolation_level=None, check_same_thread=False)


def value_under_lock(connection: Connection, timeout: float = 30.0) -> Any:
    with migration_lock(connection, timeout):
        return connection.execute("SELECT v FROM t").fetchone()[0]


def test_rule_28_second_holder_reads_only_after_the_first_has_ended(connect: Connect) -> None:
    first = connect()
    first.execute("PRAGMA user_version = 7")
    with ThreadPoolExecutor(1) as pool:
        with migration_lock(first), migration_lock(first):
            with pytest.raises(Locked, match="another process has been migrating"):
                pool.submit(value_under_lock, connect(), 0.1).result()
            second = pool.submit(value_under_lock, connect())
            first.execute("UPDATE t SET v = 1")
        assert second.result() == 1
    assert first.execute("PRAGMA user_version").fetchall() == [(7,)]


def test_rule_28_process_commits_nothing_more_once_the_lock_has_passed_on(connect: Connect, second: Connection) -> None:
    first = connect()
    with migration_lock(first), ThreadPoolExecutor(1) as pool:
        lose_lock(first._link)
        first.execute("UPDATE t SET v = 1")  # no other process has taken the lock yet
        assert pool.submit(value_under_lock, second).result() == 1
        for connection in first, connect():
            with pytest.raises(TransactionAborted, match="lost the lock for migrations"):
                connection.execute("UPDATE t SET v = 2")
    first.execute("UPDATE t SET v = v + 10")
    assert first.execute("SELECT v FROM t").fetchall() == [(11,)]


def test_rule_28_commit_delayed_past_the_next_plan_is_rejected(connect: Connect, second: Connection) -> None:
    first, planned = connect(), []

    def suspend() -> None:
        """Let lock and write lease expire after the check, and let the next holder read."""
        first._link.fences.clear()
        lose_lock(first._link)
        lose_lease(first)
        with ThreadPoolExecutor(1) as pool:
            planned.append(pool.submit(value_under_lock, second).result())
        first._link.fences.extend(checks)

    with migration_lock(first):
        checks = first._link.fences.copy()
        first._link.fences.append(suspend)
        with pytest.raises(TransactionAborted):
            first.execute("UPDATE t SET v = 1")
    assert planned == [0]
    assert second.execute("SELECT v FROM t").fetchall() == [(0,)]


def test_lock_waits_for_machines_that_start_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "call_database_seconds", 0.2)
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    with geraft.open(tmp_path / "n1", Structures, id="n1", members=members) as first, ExitStack() as later:
        with pytest.raises(Unavailable), migration_lock(geraft.db.connect(first), timeout=0.1):
            pass

        def start_second(*_: object) -> None:
            monkeypatch.undo()
            later.enter_context(geraft.open(tmp_path / "n2", Structures, id="n2", members=members))

        monkeypatch.setattr("geraft.db.migrations.sleep", start_second)
        with migration_lock(connection := geraft.db.connect(first)):
            connection.execute("CREATE TABLE t (v)")
        assert connection.execute("SELECT name FROM sqlite_master").fetchall() == [("t",)]


def test_lock_does_nothing_for_other_databases_and_rejects_other_objects(connect: Connect) -> None:
    with closing(sqlite3.connect(":memory:")) as plain, migration_lock(plain):
        assert plain.execute("SELECT 1").fetchall() == [(1,)]
    writer = connect()
    writer.execute("BEGIN IMMEDIATE")
    for wrong in writer, "geraft://":
        with pytest.raises(ConfigError, match="needs a connection"), migration_lock(wrong):
            pass
