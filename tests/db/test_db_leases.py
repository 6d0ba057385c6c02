"""The queue of writers in the leader's memory, and writers that overlap. tests/simulation has them under faults."""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import sqlalchemy as sa
from test_db_transactions import lose_lease, rows, status
from undurable_commits import undurable

import geraft
import geraft.db
from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.calls.requests import Call, CallKind, RemoteCaller, SessionWrite
from geraft.common.versions import FEATURE_LEVEL
from geraft.db import Connection, Locked, TransactionAborted, kept_lease
from geraft.db.link import DatabaseLink
from geraft.db.write_lease import UNCONFIRMED, WriteLease
from geraft.errors import (
    AccessDenied,
    ConfigError,
    GeraftError,
    NoLeader,
    OutcomeUnknown,
    Refused,
    Rejected,
    SessionExpired,
    Unreachable,
)
from geraft.kv import KeyValueApp
from geraft.node.attached_routes import AttachedRoute
from geraft.pages.commands import decode_commit
from geraft.pages.leases import local_writers, write_leases
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.sessions import SessionTable
from geraft.rights import changed
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.idle import wait_until_idle
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow

Connect = Callable[..., Connection]
LONE = {"id": "n1", "members": {"n1": "127.0.0.1:0"}}
ANY_THREAD: dict[str, Any] = {"isolation_level": None, "check_same_thread": False}
APPEND = "UPDATE t SET v = v || ?"
SPARE_SECONDS = 1000.0
"""Longer than any test, and shorter than the leases of the fixture endless_leases."""


