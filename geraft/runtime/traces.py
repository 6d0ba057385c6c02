"""Tells of the steps that followed writes take on this node, as the signal write_traced."""

from __future__ import annotations

import time
from collections import deque

from geraft import signals
from geraft.runtime.signal_dispatcher import Dispatcher
from geraft.threads.native import monotonic


class Steps:
    """One kind of step, taken by batches in the order of the log. Begun by one thread, ended by one."""

    def __init__(self, name: str, dispatcher: Dispatcher) -> None:
        self._name = name
        self._dispatcher = dispatcher
        self._under_way: deque[tuple[int, bytes, float]] = deque()

    def begin(self, last_index: int, context: bytes) -> None:
        self._under_way.append((last_index, context, monotonic()))

    def reach(self, index: int) -> None:
        """All up to index have taken it. Costs nothing while none is followed."""
        under_way = self._under_way
        while under_way and under_way[0][0] <= index:
            last_index, context, began = under_way.popleft()
            self.tell(last_index, context, began)

    def forget(self) -> None:
        """What is under way will not come to its end here."""
        self._under_way.clear()

    def tell(self, index: int, context: bytes, began: float) -> None:
        """It began at that time of monotonic(), and ends now."""
        ended = time.time()
        began = ended - (monotonic() - began)
        self._dispatcher.send(
            signals.write_traced, step=self._name, index=index, context=context, began=began, ended=ended
        )
