"""TopicListener: wakes waiting callers when a command notifies one of their topics on a leader in another process.

Notifications reach only the process whose node applies the change, and a follower applies it some milliseconds later
than the leader. So a caller whose condition is not met yet sends a request that waits on the leader. Such a request
occupies no thread in either process (runtime/reads/topic_waits.py).

The request is a WAIT call with the topics, and with a log index that was committed before the caller read the state.
The leader answers once a later entry has notified one of the topics. The leader keeps the most recently notified topics
(RECENT_TOPICS_MAX), so an entry between the read and the request is not missed. The request ends after
REQUEST_SECONDS_MAX or when the leader steps down, and needs the right to read the structure. If a rule for keys rejects
it, the callers poll.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from typing import Any

from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, Rejected
from geraft.threads.native import fork_generation, fork_lock, monotonic
from geraft.watches.notifications import wake
from geraft.watches.topics import encode_topics

REQUEST_SECONDS_MAX = 20.0
"""Longest time for which a request waits."""
LINGER_SECONDS = 5.0
"""Time by which a request to the leader outlasts its caller's wait, so that one request can serve a series of short
waits."""
REQUESTS_MAX = 2000
"""Maximum number of open requests to the leader. Beyond this limit, callers have to poll.

The limit exists because each open request counts as an unanswered call of the connection.
"""
RETRY_SECONDS = 0.25
"""Time after a failed request during which no new request is sent, and callers poll instead."""
REJECTED_SECONDS = 30.0
"""The same time after a request that a rule for keys has rejected. It is long because rules seldom change."""


class TopicListener:
    """One process's open requests to a cluster's leader for notifications of topics.

    Callers that wait for the same topics share one request. Safe in any thread. The class uses no lock, because signal
    handlers may interrupt its callers.
    """

    def __init__(self, link: Any) -> None:
        """Create a listener that asks the leader through the ClusterLink `link`."""
        self.forks = fork_generation()
        self.index = 0
        """An index that the leader has committed. Every read that begins from now on sees the entries up to it."""
        self._link = link
        self._requests: dict[frozenset[Hashable], tuple[float, int]] = {}
        """The open requests. Maps each set of topics to the time at which its request counts as lost, and the log
        index after which the request waits."""
        self._retry_at = 0.0

    def listen(self, topics: frozenset[Hashable], after: int, seconds: float) -> bool:
        """Arrange for wake(topics) to be called once a log entry after the index `after` has notified one of the
        topics.

        wake() may also be called earlier. Returns False if the wake-up can't be arranged now; the caller then has to
        poll. Blocks for a moment if the leader is not known.

        seconds: how long the caller is going to wait.
        """
        now = monotonic()
        lost_at, asked_after = self._requests.get(topics, (0.0, 0))
        if now < lost_at and asked_after <= after:  # a request for later entries would miss those in between
            return True
        leader = self._link.leader_elsewhere()
        if leader is None or now < self._retry_at or len(self._requests) >= REQUESTS_MAX:
            return False
        try:
            request = encode_topics(topics)
        except ValueError:
            return False
        seconds = min(seconds + LINGER_SECONDS, REQUEST_SECONDS_MAX)
        lost_at = now + seconds + time_limits.client_watch_grace_seconds
        answered = partial(self._answered, topics, lost_at)
        try:
            self._requests[topics] = lost_at, after
            leader._wait_for_topics(request, after, seconds, answered)
        except BaseException as error:  # also one of a signal handler: other callers may rely on this request
            answered(0, error)
            if not isinstance(error, GeraftError):
                raise
        return True

    def _answered(self, topics: frozenset[Hashable], lost_at: float, index: int, error: BaseException | None) -> None:
        """Handle the leader's answer to a request, or the request's error, and wake the callers. Safe in any thread;
        never blocks."""
        self.index = 0 if error is not None else index  # the next leader may be one of a restored cluster
        if error is not None:
            self._retry_at = monotonic() + (REJECTED_SECONDS if isinstance(error, Rejected) else RETRY_SECONDS)
        if self._requests.get(topics, (0.0, 0))[0] == lost_at:
            self._requests.pop(topics, None)
        wake(topics)  # last: a caller that has seen the request is woken


def listener_of(store: Any) -> TopicListener | None:
    """Return the listener of this process for the store's cluster; None if the leader runs in this process.

    store: a proxy of a replicated object.
    """
    link = store._geraft_link_or_none()
    if link is None or link.leader_elsewhere() is None:
        return None
    kept = link.kept
    listener: TopicListener | None = kept.get("listener")
    if listener is None or listener.forks != fork_generation():
        with fork_lock():
            listener = kept.get("listener")
            if listener is None or listener.forks != fork_generation():
                listener = kept["listener"] = TopicListener(link)
    return listener
