"""A greenlet of geraft does not continue in a forked child, whatever it waits for."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.interpreter, pytest.mark.slow]

PRELUDE = """
import geraft.testing.patched
import gc, os, queue, select, selectors, socket, subprocess, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import gevent
from geraft.threads.backends import user_code_backend
from geraft.threads.forked_greenlets import daemon_thread
from geraft.threads.native import start_native_thread
from geraft.threads.user_hub import run_in_user_hub
from geraft.threads.waiters import sleep

parent, backend, reports = os.getpid(), user_code_backend(), []

def report(name):
    reports.append(name)
    os.write(1, f"{name} in the {'parent' if os.getpid() == parent else 'child'}\\n".encode())

def wait_for(condition):
    while not condition():
        time.sleep(0.001)  # lets the other greenlets run

def wait_for_child(child):
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
"""

ALL_WAITS = """
event, items, lock = threading.Event(), queue.Queue(), threading.Lock()
lock.acquire()
senders, begun = [], []

def connection():
    ours, theirs = socket.socketpair()
    senders.append(theirs)
    return ours

def use_selector(kind):
    with kind() as selector:
        selector.register(connection(), selectors.EVENT_READ)
        selector.select()

def use_subprocess():
    ours = connection()
    os.set_blocking(ours.fileno(), True)
    assert subprocess.run(["head", "-c1"], stdin=ours, stdout=subprocess.PIPE).stdout == b"x"

def time_out():
    with gevent.Timeout(0.01, False):
        gevent.sleep(60)

def repeat(wait, *args):
    while not event.is_set():
        wait(*args)

waits = {
    "sleep": lambda: repeat(time.sleep, 0.01),
    "yield": lambda: repeat(gevent.sleep, 0),
    "waiter": lambda: repeat(sleep, 0.01),
    "timeout": lambda: repeat(time_out),
    "event": event.wait,
    "queue": items.get,
    "lock": lock.acquire,
    "recv": lambda: connection().recv(1),
    "file": lambda: connection().makefile("rb").read(1),
    "select": lambda: select.select([connection()], [], []),
    "poll": lambda: use_selector(selectors.PollSelector),
    "selector": lambda: use_selector(selectors.DefaultSelector),
    "subprocess": use_subprocess,
}

def wait(name):
    begun.append(name)
    try:
        waits[name]()
    finally:
        report(name)

def end_waits():
    event.set()
    items.put(1)
    lock.release()

for name in waits:
    backend.start(lambda name=name: wait(name), name=name)
wait_for(lambda: len(begun) == len(waits))
time.sleep(0.1)  # lets subprocess.run start its readers
child = os.fork()
if child == 0:
    end_waits()
    for sender in senders:
        sender.send(b"xx")  # the sockets stay readable
    time.sleep(0.2)  # gives inherited greenlets the chance to run
    gc.collect()
    loop = gevent.get_hub().loop
    before = loop.iteration
    time.sleep(0.2)  # an idle hub needs only a few iterations for this
    assert loop.iteration - before < 20, "a watcher keeps the hub busy"
    sys.exit()
wait_for_child(child)
end_waits()
wait_for(lambda: len(reports) == len(waits))
"""


def run(program: str, **environment: str) -> list[str]:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + program]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return sorted(done.stdout.splitlines())


@pytest.mark.parametrize("environment", [{}, {"PURE_PYTHON": "1"}], ids=["compiled", "pure"])
def test_rule_32_no_wait_ends_or_unwinds_in_a_child(environment: dict[str, str]) -> None:
    lines = run(ALL_WAITS, **environment)
    assert len(lines) == 13
    assert [line for line in lines if not line.endswith("in the parent")] == []


ALL_STARTS = """
event, begun = threading.Event(), []

def wait(name):
    begun.append(name)
    event.wait()
    report(name)

daemon_thread(wait, "thread", name="thread").start()
start_native_thread(lambda: run_in_user_hub(wait, "service"), name="service")
gevent.spawn(wait, "user")
pool = ThreadPoolExecutor(1)

def start_helpers():
    assert gevent.spawn(int, "11", base=2).get() == 3
    pool.submit(int).result()
    gevent.spawn(gevent.spawn, wait, "helper greenlet")
    ThreadPoolExecutor(1).submit(wait, "helper thread")

backend.start(start_helpers, name="receiver")
wait_for(lambda: len(begun) == 5)
backend.start(lambda: wait("posted"), name="posted")
child = os.fork()
event.set()
if child == 0:
    backend.start(lambda: wait("new"), name="new")
    wait_for(lambda: "new" in reports)
    pool.submit(report, "shared pool").result(30)
    time.sleep(0.1)  # gives inherited greenlets the chance to run
    os._exit(0)  # `threading` prints a KeyError when an inherited thread ends, also without geraft
