"""StallDetector reports stalls of a hub, the interpreter or the process, with the thread that caused them."""

from __future__ import annotations

import _thread
import math
import re
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import gevent
import pytest

from geraft.common.time_limits import time_limits
from geraft.testing.cluster import wait_until
from geraft.threads import stalls as stall_module
from geraft.threads.hub import HubThread
from geraft.threads.native import native_ident
from geraft.threads.stalls import CpuTime, Stall, StallDetector, WatchedHub

pytestmark = [pytest.mark.interpreter, pytest.mark.real_limits("slow_process_seconds")]


@pytest.fixture
def hub() -> Iterator[HubThread]:
    hub = HubThread()
    hub.start()
    yield hub
    hub.stop()


def beat(pulse: WatchedHub) -> None:
    while True:
        pulse.beat(0.05)
        gevent.sleep(0.05)


def slow_down_counts(detector: StallDetector, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Return an event that this detector sets before it reads CPU times. Other detectors of the process do not."""
    counts, threads = threading.Event(), set[int]()
    check, count = detector._check_hubs, stall_module._count_cpu_time

    def check_hubs() -> None:
        threads.add(native_ident())
        check()

    def count_slowly(main_thread: int) -> CpuTime:
        if native_ident() in threads:
            counts.set()
            time.sleep(0.05)  # another thread may take the interpreter lock at any time
        return count(main_thread)

    monkeypatch.setattr(detector, "_check_hubs", check_hubs)
    monkeypatch.setattr(stall_module, "_count_cpu_time", count_slowly)
    return counts


@pytest.mark.extended
def test_blocked_hub_is_reported_once_with_its_cause(hub: HubThread, caplog: pytest.LogCaptureFixture) -> None:
    stalls: list[Stall] = []
    detector, watched = StallDetector(), WatchedHub(hub.call(native_ident), stalls.append)
    hub.spawn(beat, watched)
    detector.add(watched)

    def compute_in_the_hub() -> None:
        watched.beat(0.0)
        watched.reported.clear()  # a busy machine may have delayed the hub just before
        while not any("compute_in_the_hub" in stall.stack and stall.what == "hub" for stall in stalls):
            time.sleep(0.01)  # blocks the whole thread, because this process is not monkey-patched
        time.sleep(2 * stall_module.CHECK_SECONDS)

    hub.call(compute_in_the_hub, timeout_seconds=60)
    (stall,) = [stall for stall in stalls if "compute_in_the_hub" in stall.stack and stall.what == "hub"]
    assert stall.seconds >= time_limits.slow_process_seconds
    assert f"held by\n{stall.stack}" in caplog.text, "the stack keeps its line breaks"
    detector.discard(watched)
    wait_until("the thread ends with the last pulse", lambda: not detector._running)


def test_hub_without_cpu_time_is_reported_without_a_cause(hub: HubThread) -> None:
    """On a busy machine, or after it was suspended, the hub waits in its event loop. Its stack would say nothing."""
    thread = hub.call(native_ident)
    wait_until("the hub is back in its event loop", lambda: not stall_module.stack_of(thread))
    stalls = stall_module._new_stalls(WatchedHub(thread, print), stall_module.monotonic() + 60)
    assert [(stall.what, stall.stack) for stall in stalls] == [("hub", "")]


@pytest.mark.extended
def test_thread_that_held_the_interpreter_lock_is_reported(hub: HubThread) -> None:
    """A long computation in one C call: no other thread runs meanwhile, including the detector's."""
    stalls: list[Stall] = []
    detector, watched = StallDetector(), WatchedHub(hub.call(native_ident), stalls.append)
    hub.spawn(beat, watched)
    detector.add(watched)
    try:
        keep_the_interpreter(length_that_keeps_it(3 * time_limits.slow_process_seconds))
        wait_until("it is reported", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        detector.discard(watched)
    reported = [stall for stall in stalls if stall.what == "interpreter"]
    assert reported and reported[0].seconds >= time_limits.slow_process_seconds
    assert "test_thread_that_held" in reported[0].stack


@pytest.mark.extended
def test_stall_is_reported_if_it_begins_while_cpu_times_are_read(
    hub: HubThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    length = length_that_keeps_it(3 * time_limits.slow_process_seconds)
    stalls: list[Stall] = []
    detector, watched = StallDetector(), WatchedHub(hub.call(native_ident), stalls.append)
    counts = slow_down_counts(detector, monkeypatch)
    hub.spawn(beat, watched)
    detector.add(watched)
    try:
        assert counts.wait(30)  # the first count, which the next test interrupts
        counts.clear()
        while not counts.is_set():
            sum(range(1000))  # the detector reads CPU times only if the process uses CPU time
        keep_the_interpreter(length)
        wait_until("it is reported", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        detector.discard(watched)
    stall = next(stall for stall in stalls if stall.what == "interpreter")
    assert "test_stall_is_reported" in stall.stack


@pytest.mark.extended
def test_stall_is_reported_if_it_begins_with_the_detector(hub: HubThread, monkeypatch: pytest.MonkeyPatch) -> None:
    length = length_that_keeps_it(3 * time_limits.slow_process_seconds)
    stalls: list[Stall] = []
    detector, watched = StallDetector(), WatchedHub(hub.call(native_ident), stalls.append)
    begins = slow_down_counts(detector, monkeypatch)
    hub.spawn(beat, watched)
    detector.add(watched)
    try:
        assert begins.wait(30)
        keep_the_interpreter(length)
        wait_until("it is reported", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        detector.discard(watched)


@pytest.mark.extended
def test_stall_is_reported_if_it_begins_during_another_report(hub: HubThread) -> None:
    length = length_that_keeps_it(3 * time_limits.slow_process_seconds)
    reported, stalls = threading.Event(), list[Stall]()

    def note(stall: Stall) -> None:
        stalls.append(stall)
        if stall.what == "hub":
            reported.set()
            time.sleep(0.05)  # releases the interpreter lock, as writing a log does

    detector, watched = StallDetector(), WatchedHub(hub.call(native_ident), note)  # a hub that never beats
    detector.add(watched)
    try:
        assert reported.wait(30)
        keep_the_interpreter(length)
        wait_until("it is reported", lambda: any(stall.what == "interpreter" for stall in stalls))
    finally:
        detector.discard(watched)


@pytest.mark.extended
def test_cpu_times_and_stacks_are_read_without_releasing_the_interpreter_lock() -> None:
    """Beside a thread that computes, each release would delay the detector, which would report the delay as a stall."""
    program = """
        import sys, threading, time
        from geraft.threads.stacks import stack_of
        from geraft.threads.stalls import _count_cpu_time

        def take_turns():
            while True:
                turns.append(None)
                time.sleep(0.001)  # hands the interpreter lock back

        turns = []
        sys.setswitchinterval(600)  # the other thread runs only if this one releases the lock
        threading.Thread(target=take_turns, daemon=True).start()
        before, end = len(turns), time.thread_time() + 0.2
        while time.thread_time() < end:
            counted, stack = _count_cpu_time(0), stack_of(threading.get_ident())
        assert len(turns) == before
        assert stack.startswith('  File "<string>", line 16, in <module>'), stack
        assert len(counted.of_threads) == (2 if sys.platform == "linux" else 0), counted
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=120)


@pytest.mark.extended
def test_no_stack_is_reported_if_a_thread_unknown_to_threading_was_busiest() -> None:
    def compute() -> None:
        while time.thread_time() < 0.3:
            pass
        computed.set()

    computed = threading.Event()
    before = stall_module._count_cpu_time(0)
    _thread.start_new_thread(compute, ())
    assert computed.wait(60)
    with ThreadPoolExecutor(1) as detector:
        assert detector.submit(stall_module._find_cause, 2.0, 300, before, 0).result() == Stall("interpreter", 2.0, "")


def length_that_keeps_it(at_least_seconds: float) -> int:
    """Return an input that takes that long on this machine: the shortest time of several runs counts."""
    length, seconds = 18, 0.0
    while seconds < 0.05:
        length += 1
        seconds = min(seconds_that_it_is_kept(length) for _ in range(4))
    return length + math.ceil(math.log2(at_least_seconds / seconds))


def seconds_that_it_is_kept(length: int) -> float:
    """Measured in CPU time of the thread, which other processes on the same core also lengthen."""
    began = time.thread_time()
    keep_the_interpreter(length)
    return time.thread_time() - began


def keep_the_interpreter(length: int) -> None:
    """Takes twice as long for each further character."""
    assert re.match(r"(a+)+$", "a" * length + "b") is None


def test_stopped_process_is_distinguished_from_a_held_interpreter_lock() -> None:
    assert stall_module._find_cause(2.0, 1, CpuTime(0.0, {}), 0) == Stall("process", 2.0, "")
    assert stall_module._find_cause(2.0, 300, CpuTime(0.0, {}), 0).what == "interpreter"


@pytest.mark.extended
def test_user_hub_of_a_monkey_patched_process_is_watched() -> None:
    """There the app runs in the user hub, which a view may block."""
    program = """
        import geraft.testing.patched
        import gevent
        from geraft import MemoryStorage, RaftNode, signals, to_raft_app
        from geraft.kv import KeyValueApp, put
        from geraft.testing.idle import wait_until_idle

        heard = []
        hear = lambda node, **stall: heard.append(stall)
        signals.hub_stalled.connect(hear)
        node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"})
        with node:
            node.apply(put("a", b"1"), 30)

            def view():
                node.commit(put("a", b"2"), 30)
                while not any("in view" in stall.stack and stall.what == "app" for stall in reported):
                    pass

            pulse, reported = node._runtime.ticker.pulse, []
            report = pulse.stalled
            pulse.stalled = lambda stall: (report(stall), reported.append(stall))
            gevent.spawn(view).join()
            wait_until_idle(node)
            assert any(one["what"] == "app" and "in view" in one["stack"] for one in heard), heard
            assert node.status().hub_stalls >= 1
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=120)


def test_detector_whose_thread_has_died_is_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    detector, starts = StallDetector(), list[int]()

    def fail() -> None:
        starts.append(1)
        raise RuntimeError("a fault of the detector")

    monkeypatch.setattr(detector, "_check_hubs", fail)
    watched = WatchedHub(0, print)
    wait_until("a second thread is started", lambda: detector.add(watched) or len(starts) > 1)
    detector.discard(watched)  # a late thread would otherwise print stalls into the output of later tests
