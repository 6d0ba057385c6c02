"""Thread backends run the blocking work of a node, either on native threads or in greenlets of the user hub.

In an unpatched process all blocking work runs on native threads. In a monkey-patched process user code (the app, a
snapshot repository, receivers of signals) runs as greenlets of the user hub. Users of gevent expect that, and gevent's
locks, including those of `logging`, lose wake-ups between a hub and native threads (gevent issue 2013).
"""

from __future__ import annotations

from _queue import SimpleQueue
from collections.abc import Callable
from typing import Any, Protocol

import gevent
from gevent import monkey

from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.errors import ConfigError
from geraft.threads.forked_greenlets import bound_to_process
from geraft.threads.gunicorn import keep_hub_of_master_running
from geraft.threads.native import existing_hub, start_native_thread
from geraft.threads.queues import CooperativeQueue
from geraft.threads.signal_handlers import forward_exit
from geraft.threads.user_hub import name_own_greenlet, user_hub_callbacks
from geraft.threads.waiters import HubCallbacks

log = Logger(__name__)


class ThreadBackend(Protocol):
    """Starts threads or greenlets for blocking work, and reports whether they can run."""

    def queue(self) -> SimpleQueue[Any] | CooperativeQueue:
        """Return a queue from which the threads of this backend can take items."""

    def start(self, run: Callable[[], None], *, name: str) -> None:
        """Run the function on a new thread that does not keep the interpreter alive. Safe in any thread; never
        blocks."""

    @property
    def blocked_by_caller(self) -> bool:
        """Return whether no thread of this backend can run until the caller returns, so that waiting for one would
        deadlock."""

    @property
    def stall_reason(self) -> str:
        """Return why none of this backend's threads runs at the moment; "" if they run or the reason is unknown. Safe
        in any thread."""

    @property
    def includes_caller(self) -> bool:
        """Whether the calling thread belongs to this backend, so that it can do the work itself."""

    @property
    def ident(self) -> int:
        """Return the threading ident of the native thread that runs all greenlets of this backend; 0 if there is no
        such thread."""

    @property
    def silent_seconds(self) -> float:
        """Time for which posted work has waited without being started by this backend. Safe in any thread."""


class NativeThreads:
    """Native threads, which the operating system switches."""

    blocked_by_caller = False
    includes_caller = True
    stall_reason = ""
    ident = 0
    silent_seconds = 0.0

    def queue(self) -> SimpleQueue[Any]:
        return SimpleQueue()

    def start(self, run: Callable[[], None], *, name: str) -> None:
        start_native_thread(run, name=name)


NATIVE_THREADS = NativeThreads()


class UserHubGreenlets:
    """A backend that runs work in greenlets of the user hub. It uses raw greenlets, because some programs kill all
    `gevent.Greenlet` objects when they exit."""

    def __init__(self, mailbox: HubCallbacks) -> None:
        self._mailbox = mailbox

    def queue(self) -> CooperativeQueue:
        return CooperativeQueue()

    def start(self, run: Callable[[], None], *, name: str) -> None:
        def guarded() -> None:
            name_own_greenlet(name)
            try:
                run()
            except gevent.GreenletExit:
                pass
            except BaseException as error:
                if not forward_exit(error):
                    log.exception("%s died", name)

        self._mailbox.post(gevent.spawn_raw, bound_to_process(guarded))

    @property
    def blocked_by_caller(self) -> bool:
        return gevent.getcurrent() is self._mailbox.hub

    @property
    def includes_caller(self) -> bool:
        hub = self._mailbox.hub
        return existing_hub() is hub and gevent.getcurrent() is not hub

    @property
    def ident(self) -> int:
        return int(self._mailbox.hub.thread_ident)

    @property
    def silent_seconds(self) -> float:
        return self._mailbox.silent_seconds

    @property
    def stall_reason(self) -> str:
        if self._mailbox.silent_seconds < time_limits.local_hub_seconds:
            return ""
        return (
            "the hub in which the node was started stands still: a greenlet there computes or blocks, or it has ended"
        )


def user_code_backend() -> ThreadBackend:
    """Return the backend for user code: an app, a snapshot repository, a receiver of signals.

    In a monkey-patched process the calling greenlet's hub becomes the user hub. Raises ConfigError for a caller without
    a hub, and for a call from the hub itself.
    """
    if not monkey.is_module_patched("threading"):
        return NATIVE_THREADS
    mailbox = user_hub_callbacks()
    if mailbox is None:
        raise ConfigError(
            "this process is patched by gevent, so the app runs as greenlets of the hub in which the node is started,"
            " but this native thread has no hub: start the node in a greenlet, or in the main thread"
        )
    threads = UserHubGreenlets(mailbox)
    if threads.blocked_by_caller:
        raise ConfigError(
            "this process is patched by gevent, so the app runs as greenlets of the hub in which the node is started,"
            " but this call comes from a callback or a signal handler in the hub itself:"
            " start the node in a greenlet"
        )
    keep_hub_of_master_running()
    return threads
