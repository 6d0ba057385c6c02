"""Makes web requests fail fast during a long outage. A call in a web request raises NoLeader, instead of waiting for a
leader, once the node has been without one for as long as the call's timeout.

Without a majority each request would hold a worker for its whole time limit, and leave none for pages without data.
"""

from __future__ import annotations

from functools import partial

from geraft.calls.web_requests import is_in_request
from geraft.client.route import Route, RouteSlot
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, NoLeader
from geraft.threads.waiters import sleep

ELECTION_SECONDS = 3.0
"""Time without a leader that counts as an election. No call fails early then, however short its time limit is."""
POLL_SECONDS = 0.1
FAILURE_PAUSE_SECONDS = 0.005
"""Pause before a call fails, so that a view which retries in a loop does not starve other greenlets."""


class LongWithoutLeader(NoLeader):
    """The call was not sent, because the node has had no leader for longer than the call's `timeout_seconds`."""

    def __init__(self, message: str, *, timeout_seconds: float = 0.0) -> None:
        super().__init__(message)
        self.timeout_seconds = timeout_seconds


def wait_out_outage(slot: RouteSlot, timeout_seconds: float) -> float:
    """Block a web request while its node is without a leader, and return the rest of the call's time limit.

    Call it before anything is sent. Returns at once outside of a request, and during an election. Raises NoLeader when
    the node has had no leader for timeout_seconds.

    In a site's starting process, it first blocks until the other machines run (frameworks/first_leader.py).
    """
    if (wait := slot.before_first_calls) is not None:
        wait(slot)
    if not is_in_request():
        return timeout_seconds
    waited_seconds = 0.0
    while (seconds := slot.route.leaderless_seconds()) >= ELECTION_SECONDS:
        slot.route.outage_log.note_wait(partial(_explanation, slot.route))
        if max(seconds, waited_seconds + POLL_SECONDS) >= timeout_seconds:
            sleep(FAILURE_PAUSE_SECONDS)
            raise LongWithoutLeader(
                f"the node of this machine has had no leader for {seconds:.0f} s, so web requests do not wait for one:"
                " `geraft status` shows the reason",
                timeout_seconds=timeout_seconds,
            )
        sleep(POLL_SECONDS)
        waited_seconds += POLL_SECONDS
    return timeout_seconds - waited_seconds


def _explanation(route: Route) -> str:
    """Return why the node of this machine has no leader."""
    try:
        return route.status(time_limits.client_home_leader_seconds).explanation
    except GeraftError as error:
        return f"no leader: {error}"
