"""AppliedEntryListener: wakes all waiting callers whenever the leader has applied an entry.

It replaces TopicListener where the leader rejects requests for topics, as releases before 0.3.0 do. One thread of each
process asks the leader to answer when the next entry is applied.
"""

from __future__ import annotations

from typing import Any

from geraft.errors import GeraftError, NodeForked, NodeStopped, ReadTimeout
from geraft.threads.native import monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter
from geraft.watches.notifications import waiting_count, wake_all

QUESTION_SECONDS = 20.0
"""How long one request waits for the next entry."""
IN_USE_SECONDS = 30.0
"""How long this fallback listener stays in use. After that time TopicListener is tried again, because the leader may
have been upgraded."""
IDLE_SECONDS = 5.0
"""How long the thread continues without waiting callers."""
RETRY_SECONDS = 0.25
"""Pause after the leader could not be asked."""
WAKE_UPS_PER_SECOND = 50.0
CALLERS_AT_ONCE = 10
"""Number of waiting callers up to which the full rate of wake-ups applies.

While entries are applied continuously, each caller is woken WAKE_UPS_PER_SECOND times a second. If more callers wait,
each is woken less often.
"""


class AppliedEntryListener:
    """Notifies all waiting callers of this process when the leader has applied an entry. Safe in any thread.

    While entries are applied continuously, the rate of notifications is limited, and falls with the number of waiting
    callers. Otherwise a busy cluster would load processes that wait for unrelated changes.
    """

    def __init__(self, link: Any) -> None:
        """Create a listener that asks the leader through the ClusterLink `link`."""
        self._link = link
        self._used_until = 0.0
        self._lock = native_lock()
        self._runs = False

    def use(self) -> None:
        """Mark this listener as in use for the next IN_USE_SECONDS."""
        self._used_until = monotonic() + IN_USE_SECONDS

    @property
    def is_in_use(self) -> bool:
        return monotonic() < self._used_until

    def listen(self) -> None:
        """Start the thread if necessary; it runs while callers wait. Never blocks. Call it after registering as a
        waiting caller.
        """
        with self._lock:
            begins, self._runs = not self._runs, True
        if begins:
            try:
                start_native_thread(self._run, name="geraft news")
            except NodeStopped:  # the interpreter ends
                self._runs = False

    def _run(self) -> None:
        applied, credit, counted_at, idle_since = 0, WAKE_UPS_PER_SECOND, monotonic(), monotonic()
        while True:
            with self._lock:
                if waiting_count():
                    idle_since = monotonic()
                if monotonic() - idle_since > IDLE_SECONDS or not self.is_in_use:
                    self._runs = False
                    break
            try:
                leader = self._link.leader_elsewhere()
                if leader is None:  # the state in this process notifies by itself
                    Waiter().wait(RETRY_SECONDS)
                    continue
                applied = leader.wait_until_applied(applied + 1, QUESTION_SECONDS)
            except NodeStopped, NodeForked:
                self._runs = False
                return
            except ReadTimeout:
                continue
            except GeraftError:
                applied = 0  # the next node that answers may have applied less
                Waiter().wait(RETRY_SECONDS)
            now, cost = monotonic(), max(waiting_count() / CALLERS_AT_ONCE, 1.0)
            credit, counted_at = min(credit + (now - counted_at) * WAKE_UPS_PER_SECOND, WAKE_UPS_PER_SECOND) - cost, now
            if credit < 0:
                Waiter().wait(-credit / WAKE_UPS_PER_SECOND)
            wake_all()
        wake_all()  # callers that rely on this thread ask for their topics
