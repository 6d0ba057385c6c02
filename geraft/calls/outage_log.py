"""OutageLog: the one warning that explains why calls wait for a cluster without a leader.

A lock or a queue retries for as long as its caller wants to wait, so that caller never sees an error with the reason.
Each node has an OutageLog for the calls that it holds, and each client has one for the calls that it retries.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.threads.native import monotonic

log = Logger(__name__)

PAUSE_SECONDS_MAX = 10.0
"""Longest pause between two reports of one wait. After a longer pause, the cluster may have had a leader meanwhile."""


class _Outage:
    """The times of the first and the last report of a waiting call."""

    def __init__(self) -> None:
        self.began_at = self.noted_at = -math.inf
        self.unlogged = [True]
        """The caller that takes the item logs the warning. A lock would not be safe in a signal handler."""


class OutageLog:
    """Logs one warning per outage, once calls have waited for time_limits.call_report_seconds. Safe in any thread.

    label: the name of the node or client in the warning.
    """

    def __init__(self, label: str) -> None:
        self._label = label
        self.outage: _Outage | None = None
        """The present outage. Set it to None when the cluster has a leader."""

    def note_wait(self, explain: Callable[[], str]) -> None:
        """Record that a call waits for a leader at this moment.

        explain: a function that returns the reason. It is called only for the warning.
        """
        outage = self.outage = self.outage or _Outage()
        now = monotonic()
        if now - outage.noted_at > PAUSE_SECONDS_MAX:
            outage.began_at = now
        outage.noted_at = now
        seconds = now - outage.began_at
        if seconds < time_limits.call_report_seconds:
            return
        try:
            outage.unlogged.pop()
        except IndexError:
            return
        log.warning("%s: calls have been waiting for the cluster for %.0f s: %s", self._label, seconds, explain())
