"""Native threads that run a gevent hub for nodes and clients: start, sharing and shutdown."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from typing import Any

import gevent
from gevent import monkey
from gevent.event import Event as GeventEvent

from geraft import files
from geraft.common.forks import import_grpc, prepare_grpc, reload_grpc_after_fork
from geraft.common.logs import Logger
from geraft.errors import GeraftError, GrpcHubTaken, NodeForked, NodeStopped
from geraft.threads.inbox import Inbox
from geraft.threads.native import (
    fork_generation,
    native_ident,
    native_lock,
    start_native_thread,
)
from geraft.threads.user_hub import run_in_user_hub, user_hub_callbacks
from geraft.threads.uwsgi import check_fork_hooks
from geraft.threads.waiters import HubCallbacks, Waiter, fail, finish, run_and_answer

log = Logger(__name__)

START_SECONDS = 30.0


def _log_uncaught(context: object, kind: type[BaseException], error: object, traceback: object) -> None:
    """Log an error of a greenlet or callback. gevent would write it to stderr, which may block the hub."""
    log.error("%s in %.300s", kind.__name__, context, exc_info=error if isinstance(error, BaseException) else None)


class HubThread:
    """A native thread with a gevent hub, in which the greenlets of a node or client run.

    patched: whether the process is monkey-patched. gRPC then works in gevent mode on this hub, and every gRPC object
    must be created, used and closed in this hub's greenlets.
    loads_grpc: whether the start binds that mode to the hub. Otherwise the first channel does, in load_grpc.
    """

    def __init__(self, *, loads_grpc: bool = True) -> None:
        self._loads_grpc = loads_grpc
        self.owns_grpc = False
        self.patched = monkey.is_module_patched("threading")
        self.hub: Any = None
        self.users = 0
        self._callbacks: HubCallbacks
        self._stop_event: GeventEvent
        self._ident = 0
        self._generation = fork_generation()
        self._lock = native_lock()  # guards the fields below; never held across a wait
        self._running = False
        self._stopped = False
        self._ended = False
        self._starting: list[Waiter] = []
        self._stopping: list[Waiter] = []

    def start(self, timeout_seconds: float = START_SECONDS) -> None:
        """Start the thread and block until its hub runs. Several threads may call this at once.

        Raises NodeStopped if the thread can't be started, and ConfigError if uWSGI does not run Python's fork hooks
        (see check_fork_hooks).
        """
        check_fork_hooks()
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
                self._finish_start(error)
        started.result(timeout_seconds, lambda: NodeStopped("the hub thread did not start in time"))

    def wait_until_started(self, timeout_seconds: float) -> bool:
        """Wait for a start that another thread has begun; return whether the hub runs. Blocks the whole thread."""
        started = Waiter()
        started.block_whole_thread()
        with self._lock:
            if self._running or not self._starting:
                return self._running
            self._starting.append(started)
        return started.wait(timeout_seconds) and started.error is None

    def _run(self) -> None:
        failure: BaseException | None = None
        try:
            files.occupy_standard_descriptors()  # else the hub, gRPC or a socket would open file descriptor 0, 1 or 2
            self.hub = gevent.get_hub()
            self.hub.print_exception = _log_uncaught
            self._ident = native_ident()
            # ref=True: a hub without a referenced watcher ends at once.
            self._callbacks = HubCallbacks(self.hub, ref=True)
            self._stop_event = GeventEvent()
            if self.patched and self._loads_grpc:
                self.own_grpc()
        except BaseException as error:
            failure = error
        self._finish_start(failure)
        if failure is not None:
            return
        _running.add(self)
        self._stop_event.wait()
        self._callbacks.close()
        self.hub.destroy(destroy_loop=True)
        _running.discard(self)
        with self._lock:
            self._ended = True
            stopping, self._stopping = self._stopping, []
        finish(stopping, [None] * len(stopping))

    def _finish_start(self, failure: BaseException | None) -> None:
        """Wake all callers of `start`. If the start failed, the next call may try again."""
        with self._lock:
            starting, self._starting = self._starting, []
            self._running = failure is None
        if failure is not None:
            fail(starting, failure)
        else:
            finish(starting, [None] * len(starting))

    def own_grpc(self) -> None:
        """Bind gRPC's gevent mode, which is process-wide, to this hub. gRPC's calls use its thread pool.

        Runs on the hub. Idempotent. Raises GrpcHubTaken, and the errors of prepare_grpc.
        """
        prepare_grpc()
        import grpc.experimental.gevent as grpc_gevent
        from grpc._cython import cygrpc  # type: ignore[attr-defined]

        if self.owns_grpc:
            return
        if cygrpc.g_gevent_activated:  # gRPC exposes this nowhere else
            raise GrpcHubTaken(
                "gRPC's gevent mode already belongs to another hub of this process, where geraft's calls would"
                " hang: start the node before anything calls grpc.experimental.gevent.init_gevent(), or leave that"
                " call out and let geraft make it"
            )
        self.hub.threadpool.maxsize = 64
        grpc_gevent.init_gevent()
        self.owns_grpc = True

    @property
    def inside(self) -> bool:
        """Whether the caller runs on this hub's thread."""
        return bool(native_ident() == self._ident)

    def post(self, run: Callable[..., object], *args: Any) -> None:
        """Schedule the function to run in the hub's own greenlet. The function must not block. Safe in any thread."""
        self.check()
        self._callbacks.post(run, *args)

    def check(self) -> None:
        if self._generation != fork_generation():
            raise NodeForked(
                "this node or client was started before a fork, and does not run in the child: start a new one"
            )
        if self._stopped:
            raise NodeStopped("the hub was stopped")

    def spawn(self, run: Callable[..., object], *args: Any) -> None:
        """Call the function in a new greenlet of this hub, where it may block. Safe in any thread."""
        self.post(gevent.spawn, run, *args)

    def call(self, run: Callable[..., Any], *args: Any, timeout_seconds: float | None = None) -> Any:
        """Call the function in a new greenlet of this hub and return its result. Safe in any thread."""
        if self.inside:
            return run(*args)
        waiter = Waiter()
        self.spawn(run_and_answer, waiter, run, *args)
        return waiter.result(timeout_seconds, lambda: GeraftError(f"{run.__name__} took longer than its time limit"))

    def inbox(self) -> Inbox:
        """Create an inbox for a loop on this hub. Call this only on the hub's thread."""
        return Inbox(self.hub)

    def stop(self, timeout_seconds: float = 5.0) -> bool:
        """Stop the hub, and return whether its thread ended in time.

        Several threads may call this at once, but a greenlet of this hub must not call it.
        """
        if self._generation != fork_generation():
            return True
        ended = Waiter()
        with self._lock:
            if self._ended or not self._running:
                return True
            self._stopping.append(ended)
            first, self._stopped = not self._stopped, True
        if first:
            self._callbacks.post(self._stop_event.set)
        return ended.wait(timeout_seconds)


