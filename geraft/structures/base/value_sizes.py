"""Estimates of the size of many stored values, without encoding them.

text_bytes looks into short tuples, in which Flask's caches store their values. It looks no deeper, so that its time
depends only on the number of values.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import chain, islice
from sys import getsizeof
from typing import Any

from geraft.objects.values import PLAIN, parts_of

PARTS_MAX = 8
"""Maximum length of a tuple, list or dict whose parts are looked at."""
SAMPLE_STEP = 17
"""Distance between two values of a sample. It is a prime, so that a sample has both keys and values in any pattern."""
SAMPLED_VALUES_MIN = 128
"""Number of values from which a sample stands for all of them."""
TEXTS = frozenset({str, bytes})
SCALARS = frozenset(PLAIN)
SEQUENCES = frozenset({tuple, list})
CONTAINERS = SEQUENCES | {dict}


def text_bytes(values: Collection[Any]) -> int:
    """Return the total length of the text and bytes among the values, and in those that are short containers."""
    kinds = set(map(type, values))
    if kinds <= TEXTS:
        return sum(map(len, values))
    size_bytes = 0 if kinds.isdisjoint(TEXTS) else sum([len(value) for value in values if type(value) in TEXTS])
    if not kinds.isdisjoint(SEQUENCES):
        short = [value for value in values if type(value) in SEQUENCES and len(value) <= PARTS_MAX]
        size_bytes += sum([len(part) for value in short for part in value if type(part) in TEXTS])
    if dict in kinds:
        short = [value.values() for value in values if type(value) is dict and len(value) <= PARTS_MAX]
        size_bytes += sum([len(part) for value in short for part in value if type(part) in TEXTS])
    return size_bytes


def estimate_bytes(values: Sequence[Any]) -> int:
    """Like text_bytes, but add the memory of long containers, and look only at a sample if the values are many."""
    step = 1 if len(values) < SAMPLED_VALUES_MIN else SAMPLE_STEP
    sample = values[::step]
    sizes = [getsizeof(value) for value in sample if type(value) in CONTAINERS and len(value) > PARTS_MAX]
    return step * (text_bytes(sample) + sum(sizes))


def has_parts(values: list[Any], count: int) -> bool:
    """Return whether the values and all their parts are about `count` objects or more. Visits no more than that many,
    and looks only at a sample if the values are many."""
    if SAMPLED_VALUES_MIN <= len(values) < count:
        values, count = values[::SAMPLE_STEP], count // SAMPLE_STEP
    while len(values) < count and not SCALARS.issuperset(map(type, values)):
        count -= len(values)
        containers = [value for value in values if type(value) not in SCALARS]
        values = list(islice(chain.from_iterable(map(parts_of, containers)), count))
    return len(values) >= count