wait_for_child(child)
wait_for(lambda: len(reports) == 6)
"""


def test_rule_32_child_runs_only_new_greenlets_and_those_of_the_user() -> None:
    assert run(ALL_STARTS) == [
        "helper greenlet in the parent",
        "helper thread in the parent",
        "new in the child",
        "posted in the parent",
        "service in the parent",
        "shared pool in the child",
        "thread in the parent",
        "user in the child",
        "user in the parent",
    ]


LOG_HANDLER_AND_LINK = """
import logging
from geraft.common.logs import Logger

event, begun = threading.Event(), []

def ship():
    begun.append(1)
    event.wait()
    report("shipper")

class Shipper(logging.Handler):
    def emit(self, record):
        gevent.spawn(ship)

def fork():
    child = os.fork()
    event.set()
    wait_for(lambda: reports)
    time.sleep(0.1)  # gives inherited greenlets the chance to run
    if child == 0:
        os._exit(0)
    wait_for_child(child)

def receiver():
    Logger("geraft.test").warning("the first record")
    wait_for(lambda: begun)
    gevent.spawn(int).link(lambda _: report("link"))
    fork()
    report("receiver")

logging.getLogger().addHandler(Shipper())
backend.start(receiver, name="dispatcher")
wait_for(lambda: "receiver" in reports)
"""


def test_child_runs_the_thread_of_a_log_handler_but_no_link_of_an_unstarted_greenlet() -> None:
    assert run(LOG_HANDLER_AND_LINK) == [
        "link in the parent",
        "receiver in the parent",
        "shipper in the child",
        "shipper in the parent",
    ]


FORK_IN_A_RECEIVER = """
def traced():
    pass

def tracer(frame, event, argument):
    if frame.f_code is traced.__code__:
        report("trace")

def receiver():
    sys.settrace(tracer)
    child = os.fork()
    if child == 0:
        time.sleep(0.01)  # a parked greenlet would not return from this wait
        traced()
        os._exit(0)
    wait_for_child(child)
    report("receiver")

backend.start(threading.Event().wait, name="applier")
backend.start(receiver, name="dispatcher")
wait_for(lambda: reports)
"""


def test_forking_greenlet_continues_in_the_child_with_its_tracer() -> None:
    assert run(FORK_IN_A_RECEIVER) == ["receiver in the parent", "trace in the child"]


TRACERS_BEFORE_THE_FORK = """
import greenlet
from geraft.threads.native import native_lock

event, begun, switches = threading.Event(), [], []

def tracer(frame, event, argument):
    pass

def switch_tracer(event, greenlets):
    switches.append(event)

def applier():
    begun.append(1)
    try:
        event.wait()
    finally:
        report("applier")

def trace_other_thread():
    held = native_lock()
    held.acquire()
    start_native_thread(lambda: (sys.settrace(tracer), begun.append(2), held.acquire()), name="traced")
    wait_for(lambda: 2 in begun)

backend.start(applier, name="applier")
wait_for(lambda: begun)
{start_tracing}
before = sys.gettrace(), sys.getprofile(), greenlet.gettrace()
child = os.fork()
event.set()
if child == 0:
    assert (sys.gettrace(), sys.getprofile(), greenlet.gettrace()) == before
    time.sleep(0.1)  # gives inherited greenlets the chance to run
    os._exit(0)
wait_for_child(child)
wait_for(lambda: reports)
os._exit(0)
"""


@pytest.mark.parametrize(
    "start_tracing", ["pass", "greenlet.settrace(switch_tracer)", "sys.settrace(tracer)", "trace_other_thread()"]
)
def test_child_parks_a_greenlet_that_has_never_been_traced_and_keeps_the_users_tracers(start_tracing: str) -> None:
    assert run(TRACERS_BEFORE_THE_FORK.format(start_tracing=start_tracing)) == ["applier in the parent"]


KEPT_EXCEPTION = """
import threading, weakref
from greenlet import getcurrent
from geraft.threads.forked_greenlets import call_in_this_process

def work():
    kept.append(weakref.ref(getcurrent()))
    try:
        call_in_this_process(int, "no number")
    except ValueError as error:
        kept.append(error)

kept = []
thread = threading.Thread(target=work)
thread.start()
thread.join()
main_greenlet, error = kept
frame = error.__traceback__.tb_next.tb_frame
print(any(one is main_greenlet() for one in frame.f_locals.values()))
"""


def test_exception_of_a_call_does_not_refer_to_the_main_greenlet_of_its_thread() -> None:
    """At the end of a thread, greenlet frees that object if the garbage collector shows no reference to it."""
    assert subprocess.check_output([sys.executable, "-c", KEPT_EXCEPTION], text=True, timeout=120) == "False\n"
