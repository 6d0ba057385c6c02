"""Interrupts a task at its time limit, with the best mechanism that is available in the calling thread."""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import logging
import signal
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from time import monotonic
from typing import Any

import gevent
from gevent import monkey


class TimeLimitExceeded(BaseException):
    """Raised once inside a task at its time limit. Like KeyboardInterrupt, it is not caught by `except Exception`.

    A worker with one thread uses SIGALRM. This interrupts Python code, time.sleep, and waits for Python's sockets,
    locks and subprocesses. It does not interrupt C code that continues after a signal, such as the queries of some
    database drivers. After the exception, the worker releases the locks of `logging` that the task held.
    """

    def __str__(self) -> str:
        return "the task has exceeded its time limit"


def call_with_limit(function: Callable[[], Any], seconds: float | None) -> Any:
    """Call the function, and run the coroutine that it may return. Raises TimeLimitExceeded.

    function: may be a functools.partial. seconds: None for no limit.
    """

    def call() -> Any:
        value = function()
        return _run_coroutine(value) if inspect.iscoroutine(value) else value

    if seconds is None:
        return call()
    if inspect.iscoroutinefunction(function):
        return _run_coroutine(_limit_coroutine(function(), seconds))
    held_before = _held_logging_locks()  # under `immediately`, a handler may be the caller
    try:
        return _limit_call(call, seconds)
    finally:
        # The exception may arrive between an acquire of `logging` and its `try`. All other threads would then hang.
        while leaked := [lock for lock in _held_logging_locks() if lock not in held_before]:
            leaked[0].release()


def _held_logging_locks() -> list[Any]:
    """Return the locks of `logging` and of its handlers that this thread holds."""
    handlers = [reference() for reference in list(getattr(logging, "_handlerList", ()))]
    locks: list[Any] = [getattr(logging, "_lock", None), *(getattr(one, "lock", None) for one in handlers)]
    return [lock for lock in locks if hasattr(lock, "_is_owned") and lock._is_owned()]


def _run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run the coroutine in a new event loop. If this thread already runs a loop, as in an async test, another thread is
    used.
    """
    if asyncio._get_running_loop() is None:
        return asyncio.run(coroutine)
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, asyncio.run, coroutine).result()


def _limit_call(call: Callable[[], Any], seconds: float) -> Any:
    if monkey.is_module_patched("threading"):  # a signal would interrupt whichever greenlet runs
        with gevent.Timeout(seconds, TimeLimitExceeded()):
            return call()
    if threading.current_thread() is threading.main_thread():
        return _limit_by_signal(call, seconds)
    return _limit_by_timer(call, seconds)


async def _limit_coroutine(coroutine: Coroutine[Any, Any, Any], seconds: float) -> Any:
    """Cancel the coroutine at its next `await`."""
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            return await coroutine
    except TimeoutError as error:
        if limit.expired():
            raise TimeLimitExceeded from error
        raise


def _limit_by_signal(call: Callable[[], Any], seconds: float) -> Any:
    """Call the function with a time limit that SIGALRM enforces, and return its result.

    The signal interrupts Python code, and also waits in time.sleep, sockets and locks.
    """

    def interrupt(*_: Any) -> None:
        raise TimeLimitExceeded

    started_at = monotonic()
    other_seconds, other_interval_seconds = signal.setitimer(signal.ITIMER_REAL, 0)
    other_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds)
            return call()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    finally:  # a block of its own, as the signal may interrupt the inner one
        signal.signal(signal.SIGALRM, signal.SIG_DFL if other_handler is None else other_handler)
        if other_seconds:
            left_seconds = max(other_seconds - (monotonic() - started_at), 0.001)
            signal.setitimer(signal.ITIMER_REAL, left_seconds, other_interval_seconds)


def _limit_by_timer(call: Callable[[], Any], seconds: float) -> Any:
    """Call the function with a time limit that a timer thread enforces, and return its result.

    After the limit, the calling thread is interrupted as soon as it executes Python code.
    """
    thread = ctypes.c_ulong(threading.get_ident())
    lock = threading.Lock()  # keeps the exception from being set after this function has returned
    is_running = True

    def interrupt() -> None:
        with lock:
            if is_running:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(TimeLimitExceeded))

    timer = threading.Timer(seconds, interrupt)
    timer.daemon = True
    try:
        timer.start()
        return call()
    finally:
        with lock:
            is_running = False
        timer.cancel()  # a call of Python code, which also raises an exception that was set just before
