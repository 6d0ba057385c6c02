"""Reads with max_age_seconds. Any member can answer them. The leader is asked for the read index only when the
cached index is too old."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.calls.requests import LOCAL_CONSISTENCIES, Consistency, checked_consistency
from geraft.errors import ConfigError
from geraft.threads.native import monotonic
from geraft.threads.waiters import check_timeout

AGE_SECONDS_MAX = 1e9


class _Seen(NamedTuple):
    """A commit index of the cluster, and the time at which it was requested from the leader."""

    asked_at: float = float("-inf")
    entry: int = 0


class FreshReads:
    """Finds the entry that a member must have applied so that its answer is recent enough. Safe in any thread."""

    def __init__(self) -> None:
        self._seen = _Seen()

    def begin(
        self,
        max_age_seconds: float,
        consistency: Consistency | str | None,
        min_index: int,
        timeout_seconds: float,
        read_index: Callable[[float], int],
    ) -> tuple[int, float]:
        """Return the min_index for a stale read of at most max_age_seconds, and the time that is left for the read.

        read_index: a function that gets the read index from the leader, and takes a timeout in seconds. It is called
        only if its last result is older than max_age_seconds.

        Raises ConfigError, and the errors of read_index.
        """
        _check(max_age_seconds, consistency)
        check_timeout(timeout_seconds)
        seen = self._seen
        now = monotonic()
        if now - seen.asked_at > max_age_seconds:
            seen = self._seen = _Seen(now, read_index(timeout_seconds))
            timeout_seconds = max(now + timeout_seconds - monotonic(), 0.0)
        return max(seen.entry, min_index), timeout_seconds


def _check(max_age_seconds: float, consistency: Consistency | str | None) -> None:
    """Raise ConfigError unless the arguments of the read fit together."""
    is_number = isinstance(max_age_seconds, int | float) and not isinstance(max_age_seconds, bool)
    if not is_number or not 0 <= max_age_seconds <= AGE_SECONDS_MAX:
        raise ConfigError(f"max_age_seconds must be a number from 0 to {AGE_SECONDS_MAX:.0f}, not {max_age_seconds!r}")
    if consistency is not None and checked_consistency(consistency) not in LOCAL_CONSISTENCIES:
        raise ConfigError('max_age_seconds requires consistency="stale", because other reads never return stale data')
