"""Machines are reset to old images, while another machine keeps the lost history (rules 39 and 48)."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import geraft
import geraft.db
from geraft import SqliteStorage
from geraft.common.time_limits import time_limits
from geraft.core import store_validation
from geraft.core.parts.history import History
from geraft.db.errors import Unavailable
from geraft.db.link import DatabaseLink
from geraft.errors import StorageForeign
from geraft.node.sole_voter_reader import SoleVoterReader
from geraft.pages.commands import NO_TOKEN
from geraft.pages.extension import DatabasesExtension
from geraft.pages.sources import Source, split_source
from geraft.recovery import recover
from geraft.runtime.commit_record import CommitRecord
from geraft.runtime.reads.follower_reads import FollowerReads
from geraft.security.secret import new_secret
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

SECRET = new_secret()
QUICK = geraft.Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.5)


class Machines:
    """Three machines with the class Structures, whose data is one price in a database, a dict and a cache."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.listed = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))

    def open(self, id: str, *, is_alone: bool = False, **options: Any) -> Structures:
        members = {id: self.listed[id]} if is_alone else self.listed
        options |= {"id": id, "members": members, "secret": SECRET, "config": QUICK}
        return self._stack.enter_context(geraft.open(self.directory / id, Structures, **options))

    def take_image(self, id: str) -> None:
        shutil.copytree(self.directory / id, self.directory / f"{id}.image", ignore=shutil.ignore_patterns("*.sock"))

    def reset(self, id: str) -> None:
        shutil.rmtree(self.directory / id)
        (self.directory / f"{id}.image").rename(self.directory / id)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


def set_price(store: Structures, price: int) -> None:
    with closing(geraft.db.connect(store)) as connection:
        script = f"CREATE TABLE IF NOT EXISTS t (price); DELETE FROM t; INSERT INTO t VALUES ({price})"
        connection.executescript(f"BEGIN; {script}; COMMIT")
    store.dict("prices")["tea"] = price
    store.cache("offers").set("tea", price)


def query(store: Structures, begin: str = "BEGIN", **options: Any) -> int:
    with closing(geraft.db.connect(store, isolation_level=None, **options)) as connection:
        connection.execute(begin)
        ((price,),) = connection.execute("SELECT price FROM t").fetchall()
        connection.execute("COMMIT")
        return price


QUERIES: dict[str, Callable[[Structures], int]] = {
    "default": query,
    "lease": lambda store: query(store, consistency="lease"),
    "with the write lease": lambda store: query(store, "BEGIN IMMEDIATE"),
}


def assert_queries_are_refused(store: Structures, *names: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_limits, "call_catch_up_seconds", 0.2)  # the query could wait for ever
        for name in names:
            with pytest.raises(Unavailable, match="has not shown that its log continues the leader's"):
                QUERIES[name](store)


def lose_history(machines: Machines, *, reuses_term: bool = False) -> tuple[Structures, Structures]:
    """Give the learner n2 the prices up to 13, and reset n1 to the price 10. Return n2, and a worker beside it."""
    first = machines.open("n1", is_alone=True)
    set_price(first, 10)
    first.node.stop()
    machines.take_image("n1")
    first = machines.open("n1", is_alone=True)
    if not reuses_term:  # the reset node begins one term, and then is a term behind its learner
        set_price(first, 10)
        first.node.stop()
        first = machines.open("n1", is_alone=True)
    second, worker = machines.open("n2"), machines.open("n2", role="attach")
    for price in (11, 12, 13):
        set_price(worker, price)
    assert query(second) == query(worker, consistency="stale") == 13
    wait_until("n2 has all entries", lambda: second.node.status().last_applied == first.node.status().commit_index)
    first.node.stop()
    machines.reset("n1")
    return second, worker


@pytest.mark.parametrize("reuses_term", [True, False])
def test_rule_39_learner_that_is_ahead_of_its_leader_stops_and_keeps_its_data(
    machines: Machines, reuses_term: bool
) -> None:
    second, worker = lose_history(machines, reuses_term=reuses_term)
    node = second.node.raft_node
    set_price(machines.open("n1", is_alone=True), 99)
    wait_until("n2 stops", lambda: not node.running)
    assert isinstance(node._runtime.life.cause, StorageForeign)
    assert "conflicts with the log of this node" in str(node._runtime.life.cause)
    worker.node.stop()
    second.node.stop()
    assert_learner_has_kept_its_data(machines)


