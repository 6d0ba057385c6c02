"""Quick looks at many stored values, without encoding them: their size, and whether they can be changed in place.

Both functions look into short tuples, in which Flask's caches store their values. They look no deeper, so that their
time depends only on the number of values.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from geraft.objects.values import PLAIN

PARTS_MAX = 8
"""Maximum length of a tuple or list whose parts are looked at."""
TEXTS = frozenset({str, bytes})
SCALARS = frozenset(PLAIN)
SEQUENCES = frozenset({tuple, list})


def text_bytes(values: Collection[Any]) -> int:
    """Return the total length of the text and bytes among the values, and in their short tuples and lists."""
    kinds = set(map(type, values))
    if kinds <= TEXTS:
        return sum(map(len, values))
    size_bytes = 0 if kinds.isdisjoint(TEXTS) else sum([len(value) for value in values if type(value) in TEXTS])
    if not kinds.isdisjoint(SEQUENCES):
        short = [value for value in values if type(value) in SEQUENCES and len(value) <= PARTS_MAX]
        size_bytes += sum([len(part) for value in short for part in value if type(part) in TEXTS])
    return size_bytes


def are_immutable(values: Collection[Any]) -> bool:
    """Return whether each value is None, a number, text, bytes, or a short tuple of these."""
    return SCALARS.issuperset(map(type, values)) or all(
        type(value) is tuple and len(value) <= PARTS_MAX and SCALARS.issuperset(map(type, value))
        for value in values
        if type(value) not in SCALARS
    )
