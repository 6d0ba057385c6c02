"""A writer that waits for the write lease costs the same, however long it waits and however many others wait."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock, patch

import pytest
from test_db_transactions import rows, status

from geraft.db import Connection, Unavailable, keeper, kept_lease, link
from geraft.db.link import DatabaseLink
from geraft.pages.leases import recent_commits
from geraft.pages.leases.write_queue import UNWRITTEN_COMMITS
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.slow

Connect = Callable[..., Connection]
Queue = Callable[[Connection, str], "Future[Any]"]
HOUR = 3600.0
ADD = "UPDATE t SET v = v + 1"


@pytest.fixture(autouse=True)
def writes_are_no_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_lease, "LOOP_SECONDS", math.inf)


@pytest.fixture
def queue(store: Any, name: str, connect: Connect) -> Iterator[Queue]:
    """Returns a function that runs a statement in a thread, and returns once the statement waits for the lease."""

    def queue(connection: Connection, statement: str) -> Future[Any]:
        before = status(store, name).waiting_writers
        executed = pool.submit(connection.execute, statement)
        wait_until("the writer waits", lambda: status(store, name).waiting_writers > before)
        return executed

    with ThreadPoolExecutor(16) as pool:
        yield queue


@pytest.fixture
def worker(connect: Connect) -> Connection:
    """A connection with a keeper of its own, as in another process."""
    connection = connect(timeout=60)
    connection._link = DatabaseLink(connection._link.node, connection._link.name)
    return connection


class NotedLock:
    """Wraps the lock on which a keeper sleeps, and counts its sleeps."""

    def __init__(self, connection: Connection) -> None:
        self._lock, connection._link.keeper._asleep = connection._link.keeper._asleep, self
        self.locked, self.release = self._lock.locked, self._lock.release
        self.sleeps = 0

    def acquire(self, blocking: bool, timeout: float = -1) -> bool:
        if self._lock.acquire(False):
            return True
        self.sleeps += blocking
        return self._lock.acquire(blocking, timeout)


def test_keeper_does_not_tick_while_its_writer_waits(
    connect: Connect, worker: Connection, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "SLEEP_SECONDS", 0.01)
    monkeypatch.setattr(worker._link.keeper, "_tick", tick := Mock(wraps=worker._link.keeper._tick))
    lock, holder = NotedLock(worker), connect()
    with holder:
        holder.execute("BEGIN IMMEDIATE")
        added = queue(worker, ADD)
        wait_until("the keeper sleeps", lambda: lock.sleeps)
        ticks = tick.call_count
        wait_until("the keeper has slept for the time of several ticks", lambda: lock.sleeps > 30)
        assert tick.call_count == ticks
    added.result()
    assert rows(holder) == [(1, 1)]


def test_grant_wakes_the_keeper_which_then_renews_the_lease(
    connect: Connect, worker: Connection, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "SLEEP_SECONDS", HOUR)
    lock, holder = NotedLock(worker), connect()
    with holder:
        holder.execute("BEGIN IMMEDIATE")
        begun = queue(worker, "BEGIN IMMEDIATE")
        wait_until("the keeper sleeps", lambda: lock.sleeps)
    begun.result()
    wait_until("the lease is renewed", lambda: worker._lease.was_renewed)


@pytest.mark.parametrize("is_woken", [True, False], ids=["woken", "an exception has prevented the wake-up"])
def test_sleeping_keeper_releases_the_place_of_a_wait_that_has_failed(
    store: Any,
    name: str,
    connect: Connect,
    worker: Connection,
    queue: Queue,
    monkeypatch: pytest.MonkeyPatch,
    is_woken: bool,
) -> None:
    monkeypatch.setattr(link, "PATIENCE_SECONDS", 0.05)
    monkeypatch.setattr(keeper, "SLEEP_SECONDS", HOUR if is_woken else 0.01)
    if not is_woken:
        monkeypatch.setattr(worker._link.keeper, "wake", lambda: None)
    lock, holder = NotedLock(worker), connect()
    with holder:
        holder.execute("BEGIN IMMEDIATE")
        added = queue(worker, ADD)
        wait_until("the keeper sleeps", lambda: lock.sleeps)
        with patch.object(link, "retry_until", side_effect=Unavailable("no answer")), pytest.raises(Unavailable):
            added.result()
        wait_until("the place is released", lambda: status(store, name).waiting_writers == 0)


def test_new_transaction_wakes_the_keeper(
    connect: Connect, worker: Connection, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "SLEEP_SECONDS", HOUR)
    lock, holder, reader = NotedLock(worker), connect(), connect(idle_seconds=0.01)
    reader._link = worker._link
    with holder:
        holder.execute("BEGIN IMMEDIATE")
        added = queue(worker, ADD)
        wait_until("the keeper sleeps", lambda: lock.sleeps)
        reader.executescript("BEGIN; SELECT * FROM t")
        wait_until("the idle transaction is ended", lambda: reader.needs_rollback)
    added.result()


def test_writer_that_waits_again_after_its_commit_is_no_loop(
    connect: Connect, worker: Connection, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker.execute(ADD)
    monkeypatch.setattr(kept_lease, "GAP_SECONDS", HOUR)
    with connect() as holder:
        holder.execute("BEGIN IMMEDIATE")
        added = queue(worker, ADD)
        assert not worker._link._kept.may_need_spare  # the keeper would tick five times as often
    added.result()


def test_grant_leaves_out_the_commits_that_the_machine_has_got_during_the_wait(
    connect: Connect, worker: Connection, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "PATIENCE_SECONDS", HOUR)
    monkeypatch.setattr(recent_commits, "KEPT_SECONDS", HOUR)
    monkeypatch.setattr(worker._link, "begin_reading", begin_reading := Mock(wraps=worker._link.begin_reading))
    first, before_worker = connect(), connect()
    with first:
        first.execute("BEGIN IMMEDIATE")
        for _ in range(10):
            queue(connect(), ADD)
        begun = queue(before_worker, "BEGIN IMMEDIATE")
        granted = queue(worker, "BEGIN IMMEDIATE")
    begun.result()
    with before_worker:
        last = queue(first, ADD)
    granted.result()
    with worker:
        assert rows(worker) == [(1, 10)]
    last.result()
    assert len(begin_reading.call_args.args[1]) == UNWRITTEN_COMMITS
