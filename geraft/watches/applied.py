"""AppliedEntryListener: notifies callers as soon as the leader has applied an entry, if it runs in another process.

Notifications reach only the process whose node applies the change, and a follower applies it up to a heartbeat later
than the leader. So one thread of each process asks the leader to answer when the next entry is applied, for all waiting
callers.
"""

from __future__ import annotations

from typing import Any

from geraft.errors import GeraftError, NodeForked, NodeStopped, ReadTimeout
from geraft.threads.native import fork_generation, fork_lock, monotonic, native_lock, start_native_thread
from geraft.threads.waiters import Waiter
from geraft.watches.notifications import notify_all, waiting_count

QUESTION_SECONDS = 20.0
"""How long one request waits for the next entry."""
IDLE_SECONDS = 5.0
"""How long the thread continues without waiting callers."""
RETRY_SECONDS = 0.25
"""Pause after the leader could not be asked."""
WAKE_UPS_PER_SECOND = 50.0
CALLERS_AT_ONCE = 10
"""While entries are applied continuously, up to this many callers are notified WAKE_UPS_PER_SECOND times a second; more
callers less often.
"""


class AppliedEntryListener:
    """Notifies all waiting callers of this process when the leader has applied an entry. Any thread.

    While entries are applied continuously, notifications are rarer, the more so the more callers wait: a busy cluster
    must not keep processes busy that wait for something else.
    """

    def __init__(self, store: Any) -> None:
        """store: the replicated object through which the leader is asked."""
        self.forks = fork_generation()
        self._store = store
        self._lock = native_lock()
        self._runs = False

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
                elif monotonic() - idle_since > IDLE_SECONDS:
                    self._runs = False
                    return
            try:
                leader = self._store._geraft_link_or_none().leader_elsewhere()
                if leader is None:  # the state in this process notifies by itself
                    Waiter().wait(RETRY_SECONDS)
                    continue
                applied = leader.wait_until_applied(applied + 1, QUESTION_SECONDS)
            except (NodeStopped, NodeForked):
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
            notify_all()


def listen_to_leader(store: Any) -> bool:
    """Notify the callers of this process of changes, if the leader runs in another process; return whether it does.

    store: a stand-in for a replicated object.
    """
    link = store._geraft_link_or_none()
    if link is None or link.leader_elsewhere() is None:
        return False
    kept = link.kept
    news = kept.get("news")
    if news is None or news.forks != fork_generation():
        with fork_lock():
            news = kept.get("news")
            if news is None or news.forks != fork_generation():
                news = kept["news"] = AppliedEntryListener(store)
    news.listen()
    return True
