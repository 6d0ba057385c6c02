"""What stands still in a process is noticed while it does, or right after, with who held it."""

from __future__ import annotations

import math
import re
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator

import gevent
import pytest

from geraft.testing.cluster import wait_until
from geraft.threads import stalls as watching
from geraft.threads.hub import HubThread
from geraft.threads.native import native_ident
from geraft.threads.stalls import Pulse, Stall, Watch


@pytest.fixture
def hub() -> Iterator[HubThread]:
    hub = HubThread()
    hub.start()
    yield hub
    hub.stop()


def beat(pulse: Pulse) -> None:
    while True:
        pulse.beat(0.05)
        gevent.sleep(0.05)


@pytest.mark.slow
def test_a_hub_that_is_blocked_is_told_of_once_and_with_what_blocks_it(hub: HubThread) -> None:
    stalls: list[Stall] = []
    watch, pulse = Watch(), Pulse(hub.call(native_ident), stalls.append)
    hub.spawn(beat, pulse)
    watch.add(pulse)

    def compute_in_the_hub() -> None:
        while not any(stall.what == "hub" for stall in stalls):
            time.sleep(0.01)  # the whole thread, as this process is not patched
        time.sleep(2 * watching.LOOK_SECONDS)

    hub.call(compute_in_the_hub, timeout_seconds=60)
    (stall,) = [stall for stall in stalls if stall.what == "hub"]
    assert stall.seconds >= watching.STALL_SECONDS
    assert "compute_in_the_hub" in stall.stack
    watch.discard(pulse)
    wait_until("the thread ends with the last pulse", lambda: not watch._runs)


def test_nobody_is_said_to_hold_a_hub_that_was_given_no_time(hub: HubThread) -> None:
    """On a busy machine, or after it has slept: it waits in its own loop, which would be no help to anybody."""
    stalls: list[Stall] = []
    hub.call(lambda: None)
    watching._look_at(Pulse(hub.call(native_ident), stalls.append), watching.monotonic() + 60)
    assert [(stall.what, stall.stack) for stall in stalls] == [("hub", "")]


@pytest.mark.slow
def test_a_thread_that_keeps_the_interpreter_is_told_of_right_after(hub: HubThread) -> None:
    """One call into C that computes for long: no other thread runs meanwhile, the watch neither."""
    stalls: list[Stall] = []
    watch, pulse = Watch(), Pulse(hub.call(native_ident), stalls.append)
    hub.spawn(beat, pulse)
    watch.add(pulse)
    try:
        keep_the_interpreter(length_that_keeps_it(3 * watching.STALL_SECONDS))
        wait_until("it is told", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        watch.discard(pulse)
    told = [stall for stall in stalls if stall.what == "interpreter"]
    assert told and told[0].seconds >= watching.STALL_SECONDS
    assert "test_a_thread_that_keeps_the_interpreter" in told[0].stack


@pytest.mark.slow
def test_it_is_told_as_well_if_it_begins_while_the_watch_counts(
    hub: HubThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    length = length_that_keeps_it(3 * watching.STALL_SECONDS)
    counts, count = threading.Event(), watching._seconds_by_thread

    def count_slowly() -> dict[int, float]:
        counts.set()
        time.sleep(0.05)  # as reading files does: others get the interpreter
        return count()

    stalls: list[Stall] = []
    watch, pulse = Watch(), Pulse(hub.call(native_ident), stalls.append)
    hub.spawn(beat, pulse)
    watch.add(pulse)
    time.sleep(watching.LOOK_SECONDS)  # it has begun to look
    monkeypatch.setattr(watching, "_seconds_by_thread", count_slowly)
    try:
        while not counts.is_set():
            sum(range(1000))  # it counts only if somebody computes
        keep_the_interpreter(length)
        wait_until("it is told", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        watch.discard(pulse)
    stall = next(stall for stall in stalls if stall.what == "interpreter")
    assert "test_it_is_told_as_well" in stall.stack


@pytest.mark.slow
def test_it_is_told_as_well_if_it_begins_when_the_watch_does(hub: HubThread, monkeypatch: pytest.MonkeyPatch) -> None:
    length = length_that_keeps_it(3 * watching.STALL_SECONDS)
    count, begins = watching._seconds_by_thread, threading.Event()

    def count_slowly() -> dict[int, float]:
        begins.set()
        time.sleep(0.05)
        return count()

    monkeypatch.setattr(watching, "_seconds_by_thread", count_slowly)
    stalls: list[Stall] = []
    watch, pulse = Watch(), Pulse(hub.call(native_ident), stalls.append)
    hub.spawn(beat, pulse)
    watch.add(pulse)
    try:
        assert begins.wait(30)
        keep_the_interpreter(length)
        wait_until("it is told", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        watch.discard(pulse)


@pytest.mark.slow
def test_it_is_told_as_well_if_it_begins_while_the_watch_tells_of_something_else(hub: HubThread) -> None:
    length = length_that_keeps_it(3 * watching.STALL_SECONDS)
    told, stalls = threading.Event(), list[Stall]()

    def note(stall: Stall) -> None:
        stalls.append(stall)
        if stall.what == "hub":
            told.set()
            time.sleep(0.05)  # as writing a log does: others get the interpreter

    watch, pulse = Watch(), Pulse(hub.call(native_ident), note)  # a hub that never beats
    watch.add(pulse)
    try:
        assert told.wait(30)
        keep_the_interpreter(length)
        wait_until("it is told", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        watch.discard(pulse)


def length_that_keeps_it(at_least_seconds: float) -> int:
    """However fast the machine is, and whatever else it has to do: what counts is the shortest time of several."""
    length, seconds = 18, 0.0
    while seconds < 0.05:
        length += 1
        seconds = min(seconds_that_it_is_kept(length) for _ in range(4))
    return length + math.ceil(math.log2(at_least_seconds / seconds))


def seconds_that_it_is_kept(length: int) -> float:
    """Of the thread's own time, which a processor that others use as well makes longer, too."""
    began = time.thread_time()
    keep_the_interpreter(length)
    return time.thread_time() - began


def keep_the_interpreter(length: int) -> None:
    """Twice as long for each character more."""
    assert re.match(r"(a+)+$", "a" * length + "b") is None


def test_a_process_that_did_not_run_is_told_from_one_that_waited_for_the_interpreter() -> None:
    assert watching._what_held_all(2.0, 1, {}, 0) == Stall("process", 2.0, "")
    assert watching._what_held_all(2.0, 300, {}, 0).what == "interpreter"


@pytest.mark.slow
def test_in_a_patched_process_the_hub_of_the_app_is_watched_too() -> None:
    """There the app runs in the hub of the host, which a view may block."""
    program = """
        import geraft.testing.patched
        import time, gevent
        from geraft import MemoryStorage, RaftNode, signals, to_raft_app
        from geraft.kv import KeyValueApp, put

        heard = []
        hear = lambda node, **stall: heard.append(stall)
        signals.hub_stalled.connect(hear)
        node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"})
        with node:
            node.apply(put("a", b"1"), 30)

            def view():
                node.commit(put("a", b"2"), 30)
                end = time.monotonic() + 1.5
                while time.monotonic() < end:
                    pass

            gevent.spawn(view).join()
            gevent.sleep(0.5)
            assert any(one["what"] == "app" and "in view" in one["stack"] for one in heard), heard
            assert node.status().hub_stalls >= 1
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=120)