def assert_learner_has_kept_its_data(machines: Machines) -> None:
    recover(SqliteStorage(machines.directory / "n2" / "log.db"))
    recovered = machines.open("n2", is_alone=True)
    assert (query(recovered), recovered.dict("prices")["tea"]) == (13, 13)


def lose_history_after_the_join(machines: Machines) -> Structures:
    """Give the learner n2 the prices up to 13, and reset n1 to the price 10, of which n2 knew. Return n2."""
    first = machines.open("n1", is_alone=True)
    second = machines.open("n2")
    set_price(second, 10)
    record = machines.directory / "n2" / "log.db.commit"
    wait_until("n2 has written its commit record", lambda: record.exists() and record.read_bytes())
    first.node.stop()
    machines.take_image("n1")
    shutil.copy(record, machines.directory / "early.commit")
    first = machines.open("n1", is_alone=True)
    for price in (11, 12, 13):
        set_price(first, price)
    wait_until("n2 has all entries", lambda: second.node.status().last_applied == first.node.status().commit_index)
    assert query(second) == 13
    first.node.stop()
    machines.reset("n1")
    return second


def wait_for_conflict(second: Structures) -> None:
    """Wait until the node has failed, and raise its error."""
    node = second.node.raft_node
    wait_until("n2 stops", lambda: not node.running)
    second.node.stop()
    raise node._runtime.life.cause


@pytest.fixture
def equal_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let two starts from one image begin the same term, as if the image had been taken within that term."""
    begin_term = History.begin_term
    monkeypatch.setattr(History, "begin_term", lambda self, mark: begin_term(self, mark._replace(wall_us=1)))


@pytest.mark.usefixtures("equal_marks", "learner_goes_on")
@pytest.mark.parametrize("case", ["deleted", "outdated", "outdated, and the app is wrapped"])
def test_rule_39_database_of_a_learner_shows_commits_that_its_record_lacks(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    if "wrapped" in case:
        create = DatabasesExtension.__init__
        monkeypatch.setattr(DatabasesExtension, "__init__", lambda self, app, _: create(self, app, outer=object()))
    lose_history_after_the_join(machines).node.stop()
    record = machines.directory / "n2" / "log.db.commit"
    (machines.directory / "early.commit").replace(record)
    if case == "deleted":
        record.unlink()
    first = machines.open("n1", is_alone=True)
    assert query(first) == 10  # n1 is now in the term of the lost writes, and begins the next one among them
    first.node.stop()
    first = machines.open("n1", is_alone=True)
    set_price(first, 99)
    monkeypatch.setattr(CommitRecord, "save_if_due", lambda *_: None)  # the probe comes before the first tick
    for _ in range(2):  # the first conflict hides the database
        with pytest.raises(StorageForeign, match="conflicts with the log of this node"):
            wait_for_conflict(machines.open("n2"))
    first.node.stop()
    assert_learner_has_kept_its_data(machines)


@pytest.mark.usefixtures("equal_marks")
def test_rule_39_learner_stops_if_its_leader_is_resumed_from_an_image_of_its_memory(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_validation, "_why_superseded", lambda *_: "")  # only a node that starts makes this check
    second = lose_history_after_the_join(machines)
    wait_until("n2 misses its leader", lambda: second.node.raft_node._runtime._store_validator._has_missed_leader)
    first = machines.open("n1", is_alone=True)
    with pytest.raises(StorageForeign, match="conflicts with the log of this node"):
        wait_for_conflict(second)
    first.node.stop()
    assert_learner_has_kept_its_data(machines)


@pytest.fixture
def learner_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the time between the reset and the learner's stop."""
    monkeypatch.setattr(store_validation, "_leads_other_history", lambda *_: False)


