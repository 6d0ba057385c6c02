"""HeldReadLease: the time in which a server may answer lease reads from its own state (read_leases.py)."""

from __future__ import annotations

import math
from collections import deque

from geraft.core.entries import to_microseconds

REQUEST_PAUSE_SECONDS = 0.05
"""Shortest time between two new requests. Heartbeat replies in between repeat the last request."""
REQUESTS_MAX = 12
"""Number of requests whose grants are still accepted. The lease of an older request would have ended."""


class HeldReadLease:
    """This server's read lease, and its requests for one. Times are those of the server's own clock.

    until_seconds: the end of the lease.
    index: the leader's commit index at the last grant.
    wanted_until_seconds: the server asks for a lease until this time, because it has had lease reads.
    is_given_up: whether the process stops, and so asks for no further lease.
    is_returned: whether the server has answered a heartbeat since it gave the lease up, so that no leader waits for it.
    """

    __slots__ = (
        "_asked_us",
        "_requests",
        "index",
        "is_given_up",
        "is_returned",
        "until_seconds",
        "wanted_until_seconds",
    )

    def __init__(self) -> None:
        self.until_seconds = -math.inf
        self.index = 0
        self.wanted_until_seconds = -math.inf
        self.is_given_up = False
        self.is_returned = False
        self._requests: deque[int] = deque(maxlen=REQUESTS_MAX)  # the time of each, in microseconds
        self._asked_us = 0  # the time of the last request, also if it was dropped

    def is_wanted(self, now_seconds: float) -> bool:
        return now_seconds < self.wanted_until_seconds and not self.is_given_up

    def ask(self, now_seconds: float) -> int:
        """Return the request for a heartbeat reply: the time from which its lease counts, in microseconds.

        Return 0 if the lease was dropped and no time has passed since the last request, whose grant must stay void.
        """
        now_us = to_microseconds(now_seconds)
        pause_us = to_microseconds(REQUEST_PAUSE_SECONDS) if self._requests else 1
        if now_us >= self._asked_us + pause_us:
            self._asked_us = now_us
            self._requests.append(now_us)
        return self._asked_us if self._requests else 0

    def has_asked_at(self, asked_us: int) -> bool:
        """Return whether this is a recent request of this process, made after it last dropped the lease."""
        return asked_us in self._requests

    def extend(self, until_seconds: float, index: int) -> None:
        self.until_seconds = max(self.until_seconds, until_seconds)
        self.index = max(self.index, index)

    def drop(self) -> None:
        """End the lease, and refuse the grants that are still under way."""
        self.until_seconds = -math.inf
        self._requests.clear()
