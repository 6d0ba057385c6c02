"""Lets the greenlets beside one that works for long go on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import gevent
from gevent import monkey
from gevent._hub_local import get_hub_if_exists

from geraft.threads.native import monotonic

T = TypeVar("T")

TURN_SECONDS = 0.005


class Turns:
    """Lets the greenlets beside the caller go on, now and then, while it works for long.

    Native threads do so by themselves. Made by the thread that takes them.
    """

    def __init__(self) -> None:
        hub = get_hub_if_exists()
        self._shares = hub not in (None, gevent.getcurrent()) and monkey.is_module_patched("threading")
        self._ends_at = monotonic() + TURN_SECONDS

    def take(self) -> None:
        """Between two pieces of the work."""
        if self._shares and monotonic() >= self._ends_at:
            gevent.sleep(
                1e-6
            )  # after sleep(0) the loop may come back fifty times before it looks at timers and sockets
            self._ends_at = monotonic() + TURN_SECONDS

    def between(self, run: Callable[..., T]) -> Callable[..., T]:
        """The function, taking turns before each call where there are any to take."""
        if not self._shares:
            return run

        def taken(*args: Any) -> T:
            self.take()
            return run(*args)

        return taken