STARTING_SECONDS = 10.0
"""Longest time for which the exit of the interpreter waits for a shared hub that is starting."""

_running: set[HubThread] = set()
"""The running hubs. In a forked child the set also contains the hubs of the parent."""

_shared: HubThread | None = None
"""In a monkey-patched process: the hub that gRPC's gevent mode belongs to. It runs until the process ends."""

_shared_lock = native_lock()


def _renew_lock() -> None:
    global _shared_lock
    _shared_lock = native_lock()  # the thread that held it does not exist in a forked child


os.register_at_fork(after_in_child=_renew_lock)


def acquire_hub() -> HubThread:
    """Return a running hub for a node: a new hub, or the shared hub in a monkey-patched process.

    Raises NodeForked if a forked child can't load gRPC again (see reload_grpc_after_fork). Raises GrpcHubTaken if
    gRPC's gevent mode belongs to a hub of the user's program, because geraft's calls would then block for ever.
    """
    reload_grpc_after_fork()
    if not monkey.is_module_patched("threading"):
        hub = HubThread()
        hub.start()
        return hub
    import_grpc()  # in the caller's hub, because the import takes the locks of logging
    hub = _acquire_shared_hub(loads_grpc=True)
    if not hub.owns_grpc:  # a client has started the hub
        hub.call(hub.own_grpc, timeout_seconds=START_SECONDS)
    return hub


def load_grpc() -> None:
    """Make gRPC ready for a new channel. Call this only where gRPC may be used. Raises the errors of acquire_hub."""
    hub = _shared
    if hub is not None and hub.inside and not hub.owns_grpc:
        run_in_user_hub(import_grpc)  # the import takes the locks of logging
        hub.own_grpc()
    prepare_grpc()


def _acquire_shared_hub(*, loads_grpc: bool) -> HubThread:
    global _shared
    user_hub_callbacks()
    with _shared_lock:
        if _shared is None or _shared._generation != fork_generation():
            _shared = HubThread(loads_grpc=loads_grpc)
        hub = _shared
        hub.users += 1
    # Outside the lock: waiting inside it would block the thread's other greenlets, and one of them may have to finish
    # the start.
    try:
        hub.start()
    except BaseException:
        with _shared_lock:
            if _shared is hub:
                _shared = None
        raise
    return hub


_callers: HubThread | None = None
"""In an unpatched process: the hub that all clients share; None while there is no client."""


def acquire_client_hub() -> HubThread:
    """Return a running hub for one client. All clients of the process share it. Does not load gRPC."""
    global _callers
    if monkey.is_module_patched("threading"):
        return _acquire_shared_hub(loads_grpc=False)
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
    """Release a hub. Returns True if its thread has ended, or if the hub keeps running for other users."""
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
    """At the exit of the interpreter: block the threads of all running hubs for ever.

    This prevents a crash. If a thread runs a greenlet while the interpreter is torn down, the thread is unwound on the
    wrong stack, and the process dies of SIGSEGV. This handler runs after the exit handlers of the nodes. Nodes stop
    their own hubs there if time allows, but nothing stops the shared hub.
    """
    shared = _shared
    runs = shared is not None and not shared._stopped and shared._generation == fork_generation()
    if shared is not None and runs and not shared.wait_until_started(STARTING_SECONDS):
        shared._stopped = True
    parked = [lock for lock in map(_park, list(_running)) if lock is not None]
    for lock in parked:
        lock.acquire(True, 2.0)


def _park(hub: HubThread) -> Any:
    """Block the hub's thread for ever.

    Returns a lock that is released once the thread is blocked, or None if the thread has already ended.
    """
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
