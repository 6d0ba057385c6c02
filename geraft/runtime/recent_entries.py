"""The entries applied last, with what came of them: what feeds read that are near the end."""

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
"""So much of batches is kept; the newest one stays, whatever its size."""
OUTCOME_BYTES = 64
"""What an outcome takes beside its bytes, roughly."""
WANTED_SECONDS = 30.0
"""For so long after somebody asked entries are kept, which the next one may ask for."""


class Applied(NamedTuple):
    """A batch, and what came of each of its entries; None for one that was read from the store."""

    batch: EntryBatch
    outcomes: Sequence[Any] | None


class RecentEntries:
    """Keeps what the applier has done last, while somebody reads feeds; else it costs nothing.

    wanted: whether the applier shall add each batch.
    """

    def __init__(self) -> None:
        self.wanted = False
        self._wanted_until = 0.0
        self._guard = native_lock()  # of what follows; held for a moment
        self._kept: deque[Applied] = deque()
        self._kept_bytes: deque[int] = deque()
        self._size_bytes = 0
        self._waiting: list[Waiter] = []

    # The applier's thread

    def add(self, batch: EntryBatch, outcomes: Sequence[Any]) -> None:
        """The batch was applied, and is the next one after that before."""
        size_bytes = batch.size_bytes + len(outcomes) * OUTCOME_BYTES + _bytes_of(outcomes)
        kept, kept_bytes = self._kept, self._kept_bytes
        with self._guard:
            if kept and batch.first_index != kept[-1].batch.last_index + 1:
                self._clear()
            if monotonic() > self._wanted_until:
                self.wanted = False
                self._clear()
                return
            kept.append(Applied(batch, outcomes))
            kept_bytes.append(size_bytes)
            self._size_bytes += size_bytes
            while self._size_bytes > RECENT_BYTES_MAX and len(kept) > 1:
                kept.popleft()
                self._size_bytes -= kept_bytes.popleft()

    def want_no_more(self) -> None:
        """There is nobody who could ask."""
        self.wanted = False
        self.forget()

    def forget(self) -> None:
        """The app has become another state: what comes next does not follow."""
        with self._guard:
            self._clear()

    def _clear(self) -> None:
        self._kept.clear()
        self._kept_bytes.clear()
        self._size_bytes = 0

    @property
    def waited_for(self) -> bool:
        """Whether somebody waits for more."""
        return bool(self._waiting)

    def wake(self) -> None:
        """There is more, or there never will be."""
        with self._guard:
            waiting, self._waiting = self._waiting, []
        finish(waiting, [None] * len(waiting))

    # For who reads. Any thread

    def want(self) -> None:
        """Have entries kept from now on, for a while."""
        self._wanted_until = monotonic() + WANTED_SECONDS
        self.wanted = True

    def read(self, after: int, bytes_max: int) -> tuple[list[Applied], int]:
        """The batches with the entries after that one, about so many bytes of them; and the oldest index that is kept.

        None if the next entry is older than that, or not there yet. 0 if nothing is kept.
        """
        with self._guard:
            kept = self._kept
            oldest = kept[0].batch.first_index if kept else 0
            if not kept or after + 1 < oldest:
                return [], oldest
            start = bisect_right(kept, after + 1, key=_first_index) - 1
            found: list[Applied] = []
            size_bytes = 0
            for applied in islice(kept, start, None):
                if applied.batch.last_index > after:
                    found.append(applied)
                    size_bytes += applied.batch.size_bytes
                    if size_bytes >= bytes_max:
                        break
        return found, oldest

    def waiter(self) -> Waiter:
        """Done when more may be there. To be let go of by `leave` if it is waited for no longer."""
        waiter = Waiter()
        with self._guard:
            self._waiting.append(waiter)
        return waiter

    def leave(self, waiter: Waiter) -> None:
        with self._guard:
            if waiter in self._waiting:
                self._waiting.remove(waiter)


def _first_index(applied: Applied) -> int:
    return applied.batch.first_index


def _bytes_of(outcomes: Sequence[Any]) -> int:
    try:
        return sum(map(len, outcomes))
    except TypeError:  # an error is among them
        return sum(len(one) for one in outcomes if isinstance(one, bytes))