@pytest.mark.usefixtures("learner_goes_on")
@pytest.mark.parametrize("asks_by_call", [False, True])
def test_rule_48_learner_answers_no_current_read_from_a_lost_history(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, asks_by_call: bool
) -> None:
    if asks_by_call:  # as a learner of several voters does
        monkeypatch.setattr(FollowerReads, "confirming_questions", lambda _: None)
    second, worker = lose_history(machines, reuses_term=True)
    first = machines.open("n1", is_alone=True)
    for price in (97, 98, 99):  # the last of these versions has the number of the learner's version
        set_price(first, price)
        for store in (second, worker):
            assert store.dict("prices")["tea"] == store.cache("offers").get("tea") == price
            assert store.with_options(consistency="lease").dict("prices")["tea"] == price
            assert_queries_are_refused(store, "default", "lease")


@pytest.mark.usefixtures("learner_goes_on")
def test_rule_48_transaction_with_the_write_lease_reads_no_lost_history(machines: Machines) -> None:
    second, _ = lose_history(machines, reuses_term=True)
    set_price(machines.open("n1", is_alone=True), 99)
    assert_queries_are_refused(second, "with the write lease")


def start_three(machines: Machines) -> list[Structures]:
    stores = [machines.open(id) for id in machines.listed]
    wait_until("all are ready", lambda: all(not store.node.status().not_ready_reason for store in stores))
    return stores


def test_rule_48_worker_of_a_stopped_follower_reads_only_the_version_of_the_leader(machines: Machines) -> None:
    first, second, third = start_three(machines)
    set_price(first, 10)
    assert query(second) == query(third) == 10
    for store in (first, second):
        store.node.stop()
    for id in ("n1", "n2"):
        machines.take_image(id)
    first, second = machines.open("n1"), machines.open("n2")
    worker = machines.open("n3", role="attach")
    set_price(first, 11)
    wait_until("n3 has the write", lambda: query(third, consistency="stale") == 11)
    third.node.stop()
    assert query(worker) == 11
    for store in (first, second):
        store.node.stop()
    for id in ("n1", "n2"):
        machines.reset(id)
    first, second = machines.open("n1"), machines.open("n2")
    assert query(first) == 10
    assert_queries_are_refused(worker, "default")
    set_price(first, 99)
    assert worker.dict("prices")["tea"] == 99
    assert_queries_are_refused(worker, "default")


def test_rule_48_worker_forgets_its_own_commit_that_the_cluster_has_lost(machines: Machines) -> None:
    """The commit has not reached the node of the worker, which therefore follows the reset leader."""
    first = machines.open("n1", is_alone=True)
    set_price(first, 10)
    second, worker = machines.open("n2"), machines.open("n2", role="attach")
    assert query(worker) == query(second) == 10
    for id, store in (("n2", second), ("n1", first)):
        store.node.stop()
        machines.take_image(id)
    first, second = machines.open("n1", is_alone=True), machines.open("n2")
    set_price(worker, 11)
    assert query(worker) == 11
    for id, store in (("n2", second), ("n1", first)):
        store.node.stop()
        machines.reset(id)
    machines.open("n1", is_alone=True), machines.open("n2")
    assert query(worker) == 10
    assert DatabaseLink.of(worker, "default")._own_commit is None, "it would stand in for the next version"


def test_rule_48_open_query_does_not_keep_the_next_statement_in_another_history(machines: Machines) -> None:
    """The leader's version has the same number and index as that of the open query, but another token."""
    first = machines.open("n1", is_alone=True)
    set_price(first, 10)
    read = first.node.read

    def read_from_other_history(*arguments: Any, **options: Any) -> bytes:
        reply, _ = split_source(read(*arguments, **options))
        return reply + Source(term_began_us=1, token=NO_TOKEN, node_id="n2").encode()

    with closing(geraft.db.connect(first)) as connection, pytest.MonkeyPatch.context() as patch:
        rows = connection.execute("SELECT price FROM t, json_each(?)", (str([0] * 10_000),))  # not read ahead
        assert rows.fetchone() == (10,)
        patch.setattr(time_limits, "call_catch_up_seconds", 0.2)  # the query could wait for ever
        patch.setattr(type(first.node), "read", lambda _, *given, **options: read_from_other_history(*given, **options))
        patch.setattr(SoleVoterReader, "read", lambda _: None)
        with pytest.raises(Unavailable, match="has not shown"):
            connection.execute("SELECT price FROM t")
