"""Checks and workarounds for uWSGI, whose defaults break threads, forks and exit handlers."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from geraft.errors import ConfigError, NodeStopped
from geraft.threads.native import native_lock, start_native_thread

FORK_HOOK_OPTIONS = ("py-call-osafterfork", "py-call-uwsgi-fork-hooks")


def check_fork_hooks() -> None:
    """Raise ConfigError if uWSGI imports the site before it forks its workers, and does not run Python's fork hooks.

    geraft detects a fork by os.register_at_fork. Without these hooks a worker would wait for ever for its parent's
    threads, which do not exist in the worker. It would also keep the lock of the store (uWSGI issue 1978).
    """
    uwsgi: Any = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() != 0:
        return
    forks = uwsgi.masterpid() == os.getpid() or (uwsgi.masterpid() == 0 and uwsgi.numproc > 1)
    if forks and not any(_is_on(_options(uwsgi).get(name)) for name in FORK_HOOK_OPTIONS):
        raise ConfigError(
            "uWSGI imports this site before it forks its workers, and does not run Python's fork hooks: start uWSGI"
            " with --lazy-apps (lazy-apps = true), so that each worker imports the site for itself"
        )


def check_threads_enabled() -> None:
    """Raise ConfigError in a uWSGI process without threads, where geraft's threads would run only during a request."""
    uwsgi: Any = sys.modules.get("uwsgi")  # exists only in processes of uWSGI
    if uwsgi is None:
        return
    options = _options(uwsgi)
    enabled = getattr(uwsgi, "has_threads", None)
    if enabled is None:
        threads = _text(options.get("threads", 0))
        enabled = _is_on(options.get("enable-threads")) or (threads.isdigit() and int(threads) > 1)
    if not enabled and "gevent" not in options:
        raise ConfigError(
            "uWSGI runs without threads, so a node would be suspended between requests: start uWSGI with"
            " --enable-threads (enable-threads = true), or run the node beside it with geraft serve and use a Client"
        )


def run_at_exit(stop: Callable[[], None], timeout_seconds: float) -> None:
    """Run a function from a Python exit handler. In a uWSGI process it runs on a new native thread, where greenlets
    still work.

    uWSGI ends a worker by calling exit() in a signal handler. When Python's exit handlers run, the main thread's
    thread-local variables are already destroyed, including those of the greenlet library. A greenlet switch in that
    thread would crash the process before its node has transferred leadership.
    """
    if "uwsgi" not in sys.modules:
        stop()
        return
    done = native_lock()
    done.acquire()

    def run() -> None:
        try:
            stop()
        finally:
            done.release()

    try:
        start_native_thread(run, name="geraft exit")
    except NodeStopped:
        return
    done.acquire(True, timeout_seconds)


def _options(uwsgi: Any) -> dict[str, object]:
    return {_text(name): value for name, value in getattr(uwsgi, "opt", {}).items()}


def _text(value: object) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _is_on(value: object) -> bool:
    return value is not None and _text(value).lower() not in ("", "0", "false", "off", "no")
