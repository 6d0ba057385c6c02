"""Sorts millions of keys in short steps, so that the threads that serve writes keep running."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import chain, islice

from geraft.replicated.background_work import BackgroundWork

SORTED_AT_A_TIME = 2_000
"""Average number of keys that are sorted at once. Sorting a million keys at once would block the interpreter for a
second."""
KEYS_PER_SAMPLE = 100
"""Number of keys for each sampled key. The sampled keys determine the boundaries of the parts that are sorted
separately."""
KEYS_IN_A_TUPLE = 250
"""Size of the tuples that hold the keys until they are sorted.

Tuples are used because the garbage collector visits a tuple of strings only once. It would visit the items of a list in
every collection, which blocks all threads for 12 ms per million items. Smaller tuples would be so numerous that they
trigger a full garbage collection.
"""


def sorted_parts(keys: Collection[str], work: BackgroundWork) -> Iterator[list[str]]:
    """Yield the keys in sorted order, as a series of non-empty lists. The keys must not change during the iteration."""
    bounds = _choose_bounds(keys, work)
    tuples: list[list[tuple[str, ...]]] = [[] for _ in range(len(bounds) + 1)]
    tails: list[list[str]] = [[] for _ in tuples]
    for some in _in_steps(keys, work):
        for key in some:
            place = bisect_right(bounds, key)
            tail = tails[place]
            tail.append(key)
            if len(tail) == KEYS_IN_A_TUPLE:
                tuples[place].append(tuple(tail))
                tail.clear()
    while tuples:  # frees each part in its own step
        if part := sorted(chain(*tuples.pop(0), tails.pop(0))):
            yield part
        work.pause_if_due()


def _choose_bounds(keys: Collection[str], work: BackgroundWork) -> list[str]:
    """Return the boundaries between the parts that are sorted separately: the first key of every part except the
    first part."""
    if len(keys) <= SORTED_AT_A_TIME:
        return []
    samples = [key for some in _in_steps(keys, work) for key in some[::KEYS_PER_SAMPLE]]
    samples_per_part = max(SORTED_AT_A_TIME // KEYS_PER_SAMPLE, 1)
    return list(islice(chain.from_iterable(sorted_parts(samples, work)), samples_per_part, None, samples_per_part))


def _in_steps(keys: Collection[str], work: BackgroundWork) -> Iterator[list[str]]:
    rest = iter(keys)
    while some := list(islice(rest, SORTED_AT_A_TIME)):
        yield some
        work.pause_if_due()
