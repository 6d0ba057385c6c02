"""Native threads, locks and the monotonic clock, unaffected by gevent's monkey-patching; and the fork counter."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import Any

from gevent import get_hub, getcurrent, monkey
from gevent.hub import Hub

from geraft.common import platform
from geraft.common.logs import Logger
from geraft.common.platform import LISTS_THREADS, thread_exists
from geraft.common.private_names import find_private
from geraft.common.time_limits import time_limits
from geraft.errors import NodeStopped, ReentrantCall

log = Logger(__name__)

# This runs at import, because a web server starts its own threads after it has imported the site.
platform.limit_malloc_arenas()

native_lock = monkey.get_original("_thread", "allocate_lock")
"""The original `threading.Lock`, a lock of the operating system even in a monkey-patched process."""

native_rlock = monkey.get_original("_thread", "RLock")
"""The original `threading.RLock`, unaffected by monkey-patching."""

holds: Callable[[Any], bool] = native_rlock._is_owned
"""Return whether the calling thread holds a native_rlock. `threading.Condition` relies on the same method."""

native_ident = monkey.get_original("_thread", "get_ident")

native_thread_id = monkey.get_original("_thread", "get_native_id")
"""The operating system's id of the calling thread. On Linux the main thread's id is the process id."""


def _evident_hub() -> Any:
    """Return the hub that runs the calling greenlet, or that of a monkey-patched main thread; otherwise None."""
    current: Any = getcurrent()
    while current is not None and not isinstance(current, Hub):
        current = current.parent
    if current is None and monkey.is_module_patched("threading") and native_thread_id() == os.getpid():
        return get_hub()
    return current


existing_hub: Callable[[], Any] = (
    find_private(
        "gevent._hub_local:get_hub_if_exists",
        "a call from the main greenlet of a thread may block the other greenlets of that thread",
    )
    or _evident_hub
)
"""Return the gevent hub of the calling thread, or None. The public `gevent.get_hub()` would create one."""

monotonic = platform.monotonic
"""The clock of deadlines, elections and leases. It keeps running while the machine is suspended."""

_start_new_thread = monkey.get_original("_thread", "start_new_thread")

_own_threads: dict[int, tuple[int, str]] = {}
"""Running threads of geraft: threading ident -> operating system id and name."""

_ending: set[int] = set()
"""Operating system ids of geraft's threads that have finished running Python code, but may not have exited yet."""

ENDING_COUNT_MAX = 256
"""Size of _ending above which the ids of threads that no longer exist are removed from it."""


_sleep = monkey.get_original("time", "sleep")

ENDING_SECONDS = 0.01
"""How long a fork waits for ending threads on a system that does not list the threads of a process."""


def _let_threads_end() -> None:
    """Before a fork: wait until the threads that have finished running Python code have exited.

    An exiting thread holds a lock of the greenlet library for a moment. A child that is forked at that moment would
    inherit a lock that is never released, and would hang at its own exit.
    """
    if not LISTS_THREADS:
        if _ending:
            _ending.clear()
            _sleep(ENDING_SECONDS)
        return
    deadline = monotonic() + time_limits.local_ending_threads_seconds
    for id in list(_ending):
        while thread_exists(id) and monotonic() < deadline:
            _sleep(0.0005)
        _ending.discard(id)


_fork_lock = native_rlock()

_forks = 0
"""Number of forks between the process that imported geraft and this one."""


def _count_fork() -> None:
    global _forks, _fork_lock
    _forks += 1
    _fork_lock = native_rlock()  # the thread that held it does not exist here
    _own_threads.clear()
    _ending.clear()


os.register_at_fork(before=_let_threads_end, after_in_child=_count_fork)


def fork_generation() -> int:
    """Return a number that differs between a process and each of its forked children.

    An object can store this number when it is created. If the number differs later, the object was inherited from the
    parent, and its threads do not run in this process.
    """
    return _forks


def fork_lock() -> Any:
    """Return a lock for objects that a forked child has to create again. The lock is always free right after a fork.

    Raises ReentrantCall if a signal handler has interrupted the holder.
    """
    if holds(_fork_lock):
        raise ReentrantCall()
    return _fork_lock


def on_main_thread() -> bool:
    """Whether the caller runs on the main thread, where signal handlers run. It may be any greenlet of that thread."""
    return threading.get_ident() == threading.main_thread().ident or getattr(existing_hub(), "main_hub", False)


def on_own_thread() -> bool:
    """Whether the caller runs on a native thread started by start_native_thread."""
    return native_ident() in _own_threads


def own_thread_name() -> str:
    """Return the name of the calling thread if start_native_thread has started it, else ""."""
    return _own_threads.get(native_ident(), (0, ""))[1]


def own_threads() -> dict[int, int]:
    """Return geraft's running native threads: operating system id -> threading ident."""
    return {id: ident for ident, (id, _) in list(_own_threads.items())}


_refuses_threads = False


def is_exiting() -> bool:
    """Return whether the main thread has ended, so that the interpreter only waits for the other threads."""
    return getattr(threading, "_SHUTTING_DOWN", False)


def interpreter_is_ending() -> bool:
    """Whether the interpreter is shutting down and refuses new threads.

    Python releases differ in when that begins, so this starts a thread to find out.
    """
    global _refuses_threads
    if not _refuses_threads and getattr(threading, "_SHUTTING_DOWN", True):
        try:
            _start_new_thread(int, ())
        except RuntimeError:
            _refuses_threads = True
    return _refuses_threads


def start_native_thread(run: Callable[[], None], *, name: str) -> None:
    """Start a native thread, also in a monkey-patched process. It does not keep the interpreter from exiting.

    Exceptions of `run` are logged. Raises NodeStopped if no thread can be started.
    """

    def guarded() -> None:
        ident, id = native_ident(), native_thread_id()
        _own_threads[ident] = id, name
        _ending.discard(id)  # the system reuses ids
        try:
            run()
        except SystemExit:
            pass
        except BaseException:
            if not sys.is_finalizing():
                log.exception("thread %s died", name)
        finally:
            if len(_ending) >= ENDING_COUNT_MAX:
                _ending.difference_update([each for each in list(_ending) if not thread_exists(each)])
            _ending.add(id)
            _own_threads.pop(ident, None)

    try:
        _start_new_thread(guarded, ())
    except RuntimeError as error:
        raise NodeStopped(f"{name} can't start: {error}") from None
