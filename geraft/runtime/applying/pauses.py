"""Pauses: the applier's waits before a retry and between entries, which other threads can end."""

from __future__ import annotations

import contextlib
from _queue import Empty, SimpleQueue

from geraft.runtime.reads.recent_entries import RecentEntries
from geraft.threads.backends import ThreadBackend
from geraft.threads.queues import CooperativeQueue

REST_SECONDS = 0.025
"""Length of the applier's pause after the last queued entry, if nothing waits for the app.

Entries that are committed during the pause do not wake the thread, and are applied together afterwards. This saves
time, because waking the thread costs several times as much as applying one entry.

Under a stream of writes, the pause delays a follower's stale reads, its watches with stale reads, and its signal
`applied`. The applier does not pause while a read needs an entry, a call waits for an index, a feed is read, the node
campaigns or holds a read lease, or more than RESTING_ENTRIES_MAX entries wait.
"""


class Stopped(Exception):
    """Raised to end the retries of a failing call to the app, or the wait for a verdict, because the node stops."""


class Pauses:
    """Lets the applier's thread sleep in the middle of a work item, or rest between two work items.

    recent: the entries that are kept for feeds. The applier does not rest while a feed reads them.
    """

    def __init__(self, recent: RecentEntries) -> None:
        self._recent = recent
        self._is_stopping = False
        self._interrupt = CooperativeQueue()
        self._may_rest = False
        self._is_resting = False
        self._rest_ended: SimpleQueue[None] | CooperativeQueue = SimpleQueue()

    def start(self, threads: ThreadBackend) -> None:
        """Prepare for the kind of thread that the applier gets. Call this before that thread starts."""
        self._rest_ended = threads.queue()

    def stop(self) -> None:
        """End the running pause and prevent all further ones. Any thread."""
        self._is_stopping = True
        self._interrupt.put(None)
        self.allow_rest(False)

    def raise_if_stopping(self) -> None:
        if self._is_stopping:
            raise Stopped

    def sleep(self, seconds: float) -> None:
        """Block for the given time. Raises Stopped as soon as the node stops."""
        self.raise_if_stopping()
        try:
            self._interrupt.get(timeout=seconds)
        except Empty:
            return
        raise Stopped

    def allow_rest(self, is_allowed: bool) -> None:
        """Set whether rest() may block. Passing False also ends a running rest at once. Any thread."""
        self._may_rest = is_allowed
        if not is_allowed and self._is_resting:
            self._is_resting = False
            self._rest_ended.put(None)

    def rest(self) -> None:
        """Block for up to REST_SECONDS, if nothing waits for the app."""
        if not self._may_rest:
            return
        self._is_resting = True  # before the checks: from here on allow_rest ends the rest
        if self._may_rest and not self._is_stopping and not self._recent.wanted:
            with contextlib.suppress(Empty):
                self._rest_ended.get(timeout=REST_SECONDS)
        self._is_resting = False