@pytest.fixture(autouse=True)
def writes_are_no_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, the writes that prepare a test would count as a loop, whose transactions take spare leases."""
    monkeypatch.setattr(kept_lease, "LOOP_SECONDS", math.inf)


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


def tell(connection: Connection, lease: WriteLease, action: pb.LeaseAction.ValueType) -> None:
    """Renew or release a lease as the keeper does, but wait for the answer for as long as it takes."""
    link = connection._link
    link._attempt(CallKind.LEASE, link._encode(lease, action), None, monotonic() + 60)


def local_writers_of(store: Any) -> local_writers.LocalWriters:
    return store.node.raft_node._runtime.parts.extension._leases._local


def let_unused_spares_expire(store: Any) -> None:
    """Let the node check its writers as if the time of a spare lease had passed."""
    wait_until_idle(store)
    writers = local_writers_of(store)
    writers._put(partial(writers.tick, writers._clock() + SPARE_SECONDS + 1))
    wait_until_idle(store)


def test_small_transaction_takes_one_entry_and_one_that_only_reads_none(store: Any, connect: Connect) -> None:
    connection = connect()
    wait_until_idle(store)
    before = store.node.status().last_log_index
    with patch("geraft.db.keeper.TICK_SECONDS", math.inf):
        connection.executescript("BEGIN IMMEDIATE; SELECT * FROM t; COMMIT; BEGIN; DELETE FROM t; ROLLBACK")
        connection.executescript("BEGIN IMMEDIATE; UPDATE t SET v = 1; INSERT INTO t VALUES (2, 0); COMMIT")
    assert store.node.status().last_log_index == before + 1


def test_timeout_names_the_holder_and_its_time(connect: Connect) -> None:
    connect().execute("BEGIN IMMEDIATE")
    with pytest.raises(Locked, match=rf"process {os.getpid()} on {socket.gethostname()} has held for (?!0\.0)[\d.]+ s"):
        connect(timeout=0.2).execute("BEGIN IMMEDIATE")


def test_writer_that_has_lost_its_lease_does_not_fail_the_next_holder(connect: Connect) -> None:
    late, holder = connect(), connect()
    late.executescript("BEGIN; UPDATE t SET v = 1")
    lose_lease(late)
    holder.executescript("BEGIN; UPDATE t SET v = 2")
    with pytest.raises(TransactionAborted):
        late.commit()
    holder.commit()
    assert rows(holder) == [(1, 2)]


@pytest.mark.parametrize("overlap", [False, True])
def test_expired_session_fails_neither_the_holder_nor_the_next_writer(
    store: Any, name: str, connect: Connect, pool: ThreadPoolExecutor, overlap: bool
) -> None:
    holder = connect()
    holder.executescript("BEGIN; UPDATE t SET v = 'a'")
    waiting = pool.submit(rows, connect(overlap=overlap), "UPDATE t SET v = v || 'b' RETURNING v")
    wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
    session = SessionWrite(holder._link._session.name, 0, 0)
    store.node._slot().attempt(CallKind.CLOSE_SESSION, b"", session, monotonic() + 60)
    holder.commit()
    assert waiting.result() == [("ab",)]


def test_leases_in_the_log_and_in_memory_take_turns(
    store: Any, name: str, connect: Connect, pool: ThreadPoolExecutor
) -> None:
    """A large transaction has its lease in the log."""
    holder, link, logged = connect(), connect()._link, WriteLease(name)
    holder.executescript("BEGIN; UPDATE t SET v = 1")
    granted = pool.submit(link._acquire_in_log, logged, 30)
    wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
    holder.commit()
    assert granted.result().version == link.seen_version
    with pytest.raises(Locked, match=f"process {os.getpid()} "):
        connect(timeout=0).execute("BEGIN IMMEDIATE")
    link.release(logged)
    assert rows(connect(timeout=0), "UPDATE t SET v = v + 1 RETURNING v") == [(2,)]


def test_writer_that_asks_through_the_log_keeps_its_timeout(name: str, connect: Connect) -> None:
    connect().execute("BEGIN IMMEDIATE")
    with patch("geraft.pages.leases.write_leases.LOGGED_PATIENCE_SECONDS", 0.0), pytest.raises(Locked):
        connect()._link._acquire_in_log(WriteLease(name), 0)


@pytest.mark.parametrize("ending", ["ROLLBACK", "INSERT INTO t VALUES (2, randomblob(600000)); COMMIT"])
def test_late_renewal_does_not_revive_a_lease(connect: Connect, ending: str) -> None:
    connection = connect()
    connection.execute("BEGIN IMMEDIATE")
    lease = connection._lease
    for sql in ending.split(";"):
        connection.execute(sql)
    tell(connection, lease, pb.LEASE_ACTION_RENEW)
    connect(timeout=0).execute("BEGIN IMMEDIATE")


@pytest.mark.parametrize(
    ("at_home", "at_leader", "outcome"),
    [
        (Unreachable(""), b"answer", b"answer"),
        (OutcomeUnknown(""), b"answer", b"answer"),
        (Unreachable(""), NoLeader(""), NoLeader),
        (OutcomeUnknown(""), NoLeader(""), OutcomeUnknown),
        (OutcomeUnknown(""), SessionExpired(""), OutcomeUnknown),
    ],
)
def test_commit_goes_to_the_leader_if_its_node_is_silent(at_home: Exception, at_leader: Any, outcome: Any) -> None:
    route = Mock(attempt_at_home=Mock(side_effect=at_home), attempt=Mock(side_effect=[at_leader]))
    try:
        found = AttachedRoute.attempt_at_home_or_leader(route, CallKind.APPLY, b"", None, monotonic() + 60)
    except GeraftError as error:
        found = type(error)
    assert found == outcome


# Invalid calls


def call_for_lease(node: Any, message: bytes) -> Any:
    return node._slot().route.attempt(CallKind.LEASE, message, None, monotonic() + 60)


@pytest.mark.parametrize(
    "wrong",
    [{"database": "../a"}, {"token": b"t"}, {"description": bytes(101)}, {"idle_seconds": math.nan}, {"action": 9}],
    ids=lambda wrong: next(iter(wrong)),
)
def test_invalid_request_for_a_lease_is_rejected(store: Any, wrong: dict[str, Any]) -> None:
    for message in (pb.LeaseReq(**{"database": "a", "token": bytes(16), **wrong}).SerializeToString(), b"\xff"):
        with pytest.raises(Rejected, match="invalid"):
            call_for_lease(store.node, message)


def test_node_without_databases_rejects_a_request_for_a_lease() -> None:
    node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap=LONE["members"])
    with node, pytest.raises(Rejected, match="grants no leases"):
        call_for_lease(node, b"")


def test_client_with_a_rule_for_keys_gets_no_lease() -> None:
    rules = changed(None, pb.AccessRule(client="web", write=["web/"]))
    call = Call(CallKind.LEASE, b"", deadline=0, caller=RemoteCaller("web"))
    assert isinstance(KeyAuthorizer().refusal(rules, call), AccessDenied)


def test_overlap_must_be_a_truth_value(store: Any) -> None:
    with pytest.raises(ConfigError, match="overlap"):
        geraft.db.connect(store, overlap="no")
    with pytest.raises(sa.exc.ArgumentError, match="overlap"):
        sa.create_engine("sqlite+geraft://?overlap=no")
    engine = sa.create_engine("sqlite+geraft://?overlap=true", connect_args={"store": store})
    with engine.connect() as connection:
        assert connection.connection.dbapi_connection._overlaps is True
    engine.dispose()


# Commits that are not durable yet


def test_rule_29_only_a_writer_that_overlaps_reads_an_undurable_commit(
    store: Any, name: str, connect: Connect, pool: ThreadPoolExecutor
) -> None:
    overlapping, plain = connect(overlap=True, consistency="stale"), connect()
    with undurable(connect(), "UPDATE t SET v = 1", pool, is_lost=True):
        assert rows(overlapping) == [(1, 0)]
        read = pool.submit(plain.execute, "BEGIN IMMEDIATE")
        wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
    read.result()
    assert rows(plain) == [(1, 0)]


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("ending", ["INSERT INTO added VALUES (2); COMMIT", "COMMIT", "ROLLBACK"])
def test_rule_29_transaction_ends_only_when_what_it_has_read_is_durable(
    connect: Connect, pool: ThreadPoolExecutor, ending: str, is_lost: bool
) -> None:
    overlapping = connect(overlap=True)
    with undurable(connect(), "CREATE TABLE added AS SELECT 1 AS v", pool, is_lost=is_lost):
        overlapping.execute("BEGIN IMMEDIATE")
        assert rows(overlapping, "SELECT v FROM added") == [(1,)]
        ended = pool.submit(lambda: [overlapping.execute(sql) for sql in ending.split(";")])
        with pytest.raises(TimeoutError):
            ended.result(0.05)
    if is_lost:
        assert isinstance(ended.exception(), TransactionAborted)
        overlapping.rollback()
        connect().execute("CREATE TABLE added AS SELECT 5 AS other")  # has the schema cookie of the lost commit
        assert rows(overlapping, "SELECT other FROM added") == [(5,)]
    else:
        ended.result()
        assert rows(connect(), "SELECT v FROM added") == [(1,), (2,)][: 1 + ending.startswith("INSERT")]


def test_writers_that_overlap_build_on_commits_that_cut_and_grow_the_file(
    store: Any, name: str, connect: Connect, pool: ThreadPoolExecutor
) -> None:
    connect().executescript("PRAGMA auto_vacuum = FULL; VACUUM; INSERT INTO t VALUES (2, randomblob(20000))")
    writers = [connect(overlap=True) for _ in range(3)]
    changes = ["INSERT INTO t VALUES (3, zeroblob(20000))", "UPDATE t SET v = 1 WHERE id = 1", "SELECT 1"]
    ended: list[Future[Any]] = []
    with undurable(connect(), "DELETE FROM t WHERE id = 2", pool, is_lost=False):
        for writer, change in zip(writers, changes, strict=True):
            writer.executescript(f"BEGIN IMMEDIATE; {change}")
            seen = rows(writer), rows(writer, "PRAGMA integrity_check")
            ended.append(pool.submit(writer.commit))
    for one in ended:
        one.result()
    assert seen == (rows(connect()), [("ok",)]) == ([(1, 1), (3, bytes(20000))], [("ok",)])


# Commits whose result the leader foresees


@contextmanager
def stalled(owner: Any, method: str) -> Iterator[threading.Event]:
    """Block the calls of the method until the block ends. The event is set by the first call."""
    is_called, may_go_on, real = threading.Event(), threading.Event(), getattr(owner, method)

    def call_late(*arguments: Any) -> Any:
        is_called.set()
        assert may_go_on.wait(30)
        return real(*arguments)

    with patch.object(owner, method, call_late):
        try:
            yield is_called
        finally:
            may_go_on.set()


@pytest.fixture
def holder(store: Any, connect: Connect) -> Connection:
    """A connection whose open transaction has set v to 1. Its commit will be the next entry that is applied."""
    connection = connect()
    connection.executescript("BEGIN; UPDATE t SET v = 1")
    raft = store.node.raft_node._runtime.parts.raft
    wait_until("the log is applied", lambda: raft.last_applied == raft.log.last_entry.index)
    return connection


def test_lease_is_passed_on_before_the_commit_is_applied(
    connect: Connect, holder: Connection, pool: ThreadPoolExecutor
) -> None:
    following = connect()
    with stalled(SessionTable, "apply_write") as is_committed:
        done = pool.submit(holder.commit)
        assert is_committed.wait(30)
        following.execute("BEGIN IMMEDIATE")
        assert rows(following) == [(1, 1)]
        following.commit()  # its base is durable, so it needs no entry
    done.result()


def test_rule_29_lease_is_not_passed_on_before_the_commit_is_durable(
    store: Any, name: str, connect: Connect, holder: Connection, pool: ThreadPoolExecutor
) -> None:
    following = connect()
    with stalled(store.node.raft_node._runtime.parts.storage, "write") as is_appended:
        done = pool.submit(holder.commit)
        assert is_appended.wait(30)
        begun = pool.submit(following.execute, "BEGIN IMMEDIATE")
        wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
        with pytest.raises(TimeoutError):
            begun.result(0.05)
    done.result()
    begun.result()
    assert rows(following) == [(1, 1)]


REFUSALS: dict[str, Callable[[bytes, SessionWrite], tuple[bytes, SessionWrite]]] = {
    "number that was used before": lambda command, write: (command, SessionWrite(write.session, write.number - 1, 1)),
    "incomplete page": lambda command, write: (command + b"\0", write),
    "pages that were never staged": lambda command, write: (
        command[: decode_commit(command).deltas_at - 1] + b"\1",
        write,
    ),
}


@pytest.mark.parametrize("reason", REFUSALS)
def test_rule_29_lease_is_not_passed_on_with_a_committed_entry_that_has_no_effect(
    store: Any, name: str, connect: Connect, holder: Connection, pool: ThreadPoolExecutor, reason: str
) -> None:
    following, session = connect(), holder._link._session
    attempt = session._attempt

    def attempt_changed(kind: CallKind, command: bytes, write: SessionWrite, deadline: float) -> Any:
        attempt(kind, *REFUSALS[reason](command, write), deadline)
        raise Refused("the changed command has ended")

    with patch.object(session, "_attempt", attempt_changed), stalled(SessionTable, "apply_write") as is_committed:
        done = pool.submit(holder.commit)
        assert is_committed.wait(30)
        begun = pool.submit(following.execute, "BEGIN IMMEDIATE")
        wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
        with pytest.raises(TimeoutError):
            begun.result(0.05)
    assert isinstance(done.exception(), geraft.db.OperationalError)
    begun.result()
    assert rows(following) == [(1, 0)]


# A process that commits in a loop


@pytest.fixture
def looping(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connection]:
    """A connection whose next transaction begins on a spare lease. Its keeper neither renews nor releases anything."""
    monkeypatch.setattr(local_writers, "SPARE_SECONDS", SPARE_SECONDS)
    connection = connect()
    connection._link = DatabaseLink(connection._link.node, connection._link.name)  # as in another process
    connection._link.keeper._is_started = True
    with patch.multiple(kept_lease, GAP_SECONDS=60.0, LOOP_SECONDS=0.0, USABLE_SECONDS=60.0):
        for _ in range(4):
            connection.execute("UPDATE t SET v = v + 1")
        yield connection


def test_transaction_of_a_loop_does_not_ask_the_leader(looping: Connection) -> None:
    with patch.object(looping._link, "_wait_in_queue", side_effect=AssertionError):
        assert [rows(looping, "UPDATE t SET v = v + 1 RETURNING v") for _ in range(2)] == [[(5,)], [(6,)]]


def test_few_commits_in_a_row_are_no_loop(connect: Connect) -> None:
    connection = connect()
    with patch.multiple(kept_lease, GAP_SECONDS=60.0, LOOP_SECONDS=60.0):
        connection.executescript("UPDATE t SET v = v + 1;" * 5 + "BEGIN IMMEDIATE")
    assert connection._lease.base is not UNCONFIRMED


def test_loop_does_not_overtake_a_writer_that_waits(
    store: Any, name: str, connect: Connect, looping: Connection, pool: ThreadPoolExecutor
) -> None:
    looping.executescript("BEGIN; UPDATE t SET v = 'a'")
    other = connect()
    other._link = DatabaseLink(other._link.node, name)  # with an earlier commit, it would keep a spare for a minute
    waiting = pool.submit(other.execute, APPEND, ("b",))
    wait_until("the writer waits", lambda: status(store, name).waiting_writers == 1)
    looping.commit()
    looping.execute(APPEND, ("c",))
    waiting.result()
    assert rows(looping) == [(1, "abc")]


def test_keeper_releases_a_spare_that_no_transaction_takes(connect: Connect) -> None:
    looping, other = connect(), connect(timeout=0)
    other._link = DatabaseLink(other._link.node, other._link.name)
    with patch.object(local_writers, "SPARE_SECONDS", SPARE_SECONDS):
        with patch.multiple(kept_lease, GAP_SECONDS=60.0, LOOP_SECONDS=0.0):
            for _ in range(4):
                looping.execute("UPDATE t SET v = v + 1")
        assert rows(other, "UPDATE t SET v = v + 1 RETURNING v") == [(5,)]


def test_spare_of_a_silent_process_expires_unless_it_is_used(store: Any, connect: Connect, looping: Connection) -> None:
    looping.executescript("BEGIN; UPDATE t SET v = 'a'")
    let_unused_spares_expire(store)
    with pytest.raises(Locked):
        connect(timeout=0).execute("BEGIN IMMEDIATE")
    looping.commit()
    for _ in range(4):
        looping.execute(APPEND, ("a",))
    (spare,) = looping._link._kept._spares
    wait_until("the spare is granted", lambda: spare.answered)
    let_unused_spares_expire(store)
    assert rows(connect(timeout=0), "UPDATE t SET v = v || 'b' RETURNING v") == [("aaaaab",)]


def test_rule_29_transaction_on_a_lost_spare_fails_although_it_only_reads(
    connect: Connect, looping: Connection
) -> None:
    (spare,) = looping._link._kept._spares
    wait_until("the spare is granted", lambda: spare.answered)
    tell(looping, spare.lease, pb.LEASE_ACTION_RELEASE)  # as if it had expired unnoticed
    with patch.object(looping._link._kept, "_submit"):
        looping.execute("BEGIN IMMEDIATE")
    connect().execute("UPDATE t SET v = 'new'")
    with pytest.raises(TransactionAborted):
        looping.commit()


# The process of the holder

HOLDER = """
import sys, geraft, geraft.db, geraft.structures
store = geraft.open(sys.argv[1], geraft.structures.Structures, role="attach")
connection = geraft.db.connect(store, idle_seconds=float(sys.argv[2]))
connection.execute("UPDATE t SET v = v || 'holder'")
print("holds", flush=True)
sys.stdin.readline()
connection.commit()
"""


@contextmanager
def attached_holder(directory: Path, idle_seconds: float = 60.0) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", HOLDER, str(directory), str(idle_seconds)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "holds\n"
            yield process
        finally:
            process.kill()


@pytest.fixture
def lone(tmp_path: Path) -> Iterator[Any]:
    with geraft.open(tmp_path, Structures, **LONE) as opened:
        with closing(geraft.db.connect(opened)) as connection:
            connection.execute("CREATE TABLE t AS SELECT '' AS v")
        yield opened


def append(store: Any, text: str, **options: Any) -> list[Any]:
    with closing(geraft.db.connect(store, isolation_level=None, **options)) as connection:
        return connection.execute(f"{APPEND} RETURNING v", (text,)).fetchall()


@pytest.mark.usefixtures("endless_leases")
def test_lease_of_a_killed_process_ends_before_it_would_expire(lone: Any, tmp_path: Path) -> None:
    with attached_holder(tmp_path) as holder:
        holder.kill()
        assert append(lone, "next") == [("next",)]


@pytest.mark.parametrize("idle_seconds", [60.0, 1.0])
def test_silent_process_keeps_its_lease_for_its_idle_seconds(lone: Any, tmp_path: Path, idle_seconds: float) -> None:
    with (
        patch("geraft.pages.leases.local_writers.LEASE_SECONDS", 0.5),
        patch("geraft.pages.leases.write_queue.LEASE_SECONDS", 0.5),
        patch("geraft.db.link.PATIENCE_SECONDS", 0.1),
        attached_holder(tmp_path, idle_seconds) as holder,
    ):
        holder.send_signal(signal.SIGSTOP)
        if idle_seconds == 1.0:
            assert append(lone, "next") == [("next",)]
            return
        with pytest.raises(Locked, match=f"process {holder.pid} "):
            append(lone, "next", timeout=1.5)
        holder.send_signal(signal.SIGCONT)
        holder.communicate("\n")
    assert append(lone, "") == [("holder",)]


@pytest.mark.usefixtures("endless_leases")
def test_patched_process_reports_the_use_of_its_spare_before_it_goes_on(lone: Any, tmp_path: Path) -> None:
    program = """
