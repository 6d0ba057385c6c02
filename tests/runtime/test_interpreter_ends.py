"""Calls, threads and close() while the interpreter exits."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from runtime_parts import QUICK, Journal

from geraft import MemoryStorage, RaftNode
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

HERE = Path(__file__).parent
PATCH = "import geraft.testing.patched\n"  # patches the whole process
SCRIPT = """
import atexit, os, sys, time
from gevent import monkey
from geraft import Client, MemoryStorage, RaftNode
from geraft.errors import GeraftError, NothingHappened
from geraft.testing.cluster import free_addresses
from runtime_parts import QUICK, Journal

(address,) = free_addresses(1)
node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK)
used, unused = Client(address), Client(address)

def last():
    for caller in (node, used, unused):
        try:
            caller.apply(b"x", 3600)  # the test ends long before
        except NothingHappened:
            if caller is node or not monkey.is_module_patched("threading"):
                raise
    for end in (used.close, unused.close, node.stop):
        end()
    print("ended", flush=True)

if BEFORE:
    atexit.register(last)
node.start()
if not BEFORE:
    atexit.register(last)
used.apply(b"x", 20)
print("end of main", flush=True)
"""


@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
@pytest.mark.parametrize("before", [True, False], ids=["registered before the start", "registered after it"])
def test_write_at_interpreter_exit_ends_silently_or_with_a_geraft_error(patch: str, before: bool) -> None:
    done = subprocess.run(
        [sys.executable, "-c", patch + f"BEFORE = {before}\n" + SCRIPT],
        env={**os.environ, "PYTHONPATH": f"{HERE.parent.parent}{os.pathsep}{HERE}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "end of main\nended\n", "")


THREADS = """
import atexit, _thread
from geraft.threads.native import start_native_thread

def last():
    ran = []
    for number in range(12):  # each one after the other
        done = _thread.allocate_lock()
        done.acquire()
        start_native_thread(lambda: (ran.append(number), done.release()), name="last")
        assert done.acquire(True, 20)
    print(len(ran))

start_native_thread(int, name="first")
atexit.register(last)
"""


def test_native_threads_start_in_an_atexit_handler() -> None:
    done = subprocess.run(
        [sys.executable, "-c", THREADS],
        env={**os.environ, "PYTHONPATH": str(HERE.parent.parent)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "12\n", "")


LAST_QUESTION = """
import gc, threading
from concurrent.futures import ThreadPoolExecutor
from geraft import Client, MemoryStorage, RaftNode
from geraft.testing.cluster import free_addresses, wait_until
from runtime_parts import QUICK, Journal

(address,) = free_addresses(1)
node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK).start()
framed = Client(address)
framed.status(address)
clients = [Client(address)]
clients[0]._gateway.connection(address).send_unary = lambda rpc: False  # as with a server without frames
clients[0].status(address)  # gRPC has a connection, and ends its thread when nothing is under way

def last():
    wait_until("the interpreter ends", lambda: not threading.main_thread().is_alive() or threading._SHUTTING_DOWN)
    assert clients[0].status(address, 20.0).id == framed.status(address, 20.0).id == "n1"
    clients.clear()
    gc.collect()
    print("ended")

ThreadPoolExecutor(1).submit(last)  # the interpreter waits for it
"""


def test_status_request_at_interpreter_exit_gets_an_answer_and_leaves_no_thread() -> None:
    """A gRPC call without its thread never ends, and freeing its channel waits for it."""
    done = subprocess.run(
        [sys.executable, "-c", LAST_QUESTION],
        env={**os.environ, "PYTHONPATH": f"{HERE.parent.parent}{os.pathsep}{HERE}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "ended\n", "")


FIRST_QUESTION = """
import atexit, os, sys
from geraft import Client, MemoryStorage, RaftNode
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses
from runtime_parts import QUICK, Journal

child = os.fork()
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
(address,) = free_addresses(1)
node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK)
client = Client(address)

from geraft.client.server_connections import ServerConnection
ServerConnection.send_unary = lambda *_: False  # over gRPC, as to a server without frames

def last():
    try:
        client.status(address, 20.0)
    except GeraftError:
        pass  # this Python starts no thread any more
    client.close()
    node.stop()
    print("ended", flush=True)

atexit.register(last)
node.start().apply(b"x", 20.0)  # in frames: the node has no gRPC server yet
"""


def test_first_grpc_call_at_interpreter_exit_does_not_keep_the_process_alive() -> None:
    """gRPC would create a server without its thread, and freeing that waits without end."""
    done = subprocess.run(
        [sys.executable, "-c", FIRST_QUESTION],
        env={**os.environ, "PYTHONPATH": f"{HERE.parent.parent}{os.pathsep}{HERE}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "ended\n"), done.stderr


LEADER = """
import json, sys
from dataclasses import replace
from geraft import MemoryStorage, RaftNode, signals
from geraft.testing.cluster import wait_until
from runtime_parts import QUICK, Journal

def tell(node, *, error, **_):
    print(f"handed over{error}", flush=True)

node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap=json.loads(sys.argv[1]), config=QUICK).start()
signals.transfer_ended.connect(tell)
wait_until("it leads", lambda: node.wait_for_leader() == "n1" and node.apply(b"x"), 60.0)
wait_until("the others follow", lambda: all(peer.match_index for peer in node.status().peers), 60.0)
"""


@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
def test_leader_whose_process_exits_without_stop_transfers_leadership(patch: str) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    n2, n3 = (
        RaftNode(Journal(), MemoryStorage(), id=id, bootstrap=members, config=QUICK).start() for id in ("n2", "n3")
    )
    with n2, n3:
        process = subprocess.Popen(
            [sys.executable, "-c", patch + LEADER, json.dumps(members)],
            env={**os.environ, "PYTHONPATH": f"{HERE.parent.parent}{os.pathsep}{HERE}"},
            stdout=subprocess.PIPE,
            text=True,
        )

        def leads() -> bool:
            if n2.wait_for_leader() == "n1" or process.poll() is not None:
                return True
            # The leader asks its target only once, and a patient leader then waits for a minute.
            if n2.status(members["n1"]).not_ready_reason:
                return False
            n2.transfer_leadership("n1")
            return True

        wait_until("n1 leads", leads, 60.0)
        said, _ = process.communicate(timeout=60)
        assert (process.returncode, said) == (0, "handed over\n")
        assert n2.apply(b"y", 30.0) is not None


LATE_HUB = """
import gevent, os, sys
from gevent import monkey
from geraft.threads import native
from geraft.threads.hub import acquire_hub

begin, sleep = native._start_new_thread, monkey.get_original("time", "sleep")

def begin_late(run, arguments):  # as on a busy machine
    return begin(lambda: (sleep(0.5), run(*arguments)), ())

native._start_new_thread = begin_late
if FORKED:
    child = os.fork()
    if child:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
gevent.spawn(acquire_hub)
gevent.sleep(0)
print("end of main", flush=True)
"""


@pytest.mark.parametrize("forked", [False, True], ids=["itself", "forked child"])
def test_patched_process_exits_silently_while_its_hub_starts(forked: bool) -> None:
    """Its thread must be parked: the exit of the interpreter would unwind it on the wrong stack."""
    done = subprocess.run(
        [sys.executable, "-c", PATCH + f"FORKED = {forked}\n" + LATE_HUB],
        env={**os.environ, "PYTHONPATH": str(HERE.parent.parent)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "end of main\n", "")
