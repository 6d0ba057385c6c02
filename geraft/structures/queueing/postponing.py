"""Delays and log intervals for messages that a worker can't process and postpones for other workers, for example
during a deployment."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from geraft.threads.native import monotonic

SPACING_FACTOR = 10
"""Factor for the interval between the redeliveries of postponed messages: the interval is this factor times the
duration of one release call."""
SPACING_SECONDS_MAX = 0.5
REMINDER_SECONDS = 3600.0
"""Interval between two log lines about the same cause."""


class Postponer:
    """Computes the delays of the messages that one worker postpones. Safe in any thread."""

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}
        self._last_return_at = -math.inf

    def is_log_due(self, cause: str) -> bool:
        """Return whether to log this cause now. That is the case at most once in REMINDER_SECONDS for each cause."""
        now = monotonic()
        if now - self._logged_at.get(cause, -math.inf) < REMINDER_SECONDS:
            return False
        self._logged_at[cause] = now
        return True

    @contextmanager
    def delay(self, seconds_min: float) -> Iterator[float]:
        """Yield the delay for a message. The caller releases the message inside the with block.

        A released message keeps its place at the head of the queue. With equal delays, a large backlog of such messages
        would be redelivered faster than the worker releases it, and would starve all other messages. The delays are
        therefore staggered.
        """
        now = monotonic()
        seconds = max(self._last_return_at - now, seconds_min)
        self._last_return_at = now + seconds
        yield seconds
        self._last_return_at += min(SPACING_FACTOR * (monotonic() - now), SPACING_SECONDS_MAX)
