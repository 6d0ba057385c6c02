"""The results of keys(), items() and values() of a dict or sorted set: read in pages, not key by key."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, ValuesView
from types import MappingProxyType
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class PagedView:
    """The methods that the views of Python's dict have beyond those of collections.abc.MappingView."""

    _mapping: Any
    """A Dict or SortedSet; its `_pairs` reads all items with few queries."""

    def __reversed__(self) -> Iterator[Any]:
        return reversed(list(self))  # type: ignore[call-overload]

    @property
    def mapping(self) -> MappingProxyType[Any, Any]:
        return MappingProxyType(self._mapping)


class PagedKeys(PagedView, KeysView[K]):
    pass


class PagedItems(PagedView, ItemsView[K, V]):
    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and super().__contains__(item)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        pairs: Iterator[tuple[K, V]] = self._mapping._pairs()
        return pairs


class PagedValues(PagedView, ValuesView[V]):
    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping._pairs())

    def __contains__(self, value: object) -> bool:
        return any(value is one or value == one for one in self)
