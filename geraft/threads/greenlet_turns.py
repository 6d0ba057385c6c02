"""GreenletTurns: keeps a greenlet that reads in a loop from starving the other greenlets of its thread.

A read on the only voter of a cluster can be answered without waiting, so it would never yield. One call in
CALLS_PER_TURN therefore takes the slower path, on which it waits for the node.
"""

from __future__ import annotations

from geraft.threads.native import existing_hub

CALLS_PER_TURN = 16


class GreenletTurns:
    """Counts the calls of threads that have greenlets. Safe in any thread, as the count need not be exact."""

    def __init__(self) -> None:
        self._count = 0
        self._is_passed_on = False

    def is_over(self) -> bool:
        """Return whether this call should ask the node, so that it waits and other greenlets run."""
        if existing_hub() is None:
            return False
        self._count += 1
        self._is_passed_on = not self._count % CALLS_PER_TURN
        return self._is_passed_on

    def is_over_in_node(self) -> bool:
        """Return whether a node should make its caller wait. That includes a call that `is_over` has sent to it."""
        if existing_hub() is None:
            return False
        is_over = self._is_passed_on or self.is_over()
        self._is_passed_on = False
        return is_over


greenlet_turns = GreenletTurns()
