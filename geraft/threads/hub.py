"""The node's own hub in its own native thread."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from typing import Any

import gevent
from gevent import monkey
from gevent.event import Event as GeventEvent

from geraft import files
from geraft.common.forks import renew_grpc, use_grpc
from geraft.errors import GeraftError, GrpcHubTaken, NodeForked, NodeStopped
from geraft.threads.inbox import Inbox
from geraft.threads.mailbox import Mailbox
from geraft.threads.native import fork_generation, native_ident, native_lock, start_native_thread
from geraft.threads.user_hub import host_mailbox, let_host_log
from geraft.threads.uwsgi import check_forks_are_told
from geraft.threads.waiters import Waiter, fail, finish, run_for


class HubThread:
    """A native thread whose gevent hub runs a node's greenlets.

    patched: whether the process is monkey-patched; then gRPC runs in its gevent mode, on this hub, and every gRPC
    object must be made, used and closed in greenlets of it.
    """

    def __init__(self) -> None:
        self.patched = monkey.is_module_patched("threading")
        self.hub: Any = None
        self.users = 0
        self._mailbox: Mailbox
        self._stop_event: GeventEvent
        self._ident = 0
        self._generation = fork_generation()
        self._lock = native_lock()  # of what follows; held for a moment, never across a wait
        self._running = False
        self._stopped = False
        self._ended = False
        self._starting: list[Waiter] = []
        self._stopping: list[Waiter] = []

    def start(self, timeout_seconds: float = 30.0) -> None:
        """Start the thread and its hub; blocks until they run. Several may start it at once.

        Raises NodeStopped if it can't begin, and ConfigError as check_forks_are_told.
        """
        check_forks_are_told()
        started = Waiter()
        with self._lock:
            if self._running:
                return
            self._starting.append(started)
            first = len(self._starting) == 1
        if first:
            try:
                start_native_thread(self._run, name="geraft hub")
            except NodeStopped as error:
                self._tell_started(error)
        started.result(timeout_seconds, lambda: NodeStopped("the hub thread did not start in time"))

    def wait_until_started(self, timeout_seconds: float) -> bool:
        """Whether the hub runs, at the end of a start that others have begun. Blocks the whole thread until then."""
        started = Waiter()
        started.wait_natively()
        with self._lock:
            if self._running or not self._starting:
                return self._running
            self._starting.append(started)
        return started.wait(timeout_seconds) and started.error is None

    def _run(self) -> None:
        failure: BaseException | None = None
        try:
            files.occupy_standard_descriptors()  # or the hub's own, gRPC's or a socket would stand in their place
            self.hub = gevent.get_hub()
            self._ident = native_ident()
            # Referenced: a hub without a referenced watcher ends at once.
            self._mailbox = Mailbox(self.hub, ref=True)
            self._stop_event = GeventEvent()
            if self.patched:
                self._own_grpc()
        except BaseException as error:
            failure = error
        self._tell_started(failure)
        if failure is not None:
            return
        _running.add(self)
        self._stop_event.wait()
        self._mailbox.close()
        self.hub.destroy(destroy_loop=True)
        _running.discard(self)
        with self._lock:
            self._ended = True
            stopping, self._stopping = self._stopping, []
        finish(stopping, [None] * len(stopping))

    def _tell_started(self, failure: BaseException | None) -> None:
        """Tell all who wait for the start. After a failure the next one may try again."""
        with self._lock:
            starting, self._starting = self._starting, []
            self._running = failure is None
        if failure is not None:
            fail(starting, failure)
        else:
            finish(starting, [None] * len(starting))

    def _own_grpc(self) -> None:
        """Bind gRPC's gevent mode to this hub: it runs on this hub's thread pool (GEVENT mode is process-wide)."""
        import grpc.experimental.gevent as grpc_gevent

        use_grpc()
        self.hub.threadpool.maxsize = 64
        grpc_gevent.init_gevent()

    @property
    def inside(self) -> bool:
        """Whether the caller runs on this hub's thread."""
        return bool(native_ident() == self._ident)

    def post(self, run: Callable[..., object], *args: Any) -> None:
        """Run it soon in the hub's own greenlet, so it must not block. Any thread."""
        self.check()
        self._mailbox.post(run, *args)

    def check(self) -> None:
        if self._generation != fork_generation():
            raise NodeForked("this was started before a fork and does not run in the child: start one in the child")
        if self._stopped:
            raise NodeStopped("the hub was stopped")

    def spawn(self, run: Callable[..., object], *args: Any) -> None:
        """Run it in a new greenlet of this hub, where it may block. Any thread."""
        self.post(gevent.spawn, run, *args)

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any:
        """Run it in a new greenlet of this hub and wait for its result, from any thread."""
        if self.inside:
            return run(*args)
        waiter = Waiter()
        self.spawn(run_for, waiter, run, *args)
        return waiter.result(
            timeout_seconds, lambda: GeraftError(f"{run.__name__} took longer than {timeout_seconds} s")
        )

    def inbox(self) -> Inbox:
        """A new inbox for a loop on this hub. Own thread only."""
        return Inbox(self.hub)

    def stop(self, timeout_seconds: float = 5.0) -> bool:
        """End the thread; True if it has ended. Any thread, several at once; not its own greenlets."""
        if self._generation != fork_generation():
            return True
        ended = Waiter()
        with self._lock:
            if self._ended or not self._running:
                return True
            self._stopping.append(ended)
            first, self._stopped = not self._stopped, True
        if first:
            self._mailbox.post(self._stop_event.set)
        return ended.wait(timeout_seconds)


