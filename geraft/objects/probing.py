"""Detects keys that a client has chosen to exploit the open addressing of Python's dicts and sets.

Each key probes a sequence of slots that follows from its hash, and takes the first free one. The hashes of numbers are
known, so a client can choose keys whose sequences lead through occupied slots: adding 700,000 such 64-bit integers
takes hours, on each replay of the log. Text keys can't be exploited, because their hashes are randomised.

This module simulates the probing for keys whose hashes are the same in all processes. So the result is the same on
every node, and is known before the table is created.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any
from uuid import UUID

UNCHECKED_KEYS_MAX = 10_000
"""Maximum number of keys that are accepted without a check. Even in the worst case, inserting them takes at most
half a second."""
PROBES_MAX = 30
"""Maximum average number of occupied slots that a key may probe when it is inserted.

Ordinary keys probe about one occupied slot, and multiples of 2^47 about ten.
"""
DICT_SIZES = tuple(1 << power for power in range(4, 40))
SET_SIZES = (*(1 << power for power in range(5, 17, 2)), *(1 << power for power in range(17, 40)))
"""The sizes that the hash tables of Python's dicts and sets go through while they grow."""

_WORD = 2**64
_PREDICTABLE_TYPES = frozenset({int, float, bool, Decimal, UUID})


def is_slow(keys: Iterable[Any], sizes: Sequence[int]) -> bool:
    """Return whether adding the keys to a table that grows through these sizes takes far longer than usual."""
    hashes = [hash(key) for key in keys if _has_predictable_hash(key)]
    count = len(hashes)
    if count <= UNCHECKED_KEYS_MAX or max(hashes) - min(hashes) < count * 3 // 2:
        return False  # consecutive numbers: each has a slot of its own
    for size in sizes:
        if size > UNCHECKED_KEYS_MAX and _takes_long(hashes[: size * 2 // 3], size):
            return True
        if size * 3 // 5 >= count:
            break
    return False


def _has_predictable_hash(key: Any) -> bool:
    kind = type(key)
    return kind in _PREDICTABLE_TYPES or (kind in (tuple, frozenset) and all(map(_has_predictable_hash, key)))


def _takes_long(hashes: Sequence[int], size: int) -> bool:
    """Return whether keys with these hashes probe too many occupied slots in a table of this size."""
    mask = size - 1
    room = PROBES_MAX * len(hashes)
    table: list[int | None] = [None] * size
    for hashed in hashes:
        place = hashed & mask
        if table[place] is None:
            table[place] = hashed
            continue
        rest = hashed % _WORD
        while (taken := table[place]) is not None and taken != hashed:
            rest >>= 5
            place = (place * 5 + rest + 1) & mask
            room -= 1
            if room < 0:
                return True
        table[place] = hashed
    return False
