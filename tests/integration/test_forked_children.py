"""A forked child neither runs its parent's node nor changes that node's files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from web_sites import ask, running, wait_until_it_serves

from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]


def run(*arguments: object) -> str:
    done = subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize(("seed", "rounds"), [(1, 3), pytest.param(2, 50, marks=pytest.mark.long)])
def test_rule_32_forks_at_random_moments_repeat_no_work(tmp_path: Path, seed: int, rounds: int) -> None:
    parent = run(Path(__file__).parent / "programs" / "random_forks.py", tmp_path, seed, rounds)
    steps = ("apply", "signal", "snapshot", "save", "backup", "delete")
    assert set((tmp_path / "steps").read_text().splitlines()) == {f"{step} {parent} {parent}" for step in steps}


PROGRAM_AND_FORK = """
import geraft.testing.patched
import os, subprocess, sys, geraft
from geraft.structures import Structures

with geraft.open(sys.argv[1], Structures, members={"n1": sys.argv[2]}) as store:
    store.list("colors").append("green")
    child = os.fork()
    if child == 0:
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), subprocess.run(["true"]).returncode)
"""


def test_patched_process_with_a_node_can_fork_and_start_a_program(tmp_path: Path) -> None:
    assert run("-c", PROGRAM_AND_FORK, tmp_path, *free_addresses(1)) == "0 0"


EXIT_HANDLER_OF_GRPC = """
import geraft.testing.patched
import os, sys, geraft
from geraft.structures import Structures
from grpc._cython import cygrpc

parent, shut_down = os.getpid(), cygrpc.shutdown_await_next_greenlet
cygrpc.shutdown_await_next_greenlet = lambda: (print("parent" if os.getpid() == parent else "child"), shut_down())
store = geraft.open(sys.argv[1], Structures, members={"n1": sys.argv[2]})
if os.fork() == 0:
    sys.exit()
os.wait()
"""


def test_child_skips_the_exit_handler_of_grpc_whose_mutex_may_be_locked(tmp_path: Path) -> None:
    assert run("-c", EXIT_HANDLER_OF_GRPC, tmp_path, *free_addresses(1)) == "parent"


OPEN_CALL = """
import gc, os, signal, sys, geraft
from grpc import _channel
from geraft.errors import NodeForked
from geraft.kv import KeyValueApp, put

def report_in_child(owner, name):
    method = getattr(owner, name)
    setattr(owner, name, lambda self: method(self) if os.getpid() == parent else print("child calls", name, flush=True))

parent, address = os.getpid(), sys.argv[1]
report_in_child(_channel._Rendezvous, "__del__")
report_in_child(_channel.Channel, "close")
node = geraft.RaftNode(KeyValueApp(), geraft.MemoryStorage(), id="n1", bootstrap={"n1": address}).start()
node.apply(put("key", b"value"))
client = geraft.Client(address)
dropped, continued = client.backup().pieces, client.backup().pieces
next(dropped), next(continued)
watch = client.channel().unary_stream("/grpc.health.v1.Health/Watch")(b"")
next(watch)
if os.fork() == 0:
    del dropped, watch
    gc.collect()
    try:
        list(continued)
    except NodeForked:
        sys.exit()
    sys.exit("the child has read the backup of its parent")
print(os.wait()[1], b"value" in b"".join(dropped), b"value" in b"".join(continued))
"""


@pytest.mark.parametrize("start", ["", "import geraft.testing.patched"], ids=["unpatched", "patched"])
def test_rule_32_child_leaves_the_grpc_calls_of_its_parent_alone(start: str) -> None:
    """To end a call, gRPC takes mutexes that a thread of the parent may have held, and writes to its connection."""
    assert run("-c", start + OPEN_CALL, *free_addresses(1)) == "0 True True"


LOCK_OF_LOGGING = """
import geraft.testing.patched
import logging, sys, traceback, geraft
from geraft.kv import KeyValueApp, put
from geraft.threads.native import native_ident

class WatchedLock:
    def acquire(self):
        if native_ident() != main_thread:
            print("".join(traceback.format_stack()))
        lock.acquire()

    def release(self, *_):
        lock.release()

    __enter__, __exit__ = acquire, release

