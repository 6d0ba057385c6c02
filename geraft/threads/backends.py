"""Native threads, and greenlets of the host's hub: two ways to carry out the same work.

In an unpatched process all blocking work runs on native threads. In a monkey-patched one the code of users runs as
greenlets of the hub in which the host works: gevent's locks, those of `logging` among them, lose wake-ups between a hub
and native threads (gevent issue 2013), and a gevent user expects his code to run there anyway.
"""

from __future__ import annotations

from _queue import SimpleQueue
from collections.abc import Callable
from typing import Any, Protocol

import gevent
from gevent import monkey
from gevent._hub_local import get_hub_if_exists

from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.threads.mailbox import Mailbox
from geraft.threads.native import fork_generation, start_native_thread
from geraft.threads.queues import Queue
from geraft.threads.user_hub import host_mailbox

log = Logger(__name__)


class Threads(Protocol):
    """What carries out blocking work."""

    def queue(self) -> SimpleQueue[Any] | Queue:
        """A queue for such threads to take from."""

    def start(self, run: Callable[[], None], *, name: str) -> None:
        """Run it on a thread of its own, which keeps no interpreter from ending. Any thread; never blocks."""

    @property
    def held_up(self) -> bool:
        """Whether none of them can go on before the caller returns."""

    @property
    def why_silent(self) -> str:
        """What keeps all of them from their work just now, if that can be told; else "". Any thread."""

    @property
    def hold_caller(self) -> bool:
        """Whether the caller himself could be one of them: then he may do such work at once, in their place."""

    @property
    def ident(self) -> int:
        """The number of the native thread that they share; 0 if they share none."""

    @property
    def silent_seconds(self) -> float:
        """For how long all of them have not come to what they were given. Any thread."""


class NativeThreads:
    """Threads of the operating system's, which it switches by itself."""

    held_up = False
    hold_caller = True
    why_silent = ""
    ident = 0
    silent_seconds = 0.0

    def queue(self) -> SimpleQueue[Any]:
        return SimpleQueue()

    def start(self, run: Callable[[], None], *, name: str) -> None:
        start_native_thread(run, name=name)


NATIVE = NativeThreads()

HUB_SILENT_SECONDS = 1.0
"""For so long a hub may be busy before it is said to stand still."""


class HostGreenlets:
    """Greenlets of the hub that the mailbox belongs to.

    They are raw ones: who kills all of gevent's Greenlets at the end of a program does not mean these.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox

    def queue(self) -> Queue:
        return Queue(fork_generation())

    def start(self, run: Callable[[], None], *, name: str) -> None:
        generation = fork_generation()

        def guarded() -> None:
            if generation != fork_generation():
                return  # a forked child has a copy of what waited in this hub
            try:
                run()
            except gevent.GreenletExit:
                pass
            except BaseException:
                log.exception("%s died", name)

        self._mailbox.post(lambda: gevent.spawn_raw(guarded))

    @property
    def held_up(self) -> bool:
        return gevent.getcurrent() is self._mailbox.hub

    @property
    def hold_caller(self) -> bool:
        hub = self._mailbox.hub
        return get_hub_if_exists() is hub and gevent.getcurrent() is not hub

    @property
    def ident(self) -> int:
        return int(self._mailbox.hub.thread_ident)

    @property
    def silent_seconds(self) -> float:
        return self._mailbox.silent_seconds

    @property
    def why_silent(self) -> str:
        if self._mailbox.silent_seconds < HUB_SILENT_SECONDS:
            return ""
        return (
            "the hub in which the node was started stands still: a greenlet there computes or blocks, or it has ended"
        )


def threads_of_users() -> Threads:
    """The threads on which the code of users is to run: an app, a repository, a receiver of signals.

    Raises ConfigError for a caller in a patched process on whose behalf no greenlet could run.
    """
    if not monkey.is_module_patched("threading"):
        return NATIVE
    mailbox = host_mailbox()
    if mailbox is None:
        raise ConfigError(
            "this process is patched by gevent, so the app runs as greenlets of the hub in which the node is started,"
            " and this native thread has none: start the node in a greenlet, or in the main thread"
        )
    threads = HostGreenlets(mailbox)
    if threads.held_up:
        raise ConfigError(
            "this process is patched by gevent, so the app runs as greenlets of the hub in which the node is started,"
            " and that hub itself makes this call, in a callback or a signal handler: start the node in a greenlet"
        )
    return threads


def pass_on(error: BaseException) -> None:
    """Have a Ctrl-C raised in the main greenlet: it hit one of ours only because that ran just then."""
    hub: Any = get_hub_if_exists()
    if isinstance(error, KeyboardInterrupt) and hub is not None and hub is not gevent.getcurrent():
        hub.handle_system_error(type(error), error)
