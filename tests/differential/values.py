"""Keys, values and numbers for the commands of replicated objects."""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Any
from uuid import UUID

import geraft


@geraft.register_type(name="differential.Color")
class Color(Enum):
    RED = 1
    GREEN = 2


@geraft.register_type(name="differential.Point")
@dataclass(frozen=True)
class Point:
    x: Any
    y: Any = 0


@geraft.register_type(name="differential.Account")
@dataclass
class Account:
    cents: Any = 0
    notes: list[Any] = field(default_factory=list)


WORDS = ("ann", "bob", "cleo", "Zoë", "")
NOON = datetime(2027, 1, 15, 12, tzinfo=UTC)
KEY_FAMILIES: tuple[tuple[Any, ...], ...] = (
    (7, 7.0, 8, 8.0, Decimal(7)),
    (1, True, 1.0, 0, False, -0.0),
    (1.5, Decimal("1.5"), Decimal("1.50"), Decimal("1.1"), Decimal("1.10")),
    (2**70, float(2**70), -1, -2, 2**61 - 1),
    ((1, "a"), (1.0, "a"), (True, "a"), (), ((2,), None)),
    (frozenset({1, "a"}), frozenset({1.0, "a"}), frozenset(WORDS)),
    (NOON, NOON.astimezone(timezone(timedelta(hours=2))), date(2027, 1, 15), time(12), timedelta(1)),
    (Point(1), Point(1.0), Point("a", 2), Color.RED, Color.GREEN),
    (None, b"ann", b"", UUID(int=5)),
    (math.nan, math.inf, Decimal("Infinity"), (math.nan,)),
)
"""Each family has keys that are equal, or have equal hashes, although their types or encodings differ."""
ODD_NUMBERS = (2**63, -(2**70), 1e308, -0.0, math.inf, math.nan, Decimal("0.10"), Decimal("NaN"), True)
LARGE_COUNTS = (20, 300, 1100, 5200)
"""Numbers of items beyond which snapshots and hashes take other paths."""


class Values:
    """Draws from small pools, so that calls meet what earlier calls have stored. Each log has pools of its own."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.all_keys = [*WORDS, *(key for family in random.sample(KEY_FAMILIES, 2) for key in family)]
        self._large_share = random.choice((0.0, 0.01, 0.02))

    def key(self) -> Any:
        if self._random.random() < 0.15:
            return self.bulk_key(self._random.randrange(30))
        return self._random.choice(self.all_keys)

    @staticmethod
    def bulk_key(number: int) -> Any:
        return f"key {number}" if number % 3 else 100 + number

    def keys(self) -> list[Any]:
        """Return a few keys, and now and then very many."""
        random = self._random
        if random.random() < self._large_share:
            (count,) = random.choices(LARGE_COUNTS, (10, 4, 10, 1))
            first = random.choice((0, 0, 500))
            return [self.bulk_key(number) for number in range(first, first + count)]
        return [self.key() for _ in range(random.choice((0, 1, 1, 2, 3, 4, 6, 8)))]

    def items(self) -> dict[Any, Any]:
        keys = self.keys()
        return {key: self.value() if len(keys) < 10 else [place] for place, key in enumerate(keys)}

    def values(self) -> list[Any]:
        keys = self.keys()
        return [self.value() for _ in keys] if len(keys) < 10 else keys

    def number(self) -> Any:
        random = self._random
        if random.random() < 0.05:
            return random.choice(ODD_NUMBERS)
        return random.choice((-1, 0, 1, 1, 1, 2, 2, 1.0, 0.1, 2.5))

    def seconds(self) -> float:
        return self._random.choice((0.001, 0.3, 1, 2.5, 5, 15.0, 15.0, 60, 4000))

    def value(self, depth: int = 0) -> Any:
        random = self._random
        draw = random.random()
        if draw < 0.4:
            return self.number()
        if draw < 0.7 or depth > 1:
            return self.key()
        if draw < 0.7 + self._large_share / 5:
            return random.choice(("long ", b"\0long")) * random.choice((300, 15_000))
        parts = [self.value(depth + 1) for _ in range(random.randrange(4))]
        match random.randrange(12):
            case 0:
                return tuple(parts)
            case 1 | 2:
                return {self.key(): part for part in parts}
            case 3:
                return {self.key() for _ in parts}
            case 4:
                return deque(parts, random.choice((None, 3)))
            case 5:
                return OrderedDict((self.key(), part) for part in parts)
            case 6:
                return Counter(self.key() for _ in parts)
            case 7:
                return Account(self.number(), parts)
        return parts
