"""A process can exit and fork in any state of its transports and clients."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from geraft.testing.fork_server import run_script

pytestmark = pytest.mark.slow  # starts and ends real processes for each case, which takes minutes in total

HERE = Path(__file__).parent
ROOT = HERE.parent.parent

PATCH = "import geraft.testing.patched\n"

OPEN = """
import sys, time, threading
from transport_harness import Peer, wait_until, batch
from geraft.client import Client
from geraft.errors import OutcomeUnknown
n1, n2 = Peer("n1"), Peer("n2")
n1.transport.set_peers({"n2": n2.address})
n2.transport.set_peers({"n1": n1.address})
wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected"))
n1.leader = ("n1", n1.address)
client = Client([n1.address])
assert client.apply(b"w") == b"echo w"
n1.answer_calls = False
def wait():
    try:
        client.apply(b"never answered", 60)
    except OutcomeUnknown:
        pass
threading.Thread(target=wait, daemon=True).start()
wait_until(lambda: len(n1.calls) == 2)
print("open", flush=True)
"""

ENDINGS = {
    "by falling off its end": "",
    "by sys.exit in the middle": "sys.exit(0)",
    "after stopping everything": "client.close(); n1.stop(); n2.stop()",
    "after stopping a node only": "n1.stop()",
}

FORK = """
import os
n1.answer_calls = True
child = os.fork()
if child == 0:
    assert client.apply(b"x") == b"echo x"
    sys.exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
assert client.apply(b"after") == b"echo after"
import subprocess
for _ in range(5):
    subprocess.run(["true"], check=True)
assert client.apply(b"again") == b"echo again"
"""


def run(script: str) -> subprocess.CompletedProcess[str]:
    return run_script(script, python_path=[ROOT, HERE], patched=script.startswith(PATCH))


@pytest.mark.slow
@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_process_ends(ending: str, patch: str) -> None:
    done = run(patch + OPEN + ENDINGS[ending])
    assert (done.returncode, done.stdout) == (0, "open\n"), done.stderr
    assert done.stderr == ""


@pytest.mark.slow
@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
def test_a_fork_harms_neither_side(patch: str) -> None:
    done = run(patch + OPEN + FORK)
    assert (done.returncode, done.stdout) == (0, "open\n"), done.stderr


NO_MORE_THREADS = """
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from geraft.config import Config
from geraft.errors import NodeStopped
from geraft.transport.serving.grpc_server import LazyGrpcServer

def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")

mode = SimpleNamespace(call=lambda run, timeout_seconds: run())
server = LazyGrpcServer(lambda: [], mode, ThreadPoolExecutor(1), Config(), 1)
threading.Thread.start = refuse
try:
    server.server_socket()
except NodeStopped:
    print("rejected", flush=True)
"""


def test_process_ends_although_its_grpc_server_got_no_thread() -> None:
    """A connection may need gRPC just when the interpreter begins to shut down."""
    done = run(NO_MORE_THREADS)
    assert (done.returncode, done.stdout.strip()) == (0, "rejected"), done.stderr
