"""Virtual time, which jumps from one scheduled action to the next."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any


class Agenda:
    """Queue of scheduled actions. Actions that are due at the same time run in the order in which they were
    scheduled.

    now: the virtual time in seconds since the start.
    """

    __slots__ = ("_heap", "_number", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._number = 0

    def at(self, seconds: float, action: Callable[..., object], *args: Any) -> None:
        """Run the action after the given number of seconds."""
        self._number += 1
        heapq.heappush(self._heap, (self.now + seconds, self._number, action, args))

    def run_until(self, end: float) -> None:
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, action, args = pop(heap)
            action(*args)
        self.now = end
