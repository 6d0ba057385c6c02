"""Greenlets that do not continue in a forked child, just as native threads do not (docs/internals/hazards.md, rule 32).

A fork copies all greenlets of the forking thread, and the child's hub would resume them. A copy of a node's greenlet
would then apply entries a second time, and write or delete the parent's files.

So the child parks these greenlets before the fork returns. It can't kill them, because their `finally` blocks would
run, flush buffers and delete temporary files. It can't just leave them out of the hub's switches either, because the
watcher of a readable socket would keep the hub busy for ever. Instead it throws an exception into each greenlet, which
makes gevent stop the watchers of the current wait. A trace function is called as the exception reaches the code that
began the wait, before any handler there runs, and never returns.

Each greenlet must set that trace function on its own stack, as a debugger does at a breakpoint. It does so in a switch
tracer (`greenlet.settrace`), which runs in the target of a switch before the target's own code resumes.

The child parks geraft's own greenlets, including those that run the user's app, log store, snapshot repository and
signal receivers. It also parks the greenlets and threads that this code has started, except gevent servers and the idle
threads of a ThreadPoolExecutor. It parks any other greenlet only if that greenlet is starting a node, stopping a node
or running a statement of geraft.db. So a task that a receiver has passed to an existing thread continues. The main
greenlet and the greenlet that calls fork() always continue.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, NoReturn

import gevent
from greenlet import GreenletExit, getcurrent, greenlet
from greenlet import settrace as set_switch_tracer

from geraft.common.forks import never_free
from geraft.common.private_names import find_private
from geraft.threads.native import fork_generation, native_ident
from geraft.threads.signal_handlers import forwards_exit

WAITING_MODULES = frozenset(
    {
        "gevent._abstract_linkable",
        "gevent._greenlet_primitives",
        "gevent._hub_primitives",
        "gevent._waiter",
        "gevent.event",
        "gevent.hub",
        "gevent.queue",
        "gevent.select",
    }
)
"""Modules whose functions only end their own wait when an exception passes. Other parts of gevent do more: its
`subprocess.run` would kill a process of the parent."""

_bound: dict[greenlet, int] = {}
"""The greenlets that a forked child parks, each with the ident of its native thread."""


def call_in_this_process[T](run: Callable[..., T], *args: Any) -> T:
    """Call the function. If another greenlet forks meanwhile, the call never continues in the child.

    This does not apply to a main greenlet, without which the child could not exit.
    """
    # No variable may hold a main greenlet. An exception can keep this frame alive beyond the end of the thread, when
    # greenlet takes that reference for a leak and frees the object. The next garbage collection would crash.
    if getcurrent().parent is None or getcurrent() in _bound:
        return run(*args)
    current = getcurrent()
    try:
        _bound[current] = native_ident()
        return run(*args)
    finally:
        _bound.pop(current, None)


def bound_to_process[**P, T](run: Callable[P, T]) -> Callable[P, T]:
    """Wrap the main function of a new greenlet, so that it neither begins nor continues in a forked child.

    Each greenlet that geraft starts outside its own hubs needs such a function.
    """
    generation = fork_generation()

    def main(*args: P.args, **options: P.kwargs) -> T:
        if generation != fork_generation():
            never_free(getcurrent())
            _suspend_for_ever(gevent.get_hub())  # a return would call the links of the greenlet
        return call_in_this_process(partial(run, *args, **options))

    return main


def _bind_descendant(spawned: Any) -> None:
    """Bind each greenlet or thread that a bound greenlet starts.

    For example, `subprocess.run` reads the output in a greenlet, whose copy would take that output from the parent.
    """
    current = getcurrent()
    if current in _bound and getattr(current, "_geraft_binds_descendants", True):
        spawned._run = bound_to_process(spawned._run)


def leave_descendants_unbound() -> None:
    """Let the greenlets and threads that the calling greenlet starts continue in a forked child."""
    vars(getcurrent())["_geraft_binds_descendants"] = False


def daemon_thread(run: Callable[..., None], *args: Any, name: str) -> threading.Thread:
    """Return an unstarted `threading.Thread`, which is a greenlet in a monkey-patched process.

    Like a native thread, the greenlet does not continue in a forked child. It also does not swallow a SystemExit that a
    signal handler raises.
    """
    return threading.Thread(target=bound_to_process(forwards_exit(run)), args=args, name=name, daemon=True)


def _park_all() -> None:
    """In a forked child: park all bound greenlets except the one that has forked."""
    inherited = _bound.copy()
    _bound.clear()
    inherited.pop(getcurrent(), None)
    for suspended, ident in inherited.items():
        never_free(suspended)  # freeing a greenlet kills it
        if ident == native_ident():
            sys.call_tracing(_park, (suspended,))  # tracing is off if the fork was made at a debugger's prompt


def _park(suspended: greenlet) -> None:
    """End the wait of the greenlet, and suspend the greenlet for ever."""
    forking = getcurrent()
    frame: Any = suspended.gr_frame
    while frame.f_globals.get("__name__") in WAITING_MODULES:
        frame = frame.f_back
    if _is_idle_pool_thread(frame):
        return
    if frame.f_code.co_qualname == "GeventSelector.select":
        frame.f_locals["self"].close()  # the only wait whose watchers outlive an exception

    def on_exception(frame: FrameType, event: str, argument: object) -> None:
        # Python turns tracing off for the whole thread until a trace function returns.
        sys.call_tracing(_suspend_for_ever, (forking,))

    def on_switch(event: str, greenlets: tuple[greenlet, greenlet]) -> None:
        if getcurrent() is suspended:
            _start_tracing(frame, on_exception)

    users_tracer, users_switch_tracer = sys.gettrace(), set_switch_tracer(on_switch)
    try:
        greenlet.throw(suspended, GreenletExit)
    finally:
        set_switch_tracer(users_switch_tracer)
        sys.settrace(users_tracer)


def _start_tracing(frame: FrameType, tracer: Callable[[FrameType, str, object], None]) -> None:
    """Set the trace function of a frame of the current greenlet.

    When tracing starts, Python prepares only the code that is on the current stack. Python 3.15 crashes if an exception
    reaches other code that is already running, so no greenlet may call this function for the frame of another.
    """
    frame.f_trace = tracer
    sys.settrace(None)  # Python prepares no code if tracing is already on
    sys.settrace(lambda *_: None)  # a frame's trace function is called only while its thread has one too


def _is_idle_pool_thread(frame: FrameType) -> bool:
    """Return whether the frame waits for the next task of a ThreadPoolExecutor.

    Such a thread has no work of the parent. The child may need it, because a receiver can share its pool with views.
    """
    if frame.f_globals.get("__name__") != "concurrent.futures.thread" or frame.f_code.co_name != "_worker":
        return False
    tasks = frame.f_locals.get("work_queue")
    return tasks is not None and bool(tasks.empty())


def _suspend_for_ever(following: greenlet) -> NoReturn:
    """Switch to the greenlet, and ignore all later switches and exceptions, such as a gevent.Timeout."""
    while True:
        with suppress(BaseException):
            greenlet.switch(following)
        following = gevent.get_hub()


for _module in WAITING_MODULES:
    if _module.startswith("gevent._"):
        find_private(f"{_module}:", "the waits of geraft's greenlets may keep the hub of a forked child busy")
if find_private("gevent:Greenlet._run", "greenlets that an app or a receiver starts continue in a forked child"):
    gevent.Greenlet.add_spawn_callback(_bind_descendant)
os.register_at_fork(after_in_child=_park_all)
