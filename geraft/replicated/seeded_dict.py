"""SeededDict: a dict that resists hash flooding, for keys that clients choose, such as numbers.

Python randomises the hashes of text, but not those of numbers. A client can therefore choose numbers as keys of a dict
so that each look-up has to probe most other keys, which takes milliseconds in a dict of a million. A SeededDict hashes
each key together with a random number of the process.
"""

from __future__ import annotations

import secrets
from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from datetime import date, datetime, time
from operator import itemgetter
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")

RANDOMISED = frozenset({str, bytes, date, datetime, time})
"""Types whose hashes Python randomises itself."""
UNSEEDED_MAX = 1000
"""Size up to which a plain dict is fast with any keys, because a look-up can't probe more keys than the dict has."""

_SEED = secrets.randbits(60)


class SeededDict(MutableMapping[K, V]):
    """Behaves like a dict, also in the order of its keys. A look-up takes about four times as long as in a dict."""

    __slots__ = ("_items",)

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = ()) -> None:
        pairs = items.items() if isinstance(items, Mapping) else items
        self._items = {(_SEED, key): value for key, value in pairs}

    def __getitem__(self, key: K) -> V:
        try:
            return self._items[_SEED, key]
        except KeyError:
            raise KeyError(key) from None

    def get(self, key: K, default: Any = None) -> Any:
        return self._items.get((_SEED, key), default)

    def __contains__(self, key: object) -> bool:
        return (_SEED, key) in self._items

    def __setitem__(self, key: K, value: V) -> None:
        self._items[_SEED, key] = value

    def __delitem__(self, key: K) -> None:
        try:
            del self._items[_SEED, key]
        except KeyError:
            raise KeyError(key) from None

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[K]:
        return map(itemgetter(1), self._items)

    def __reversed__(self) -> Iterator[K]:
        return map(itemgetter(1), reversed(self._items))

    def items(self) -> ItemsView[K, V]:
        return _Items(self)

    def values(self) -> ValuesView[V]:
        return self._items.values()

    def popitem(self) -> tuple[K, V]:
        """Remove the key that was added last; return it with its value."""
        (_, key), value = self._items.popitem()
        return key, value

    def copy(self) -> SeededDict[K, V]:
        return SeededDict(self)


class _Items(ItemsView[K, V]):
    _mapping: SeededDict[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return zip(self._mapping, self._mapping._items.values(), strict=True)
