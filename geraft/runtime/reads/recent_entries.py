"""RecentEntries: the last applied entries with their results, for feeds that read near the end of the log."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple

from geraft.core.entries import EntryBatch
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import Waiter, finish

RECENT_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of the batches in memory. The newest batch is kept whatever its size."""
OUTCOME_BYTES = 64
"""Approximate memory that a result needs in addition to its bytes."""
WANTED_SECONDS = 30.0
"""Time for which the node keeps applied entries in memory after the last request of a feed, to serve its next one."""


class AppliedBatch(NamedTuple):
    """An applied batch, with the result of each entry. The results are None if the batch was read from the store."""

    batch: EntryBatch
    outcomes: Sequence[Any] | None


class RecentEntries:
    """Keeps the last applied batches in memory while feeds read them. Costs nothing without feeds.

    wanted: whether batches are being kept, so that the applier must call add() for each batch.
    """

    def __init__(self) -> None:
        self.wanted = False
        self._wanted_until = 0.0
        self._guard = native_lock()  # guards the fields below; held for a moment only
        self._kept: deque[AppliedBatch] = deque()
        self._kept_bytes: deque[int] = deque()
        self._size_bytes = 0
        self._waiting: list[Waiter] = []

    # The applier's thread

    def add(self, batch: EntryBatch, outcomes: Sequence[Any]) -> None:
        """Add a batch that was applied. If it does not directly follow the last batch, all older batches are
        removed."""
        size_bytes = batch.size_bytes + len(outcomes) * OUTCOME_BYTES + _bytes_of(outcomes)
        kept, kept_bytes = self._kept, self._kept_bytes
        with self._guard:
            if kept and batch.first_index != kept[-1].batch.last_index + 1:
                self._clear()
            if monotonic() > self._wanted_until:
                self.wanted = False
                self._clear()
                return
            kept.append(AppliedBatch(batch, outcomes))
            kept_bytes.append(size_bytes)
            self._size_bytes += size_bytes
            while self._size_bytes > RECENT_BYTES_MAX and len(kept) > 1:
                kept.popleft()
                self._size_bytes -= kept_bytes.popleft()

    def stop_keeping(self) -> None:
        """Stop keeping batches, as there are no feeds."""
        self.wanted = False
        self.forget()

    def forget(self) -> None:
        """Remove all batches, because the app has installed a snapshot and the next batch will not follow them."""
        with self._guard:
            self._clear()

    def _clear(self) -> None:
        self._kept.clear()
        self._kept_bytes.clear()
        self._size_bytes = 0

    @property
    def has_waiters(self) -> bool:
        """Whether a feed waits for further entries."""
        return bool(self._waiting)

    def wake(self) -> None:
        """Wake waiting feeds: there are further entries, or the node has ended."""
        with self._guard:
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))

    # For readers. Any thread

    def want(self) -> None:
        """Keep batches from now on, for WANTED_SECONDS."""
        self._wanted_until = monotonic() + WANTED_SECONDS
        self.wanted = True

    def read(self, after: int, bytes_max: int) -> tuple[list[AppliedBatch], int]:
        """Return the kept batches that follow the entry `after`, up to about bytes_max, and the oldest index that is
        kept.

        The list is empty if the next entry is no longer kept, or is not applied yet. The index is 0 if nothing is kept.
        """
        with self._guard:
            kept = self._kept
            oldest = kept[0].batch.first_index if kept else 0
            if not kept or after + 1 < oldest:
                return [], oldest
            start = bisect_right(kept, after + 1, key=_first_index) - 1
            found: list[AppliedBatch] = []
            size_bytes = 0
            for applied in islice(kept, start, None):
                if applied.batch.last_index > after:
                    found.append(applied)
                    size_bytes += applied.batch.size_bytes
                    if size_bytes >= bytes_max:
                        break
        return found, oldest

    def waiter(self) -> Waiter:
        """A waiter that finishes when there are further entries. Pass it to `leave` if it is not needed any more."""
        waiter = Waiter()
        with self._guard:
            self._waiting.append(waiter)
        return waiter

    def leave(self, waiter: Waiter) -> None:
        with self._guard:
            if waiter in self._waiting:
                self._waiting.remove(waiter)


def _first_index(applied: AppliedBatch) -> int:
    return applied.batch.first_index


def _bytes_of(outcomes: Sequence[Any]) -> int:
    try:
        return sum(map(len, outcomes))
    except TypeError:  # an error is among them
        return sum(len(one) for one in outcomes if isinstance(one, bytes))
