"""The host's own hub in a patched process: what may use all that is patched runs there."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import gevent
from gevent import monkey
from gevent._hub_local import get_hub_if_exists
from gevent.threadpool import _WorkerGreenlet as _PoolWorker  # type: ignore[attr-defined]  # told apart by nothing else

from geraft.threads.mailbox import Mailbox, mailbox_of
from geraft.threads.native import monotonic, native_id, on_own_thread, start_native_thread
from geraft.threads.waiters import Waiter, run_for

_host: Mailbox | None = None
"""In a patched process: of the hub in which the host's greenlets run, that of the main thread if we have seen it."""

LOGS_WAITING_MAX = 10_000
"""What waits at most for the host's hub before records of ours are dropped."""

LAST_WORDS_SECONDS = 1.0
"""What the host's hub gets at most, at the interpreter's exit, to write what our threads have logged."""


def _forget_host() -> None:
    """In a forked child: the hub of another thread does not run here."""
    global _host
    _host = getattr(get_hub_if_exists(), "_geraft_mailbox", None)
    if _host is not None:
        _host.wake_anew()


os.register_at_fork(after_in_child=_forget_host)


def host_mailbox() -> Mailbox | None:
    """The mailbox of the hub that runs the caller's greenlet; for a mere native thread, that of a hub seen before.

    For patched processes. None if there was none yet.
    """
    global _host
    hub: Any = get_hub_if_exists()
    if hub is None and native_id() == os.getpid():
        hub = gevent.get_hub()  # of the main thread, which has not waited for anything yet
    # A hub in a thread of gevent's pool runs only while one there waits for something.
    if hub is None or on_own_thread() or isinstance(gevent.getcurrent(), _PoolWorker):
        return _host
    mailbox = mailbox_of(hub)
    if _host is None or hub.main_hub:
        _host = mailbox
    return mailbox


def natively(run: Callable[..., Any], *args: Any) -> Any:
    """Call what blocks a whole thread and uses nothing that is patched; blocks the caller alone if it is a greenlet.

    For greenlets of a patched process, which share their thread with the host's; else it is a plain call.
    """
    hub = get_hub_if_exists()
    if hub is None or hub is gevent.getcurrent() or not monkey.is_module_patched("threading"):
        return run(*args)
    return _call_by(lambda answer: start_native_thread(answer, name="geraft blocking call"), run, args)


def in_host(run: Callable[..., Any], *args: Any) -> Any:
    """Call what may use all that is patched: on a thread of ours in a patched process, by a greenlet of the host's."""
    host = _host
    if host is None or not on_own_thread():
        return run(*args)
    return _call_by(lambda answer: host.post(gevent.spawn, answer), run, args)


def _call_by(start: Callable[[Callable[[], None]], None], run: Callable[..., Any], args: Any) -> Any:
    """Have the call made by what `start` starts, and wait for it: give what it gives, raise what it raises."""
    waiter = Waiter()
    start(lambda: run_for(waiter, run, *args))
    waiter.wait(None)
    if waiter.error is not None:
        raise waiter.error
    return waiter.value


def log_in_host(write: Callable[[], None]) -> bool:
    """What logs.hand_over promises."""
    host = _host
    if host is None or not on_own_thread():
        return False
    if host.waiting_count < LOGS_WAITING_MAX:
        host.post(gevent.spawn, write)
    return True


def let_host_log() -> None:
    """At the interpreter's exit: wait until the host's hub has come to all that our threads have logged."""
    if _host is None:
        return
    written: list[bool] = []
    _host.post(gevent.spawn, written.append, True)  # greenlets start in the order in which they were spawned
    deadline = monotonic() + LAST_WORDS_SECONDS
    while not written and monotonic() < deadline:
        gevent.sleep(0.001)
