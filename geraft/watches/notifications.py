"""Waiting for a condition: callers poll it with growing pauses, and at once when they are notified.

Notifications come from the state on a node in the same process. In processes without the leader, `applied` supplies
them. They are hints: a missing or superfluous one changes only the delay.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, TypeVar

from geraft.errors import NodeForked, NodeStopped, NothingHappened

if TYPE_CHECKING:
    from geraft.threads.waiters import Waiter

T = TypeVar("T")

PAUSE_SECONDS = 0.005
PAUSE_SECONDS_MAX = 0.25
"""Shortest and longest pause between two polls."""
PAUSE_SECONDS_FAR = 5.0
"""Longest pause of callers that are notified of each applied entry, as each of their polls is a call to another
process.
"""

_waiting: dict[Hashable, set[_Wait]] = {}
"""The waits by topic. It has no lock, as signal handlers notify: a thread that removes a set wakes all its waits."""


class _Wait:
    """One pause of a caller, which the first notification of any of its topics ends."""

    __slots__ = ("_unanswered", "topics")

    def __init__(self, topics: frozenset[Hashable], waiter: Waiter) -> None:
        self.topics = topics
        self._unanswered = [waiter]

    def register(self) -> None:
        for topic in self.topics:
            waits = None
            while waits is None or _waiting.get(topic) is not waits:  # another thread may remove the set meanwhile
                waits = _waiting.setdefault(topic, set())
                waits.add(self)

    def unregister(self) -> None:
        for topic in self.topics:
            waits = _waiting.get(topic)
            if waits is not None:
                waits.discard(self)
                if not waits:
                    notify(topic)  # removes the set, which another thread may have joined by now

    def take_waiter(self) -> Waiter | None:
        """Return the waiter to the first caller only, as it may be answered only once."""
        try:
            return self._unanswered.pop()
        except IndexError:
            return None


def notify(what: Hashable) -> None:
    """Let the callers that wait for this topic poll at once. For commands: any thread, never blocks, free without
    waiters.
    """
    if what in _waiting:
        waiters = [waiter for wait in list(_waiting.pop(what, ())) if (waiter := wait.take_waiter())]
        if waiters:
            from geraft.threads.waiters import finish

            finish(waiters, [None] * len(waiters))


def notify_all() -> None:
    """Let all waiting callers of this process poll at once. Any thread."""
    for what in list(_waiting):
        notify(what)


def waiting_count() -> int:
    """Return the number of waiting callers in this process."""
    return sum(map(len, list(_waiting.values())))


def wait_for(
    look: Callable[[], T | None], what: Hashable, deadline: float | None, store: Any = None, *, answered: bool = True
) -> T | None:
    """Call look() until it returns something other than None, and return that; None after the deadline (None: no
    limit).

    what: the topic of notify that announces changes, or a frozenset of such topics. store: the object that look()
    queries, whose node may run in another process. answered: False for callers that have to know whether the cluster
    was reached: if it never was, this raises the last error.

    Blocks the calling thread or greenlet. Continues while the cluster can't be reached; other errors of look() are
    raised.
    """
    from geraft.threads.native import monotonic
    from geraft.threads.waiters import Waiter

    topics = what if isinstance(what, frozenset) else frozenset((what,))
    pause_seconds = PAUSE_SECONDS
    while True:
        waiter = Waiter()
        wait = _Wait(topics, waiter)
        try:
            wait.register()  # before look(), or a change right after it would be missed
            is_notified = store is not None and store._geraft_listen()
            if is_notified:
                pause_seconds = max(pause_seconds, PAUSE_SECONDS_MAX)
            pause_seconds_max = PAUSE_SECONDS_FAR if is_notified else PAUSE_SECONDS_MAX
            try:
                found = look()
                answered = True
            except (NodeStopped, NodeForked):
                raise
            except NothingHappened:
                if not answered and deadline is not None and monotonic() >= deadline:
                    raise
                found = None
            if found is not None:
                return found
            if deadline is not None:
                left_seconds = deadline - monotonic()
                if left_seconds <= 0:
                    return None
                pause_seconds = min(pause_seconds, left_seconds)
            waiter.wait(pause_seconds)
        finally:
            wait.unregister()
        pause_seconds = min(pause_seconds * 1.5, pause_seconds_max)
