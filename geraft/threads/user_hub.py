"""The user hub: in a monkey-patched process, the gevent hub that runs the greenlets of the user's program.

Code that takes patched locks, and that includes logging, must run there and not on geraft's own threads.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import gevent
from gevent import monkey

# The only mark of a greenlet in gevent's thread pool.
from gevent.threadpool import _WorkerGreenlet as _PoolWorker  # type: ignore[attr-defined]

from geraft.threads.native import existing_hub, monotonic, native_thread_id, on_own_thread, start_native_thread
from geraft.threads.waiters import HubCallbacks, Waiter, callbacks_of, run_and_answer

_user_hub: HubCallbacks | None = None
"""Callbacks of the user hub of this monkey-patched process: that of the main thread if geraft has seen it."""

PENDING_LOGS_MAX = 10_000
"""Log records waiting for the user hub above which further ones are dropped."""

EXIT_LOG_SECONDS = 1.0
"""Longest time at the exit of the interpreter for writing log records of geraft's threads."""


def _reset_after_fork() -> None:
    """In a forked child: keep the hub only if it belongs to the thread that survived."""
    global _user_hub
    _user_hub = getattr(existing_hub(), "_geraft_callbacks", None)
    if _user_hub is not None:
        _user_hub.reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)


def user_hub_callbacks() -> HubCallbacks | None:
    """Return the callbacks of the hub that runs the calling greenlet, or of the user hub for a native thread.

    Only for monkey-patched processes. Returns None if no user hub was seen yet.
    """
    global _user_hub
    hub: Any = existing_hub()
    if hub is None and native_thread_id() == os.getpid():
        hub = gevent.get_hub()  # the main thread's, which has not waited for anything yet
    # A hub in a thread of gevent's pool runs only while the function there waits.
    if hub is None or on_own_thread() or isinstance(gevent.getcurrent(), _PoolWorker):
        return _user_hub
    callbacks = callbacks_of(hub)
    if _user_hub is None or hub.main_hub:
        _user_hub = callbacks
    return callbacks


def run_off_hub(run: Callable[..., Any], *args: Any) -> Any:
    """Call a function that blocks its whole thread, without blocking the other greenlets of the caller's hub.

    In a monkey-patched process a greenlet's call runs on a native thread, so the function must not use patched modules.
    Otherwise this is a plain call.
    """
    hub = existing_hub()
    if hub is None or hub is gevent.getcurrent() or not monkey.is_module_patched("threading"):
        return run(*args)
    return _run_through(lambda answer: start_native_thread(answer, name="geraft blocking call"), run, args)


def run_in_user_hub(run: Callable[..., Any], *args: Any) -> Any:
    """Call a function that may use patched modules: from a native thread of geraft, in a greenlet of the user hub."""
    callbacks = _user_hub
    if callbacks is None or not on_own_thread():
        return run(*args)
    return _run_through(lambda answer: callbacks.post(gevent.spawn, answer), run, args)


def _run_through(start: Callable[[Callable[[], None]], None], run: Callable[..., Any], args: Any) -> Any:
    """Run the call through `start`, wait for it, and return its result or raise its error."""
    waiter = Waiter()
    start(lambda: run_and_answer(waiter, run, *args))
    waiter.wait(None)
    if waiter.error is not None:
        raise waiter.error
    return waiter.value


def log_in_user_hub(write: Callable[[], None]) -> bool:
    """Write a log record in the user hub if the caller is a thread of geraft's; return whether this took charge of it.

    Installed as `logs.defer_write`.
    """
    callbacks = _user_hub
    if callbacks is None or not on_own_thread():
        return False
    if callbacks.waiting_count < PENDING_LOGS_MAX:
        callbacks.post(gevent.spawn, write)
    return True


def flush_user_hub_logs() -> None:
    """At the exit of the interpreter: wait until the user hub has written all log records of geraft's threads."""
    if _user_hub is None:
        return
    written: list[bool] = []
    _user_hub.post(gevent.spawn, written.append, True)  # greenlets start in the order in which they were spawned
    deadline = monotonic() + EXIT_LOG_SECONDS
    while not written and monotonic() < deadline:
        gevent.sleep(0.001)