import geraft.testing.patched
import ctypes, sys, geraft, geraft.db, geraft.structures
store = geraft.open(sys.argv[1], geraft.structures.Structures, role="attach")
geraft.db.kept_lease.GAP_SECONDS = geraft.db.kept_lease.USABLE_SECONDS = 60.0
geraft.db.kept_lease.LOOP_SECONDS = 0.0
connection = geraft.db.connect(store, idle_seconds=None)
while not (connection.execute("UPDATE t SET v = random()") and connection._lease.base.name == "UNCONFIRMED"):
    connection.commit()
ctypes.PyDLL(None).write(1, b"holds\\n", 6)  # PyDLL keeps the interpreter lock, and lets no greenlet run
ctypes.PyDLL(None).getchar()
connection.commit()
"""
    command, writers = [sys.executable, "-c", program, tmp_path], local_writers_of(lone).writers
    with (
        patch.object(local_writers, "SPARE_SECONDS", SPARE_SECONDS),
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
    ):
        assert holder.stdout.readline() == b"holds\n"
        wait_until(
            "the node has the report",
            lambda: any(one.holds and not one.request.is_spare for one in writers.copy().values()),
        )
        let_unused_spares_expire(lone)
        with pytest.raises(Locked):
            append(lone, "next", timeout=0)
        holder.communicate(b"\n")
    assert holder.returncode == 0


def test_open_transaction_survives_a_restart_of_its_node(tmp_path: Path, pool: ThreadPoolExecutor) -> None:
    with ExitStack() as stack:
        with geraft.open(tmp_path, Structures, **LONE) as first, closing(geraft.db.connect(first)) as connection:
            connection.execute("CREATE TABLE t AS SELECT '' AS v")
            holder = stack.enter_context(attached_holder(tmp_path))
        with patch.object(write_leases, "LONE_COLLECT_SECONDS", math.inf):  # the node waits for the holder
            store = stack.enter_context(geraft.open(tmp_path, Structures, **LONE))
            appended = pool.submit(append, store, "next")
            wait_until("the lease is known", lambda: f":{holder.pid}" in str(store.node.status().databases))
        holder.communicate("\n")
        assert appended.result() == [("holdernext",)]


# A change of the leader


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.usefixtures("endless_leases")
def test_holder_and_the_order_of_writers_survive_a_change_of_the_leader(
    tmp_path: Path, pool: ThreadPoolExecutor, overlap: bool
) -> None:
    waited_seconds: dict[bytes, float] = {}
    encode = DatabaseLink._encode

    def encode_with_gaps(link: DatabaseLink, lease: WriteLease, action: Any, **fields: Any) -> bytes:
        """The next leader learns the order from the waiting times, so their gaps must exceed the delay of a request."""
        if "waited_seconds" in fields:
            waited_seconds[lease.token] = fields["waited_seconds"]
            fields["waited_seconds"] += 1000 - 100 * list(waited_seconds).index(lease.token)
        return encode(link, lease, action, **fields)

    def new_leader_has_all_writers() -> bool:
        found = [status(store, "default") for store in stores.values() if store.node.status().role == "leader"]
        return any(queue.holder and queue.waiting_writers == len(waiting) for queue in found)

    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        stores = {
            id: stack.enter_context(geraft.open(tmp_path / id, Structures, id=id, members=members)) for id in members
        }
        leader = stores.pop(stores["n1"].node.wait_for_leader(30))
        wait_until("the level has risen", lambda: leader.node.status().feature_level == FEATURE_LEVEL)
        one, other = stores.values()
        holder = stack.enter_context(closing(geraft.db.connect(one, **ANY_THREAD)))
        holder.executescript("CREATE TABLE t AS SELECT '' AS v; BEGIN; UPDATE t SET v = 'a'")
        stack.enter_context(patch.object(DatabaseLink, "_encode", encode_with_gaps))
        waiting = []
        for text, store in zip("bcde", (other, one, one, other), strict=True):
            waiting.append(pool.submit(append, store, text, overlap=overlap))
            wait_until("the writer waits", lambda: status(leader, "default").waiting_writers == len(waiting))
        with pytest.raises(TimeoutError):
            waiting[-1].result(0.05)
        with patch.object(write_leases, "COLLECT_PART", math.inf):  # the next leader waits for the holder
            leader.node.stop()
            wait_until("the next leader has all writers", new_leader_has_all_writers)
        assert min(waited_seconds.values()) >= 0.05
        with pytest.raises(Locked):
            append(other, "late", timeout=0.1)
        holder.commit()
        assert [done.result() for done in waiting] == [[("abcde"[:end],)] for end in range(2, 6)]
