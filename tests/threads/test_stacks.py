"""The stack of another thread can be read at any moment, and the garbage collector stays as the program set it."""

from __future__ import annotations

import gc
import subprocess
import sys
import textwrap
import threading
import weakref

import pytest

from geraft.threads.stacks import FRAMES_MAX, stack_of

pytestmark = pytest.mark.interpreter

AT_EACH_ALLOCATION = """
import faulthandler, gc, threading
from geraft.threads.stacks import stack_of

faulthandler.dump_traceback_later(60, exit=True)
gc.freeze()
for allocations in range(150):  # a collection is due after so many
    gc.collect()
    gc.disable()
    thread = leave_garbage()
    gc.set_threshold(gc.get_count()[0] + allocations)
    gc.enable()
    stack_of(thread)
gc.collect()  # at the exit, a finalizer would wait in vain for a thread
"""


def run(*parts: str) -> None:
    """Run the parts as one program, because a failure freezes or crashes the process."""
    subprocess.run([sys.executable, "-c", "".join(map(textwrap.dedent, parts))], check=True, timeout=120)


@pytest.mark.slow
def test_collection_of_a_thread_local_does_not_freeze_the_process() -> None:
    program = """
        def leave_garbage():
            cycle = [threading.local()]
            cycle.append(cycle)
            return threading.get_ident()
    """
    run(program, AT_EACH_ALLOCATION)


@pytest.mark.slow
def test_thread_that_ends_during_a_collection_does_not_crash_the_process() -> None:
    program = """
        def descend(depth, arrived, leave):
            if depth:
                return descend(depth - 1, arrived, leave)
            arrived.set()
            leave.wait()

        class EndsItsThread:
            def __init__(self):
                self.cycle, self.leave, arrived = self, threading.Event(), threading.Event()
                self.thread = threading.Thread(target=descend, args=(30, arrived, self.leave), daemon=True)
                self.thread.start()
                arrived.wait()

            def __del__(self):
                self.leave.set()
                self.thread.join(10)

        def leave_garbage():
            return EndsItsThread().thread.ident
    """
    run(program, AT_EACH_ALLOCATION)


@pytest.mark.slow
def test_thread_that_ends_with_a_suspended_greenlet_does_not_crash_the_process() -> None:
    """A profile function lets the thread end, at one call or return after the other."""
    program = """
        import greenlet, sys, threading, time
        from geraft.threads.stacks import stack_of

        def suspend():
            arrived.set()
            leave.wait()
            greenlet.getcurrent().parent.switch()

        def run_greenlet():
            kept.append(greenlet.greenlet(suspend))
            kept[0].switch()

        def end_thread_once(*_):
            global events_left
            events_left -= 1
            if events_left == 0:
                leave.set()
                thread.join()
                time.sleep(0.01)  # greenlet cleans up after the end of the thread
                kept.clear()

        for events in range(1, 40):
            events_left, kept, arrived, leave = events, [], threading.Event(), threading.Event()
            thread = threading.Thread(target=run_greenlet)
            thread.start()
            arrived.wait()
            sys.setprofile(end_thread_once)
            stack_of(thread.ident)
            sys.setprofile(None)
            leave.set()
            thread.join()
    """
    run(program)


def test_stack_has_the_innermost_calls_with_the_last_one_at_its_end() -> None:
    def descend(depth: int) -> str:
        return descend(depth - 1) if depth else stack_of(threading.get_ident())

    lines = descend(2 * FRAMES_MAX).splitlines()
    assert len(lines) == FRAMES_MAX
    assert lines[0] == f'  File "{__file__}", line {descend.__code__.co_firstlineno + 1}, in descend'
    assert not lines[-1].endswith("in descend")
    assert stack_of(0) == ""


def test_no_frame_of_a_deep_stack_is_held_while_other_threads_can_run() -> None:
    """They can run at each call and return, where a profile function counts the references to the frames."""
    frames, counts, profile = [], set(), sys.getprofile()

    def descend(depth: int) -> None:
        if depth:
            frames.append(sys._getframe())
            return descend(depth - 1)
        sys.setprofile(lambda *_: counts.add(sum(map(sys.getrefcount, frames))))
        try:
            stack_of(threading.get_ident())
        finally:
            sys.setprofile(profile)

    descend(2 * FRAMES_MAX)
    assert len(counts) == 1


def test_variables_of_a_function_are_freed_when_it_returns() -> None:
    def read() -> weakref.ref[threading.Event]:
        variable = threading.Event()
        stack_of(0)
        return weakref.ref(variable)

    thresholds = gc.get_threshold()
    gc.set_threshold(0)  # the collector is on, but never due
    try:
        assert read()() is None
    finally:
        gc.set_threshold(*thresholds)


@pytest.mark.parametrize("enabled", [True, False])
def test_collector_stays_as_it_was(enabled: bool) -> None:
    (gc.enable if enabled else gc.disable)()
    try:
        assert stack_of(threading.get_ident())
        assert gc.isenabled() == enabled
    finally:
        gc.enable()


def test_collector_stays_off_if_another_thread_turns_it_off_meanwhile() -> None:
    """A profile function acts for that thread, at one call or return after the other."""
    events_left = 0

    def turn_off_once(*_: object) -> None:
        nonlocal events_left
        events_left -= 1
        if events_left == 0:
            gc.disable()

    profile = sys.getprofile()
    for events in range(1, 20):
        events_left = events
        sys.setprofile(turn_off_once)
        try:
            stack_of(threading.get_ident())
            assert not gc.isenabled(), events
        finally:
            sys.setprofile(profile)
            gc.enable()


@pytest.mark.slow
def test_collector_stays_on_if_an_audit_hook_refuses_the_stacks() -> None:
    program = """
        import gc, sys
        from geraft.threads.stacks import stack_of

        def refuse(event, arguments):
            if event == "sys._current_frames":
                raise PermissionError

        sys.addaudithook(refuse)
        try:
            stack_of(0)
        except PermissionError:
            sys.exit(0 if gc.isenabled() else "the collector is off")
        sys.exit("the hook was not asked")
    """
    run(program)
