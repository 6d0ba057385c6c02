"""Reads whose answer is at most so old: any member gives it, and the leader is asked only now and then."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.calls.requests import LOCAL, Consistency, checked_consistency
from geraft.errors import ConfigError
from geraft.threads.native import monotonic
from geraft.threads.waiters import check_timeout

AGE_SECONDS_MAX = 1e9


class _Seen(NamedTuple):
    """How far the cluster had come, and when that was asked."""

    asked_at: float = float("-inf")
    entry: int = 0


class FreshReads:
    """Knows which entry a member must have applied for its answer to be young enough. Any thread."""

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
        """The min_index with which a stale read is young enough, and the seconds that are left for it.

        read_index: asks the leader, in so many seconds; called if what it said last is too old itself. Raises
        ConfigError, and as that.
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
    """Raises ConfigError unless a read can be asked for so."""
    is_number = isinstance(max_age_seconds, int | float) and not isinstance(max_age_seconds, bool)
    if not is_number or not 0 <= max_age_seconds <= AGE_SECONDS_MAX:
        raise ConfigError(f"max_age_seconds must be a number from 0 to {AGE_SECONDS_MAX:.0f}, not {max_age_seconds!r}")
    if consistency is not None and checked_consistency(consistency) not in LOCAL:
        raise ConfigError('max_age_seconds is for consistency="stale": the answer to other reads is never old')
