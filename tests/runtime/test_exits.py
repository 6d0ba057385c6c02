"""In a patched process, a signal handler raises in whichever greenlet runs. Its exit must still end the program."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from runtime_parts import PATCH, run_script

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, contextlib, signal, sys, threading, time
import gevent
import geraft
from geraft import RaftNode, SimpleRaftApp, SqliteStorage, signals, to_raft_app
from geraft.errors import GeraftError
from geraft.structures import Structures, Worker
from geraft.testing.cluster import free_addresses
from geraft.threads.signal_handlers import forwards_exit

def end(*_):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(7)
signal.signal(signal.SIGTERM, end)
signal.signal(signal.SIGINT, signal.default_int_handler)
atexit.register(print, "atexit")
members = {"n1": free_addresses(1)[0]}
armed = {}

def strike(place):
    armed.pop(place, lambda: None)()
def arm(place, number=signal.SIGTERM):
    armed[place] = lambda: signal.raise_signal(number)
def aside(run, *args):
    # Call the function in a thread of the user, which discards an exit, and wait in the main greenlet.
    def call():
        with contextlib.suppress(GeraftError):
            run(*args)
    threading.Thread(target=call, daemon=True).start()
    time.sleep(3600)  # the exit must end this wait

class Pair(geraft.ReplicatedObject):
    def __init__(self): self.left = self.right = 0
    @geraft.command
    def add(self):
        self.left += 1
        strike("command")
        self.right += 1
    @geraft.query
    def both(self): return self.left, self.right
def open_object(kind=Pair):
    return geraft.open(directory, kind, id="n1", members=members)

class Plain(SimpleRaftApp):
    def process_write(self, request, entry_index): return strike("write") or b""
    def process_read(self, request): return strike("read") or b""
    def snapshot(self): return strike("snapshot") or b"state"
    def restore(self, snapshot): strike("restore")
def make_node():
    return RaftNode(to_raft_app(Plain()), SqliteStorage(directory + "/log.db"), id="n1", bootstrap=members)
def read_as_client():
    with geraft.Client(members["n1"]) as client:
        client.read(b"")

def command():
    try:
        with open_object() as pair:
            pair.add()
            arm("command")
            aside(pair.add)
    finally:
        with open_object() as pair:  # the directory is free, and the log has nothing of the command
            assert tuple(pair.both()) == (1, 1)

def read():
    with make_node():
        arm("read")
        aside(read_as_client)

def command_in_a_host():
    with geraft.RaftHost(members["n1"]) as host:
        storage = SqliteStorage(directory + "/log.db")
        node = host.node("group", to_raft_app(Plain()), storage, id="n1", bootstrap=members).start()
        arm("write")
        aside(node.apply, b"")

def snapshot():
    with make_node() as node:
        node.apply(b"")
        arm("snapshot")
        aside(node.take_snapshot)

def restore():
    with make_node() as node:
        node.apply(b"")
        node.take_snapshot()
    arm("restore")
    aside(make_node().start)

def receiver():
    signals.node_started.connect(lambda *_, **__: strike("receiver"), weak=False)
    arm("receiver")
    with make_node():
        time.sleep(3600)  # the exit must end this wait

def worker_thread():
    with open_object(Structures) as store:
        store.queue("jobs").put(1)
        arm("job")
        aside(Worker([store.queue("jobs")], lambda message: strike("job"), threads=2).run)

def plugin_thread_while_main_greenlet_runs_a_job():
    def job(slot):
        arm("thread")
        threading.Thread(target=forwards_exit(strike), args=["thread"]).start()
        time.sleep(3600)  # the exit must end this wait
    with open_object(Structures) as store:
        store.once("job", 0.05).run(job)

def handler_of_gevent_while_main_greenlet_runs_a_job():
    def job(slot):
        signal.raise_signal(signal.SIGUSR1)
        time.sleep(3600)  # the exit must end this wait
    watcher = gevent.signal_handler(signal.SIGUSR1, sys.exit, 7)
    with open_object(Structures) as store:
        store.once("job", 0.05).run(job)

def ctrl_c_in_a_job():
    with open_object(Structures) as store:
        store.queue("jobs").put(1)
        arm("job", signal.SIGINT)
        try:
            gevent.spawn(Worker([store.queue("jobs")], lambda message: strike("job")).run).join()
        except KeyboardInterrupt:
            sys.exit(7)

def own_exits():
    armed.update(read=sys.exit, command=sys.exit)
    def fail(call):
        try:
            call()
        except GeraftError as error:
            print(type(error).__name__)
    with make_node():
        fail(read_as_client)
    with geraft.open(directory + "/pair", Pair, id="n1", members=members) as pair:
        fail(pair.add)
"""


def run(place: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return run_script(f"{PATCH}\ndirectory = {str(directory)!r}\n{PROGRAM}\n{place}()\nprint('ran on')")


@pytest.mark.parametrize(
    "place",
    [
        "command",
        "command_in_a_host",
        "read",
        "snapshot",
        "restore",
        "receiver",
        "worker_thread",
        "plugin_thread_while_main_greenlet_runs_a_job",
        "handler_of_gevent_while_main_greenlet_runs_a_job",
        "ctrl_c_in_a_job",
    ],
)
def test_exit_of_a_signal_handler_ends_the_program(place: str, tmp_path: Path) -> None:
    ended = run(place, tmp_path)
    assert (ended.returncode, ended.stdout) == (7, "atexit\n"), ended.stderr


def test_exit_that_the_app_calls_does_not_end_the_program(tmp_path: Path) -> None:
    ended = run("own_exits", tmp_path)
    assert (ended.returncode, ended.stdout) == (0, "ReadFailed\nCommandFailed\nran on\natexit\n"), ended.stderr
