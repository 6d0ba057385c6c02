"""Notices, from a native thread of its own, that a hub stands still, or that nobody gets the interpreter.

It looks four times a second and costs nothing in between: whoever works in a hub notes now and then that it turns.
"""

from __future__ import annotations

import logging
import os
import resource
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

from gevent import monkey
from gevent.hub import Hub

from geraft.common.logs import Logger
from geraft.errors import NodeStopped
from geraft.threads.backends import NATIVE, Threads
from geraft.threads.native import fork_generation, monotonic, native_id, native_lock, own_threads, start_native_thread

log = Logger(__name__)

LOOK_SECONDS = 0.25
STALL_SECONDS = 0.5
"""For so long at least a hub or all threads must have stood still to be told of."""
FRAMES_MAX = 20
SWITCHES_MIN = 5
"""A thread that waits for the interpreter looks every sys.getswitchinterval(), 200 times a second."""
SENTENCES = {
    "hub": "the hub of a node",
    "app": "the hub in which the app runs",
    "interpreter": "the interpreter",
    "process": "this process",
}
TICK_SECONDS = 1 / os.sysconf("SC_CLK_TCK") if hasattr(os, "sysconf") else 0.01

_sleep = monkey.get_original("time", "sleep")


class Stall(NamedTuple):
    """Something stood still. seconds: so far.

    what: "hub" (the node's own, with its heartbeats), "app" (in a process patched by gevent, the hub in which the app
    runs), "interpreter" (a thread did not let go of it, so no other one could run) or "process" (it was halted, or got
    no processor). stack: of who held it, as Python prints it; "" if that can't be told.
    """

    what: str
    seconds: float
    stack: str


class Pulse:
    """One hub as it is watched: whoever works there beats, which costs as much as reading a clock.

    thread: the hub's. stalled: told once of each stall, in the watch's thread. app_threads: on which the app runs.
    pause_seconds: what is no stall, if that is more than STALL_SECONDS.
    """

    def __init__(
        self,
        thread: int,
        stalled: Callable[[Stall], None],
        app_threads: Threads = NATIVE,
        pause_seconds: float = STALL_SECONDS,
    ) -> None:
        self.thread = thread
        self.stalled = stalled
        self.app_threads = app_threads
        self.bear(pause_seconds)
        self.told: set[str] = set()  # of the stalls that last
        self.beat(0.0)

    def bear(self, pause_seconds: float) -> None:
        """From now on this is no stall. Any thread."""
        self.stall_seconds = max(pause_seconds, STALL_SECONDS)

    def beat(self, again_seconds: float) -> None:
        """The hub turns, and will beat again after so long. Hub only."""
        self._due = monotonic() + again_seconds

    def silent_seconds(self, now: float) -> float:
        """For how long it has been expected. Any thread."""
        return now - self._due


