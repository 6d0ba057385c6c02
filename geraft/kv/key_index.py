"""KeyIndex: the keys of a store in order, for pages that begin at any key."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator
from itertools import islice

from sortedcontainers import SortedList

from geraft.kv.sorting import sorted_parts
from geraft.replicated.background_work import BackgroundWork

CHANGES_LEAST = 100_000
"""Minimum number of changes that a KeyIndex records before it has to be rebuilt.

An index with more keys than this records as many changes as it has keys.
"""


class KeyIndex:
    """The sorted keys of a store.

    Writes only record the keys that they add and delete, which is very fast. List queries then update the index.
    """

    def __init__(self, keys_count: int) -> None:
        self._changed: list[str] = []
        self._changes_max = max(keys_count, CHANGES_LEAST)
        self._bounds: list[str] = []
        self._parts: list[SortedList] = []
        """The keys, split into consecutive sorted ranges: the keys below the first bound, the keys from the first to
        the second bound, and so on."""

    def record(self, key: str) -> None:
        """Record that a key was added or deleted."""
        if len(self._changed) < self._changes_max:
            self._changed.append(key)

    @property
    def is_outdated(self) -> bool:
        return len(self._changed) >= self._changes_max

    def take_changes(self) -> list[str]:
        """Return the recorded keys for `update`, and clear the record."""
        changed, self._changed = self._changed, []
        return changed

    def fill(self, keys: list[str]) -> None:
        self._bounds, self._parts = [], [SortedList()]
        for part in sorted_parts(keys, BackgroundWork()):
            self._bounds.append(part[0])
            self._parts.append(SortedList(part))

    def update(self, changed: Iterable[str], existing: Container[str]) -> None:
        for key in dict.fromkeys(changed):
            part = self._parts[bisect_right(self._bounds, key)]
            if key not in existing:
                part.discard(key)
            elif key not in part:
                part.add(key)

    def keys_from(self, key: str, *, inclusive: bool) -> Iterator[str]:
        """Iterate over the keys that follow this one, in order. inclusive: begin with the key itself, if it exists."""
        for part in islice(self._parts, bisect_right(self._bounds, key), None):
            yield from part.irange(key, inclusive=(inclusive, True))
