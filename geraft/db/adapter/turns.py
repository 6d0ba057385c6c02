"""Mutual exclusion for threads and greenlets that share a connection.

With `sqlite3`, sharing a connection is safe, because each call waits for SQLite's mutex and never yields to another
greenlet. This adapter needs its own lock for two reasons: APSW raises an error if that mutex is held, and a connection
subclass may yield in the middle of a statement.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from functools import wraps
from typing import Any, cast

import gevent
from gevent import getcurrent

from geraft.threads.native import existing_hub, fork_generation

# The greenlet that uses a connection, then those that wait for it, each with the fork generation of its arrival.
Turns = dict[object, int]

MAX_WAIT_SECONDS = 600.0
_POLL_SECONDS = 0.0002


def in_turn[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a method so that only one thread or greenlet at a time uses the connection. Calls may be nested.

    The dict `self._turns` is the queue of callers, and the first caller in it runs. A dict is used because it stays
    valid when a signal handler raises an exception, unlike a reentrant lock that is written in Python.
    """

    @wraps(method)
    def call(self: Any, /, *arguments: Any, **options: Any) -> Any:
        turns = self._turns
        caller = getcurrent()
        if caller in turns:
            return method(self, *arguments, **options)
        try:
            turns[caller] = fork_generation()
            if len(turns) > 1:
                _wait_until_first(turns, caller)
            return method(self, *arguments, **options)
        finally:
            turns.pop(caller, None)

    return cast(Method, call)


def call_if_idle(turns: Turns, function: Callable[[], object]) -> None:
    """Call the function with exclusive use of the connection, unless the connection is in use. Never waits."""
    if turns:
        return
    caller = getcurrent()
    try:
        turns[caller] = fork_generation()
        if len(turns) == 1:
            function()
    finally:
        turns.pop(caller, None)


def _wait_until_first(turns: Turns, caller: object) -> None:
    sleep = time.sleep if existing_hub() is None else gevent.sleep
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while not _is_first(turns, caller):
        if time.monotonic() > deadline:
            raise sqlite3.OperationalError(
                f"another thread or greenlet has kept this connection busy for {MAX_WAIT_SECONDS:g} s: open a separate"
                " connection for each thread or greenlet"
            )
        sleep(_POLL_SECONDS)


def _is_first(turns: Turns, caller: object) -> bool:
    # A thread that was there before a fork does not exist in the child, and would never end its turn.
    present = (one for one, generation in turns.copy().items() if one is caller or generation == fork_generation())
    return next(present) is caller