lock, main_thread, address = logging._lock, native_ident(), sys.argv[1]
logging._lock = WatchedLock()
with geraft.RaftNode(KeyValueApp(), geraft.MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
    node.apply(put("key", b"value"))
    with geraft.Client(address) as client:
        print(b"value" in b"".join(client.backup().pieces))
"""


def test_first_use_of_grpc_takes_no_lock_of_logging_in_a_native_thread() -> None:
    """A fork takes that lock too, and would wait for ever for a wake-up from the other thread."""
    assert run("-c", LOCK_OF_LOGGING, *free_addresses(1)) == "True"


TEMPORARY_FILES = """
import os, sys, tempfile
from geraft.pages.directory import PageStores
from geraft.sql.app import DatabaseApp

tempfile.tempdir = sys.argv[1]
app, stores = DatabaseApp(), PageStores("", set)
app.keep_beside("")
app.open()
stores.get("default").publish()
if os.fork() == 0:
    sys.exit()
os.wait()
print(os.path.exists(app.path), os.path.exists(stores.path))
"""


def test_only_the_parent_deletes_the_temporary_files_of_its_apps(tmp_path: Path) -> None:
    assert run("-c", TEMPORARY_FILES, tmp_path) == "True True"
    assert list(tmp_path.iterdir()) == []


BUSY_SQLITE = """
import os, signal, sqlite3, threading, time
from geraft import RaftNode

def allocate():
    sqlite3.connect(":memory:").execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(hex(randomblob(2000))) FROM n"
    )

threading.Thread(target=allocate, daemon=True).start()
time.sleep(0.2)  # lets the thread enter its endless statement
for _ in range(30):
    if os.fork() == 0:
        signal.alarm(20)
        sqlite3.connect(":memory:").execute("SELECT random()")
        os._exit(0)
    if os.wait()[1]:
        print("a child hangs", flush=True)
        break
os._exit(0)
"""


@pytest.mark.linux
def test_child_can_use_sqlite_although_a_thread_was_inside_it_at_the_fork() -> None:
    assert run("-c", BUSY_SQLITE) == ""


FORK_DURING_START_AND_STOP = """
import geraft.testing.patched
import os, time, gevent, geraft
from geraft.kv import KeyValueApp

app = geraft.to_raft_app(KeyValueApp(), geraft.MemoryRepository())
node = geraft.RaftNode(app, geraft.MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"})
for transition in (node.start, node.stop):
    caller = gevent.spawn(transition)
    gevent.sleep(0)
    assert not caller.ready()
    child = os.fork()
    if child == 0:
        caller.kill(block=False)  # would run the cleanup of the node
        time.sleep(0.3)  # gives the inherited greenlet the chance to run
        os._exit(caller.ready() or node._runtime.life.cause is not None)
    print(os.waitpid(child, 0)[1])
    caller.get()
"""


def test_start_and_stop_of_a_node_do_not_continue_in_a_child() -> None:
    assert run("-c", FORK_DURING_START_AND_STOP).split() == ["0", "0"]


SITE = """
import geraft.testing.patched
import os, geraft
from geraft.structures import Structures

store = geraft.open("n1", Structures, id="n1", members={{"n1": "{address}"}})

def app(environment, start_response):
    store.list("workers").append(os.getpid())
    start_response("200 OK", [])
    return [b"%d" % len(set(store.list("workers")))]
"""


def test_node_runs_in_the_master_of_gunicorn_if_the_preloaded_site_patches(tmp_path: Path) -> None:
    site, address = free_addresses(2)
    (tmp_path / "patching.py").write_text(SITE.format(address=address))
    options = ["-k", "gevent", "--preload", "--max-requests", "2", "-b", site]

    def has_second_worker_written() -> bool:
        try:
            return int(ask(site, "GET", "/")[1]) >= 2
        except ConnectionError:  # an ending worker may drop a connection that it has just accepted
            return False

    with running(tmp_path, "-m", "gunicorn", *options, "patching:app") as log:
        wait_until_it_serves(site, log, "/")
        wait_until("a second worker has written", has_second_worker_written, 60.0)
    assert "Traceback" not in log.read_text()


STORE_AT_EXIT = """
import os, sys, geraft

class Witness:
    def __del__(self, write=os.write):
        write(1, b"freed")

store = geraft.SqliteStorage(sys.argv[1])
store.open()
if os.fork() == 0:
    store.witness = Witness()
    sys.exit()
os.wait()
store.close()
"""


def test_rule_32_exit_of_a_child_does_not_free_the_store_of_its_parent(tmp_path: Path) -> None:
    """That would close its connections, and wait for a mutex that a thread of the parent held at the fork."""
    assert run("-c", STORE_AT_EXIT, tmp_path / "log.db") == ""
