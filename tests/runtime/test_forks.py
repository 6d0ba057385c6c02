"""gRPC in forked children of a process that is using it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

HERE = Path(__file__).parent
PATCH = "import geraft.testing.patched\n"  # patches the whole process
BUSY_PARENT = """
import os, sys, threading, time
from geraft import Client
from geraft.testing.cluster import free_addresses
from geraft import MemoryStorage, RaftNode
from runtime_parts import QUICK, Journal, lone_node

(address,) = free_addresses(1)
node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK).start()
client = Client(node.address)
client.apply(b"x", 30)

busy = threading.Event()

def write():
    while busy.wait():
        client.apply(b"busy", 30)

for _ in range(3):
    threading.Thread(target=write, daemon=True).start()

def fork():
    busy.set()
    time.sleep(0.2)
    pid = os.fork()  # in the midst of all that; from here on the child shall have the processor
    if pid:
        busy.clear()
    return pid

def child():
    assert client.apply(b"inherited", 60)
    assert node.apply(b"of the parent", 60)
    with Client(node.address) as own:
        assert own.apply(b"own", 60)
    with lone_node(id="n2") as another:
        assert another.apply(b"a node of the child's", 60)
    grandchild = os.fork()
    if grandchild == 0:
        assert client.apply(b"inherited twice", 60)
        sys.exit(5)
    assert os.waitstatus_to_exitcode(os.waitpid(grandchild, 0)[1]) == 5
    sys.exit(7)  # and not os._exit: the end of a child must not wait for what only the parent has

for _ in range(3):
    pid = fork()
    if pid == 0:
        child()
    idle = fork()
    if idle == 0:
        sys.exit(6)  # has no use for gRPC
    assert os.waitstatus_to_exitcode(os.waitpid(idle, 0)[1]) == 6
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
assert client.apply(b"unharmed", 60)
print("done", flush=True)
os._exit(0)
"""


FIRST_CALLS_OF_A_CHILD = """
import os, threading
from geraft import Client, MemoryStorage, RaftNode
from geraft.testing.cluster import free_addresses
from runtime_parts import QUICK, Journal

(address,) = free_addresses(1)
node = RaftNode(Journal(), MemoryStorage(), id="n1", bootstrap={"n1": address}, config=QUICK).start()
client, session = Client(node.address), node.session()
child = os.fork()
if child == 0:
    PATCH_OF_THE_CHILD
    answered = []

    def visitor(call):
        assert call(b"x", 60)
        answered.append(1)

    visitors = [threading.Thread(target=visitor, args=[call]) for call in (node.apply, client.apply, session.apply) * 5]
    for thread in visitors:
        thread.start()
    for thread in visitors:
        thread.join(60)
    os._exit(len(answered))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 15
print("done", flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(
    ("patch", "patch_of_child"), [("", ""), ("", PATCH), (PATCH, "")], ids=["unpatched", "child-patched", "patched"]
)
def test_many_threads_make_the_first_calls_of_a_child_at_once(patch: str, patch_of_child: str) -> None:
    assert run(patch + FIRST_CALLS_OF_A_CHILD.replace("PATCH_OF_THE_CHILD", patch_of_child), 110) == "done\n"


FORKED_AT_THE_WORST_MOMENT = """
import os
from geraft.threads.user_hub import run_off_hub, user_hub_callbacks

user_hub_callbacks()._awake = True  # a thread of ours has an answer, and is about to wake this hub
child = os.fork()
if child == 0:
    os._exit(run_off_hub(lambda: 5))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 5
print("done", flush=True)
os._exit(0)
"""


def test_child_wakes_whatever_its_parents_threads_were_doing_at_the_fork() -> None:
    assert run(PATCH + FORKED_AT_THE_WORST_MOMENT, 100) == "done\n"


CHILD_ENDS_FIRST = """
import os
from gevent.monkey import get_original

os.register_at_fork(after_in_parent=lambda: get_original("time", "sleep")(0.5))  # as if the machine were loaded
child = os.fork()
if child == 0:
    os._exit(5)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_patched_program_finds_a_child_that_ends_before_its_fork_returns() -> None:
    assert run(PATCH + CHILD_ENDS_FIRST, 30) == "5\n"


def run(program: str, timeout_seconds: float) -> str:
    """Output of the program. If it hangs, it is killed with its children."""
    with subprocess.Popen(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONPATH": f"{HERE.parent.parent}{os.pathsep}{HERE}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            said, errors = process.communicate(timeout=timeout_seconds)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise AssertionError(f"it hangs, and said {process.communicate()}") from None
    assert process.returncode == 0, errors
    return said


@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
def test_clients_and_nodes_work_in_children_of_a_busy_process(patch: str) -> None:
    assert run(patch + BUSY_PARENT, 280) == "done\n"