class Watch:
    """The thread that looks after all pulses of this process; it runs as long as there are any."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self._pulses: list[Pulse] = []
        self._generation = fork_generation()
        self._runs = False

    def add(self, pulse: Pulse) -> None:
        """Any thread. Where no thread can be started any more, nobody watches."""
        with self._lock:
            if self._generation != fork_generation():  # the thread of the parent's does not run here
                self._generation, self._runs, self._pulses = fork_generation(), False, []
            self._pulses = [*self._pulses, pulse]
            starts, self._runs = not self._runs, True
        if starts:
            try:
                start_native_thread(self._run, name="geraft watch")
            except NodeStopped:
                self._runs = False

    def discard(self, pulse: Pulse) -> None:
        """Again is no error. Any thread."""
        with self._lock:
            self._pulses = [one for one in self._pulses if one is not pulse]

    def _run(self) -> None:
        counted_at, used_by_thread = 0.0, dict[int, float]()  # to count takes time, in which we have to look already
        hubs_had_time = True
        now, switches = monotonic(), _switches()
        while True:
            due = now + LOOK_SECONDS  # not from now on: what stood still while we told of something else counts as well
            if time.process_time() - counted_at > LOOK_SECONDS:  # so an idle process is hardly ever asked
                used = _seconds_by_thread()
                if monotonic() < due:  # else somebody has just held us up, and the older figures tell who
                    counted_at, used_by_thread = time.process_time(), used
            _sleep(LOOK_SECONDS)
            now, switches_before, switches = monotonic(), switches, _switches()
            with self._lock:
                pulses = self._pulses
                if not pulses:
                    self._runs = False
                    return
            late_seconds = now - due
            if late_seconds >= STALL_SECONDS:
                main = next((pulse.app_threads.ident for pulse in pulses), 0)
                stall = _what_held_all(late_seconds, switches - switches_before, used_by_thread, main)
                told = [pulse for pulse in pulses if late_seconds >= pulse.stall_seconds]
                if told:
                    _log(stall)
                for pulse in told:
                    _tell(pulse, stall)
            elif hubs_had_time:
                for pulse in pulses:
                    _look_at(pulse, now)
            hubs_had_time = late_seconds < STALL_SECONDS  # else they could not beat either


def _look_at(pulse: Pulse, now: float) -> None:
    for what, seconds, thread in (
        ("hub", pulse.silent_seconds(now), pulse.thread),
        ("app", pulse.app_threads.silent_seconds, pulse.app_threads.ident),
    ):
        if seconds < pulse.stall_seconds:
            pulse.told.discard(what)
        elif what not in pulse.told:
            pulse.told.add(what)
            stall = Stall(what, seconds, _stack_of(thread))
            _log(stall)
            _tell(pulse, stall)


def _log(stall: Stall) -> None:
    level = logging.WARNING if stall.stack else logging.INFO  # without one it is most often the machine's fault
    because = f", held by\n{stall.stack}" if stall.stack else ""
    log.log(level, "%s stood still for %.1f s%s", SENTENCES[stall.what], stall.seconds, because)


def _tell(pulse: Pulse, stall: Stall) -> None:
    try:
        pulse.stalled(stall)
    except Exception:
        log.exception("a stall could not be told")


def _what_held_all(seconds: float, switches: int, used_before: dict[int, float], main_thread: int) -> Stall:
    """Whoever waits for the interpreter looks again and again: that tells it from a process that was not run at all.

    The thread that did not let go of it is the one that has used the processor, and is still near where it was.
    switches: how often this thread began to wait meanwhile. main_thread: its number in the interpreter, in a patched
    process.
    """
    if switches < SWITCHES_MIN:
        return Stall("process", seconds, "")
    used = {id: seconds - used_before.get(id, 0.0) for id, seconds in _seconds_by_thread().items() if id != native_id()}
    busiest = max(used, key=lambda id: used[id], default=0)
    threads = dict(getattr(sys.modules.get("threading"), "_active", {}))  # its own functions would take a lock
    known = own_threads() | {getattr(thread, "native_id", None): ident for ident, thread in threads.items()}
    if main_thread:  # else the entry above is right
        known[os.getpid()] = main_thread
    return Stall("interpreter", seconds, _stack_of(known.get(busiest) or 0))


def _switches() -> int:
    """How often this thread has begun to wait for something; 0 where the system does not count it."""
    if not hasattr(resource, "RUSAGE_THREAD"):
        return 0
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _stack_of(thread: int) -> str:
    """What runs there now; "" for a hub that waits in its own loop: nobody holds it, the machine gave it no time."""
    frame: Any = sys._current_frames().get(thread)
    if frame is None or frame.f_code is Hub.run.__code__:
        return ""
    return "".join(traceback.format_stack(frame, FRAMES_MAX))


def _seconds_by_thread() -> dict[int, float]:
    """What each thread of this process has used of the processor, by its native id; empty where that is not told."""
    used: dict[int, float] = {}
    try:
        ids = os.listdir("/proc/self/task")
    except OSError:
        return used
    for id in ids:
        try:
            with open(f"/proc/self/task/{id}/stat", "rb") as file:
                values = file.read().rpartition(b")")[2].split()
        except OSError:
            continue  # it has ended
        used[int(id)] = (int(values[11]) + int(values[12])) * TICK_SECONDS
    return used


watch = Watch()
