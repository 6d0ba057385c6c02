"""Numbers chosen so that Python finds them slowly in a dict."""

from __future__ import annotations

import random
from functools import cache


@cache
def chosen_keys(size: int, count: int, taken_count: int = 0) -> tuple[list[int], list[int]]:
    """Return numbers that occupy consecutive slots of a table of this size, a power of two, and `count` others.

    The others are 63-bit integers, and a look-up of one passes only occupied slots. taken_count: by default a third.
    """
    taken, place = [], 1
    for _ in range(taken_count or size // 3):
        taken.append(place)
        place = (place * 5 + 1) % size
    places, chance, found = set(taken), random.Random(1), set(taken)
    while len(found) < len(taken) + count:
        key = place = chance.choice(taken)
        bits = size.bit_length() - 1
        for step in range(1, 13):
            ways = [
                (longer, next_place)
                for more in range(32)
                if (next_place := (place * 5 + ((longer := key | more << bits) >> 5 * step) + 1) % size) in places
                and longer < 2**61 - 1
            ]
            if not ways:
                break
            key, place = chance.choice(ways)
            bits += 5
        else:
            found.add(key)
    return taken, list(found - places)
