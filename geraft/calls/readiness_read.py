"""The linearizable read with which a readiness probe checks that a process can serve up-to-date data. The read adds no
entry to the log."""

from __future__ import annotations

import math
from collections.abc import Callable

from geraft.calls.requests import Consistency
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError
from geraft.threads.native import monotonic
from geraft.threads.single_flight import SingleFlight

SHARED_SECONDS = 1.0
"""Time after the end of a read for which further probes get its result."""

AskIndex = Callable[[Consistency, int, float], int]
"""A function like Route.ask_index."""


def why_not_current(ask_index: AskIndex, deadline: float, *, has_details: bool = False) -> str:
    """Ask the leader for its index, and wait until the node has applied it. Return why that failed, or "".

    has_details: whether to add the error's message, which may contain addresses and messages of the app.
    """
    failure = "the leader has not answered a current read"
    try:
        index = ask_index(Consistency.LINEARIZABLE, 0, seconds_until(deadline))
        failure = "this node does not keep up with the leader: check its log, its disk, and the network with its MTU"
        ask_index(Consistency.REACHED, index, seconds_until(deadline))
    except GeraftError as error:
        return f"{failure} ({error})" if has_details else failure
    return ""


def seconds_until(deadline: float) -> float:
    """Return the time that is left, but at least enough for the answer of a healthy node."""
    return max(deadline - monotonic(), time_limits.client_last_attempt_seconds)


def read_seconds_max() -> float:
    """Return the longest time for which a probe waits for its read."""
    return time_limits.call_readiness_seconds + time_limits.client_last_attempt_seconds


class SharedRead:
    """Lets all probes of one process share a read that is running or has just ended. Safe in any thread."""

    def __init__(self) -> None:
        self._flight = SingleFlight()
        self._result = -math.inf, ""

    def failure_of(self, read: Callable[[float], str]) -> str:
        """Return why the shared read has failed, or "". Blocks for about `call_readiness_seconds` at most.

        read: a function that reads until the given deadline, and returns such a result.
        """
        oldest, seconds = monotonic() - SHARED_SECONDS, time_limits.call_readiness_seconds

        def run() -> None:
            failure = read(monotonic() + seconds)
            self._result = monotonic(), failure

        if self._result[0] < oldest:
            self._flight.run(run, read_seconds_max())
        ended_at, failure = self._result
        return failure if ended_at >= oldest else "a current read has not ended in time"
