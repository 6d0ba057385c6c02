"""Stall detection: a native thread reports hubs that make no progress, and threads that hold the interpreter lock.

It checks four times a second. A watched hub only records when it expects to run next.

The detector reads no files, not even the source lines of a stack. Each read would release the interpreter lock. If
another thread is computing, getting the lock back takes sys.getswitchinterval(). The detector would report that delay
as a stall.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import UserString
from collections.abc import Callable
from typing import NamedTuple

from gevent import monkey

from geraft.common.logs import Logger
from geraft.common.platform import context_switches, cpu_seconds_of_thread
from geraft.common.time_limits import time_limits
from geraft.errors import NodeStopped
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.native import (
    fork_generation,
    monotonic,
    native_lock,
    native_thread_id,
    own_threads,
    start_native_thread,
)
from geraft.threads.stacks import stack_of

log = Logger(__name__)

CHECK_SECONDS = 0.25
SWITCHES_MIN = 5
"""Number of voluntary context switches from which the detector concludes that its own thread was waiting for the
interpreter lock.

A thread that waits for this lock wakes up every sys.getswitchinterval(), by default at least 200 times a second.
"""
DESCRIPTIONS = {
    "hub": "the hub of a node",
    "app": "the hub in which the app runs",
    "interpreter": "the interpreter",
    "process": "this process",
}

_sleep = monkey.get_original("time", "sleep")


class Stall(NamedTuple):
    """A report that a hub, the interpreter or the process has made no progress for `seconds`. The stall may still
    continue.

    what: one of "hub" (the node's own hub, which sends its heartbeats), "app" (the user hub of a monkey-patched
        process, where the app runs), "interpreter" (a thread held the interpreter lock) and "process" (the process was
        suspended, or got no CPU time).
    stack: the stack of the thread that caused the stall, as Python prints it but without source lines; "" if unknown.
    """

    what: str
    seconds: float
    stack: str


class CpuTime(NamedTuple):
    """CPU seconds used so far by the process, and by each of its threads (by operating system id)."""

    of_process: float
    of_threads: dict[int, float]


class WatchedHub:
    """A node's hub and the threads of its app, as the detector watches them.

    thread: ident of the hub's thread.
    stalled: a function that is called once per stall, in the detector's thread.
    app_threads: the backend on which the app runs.
    pause_seconds: longest pause that does not count as a stall; at least time_limits.slow_process_seconds.
    """

    def __init__(
        self,
        thread: int,
        stalled: Callable[[Stall], None],
        app_threads: ThreadBackend = NATIVE_THREADS,
        pause_seconds: float = 0.0,
    ) -> None:
        self.thread = thread
        self.stalled = stalled
        self.app_threads = app_threads
        self.allow_pause(pause_seconds)
        self.reported: set[str] = set()  # kinds of stalls that are in progress
        self.beat(0.0)

    def allow_pause(self, pause_seconds: float) -> None:
        """Set the longest pause that does not count as a stall. Safe in any thread."""
        self.stall_seconds = max(pause_seconds, time_limits.slow_process_seconds)

    def beat(self, again_seconds: float) -> None:
        """Record that the hub is running, and that it will call this method again within the given time. Call this only
        in the hub."""
        self._due = monotonic() + again_seconds

    def silent_seconds(self, now: float) -> float:
        """Time by which the hub's next call of `beat` is late. Safe in any thread."""
        return now - self._due


