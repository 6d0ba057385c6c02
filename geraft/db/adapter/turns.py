"""Mutual exclusion for threads and greenlets that share a connection.

`sqlite3` lets them share one, because each call waits for SQLite's mutex and never yields to another greenlet. APSW
raises an error if that mutex is held, and a subclass may yield in the middle of a statement.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

import gevent
from gevent import getcurrent
from gevent._hub_local import get_hub_if_exists

Method = TypeVar("Method", bound=Callable[..., Any])

MAX_WAIT_SECONDS = 600.0
_POLL_SECONDS = 0.0002


def in_turn(method: Method) -> Method:
    """Run the method when the calling greenlet is the first in the list `self._turns`. Calls may be nested.

    Unlike a reentrant lock that is written in Python, the list stays valid when a signal handler raises an exception.
    """

    @wraps(method)
    def call(self: Any, /, *arguments: Any, **options: Any) -> Any:
        turns = self._turns
        caller = getcurrent()
        if caller in turns:
            return method(self, *arguments, **options)
        try:
            turns.append(caller)
            if turns[0] is not caller:
                _wait_until_first(turns, caller)
            return method(self, *arguments, **options)
        finally:
            if caller in turns:
                turns.remove(caller)

    return cast(Method, call)


def _wait_until_first(turns: list[object], caller: object) -> None:
    sleep = time.sleep if get_hub_if_exists() is None else gevent.sleep
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while turns[0] is not caller:
        if time.monotonic() > deadline:
            raise sqlite3.OperationalError(
                f"another thread or greenlet has used this connection for {MAX_WAIT_SECONDS:g} s: open one for each"
            )
        sleep(_POLL_SECONDS)
