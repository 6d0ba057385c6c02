"""The switch interval is short while a statement runs, and shorter while it scans."""

from __future__ import annotations

import sqlite3
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from broken_package import in_a_fork
from opened_nodes import OpenedNodes

import geraft
import geraft.db
from geraft.db import Connection
from geraft.structures import Structures
from geraft.threads.thread_switches import SwitchInterval

FILL = """CREATE TABLE items AS
WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) SELECT i, zeroblob(900) AS data FROM n"""
SCAN = "SELECT probe() FROM items WHERE i = 1000"


def interval_ms() -> float:
    return round(sys.getswitchinterval() * 1000, 2)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenedNodes]:
    directory: Path = tmp_path_factory.mktemp("scans")
    with closing(OpenedNodes(directory, Structures, lambda _: geraft.Config(), size=1)) as nodes:
        with closing(geraft.db.connect(nodes["n1"])) as connection:
            connection.execute(FILL)
        yield nodes


@pytest.fixture
def worker(nodes: OpenedNodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """An attached store, whose owner of the interval knows none of the nodes of this process."""
    owner, before = SwitchInterval(), sys.getswitchinterval()
    for module in ("db.vfs", "threads.late_imports"):
        monkeypatch.setattr(f"geraft.{module}.switch_interval", owner)
    sys.setswitchinterval(0.005)
    with nodes.open("n1", "attach") as store:
        yield store
    sys.setswitchinterval(before)


def connect(store: Any, probe: Any = interval_ms) -> Connection:
    connection = geraft.db.connect(store, isolation_level=None, check_same_thread=False)
    connection.create_function("probe", 0, probe)
    return connection


def test_interval_is_short_only_during_a_statement(worker: Any) -> None:
    assert interval_ms() == 5
    assert connect(worker).execute("SELECT probe() FROM items WHERE rowid = 7").fetchall() == [(0.5,)]
    assert interval_ms() == 5


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_scan_has_the_shortest_interval(worker: Any, begin: str) -> None:
    with closing(connect(worker)) as connection:
        connection.execute(begin)
        assert connection.execute(SCAN).fetchall() == [(0.01,)]
        assert interval_ms() == 5


def test_half_read_cursor_has_it_only_while_it_fetches(worker: Any) -> None:
    cursor = connect(worker).execute("SELECT probe(), i FROM items")
    assert interval_ms() == 5
    assert cursor.fetchmany(500)[-1] == (0.01, 500)
    assert interval_ms() == 5


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_failed_scan_restores_the_interval(worker: Any, error: type[BaseException]) -> None:
    def fail() -> None:
        raise error

    connection = connect(worker, fail)
    connection.execute("BEGIN")
    with pytest.raises((sqlite3.OperationalError, KeyboardInterrupt)):
        connection.execute(SCAN)
    assert interval_ms() == 5


def test_scan_ends_before_its_commit_waits(worker: Any) -> None:
    connection, seen = connect(worker), []
    connection._link.fences.append(lambda: seen.append(interval_ms()))
    connection.execute("UPDATE items SET data = randomblob(900)")
    assert set(seen) == {0.5}


def test_end_of_one_scan_does_not_slow_down_another(worker: Any) -> None:
    barrier = threading.Barrier(2, timeout=60)
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(connect(worker, lambda: barrier.wait() + barrier.wait()).execute, SCAN)
        barrier.wait()
        connect(worker).execute(SCAN)
        meanwhile_ms = interval_ms()
        barrier.wait()
        slow.result()
    assert (meanwhile_ms, interval_ms()) == (0.01, 5)


def test_interval_that_the_program_sets_is_kept(worker: Any) -> None:
    connect(worker, lambda: sys.setswitchinterval(0.002)).execute(SCAN)
    assert connect(worker).execute(SCAN).fetchall() == [(2,)]
    assert interval_ms() == 2


def test_child_that_is_forked_during_a_scan_has_the_default(nodes: OpenedNodes) -> None:
    connection = connect(nodes["n1"], lambda: f"{interval_ms()} {in_a_fork(interval_ms)}")
    assert connection.execute(SCAN).fetchall() == [("0.01 5.0",)]
