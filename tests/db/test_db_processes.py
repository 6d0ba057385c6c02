"""geraft.db in forked children, under gevent, and beside a process that dies with the write lease."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import geraft
import geraft.db
from geraft.structures import Structures

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

BEGINNING = """
import logging, os, signal, sys, geraft, geraft.db
from geraft.structures import Structures
logging.basicConfig(level=logging.ERROR)
store = geraft.open(sys.argv[1], Structures, id="n1", members={"n1": "127.0.0.1:0"})
def connect():
    return geraft.db.connect(store, isolation_level=None)
def value(connection):
    return connection.execute("SELECT v FROM t").fetchone()[0]
connection = connect()
connection.executescript("CREATE TABLE t (v); INSERT INTO t VALUES (0)")
"""


def run(directory: Path, program: str, *, is_patched: bool = False, status: int = 0) -> list[str]:
    patch = "import geraft.testing.patched\n" if is_patched else ""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", patch + BEGINNING + program, str(directory)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (status, "")
    return ended.stdout.split()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Any]:
    with geraft.open(tmp_path, Structures, id="n1", members={"n1": "127.0.0.1:0"}) as opened:
        yield opened


def test_forked_child_cannot_touch_the_transaction_of_its_parent(tmp_path: Path) -> None:
    program = """
idle = connect()
value(idle)
connection.executescript("BEGIN; UPDATE t SET v = 1; CREATE TABLE big AS SELECT zeroblob(9000000) AS b")
if not (child := os.fork()):
    try:
        connection.commit()
    except geraft.db.TransactionAborted:
        connection.rollback()
        print(value(connection), value(idle), flush=True)
    connection.close()
    os._exit(0)
os.waitpid(child, 0)
print(bool(store.node.status().databases[0].holder), flush=True)
connection.commit()
if not (child := os.fork()):
    idle.execute("UPDATE t SET v = v + 1")
    os._exit(0)
os.waitpid(child, 0)
print(value(connection), *connection.execute("PRAGMA integrity_check").fetchone())
"""
    assert run(tmp_path, program) == ["0", "0", "True", "2", "ok"]


def test_greenlet_that_waits_for_the_lease_at_a_fork_goes_on_only_in_the_parent(tmp_path: Path) -> None:
    program = """
import gevent
connection.execute("BEGIN IMMEDIATE")
waiting = gevent.spawn(connect().execute, "UPDATE t SET v = v + 1")
while not store.node.status().databases[0].waiting_writers:
    gevent.sleep(0.01)  # polls; the time limit of the process ends it
if not (child := os.fork()):
    waiting.kill(block=False)  # ends the wait
    print(waiting.join(0.1) or waiting.ready(), flush=True)
    os._exit(0)
os.waitpid(child, 0)
connection.rollback()
waiting.get()
print(value(connection))
"""
    assert run(tmp_path, program, is_patched=True) == ["False", "1"]


def test_forked_child_closes_a_connection_on_which_a_thread_of_its_parent_waits(tmp_path: Path) -> None:
    program = """
import threading, time
waiting = geraft.db.connect(store, isolation_level=None, check_same_thread=False)
connection.execute("BEGIN IMMEDIATE")
(thread := threading.Thread(target=waiting.execute, args=["UPDATE t SET v = 1"])).start()
while not store.node.status().databases[0].waiting_writers:
    time.sleep(0.01)  # polls; the time limit of the process ends it
if not (child := os.fork()):
    waiting.close()
    print("closed", flush=True)
    os._exit(0)
os.waitpid(child, 0)
connection.rollback()
thread.join()
print(value(connection))
"""
    assert run(tmp_path, program) == ["closed", "1"]


def test_signal_handler_may_close_a_connection_that_is_being_closed(tmp_path: Path) -> None:
    """The handler runs in a callback of the VFS, while SQLite closes a statement."""
    program = """
connection.execute("WITH n (i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 500) INSERT INTO t SELECT i FROM n")
rows = connection.execute("SELECT v FROM t")
signal.signal(signal.SIGUSR1, lambda *_: print(connection.close()))
def visit(frame, event, _):
    if (frame.f_code.co_name, event) == ("xUnlock", "call"):
        sys.setprofile(None)
        signal.raise_signal(signal.SIGUSR1)
sys.setprofile(visit)
connection.close()
print(value(connect()))
"""
    assert run(tmp_path, program) == ["None", "0"]


def test_version_that_a_forked_child_reads_is_not_overwritten(tmp_path: Path) -> None:
    """The child must take its own file locks, although its parent held the same ones at the fork."""
    program = """
