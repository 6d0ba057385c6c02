"""Waiting for a condition: callers poll it with growing pauses, and at once when they are notified.

Notifications come from the state on a node in the same process. If the leader runs in another process, listener.py
fetches them from there. Notifications are only hints: a missing or superfluous one changes only the delay.

A caller that waits for a lock, a message or a changed key reads the state. It reads the state again when a command
notifies one of its topics, such as ("event", name). The topic of a dict may have a key prefix. Deleting a structure
wakes all its callers. Notifications are outside the log and the state, so callers also poll, at least every
PAUSE_SECONDS_FAR.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable
from typing import TYPE_CHECKING, Any

from geraft.errors import NodeForked, NodeStopped, NothingHappened
from geraft.watches.topics import KeyStart, current_batch, name_in, split_prefix

if TYPE_CHECKING:
    from geraft.threads.waiters import Waiter


PAUSE_SECONDS = 0.005
PAUSE_SECONDS_MAX = 0.25
"""Shortest and longest pause between two polls."""
PAUSE_SECONDS_FAR = 5.0
"""Longest pause between two polls if the leader runs in another process and wakes the caller from there.

The pause is long because each poll is then a remote call to the leader.
"""
LOOKS_PER_SECOND = 500.0
"""Maximum total rate of polls by callers that the leader wakes repeatedly although their condition is not met. This
limits the leader's load."""

_waiting: dict[Hashable, set[_Wait]] = {}
"""The current waits of callers, as a set for each topic.

The dict has no lock, because signal handlers may call notify(). Instead, a thread that removes a set wakes all waits in
that set, so that no wake-up is lost.
"""


class _Wait:
    """One pause of a waiting caller. The pause ends with the first notification of any of its topics.

    prefixes: maps each topic to the key prefixes that the caller waits for, or to None for all keys.
    """

    __slots__ = ("_unanswered", "prefixes")

    def __init__(self, prefixes: dict[Hashable, list[KeyStart | None]], waiter: Waiter) -> None:
        self.prefixes = prefixes
        self._unanswered = [waiter]

    def register(self) -> None:
        for topic in self.prefixes:
            waits = None
            while waits is None or _waiting.get(topic) is not waits:  # another thread may remove the set meanwhile
                waits = _waiting.setdefault(topic, set())
                waits.add(self)

    def unregister(self) -> None:
        for topic in self.prefixes:
            waits = _waiting.get(topic)
            if waits is not None:
                waits.discard(self)
                if not waits:
                    wake(topic)  # removes the set, which another thread may have joined by now

    def wants(self, topic: Hashable, key: str | bytes) -> bool:
        return any(prefix is None or key[: len(prefix)] == prefix for prefix in self.prefixes[topic])

    def take_waiter(self) -> Waiter | None:
        """Return the Waiter on the first call, and None on later calls, because a Waiter may be woken only once."""
        try:
            return self._unanswered.pop()
        except IndexError:
            return None


def notify(what: Hashable, key: str | bytes | None = None) -> None:
    """Make the callers that wait for the topic `what` poll at once.

    Inside a command, this reaches callers in all processes. Elsewhere, it reaches only the callers in this process.
    Safe in any thread, never blocks, and is very cheap if no caller waits.

    key: the changed key, for callers that wait for a Prefixed topic; None if any key may have changed.
    """
    if (batch := current_batch.get()) is not None:
        batch.add(what, key)
    if what not in _waiting:
        return
    if key is None:
        wake(what)
    elif waits := _waiting.get(what):
        woken = [wait for wait in list(waits) if wait.wants(what, key)]
        waits.difference_update(woken)
        _end(woken)


def deletion_topic(name: str) -> Hashable:
    """Return the topic that announces the deletion of the named structure. It wakes all callers that wait for any of
    the structure's topics."""
    return "deleted", name


def wake(what: Hashable) -> None:
    """Let the callers of this process that wait for the topic poll at once. Any thread."""
    _end(list(_waiting.pop(what, ())))


def _end(waits: list[_Wait]) -> None:
    if waiters := [waiter for wait in waits if (waiter := wait.take_waiter())]:
        from geraft.threads.waiters import finish

        finish(waiters, [None] * len(waiters))


def _prefixes_by_topic(topics: Iterable[Hashable]) -> dict[Hashable, list[KeyStart | None]]:
    prefixes: dict[Hashable, list[KeyStart | None]] = {}
    for topic, prefix in map(split_prefix, topics):
        prefixes.setdefault(topic, []).append(prefix)
    return prefixes


def wait_for[T](
    look: Callable[[], T | None], what: Hashable, deadline: float | None, store: Any = None, *, answered: bool = True
) -> T | None:
    """Call look() until it returns something other than None, and return that result. Return None after the
    deadline.

    what: the topic under which notify() announces changes, or a frozenset of such topics (watches/topics.py). If a
    topic names a structure, the deletion of that structure also counts as a change.
    deadline: the time at which to give up; None for no limit.
    store: the replicated object that look() queries. Its node may run in another process. look() must not read with a
    weaker consistency than the store's.
    answered: pass False to get an error instead of None if the cluster was never reached. The last error is then raised
    at the deadline.

    Blocks the calling thread or greenlet. Keeps trying while the cluster can't be reached; other errors of look() are
    raised.
    """
    from geraft.calls.timeouts import name_deadline
    from geraft.threads.native import monotonic
    from geraft.threads.waiters import Waiter

    topics = what if isinstance(what, frozenset) else frozenset((what,))
    topics |= {deletion_topic(name) for topic in topics if (name := name_in(split_prefix(topic)[0])) is not None}
    prefixes = _prefixes_by_topic([*topics, topics])  # the listener wakes the set as a whole
    pause_seconds, wake_ups = PAUSE_SECONDS, 0
    while True:
        waiter = Waiter()
        wait = _Wait(prefixes, waiter)
        try:
            # Both before look(), or a change right after it would be missed.
            wait.register()
            listener = store._geraft_listener() if store is not None else None
            seen_index = listener.index if listener is not None else 0
            try:
                found = look()
                answered = True
            except NodeStopped, NodeForked:
                raise
            except NothingHappened as error:
                if not answered and deadline is not None and monotonic() >= deadline:
                    name_deadline(error, deadline)
                    raise
                found = listener = None
            if found is not None:
                return found
            left_seconds = math.inf if deadline is None else deadline - monotonic()
            if left_seconds <= 0:
                return None
            if listener is not None and wake_ups > 2:
                Waiter().wait(min(len(_waiting.get(topics, ())) / LOOKS_PER_SECOND, PAUSE_SECONDS_MAX, left_seconds))
            is_notified = listener is not None and listener.listen(topics, seen_index, left_seconds)
            if is_notified and not store._geraft_link_or_none().reads_stale:  # a stale read may lag behind the leader
                pause_seconds = min(max(pause_seconds, PAUSE_SECONDS_MAX), PAUSE_SECONDS_FAR)
            else:
                pause_seconds = min(pause_seconds, PAUSE_SECONDS_MAX)
            is_woken = waiter.wait(pause_seconds if deadline is None else min(pause_seconds, deadline - monotonic()))
            wake_ups = wake_ups + 1 if is_woken else 0
        finally:
            wait.unregister()
        pause_seconds *= 1.5
