"""KeyIndex: the keys of a store in order, for pages that begin at any key."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Container, Iterable, Iterator
from itertools import islice

from sortedcontainers import SortedList

from geraft.replicated.background_work import BackgroundWork

SORTED_AT_A_TIME = 2_000
SAMPLES = 20
"""Sampled keys per part; the samples determine where the parts begin that are sorted in one step."""
CHANGES_LEAST = 100_000
"""An index records at least this many changes, or as many as there are keys. Beyond that it has to be replaced."""


class KeyIndex:
    """Writes only record the keys that they add and delete, which takes no time worth mentioning. Queries update the
    index.
    """

    def __init__(self, keys_count: int) -> None:
        self._changed: list[str] = []
        self._changes_max = max(keys_count, CHANGES_LEAST)
        self._bounds: list[str] = []
        self._parts: list[SortedList] = []

    def record(self, key: str) -> None:
        """Record that a key was added or deleted."""
        if len(self._changed) < self._changes_max:
            self._changed.append(key)

    @property
    def is_outdated(self) -> bool:
        return len(self._changed) >= self._changes_max

    def take_changes(self) -> list[str]:
        """Return the recorded keys for `update`, and forget them."""
        changed, self._changed = self._changed, []
        return changed

    def fill(self, keys: list[str]) -> None:
        work = BackgroundWork()
        self._bounds, parts = partition(keys, work)
        self._parts.clear()
        for part in parts:
            self._parts.append(SortedList(part))
            work.pause_if_due()

    def update(self, changed: Iterable[str], existing: Container[str]) -> None:
        for key in dict.fromkeys(changed):
            part = self._parts[bisect_right(self._bounds, key)]
            if key not in existing:
                part.discard(key)
            elif key not in part:
                part.add(key)

    def keys_from(self, key: str, *, inclusive: bool) -> Iterator[str]:
        """Iterate over the keys that follow this one, in order. inclusive: begin with the key itself, if it exists."""
        for part in self._parts[bisect_right(self._bounds, key) :]:
            yield from part.irange(key, inclusive=(inclusive, True))


def partition(keys: Collection[str], work: BackgroundWork) -> tuple[list[str], list[list[str]]]:
    """Return bounds, and one more parts: keys below the first bound, from it to the second, and so on.

    To sort a million keys in one step would block the interpreter for a second. Nothing may change the keys meanwhile.
    """
    samples: list[str] = []
    for some in _in_steps(keys, work):
        samples += some[:: max(SORTED_AT_A_TIME // SAMPLES, 1)]
    bounds = sorted(samples)[SAMPLES::SAMPLES]
    parts: list[list[str]] = [[] for _ in range(len(bounds) + 1)]
    for some in _in_steps(keys, work):
        for key in some:
            parts[bisect_right(bounds, key)].append(key)
    return bounds, parts


def _in_steps(keys: Collection[str], work: BackgroundWork) -> Iterator[list[str]]:
    rest = iter(keys)
    while some := list(islice(rest, SORTED_AT_A_TIME)):
        yield some
        work.pause_if_due()
