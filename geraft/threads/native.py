"""Threads, locks and the clock of the operating system, whatever the host has patched; and the count of forks."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from gevent import monkey

from geraft.common.logs import Logger
from geraft.errors import NodeStopped

log = Logger(__name__)

native_lock = monkey.get_original("_thread", "allocate_lock")
"""A lock of the operating system's, whatever the host has patched."""

native_rlock = monkey.get_original("_thread", "RLock")
"""The same, which its holder may take again."""

native_ident = monkey.get_original("_thread", "get_ident")

native_id = monkey.get_original("_thread", "get_native_id")
"""The number that the operating system has for the calling thread; in a main thread that of the process, on Linux."""

monotonic: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic
)
"""The one clock of deadlines, elections and leases. It goes on while the machine sleeps, as the other machines do;
time.monotonic stands still then, and a leader that woke up would believe in its lease."""

_start_new_thread = monkey.get_original("_thread", "start_new_thread")

_own_threads: dict[int, int] = {}
"""The native threads that run for us: their numbers in the interpreter, and in the operating system."""

_ending: set[int] = set()
"""The system's numbers of threads that have run for us, and may not be gone yet."""

ENDING_COUNT_MAX = 256
"""The most of them that are remembered before we look which are gone."""

ENDING_SECONDS_MAX = 0.5
"""For so long at most a fork waits for them."""

_sleep = monkey.get_original("time", "sleep")


def _is_gone(id: int) -> bool:
    return not os.path.exists(f"/proc/self/task/{id}")


def _let_threads_end() -> None:
    """Before a fork: wait until those that have left the interpreter are gone.

    On its last way each holds greenlet's lock for a moment. A child that is forked just then would find it held for
    ever, and hang when it exits.
    """
    deadline = monotonic() + ENDING_SECONDS_MAX
    for id in list(_ending):
        while not _is_gone(id) and monotonic() < deadline:
            _sleep(0.0005)
        _ending.discard(id)


_fork_lock = native_lock()

_forks = 0
"""How often this process descends from a fork since geraft was imported."""


def _count_fork() -> None:
    global _forks, _fork_lock
    _forks += 1
    _fork_lock = native_lock()  # whoever held it does not run here
    _own_threads.clear()
    _ending.clear()


os.register_at_fork(before=_let_threads_end, after_in_child=_count_fork)


def fork_generation() -> int:
    """Changes in a forked child: what was started under another number does not run here."""
    return _forks


def fork_lock() -> Any:
    """A lock for what is made anew in a forked child. Nobody of the parent holds it there."""
    return _fork_lock


def on_own_thread() -> bool:
    """Whether the caller runs on a native thread that was started here."""
    return native_ident() in _own_threads


def own_threads() -> dict[int, int]:
    """The native threads that were started here: by the system's number of each, that in the interpreter."""
    return {id: ident for ident, id in list(_own_threads.items())}


def start_native_thread(run: Callable[[], None], *, name: str) -> None:
    """Start a thread of the operating system's, whatever the host has patched. The interpreter never waits for it.

    What `run` raises is logged, so it should handle its own. Raises NodeStopped if no thread can be started. From
    Python 3.12 on that is so once the interpreter is ending, in atexit handlers too.
    """

    def guarded() -> None:
        ident, id = native_ident(), native_id()
        _own_threads[ident] = id
        _ending.discard(id)  # it was another's
        try:
            run()
        except SystemExit:
            pass
        except BaseException:
            if not sys.is_finalizing():
                log.exception("thread %s died", name)
        finally:
            if len(_ending) >= ENDING_COUNT_MAX:
                _ending.difference_update([each for each in list(_ending) if _is_gone(each)])
            _ending.add(id)
            _own_threads.pop(ident, None)

    try:
        _start_new_thread(guarded, ())
    except RuntimeError as error:
        raise NodeStopped(f"{name} can't begin: {error}") from None
