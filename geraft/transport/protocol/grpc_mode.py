"""GrpcMode: one interface for running gRPC either on native threads or on gevent, so that the rest of the transport
works with and without monkey-patching.

In an unpatched process gRPC uses native threads: readers are native threads, and outboxes are C queues. In a
monkey-patched process it runs in its gevent mode on one hub: readers are greenlets of that hub, outboxes wake them
through the hub, and every gRPC object is created, used and closed in those greenlets.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent import futures
from typing import Any, Protocol, TypeVar

import gevent
from gevent import monkey

from geraft.common.logs import Logger
from geraft.errors import GeraftError, NodeStopped
from geraft.threads.hub import HubThread
from geraft.threads.native import interpreter_is_ending, start_native_thread
from geraft.threads.pool import ThreadPool
from geraft.threads.waiters import Waiter, run_and_answer
from geraft.transport.protocol.outboxes import GeventOutbox, NativeOutbox, Outbox

log = Logger(__name__)

T = TypeVar("T")


class GrpcMode(Protocol):
    """Runs functions in a thread or greenlet where gRPC may be used, and creates outboxes and executors that work
    there.

    In native mode gRPC may be used in any thread. In gevent mode it may be used only in greenlets of one hub.
    """

    def outbox(self) -> Outbox: ...

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        """Run the function in the background, where it may block. Safe in any thread."""

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        """Run the function where gRPC may be used: at once in native mode, soon in gevent mode. The function must
        not block. Safe in any thread."""

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        """Run the function where gRPC may be used and return its result. Safe in any thread.

        In native mode without a timeout the function runs in the calling thread. Raises GeraftError after the timeout,
        but the function keeps running.
        """

    def executor(self, workers_max: int) -> futures.Executor:
        """Executor for the handlers of a gRPC server. It never delays the end of the interpreter."""


class NativeMode:
    """gRPC on native threads, in an unpatched process."""

    def outbox(self) -> Outbox:
        return NativeOutbox()

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        start_native_thread(lambda: _swallow(run(*args)), name=name)

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        run(*args)

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        if timeout_seconds is None:
            return run(*args)
        waiter = Waiter()
        # In another thread, as the caller may be a greenlet whose hub must not block.
        try:
            start_native_thread(lambda: run_and_answer(waiter, run, *args), name="geraft call")
        except NodeStopped:
            if not interpreter_is_ending():
                raise
            return run(*args)
        result: T = waiter.result(timeout_seconds, lambda: GeraftError(f"{run} took longer than {timeout_seconds} s"))
        return result

    def executor(self, workers_max: int) -> futures.Executor:
        return ThreadExecutor(workers_max)


class GeventMode:
    """gRPC in gevent mode on this hub, in a patched process."""

    def __init__(self, hub: HubThread) -> None:
        self.hub = hub

    def outbox(self) -> Outbox:
        return GeventOutbox(self.hub)

    def spawn(self, run: Callable[..., object], *args: Any, name: str) -> None:
        self.hub.spawn(_logged, run, args, name)

    def enter(self, run: Callable[..., object], *args: Any, name: str) -> None:
        self.hub.spawn(_logged, run, args, name)

    def call(self, run: Callable[..., T], *args: Any, timeout_seconds: float | None = None) -> T:
        result: T = self.hub.call(run, *args, timeout_seconds=timeout_seconds)
        return result

    def executor(self, workers_max: int) -> futures.Executor:
        return GreenletExecutor()


def mode_for(hub: HubThread) -> GrpcMode:
    """The mode for a process with this hub."""
    return GeventMode(hub) if hub.patched else NativeMode()


class ThreadExecutor(futures.Executor):
    """An executor whose native threads are started when needed and then kept.

    Unlike ThreadPoolExecutor, it does not join its threads at exit.
    """

    def __init__(self, workers_max: int) -> None:
        self._pool = ThreadPool("geraft rpc", workers_max)

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> futures.Future[T]:
        future: futures.Future[T] = futures.Future()
        self._pool.submit(lambda: run_task(future, fn, args, kwargs))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads once they are idle. Never waits."""
        self._pool.end_soon()


class GreenletExecutor(futures.Executor):
    """Runs each task in a greenlet of the current hub."""

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> futures.Future[T]:
        future: futures.Future[T] = futures.Future()
        gevent.spawn(run_task, future, fn, args, kwargs)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pass


def spawn_beside(run: Callable[[], None], *, name: str) -> None:
    """Like GrpcMode.spawn, for code that already runs where gRPC may be used. Raises NodeStopped if no thread can be
    started."""
    if monkey.is_module_patched("threading"):
        gevent.spawn(run)
    else:
        start_native_thread(run, name=name)


def submit_beside[T](run: Callable[[], T], *, name: str) -> futures.Future[T]:
    """Run a blocking call with spawn_beside, and return its future. Raises ValueError, as a closed channel does, if no
    thread can be started."""
    future: futures.Future[T] = futures.Future()
    try:
        spawn_beside(lambda: run_task(future, run, (), {}), name=name)
    except NodeStopped as error:
        raise ValueError(str(error)) from None
    return future


def run_task(future: futures.Future[Any], fn: Callable[..., Any], args: Any, kwargs: Any) -> None:
    """Call the function and set the future to its result or exception."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = fn(*args, **kwargs)
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(result)


def _logged(run: Callable[..., object], args: Any, name: str) -> None:
    try:
        run(*args)
    except Exception:
        log.exception("%s died", name)


def _swallow(_: object) -> None:
    return None