class StallDetector:
    """Checks all watched hubs of the process on one native thread. The thread runs as long as any hub is watched."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self._hubs: list[WatchedHub] = []
        self._generation = fork_generation()
        self._running = False

    def add(self, hub: WatchedHub) -> None:
        """Watch the hub. Safe in any thread. Does nothing if the interpreter can no longer start the detector's
        thread."""
        with self._lock:
            if self._generation != fork_generation():  # the parent's thread does not run in a forked child
                self._generation, self._running, self._hubs = fork_generation(), False, []
            self._hubs = [*self._hubs, hub]
            starts, self._running = not self._running, True
        if starts:
            try:
                start_native_thread(self._run, name="geraft stall detector")
            except NodeStopped:
                self._running = False

    def discard(self, hub: WatchedHub) -> None:
        """Stop watching the hub; no error if it is not watched. Safe in any thread."""
        with self._lock:
            self._hubs = [other for other in self._hubs if other is not hub]

    def _run(self) -> None:
        try:
            self._check_hubs()
        except BaseException:
            self._running = False  # the next node starts another thread
            raise

    def _check_hubs(self) -> None:
        counted = CpuTime(0.0, {})  # not counted yet: another thread may begin a stall during the count
        hubs_had_cpu_time = True
        now, switches = monotonic(), context_switches()
        hubs = self._hubs
        while True:
            due = now + CHECK_SECONDS  # counted from the last check: a stall during a report counts as well
            if time.process_time() - counted.of_process > CHECK_SECONDS:  # an idle process skips the count
                newer = _count_cpu_time(_main_thread(hubs))
                if monotonic() < due:  # else a stall has begun: keep the older figures, which show its cause
                    counted = newer
            _sleep(CHECK_SECONDS)
            now, switches_before, switches = monotonic(), switches, context_switches()
            with self._lock:
                hubs = self._hubs
                if not hubs:
                    self._running = False
                    return
            late_seconds = now - due
            if late_seconds >= time_limits.slow_process_seconds:
                stall = _find_cause(late_seconds, switches - switches_before, counted, _main_thread(hubs))
                _report(stall, [hub for hub in hubs if late_seconds >= hub.stall_seconds])
            elif hubs_had_cpu_time:
                for hub in hubs:
                    for stall in _new_stalls(hub, now):
                        _report(stall, [hub])
            # After a stall of the process, the hubs get time to run.
            hubs_had_cpu_time = late_seconds < time_limits.slow_process_seconds


def _new_stalls(hub: WatchedHub, now: float) -> list[Stall]:
    """Return the stalls of the hub and of its app that have begun since the last call."""
    stalls = []
    for what, seconds, thread in (
        ("hub", hub.silent_seconds(now), hub.thread),
        ("app", hub.app_threads.silent_seconds, hub.app_threads.ident),
    ):
        if seconds < hub.stall_seconds:
            hub.reported.discard(what)
        elif what not in hub.reported:
            hub.reported.add(what)
            stalls.append(Stall(what, seconds, stack_of(thread)))
    return stalls


def _report(stall: Stall, affected: list[WatchedHub]) -> None:
    if affected:
        # Without a stack the machine was most likely short of CPU time.
        level = logging.WARNING if stall.stack else logging.INFO
        because = UserString(f", held by\n{stall.stack}" if stall.stack else "")  # the line breaks of a str are escaped
        log.log(level, "%s stalled for %.1f s%s", DESCRIPTIONS[stall.what], stall.seconds, because)
    for hub in affected:
        try:
            hub.stalled(stall)
        except Exception:
            log.exception("a receiver of stalls failed")


def _find_cause(seconds: float, switches: int, before: CpuTime, main_thread: int) -> Stall:
    """Find out why the detector's own thread ran late, after `seconds` without progress.

    Many context switches mean that the thread was waiting for the interpreter lock, because such a thread wakes up
    repeatedly. Few switches mean that the process got no CPU time. In the first case, the thread that used the CPU is
    the one that held the lock. Its current stack is reported, because it is still close to the code that caused the
    stall.

    switches: the number of context switches of the detector's thread during the stall.
    before: CPU time before the stall.
    main_thread: ident of the main thread, in a monkey-patched process.
    """
    if switches < SWITCHES_MIN:
        return Stall("process", seconds, "")
    after = _count_cpu_time(main_thread)
    used = {id: total - before.of_threads.get(id, 0.0) for id, total in after.of_threads.items()}
    # Threads that Python does not list count as one, which has no stack.
    used[0] = after.of_process - before.of_process - sum(used.values())
    used.pop(native_thread_id(), None)
    busiest = max(used, key=lambda id: used[id])
    return Stall("interpreter", seconds, stack_of(_threads(main_thread).get(busiest, 0)))


def _count_cpu_time(main_thread: int) -> CpuTime:
    """Return the CPU time of the process and its threads."""
    used = {id: cpu_seconds_of_thread(id) for id in _threads(main_thread)}
    return CpuTime(time.process_time(), {id: seconds for id, seconds in used.items() if seconds is not None})


def _threads(main_thread: int) -> dict[int, int]:
    """Return the threads of geraft and of `threading`: operating system id -> ident."""
    # Not threading.enumerate(), which takes a lock.
    active = dict(getattr(sys.modules.get("threading"), "_active", {}))
    threads = {id: ident for ident, thread in active.items() if (id := getattr(thread, "native_id", None))}
    threads |= own_threads()
    if main_thread:  # in an unpatched process the entry from `threading` is right
        threads[os.getpid()] = main_thread
    return threads


def _main_thread(hubs: list[WatchedHub]) -> int:
    """Return the ident of the main thread in a monkey-patched process, else 0."""
    return hubs[0].app_threads.ident if hubs else 0


stall_detector = StallDetector()
