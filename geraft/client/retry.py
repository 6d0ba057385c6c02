"""The retry policy of clients: which errors are retried, with which pauses, and until when."""

from __future__ import annotations

import math
from collections.abc import Callable

import tenacity

from geraft.calls.timeouts import name_deadline
from geraft.common.time_limits import time_limits
from geraft.errors import (
    AccessDenied,
    CommandTooLarge,
    NodeFull,
    NoLeader,
    NothingHappened,
    NotLeader,
    OutcomeUnknown,
    ReentrantCall,
    Unreachable,
)
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep

RETRY_SECONDS = 0.02
RETRY_SECONDS_MAX = 0.25
"""Longest pause between attempts. The pause starts at RETRY_SECONDS and doubles each time."""
LEADER_PAUSE_FRACTION = 1 / 8
"""Pause between attempts while there is no leader, as a fraction of the time waited so far.

So the client notices the end of an election with a delay of at most this fraction of the election's duration.
"""
NOT_APPLIED_ERRORS = (NothingHappened, AccessDenied, CommandTooLarge, ReentrantCall)
"""Errors which mean that this attempt changed nothing. Earlier attempts may still have taken effect."""


def retry_until[T](deadline: float, attempt: Callable[[], T], may_retry: Callable[[BaseException], bool]) -> T:
    """Call attempt() until it succeeds, or raises an error that may_retry rejects; stop near the deadline.

    Raises the error of the last attempt. If any attempt ended with OutcomeUnknown, raises OutcomeUnknown instead,
    because a later attempt can't prove that nothing happened. A timeout names the limit of a Deadline, and never
    the limit of its attempt.
    """
    try:
        return attempt()
    except BaseException as error:
        name_deadline(error, deadline)
        if not may_retry(error) or monotonic() >= deadline - RETRY_SECONDS:
            raise
        first = error
    unknown = first if isinstance(first, OutcomeUnknown) else None

    def may_go_on(error: BaseException) -> bool:
        nonlocal unknown
        name_deadline(error, deadline)
        if isinstance(error, OutcomeUnknown):
            unknown = error
        return may_retry(error)

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(may_go_on),
        wait=_pause,
        # No attempt starts just before the deadline: the caller gets the last error, which has the reason.
        stop=lambda state: monotonic() + state.upcoming_sleep >= deadline - RETRY_SECONDS,
        sleep=sleep,
        reraise=True,
    )
    if not _names_next_server(first):
        sleep(min(RETRY_SECONDS, deadline - monotonic()))
    try:
        return retrying(attempt)
    except NOT_APPLIED_ERRORS as error:
        if unknown is None:
            raise
        raise OutcomeUnknown(f"{unknown}; last error: {error}") from error


def _pause(state: tenacity.RetryCallState) -> float:
    error = state.outcome.exception() if state.outcome is not None else None
    if _names_next_server(error) and state.attempt_number < 3:
        return 0.0
    if isinstance(error, NoLeader | Unreachable):
        return min(max((state.seconds_since_start or 0.0) * LEADER_PAUSE_FRACTION, RETRY_SECONDS), RETRY_SECONDS_MAX)
    return exponential_pause(RETRY_SECONDS, state.attempt_number, RETRY_SECONDS_MAX)


def _names_next_server(error: BaseException | None) -> bool:
    """Return whether the next attempt will go to another server, so that no pause is needed."""
    return (isinstance(error, NotLeader) and bool(error.leader_address)) or isinstance(error, NodeFull)


def exponential_pause(seconds: float, times: int, seconds_max: float) -> float:
    """Return `seconds` doubled `times` times, but at most seconds_max. A very large `times` causes no overflow."""
    return min(math.ldexp(seconds, min(times, 64)), seconds_max)


class AttemptTime:
    """The time limits of the attempts of one call, within the deadline of the call."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self._seconds = time_limits.client_attempt_seconds

    def next(self) -> float:
        """Return the deadline of the next attempt. If little time would remain afterwards, this attempt gets all
        remaining time."""
        deadline: float = monotonic() + self._seconds
        self._seconds *= 2
        return deadline if self._deadline - deadline > RETRY_SECONDS_MAX else self._deadline
