"""GreenletTurns: keeps a loop of calls that need not wait from blocking the other greenlets of its thread."""

from __future__ import annotations

from geraft.threads.native import existing_hub

CALLS_PER_TURN = 16


class GreenletTurns:
    """Counts the calls of threads that have greenlets. Safe in any thread, as the count need not be exact."""

    def __init__(self) -> None:
        self._count = 0

    def is_over(self) -> bool:
        """Return whether this call should take the slower way, on which it waits and other greenlets run."""
        if existing_hub() is None:
            return False
        self._count += 1
        return not self._count % CALLS_PER_TURN
