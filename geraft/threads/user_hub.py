"""The user hub: in a monkey-patched process, the gevent hub that runs the greenlets of the user's program.

Code that takes gevent's patched locks must run there, and not on geraft's own threads. This includes `logging`.

A fold yields to the hub's other greenlets between commands; the app's snapshot() and restore() do not.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import gevent
from gevent import monkey

from geraft.common.private_names import find_private
from geraft.threads.forked_greenlets import bound_to_process
from geraft.threads.native import existing_hub, native_thread_id, on_own_thread, start_native_thread
from geraft.threads.waiters import HubCallbacks, Waiter, callbacks_of, run_and_answer

_PoolWorker = (
    find_private("gevent.threadpool:_WorkerGreenlet", "a node that is started in gevent's thread pool may hang") or ()
)
"""The only mark of a greenlet in gevent's thread pool."""

_user_hub: HubCallbacks | None = None
"""The HubCallbacks of the user hub, in a monkey-patched process. If geraft is called from several hubs, the main
thread's hub is preferred."""


def _reset_after_fork() -> None:
    """In a forked child: keep the hub only if it belongs to the thread that survived."""
    global _user_hub
    _user_hub = getattr(existing_hub(), "_geraft_callbacks", None)
    if _user_hub is not None:
        _user_hub.reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)


def user_hub_callbacks() -> HubCallbacks | None:
    """Return the HubCallbacks of the calling greenlet's hub. If the caller is a native thread, return the
    HubCallbacks of the user hub, or None if that hub is not known yet.

    Call this only in a monkey-patched process.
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

    If the caller is a greenlet in a monkey-patched process, the function runs on a native thread, so it must not use
    patched modules. Otherwise the function is called directly.
    """
    hub = existing_hub()
    if hub is None or hub is gevent.getcurrent() or not monkey.is_module_patched("threading"):
        return run(*args)
    return _run_through(lambda answer: start_native_thread(answer, name="geraft blocking call"), run, args)


def run_in_user_hub(run: Callable[..., Any], *args: Any) -> Any:
    """Call a function that may use patched modules.

    If the caller is a native thread of geraft, the function runs in a greenlet of the user hub.
    """
    callbacks = _user_hub
    if callbacks is None or not on_own_thread():
        return run(*args)
    return _run_through(lambda answer: callbacks.post(gevent.spawn, bound_to_process(answer)), run, args)


def _run_through(start: Callable[[Callable[[], None]], None], run: Callable[..., Any], args: Any) -> Any:
    """Call run(*args) in another thread or greenlet, wait for it, and return its result or raise its error.

    start: a function that schedules its argument in that thread or greenlet.
    """
    waiter = Waiter()
    start(lambda: run_and_answer(waiter, run, *args))
    waiter.wait(None)
    if waiter.error is not None:
        raise waiter.error
    return waiter.value


def known_user_hub() -> HubCallbacks | None:
    """Return the callbacks of the user hub; None in an unpatched process, or if no user hub was seen yet."""
    return _user_hub


def name_own_greenlet(name: str) -> None:
    """Mark the calling greenlet of the user hub as one of geraft's."""
    vars(gevent.getcurrent())["_geraft_name"] = name


def own_greenlet_name() -> str:
    """Return the name that name_own_greenlet gave to the calling greenlet; "" for any other."""
    return getattr(gevent.getcurrent(), "_geraft_name", "") if _user_hub is not None else ""
