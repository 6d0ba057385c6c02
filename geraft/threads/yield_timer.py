"""Yielding to other greenlets during long work."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import gevent
from gevent import monkey

from geraft.threads.native import existing_hub, monotonic

T = TypeVar("T")

YIELD_AFTER_SECONDS = 0.005


class YieldTimer:
    """Lets the other greenlets of the thread run now and then during long work.

    Does nothing on native threads, which the system switches. Created by the thread that uses it.
    """

    def __init__(self) -> None:
        hub = existing_hub()
        self._has_other_greenlets = hub not in (None, gevent.getcurrent()) and monkey.is_module_patched("threading")
        self._yield_at = monotonic() + YIELD_AFTER_SECONDS

    def yield_if_due(self) -> None:
        """Yield if YIELD_AFTER_SECONDS have passed since the last yield. Call this between two pieces of work."""
        if self._has_other_greenlets and monotonic() >= self._yield_at:
            # Not sleep(0): the loop would run up to fifty rounds of callbacks before it checks timers and sockets.
            gevent.sleep(1e-6)
            self._yield_at = monotonic() + YIELD_AFTER_SECONDS

    def yielding(self, run: Callable[..., T]) -> Callable[..., T]:
        """Return a wrapper that calls yield_if_due before each call of the function. On a native thread, return the
        function itself."""
        if not self._has_other_greenlets:
            return run

        def call(*args: Any) -> T:
            self.yield_if_due()
            return run(*args)

        return call
