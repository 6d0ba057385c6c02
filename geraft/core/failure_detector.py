"""Phi accrual failure detection over heartbeat arrivals (Hayashibara and others, 2004). Callers pass the time.

The window of samples is reset with each leader. This implementation adds the following to the paper:

- A minimum deviation and an allowed pause, so that very regular heartbeats do not make the detector too sensitive.
- A cap on each sample, so that one long outage does not make the detector slow.
- A lower and an upper bound for the silence after which the leader is suspected.
"""

from __future__ import annotations

import math
from collections import deque
from functools import cache

WINDOW_SAMPLES = 100
FIRST_SAMPLES = 10
"""Number of artificial samples, at the regular interval, with which a new window starts. They keep one late
heartbeat from dominating the window."""
CAP_FACTOR = 5.0
"""Upper bound of the silence after which a leader is suspected, as a multiple of the lower bound floor_seconds."""


class FailureDetector:
    """Decides from heartbeat arrivals when a silent leader is suspected. All times come from one monotonic clock.

    expected_seconds: the sender's heartbeat interval.
    floor_seconds: the shortest silence after which the leader is suspected. Leases depend on this bound.
    """

    def __init__(
        self,
        *,
        expected_seconds: float,
        deviation_min_seconds: float,
        pause_seconds: float,
        threshold: float,
        floor_seconds: float,
        now_seconds: float,
    ) -> None:
        self.tune(
            expected_seconds=expected_seconds,
            deviation_min_seconds=deviation_min_seconds,
            pause_seconds=pause_seconds,
            threshold=threshold,
            floor_seconds=floor_seconds,
        )
        self.restart(now_seconds)

    def tune(
        self,
        *,
        expected_seconds: float,
        deviation_min_seconds: float,
        pause_seconds: float,
        threshold: float,
        floor_seconds: float,
    ) -> None:
        """Use new parameters. The samples are kept."""
        self.expected_seconds = expected_seconds
        self.deviation_min_seconds = deviation_min_seconds
        self.pause_seconds = pause_seconds
        self.threshold = threshold
        self.floor_seconds = floor_seconds
        self._suspect_after_seconds: float | None = None

    def restart(self, now_seconds: float) -> None:
        """Drop all samples: another leader is watched from now on."""
        self.heard_at_seconds = now_seconds
        self.has_exited = False
        """Whether the leader's process is known to have ended, which is stronger evidence than silence."""
        self._samples: deque[float] = deque([self.expected_seconds] * FIRST_SAMPLES, WINDOW_SAMPLES)
        self._suspect_after_seconds = None

    def record_message(self, now_seconds: float) -> None:
        """Record the arrival of a heartbeat or an append. Messages that arrive together count as one."""
        self.has_exited = False  # the report of its exit was wrong
        silence = now_seconds - self.heard_at_seconds
        if silence <= 0:
            return
        self.heard_at_seconds = now_seconds
        if silence >= self.expected_seconds / 2:
            self._samples.append(min(silence, self.floor_seconds))
            self._suspect_after_seconds = None

    def exclude_pause(self, seconds: float) -> None:
        """Subtract a pause of our own process from the leader's silence."""
        self.heard_at_seconds += seconds

    def phi(self, now_seconds: float) -> float:
        """Return -log10 of the probability that a live leader would have stayed silent until now_seconds."""
        mean, deviation = self._distribution()
        return _phi((now_seconds - self.heard_at_seconds - self.pause_seconds - mean) / deviation)

    def suspects(self, now_seconds: float) -> bool:
        return self.has_exited or now_seconds - self.heard_at_seconds >= self.suspect_after_seconds()

    def suspect_after_seconds(self) -> float:
        """Return how long the leader must be silent to be suspected.

        That is the silence at which phi reaches the threshold, clamped to between floor_seconds and CAP_FACTOR times
        floor_seconds.
        """
        if self._suspect_after_seconds is None:
            mean, deviation = self._distribution()
            wanted = mean + self.pause_seconds + _deviations_at(self.threshold) * deviation
            self._suspect_after_seconds = min(max(wanted, self.floor_seconds), CAP_FACTOR * self.floor_seconds)
        return self._suspect_after_seconds

    def _distribution(self) -> tuple[float, float]:
        count = len(self._samples)
        mean = sum(self._samples) / count
        variance = sum((sample - mean) ** 2 for sample in self._samples) / count
        return mean, max(math.sqrt(variance), self.deviation_min_seconds)


@cache
def _deviations_at(threshold: float) -> float:
    """Return the silence at which phi reaches the threshold, in standard deviations above the mean."""
    low, high = 0.0, 100.0
    for _ in range(40):
        middle = (low + high) / 2
        low, high = (low, middle) if _phi(middle) >= threshold else (middle, high)
    return high


def _phi(deviations: float) -> float:
    """Return -log10 of the upper tail of the normal distribution."""
    tail = 0.5 * math.erfc(deviations / math.sqrt(2))
    return -math.log10(tail) if tail > 0 else math.inf