STARTING_SECONDS = 10.0
"""For so long at most the interpreter's exit waits for a shared hub that is still starting."""

_running: set[HubThread] = set()
"""Also those that a forked child knows from its parent."""

_shared: HubThread | None = None
"""In a patched process: the one hub that gRPC's gevent mode belongs to. It stays until the process ends."""

_shared_lock = native_lock()


def _renew_lock() -> None:
    global _shared_lock
    _shared_lock = native_lock()  # whoever held it does not run in a forked child


os.register_at_fork(after_in_child=_renew_lock)


def acquire_hub() -> HubThread:
    """A running hub for one node or client: its own in an unpatched process, the shared one in a patched process.

    Raises GrpcHubTaken if gRPC's gevent mode already belongs to a hub of the host's: its calls would block us for ever;
    and NodeForked, as renew_grpc.
    """
    global _shared
    renew_grpc()
    if not monkey.is_module_patched("threading"):
        hub = HubThread()
        hub.start()
        return hub

    host_mailbox()
    with _shared_lock:
        if _shared is None or _shared._generation != fork_generation():
            from grpc._cython import cygrpc  # type: ignore[attr-defined]  # says who owns gevent mode

            if cygrpc.g_gevent_activated:
                raise GrpcHubTaken(
                    "gRPC's gevent mode already belongs to another hub of this process, where calls of ours would hang:"
                    " start the node before anything calls grpc.experimental.gevent.init_gevent(), or leave that call"
                    " out and let geraft make it"
                )
            _shared = HubThread()
        hub = _shared
        hub.users += 1
    # Outside the lock: to wait in it would block the other greenlets of this thread, and so the answer to this one.
    try:
        hub.start()
    except BaseException:
        with _shared_lock:
            if _shared is hub:
                _shared = None
        raise
    return hub


_callers: HubThread | None = None
"""In an unpatched process: the one hub of all its clients, as long as there are any."""


def acquire_callers_hub() -> HubThread:
    """A running hub for one client, which it shares with all others of the process. Raises as acquire_hub."""
    global _callers
    if monkey.is_module_patched("threading"):
        return acquire_hub()
    with _shared_lock:
        if _callers is None or _callers._generation != fork_generation():
            _callers = HubThread()
        hub = _callers
        hub.users += 1
    try:
        hub.start()
    except BaseException:
        release_hub(hub)
        raise
    return hub


def release_hub(hub: HubThread, timeout_seconds: float = 5.0) -> bool:
    """Give a hub back. True if its thread has ended or is shared and goes on."""
    global _callers
    if hub is _shared:
        hub.users -= 1
        return True
    if hub is _callers:
        with _shared_lock:
            hub.users -= 1
            if hub.users > 0:
                return True
            _callers = None
    return hub.stop(timeout_seconds)


def _park_hubs() -> None:
    """At the interpreter's exit: let the threads of all hubs that still run wait for ever.

    A thread that the end of the interpreter finds running a greenlet is unwound on the wrong stack, and the process
    dies of SIGSEGV. Nodes stop their own hubs, if there is time; the shared one has no owner. Runs after what they
    register.
    """
    shared = _shared
    runs = shared is not None and not shared._stopped and shared._generation == fork_generation()
    if shared is not None and runs and not shared.wait_until_started(STARTING_SECONDS):
        shared._stopped = True
    parked = [lock for lock in map(_park, list(_running)) if lock is not None]
    for lock in parked:
        lock.acquire(True, 2.0)
    if shared is not None and parked:
        let_host_log()


def _park(hub: HubThread) -> Any:
    """A lock that is free once the hub's thread waits; None if that ends by itself."""
    if hub._stopped or hub._generation != fork_generation():
        return None
    parked, for_ever = native_lock(), native_lock()
    parked.acquire()
    for_ever.acquire()

    def park() -> None:
        parked.release()
        for_ever.acquire()

    hub.post(park)
    hub._stopped = True
    return parked


atexit.register(_park_hubs)