connection.execute("CREATE TABLE big AS SELECT zeroblob(200000) AS b")
connection.execute("BEGIN")
value(connection)
(has_begun, begun), (has_written, written) = os.pipe(), os.pipe()
if not (child := os.fork()):
    own = connect()
    own.execute("BEGIN")
    value(own)
    os.write(begun, b".")
    os.read(has_written, 1)
    print(*own.execute("SELECT b = zeroblob(200000) FROM big").fetchone(), flush=True)
    os._exit(0)
os.read(has_begun, 1)
connection.rollback()
for _ in range(30):  # enough for a checkpoint
    connection.execute("UPDATE big SET b = randomblob(200000)")
os.write(written, b".")
os.waitpid(child, 0)
"""
    assert run(tmp_path, program) == ["1"]


def test_greenlets_take_turns_with_own_connections_and_with_a_shared_one(tmp_path: Path) -> None:
    program = """
import gevent
def add():
    own = connect()
    for _ in range(5):
        own.execute("BEGIN IMMEDIATE")
        before = value(own)
        gevent.sleep(0.001)  # lets the other greenlets try to write in between
        own.execute("UPDATE t SET v = ?", (before + 1,))
        own.commit()
        connection.execute("UPDATE t SET v = v + 1")
gevent.joinall([gevent.spawn(add) for _ in range(8)], raise_error=True)
connection.execute("BEGIN IMMEDIATE")
waiter = connect()
with gevent.Timeout(0.1, False):
    waiter.execute("UPDATE t SET v = 0")
connection.commit()
print(value(waiter), store.node.status().databases[0].holder or "free")
"""
    assert run(tmp_path, program, is_patched=True) == ["80", "free"]


def test_lease_of_a_killed_process_expires(store: Any, tmp_path: Path) -> None:
    program = """
connection.executescript("BEGIN; UPDATE t SET v = 1; CREATE TABLE big AS SELECT zeroblob(3000000)")
connection._on_progress = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
connection.commit()
"""
    run(tmp_path, program, status=-9)
    with closing(geraft.db.connect(store)) as connection:
        connection.executescript("CREATE TABLE other AS SELECT randomblob(2000000)")
        assert connection.execute("SELECT v, (SELECT count(*) FROM sqlite_master) FROM t").fetchall() == [(0, 2)]
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_long_statement_lets_other_greenlets_commit(tmp_path: Path) -> None:
    """The applier of a patched process is a greenlet, so a statement that never yields would stop the node."""
    program = """
import gevent
endless = "WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r WHERE i < 1e9) SELECT count(*) FROM r"
reader = gevent.spawn(connect().execute, endless)
for _ in range(3):
    connection.execute("UPDATE t SET v = v + 1")
print(value(connection), reader.ready())
reader.kill()
"""
    assert run(tmp_path, program, is_patched=True) == ["3", "False"]


LEASE_READER = """
from geraft.testing.cluster import wait_until
worker = geraft.open(sys.argv[1], Structures, role="attach")
messages, read = [], worker.node.read
worker.node.read = lambda *arguments, **options: messages.append(1) or read(*arguments, **options)
def is_local(reader):
    messages.clear()
    value(reader)
    return not messages
reader = geraft.db.connect(worker, consistency="lease")
wait_until("a query sends no message", lambda: is_local(reader))
"""


@pytest.mark.linux
@pytest.mark.parametrize("is_patched", [False, True])
def test_forked_child_reads_under_the_lease_and_sees_later_commits(tmp_path: Path, is_patched: bool) -> None:
    program = """
if not (child := os.fork()):
    wait_until("a query sends no message", lambda: is_local(reader))
    connection.execute("UPDATE t SET v = 1")
    print(value(reader), flush=True)
    os._exit(0)
os.waitpid(child, 0)
print(value(reader))
"""
    assert run(tmp_path, LEASE_READER + program, is_patched=is_patched) == ["1", "1"]


@pytest.mark.linux
def test_greenlets_read_under_the_lease_and_see_each_answered_commit(tmp_path: Path) -> None:
    program = """
import gevent
answered = [0]
def follow():
    own = geraft.db.connect(worker, consistency="lease")
    while (least := answered[-1]) < 20:
        assert value(own) >= least
        gevent.sleep(0.001)  # lets the writer run
    wait_until("a query sends no message", lambda: is_local(own))
    return value(own)
followers = [gevent.spawn(follow) for _ in range(4)]
for number in range(1, 21):
    connection.execute("UPDATE t SET v = ?", (number,))
    answered.append(number)
print(*(follower.get() for follower in followers))
"""
    assert run(tmp_path, LEASE_READER + program, is_patched=True) == ["20"] * 4
