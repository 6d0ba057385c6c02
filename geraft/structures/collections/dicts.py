"""Dict: a replicated dict with the methods of Python's dict."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, TypeVar, overload

from geraft.structures.base.handle import StructureHandle, call_store, checked_key, checked_ttl
from geraft.structures.base.pages import StructurePage, read_pages
from geraft.structures.base.views import PagedItems, PagedKeys, PagedValues
from geraft.structures.collections.dict_state import DictChange, DictCommands, DictGuard, change_topic, matches_prefix
from geraft.watches.changes import WatchPosition
from geraft.watches.topics import Prefixed
from geraft.watches.watch import Watch

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")


class _Missing:
    """The type of MISSING, which stands for an omitted argument where None is a valid one."""


MISSING: Any = _Missing()


class Dict(StructureHandle[DictCommands], MutableMapping[K, V]):
    """A replicated dict. Each method is a single write or read in the cluster, and behaves like the method of Python's
    dict.

        accounts = store.dict("accounts")
        accounts["ann"] = 500
        accounts.incr("ann", 5)

    Keys and values may have any type that replicated objects support. Returned values are copies: to change one, set it
    again. `d[key] += 1` is a read followed by a write, so it can overwrite another caller's update. Use incr(),
    compare_and_set() or Structures.transact(), which are atomic. Items are ordered by the time at which their keys were
    added.
    """

    kind = "dict"

    def __getitem__(self, key: K) -> V:
        found = call_store(self.store.dict_get, self.name, checked_key(key))
        if not found:
            raise KeyError(key)
        value: V = found[0]
        return value

    def __setitem__(self, key: K, value: V) -> None:
        # all arguments are passed, as looking up defaults takes time
        call_store(self.store.dict_set, self.name, checked_key(key), value, 0)

    def __delitem__(self, key: K) -> None:
        if not call_store(self.store.dict_pop, self.name, checked_key(key)):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return self._finds("dict_get", checked_key(key))

    def __len__(self) -> int:
        return call_store(self.store.dict_length, self.name)

    def __iter__(self) -> Iterator[K]:
        """Iterate over the keys, page by page. A key that exists throughout the iteration is returned exactly once."""
        return read_pages(self._page_of_keys, lambda key: key)

    def __reversed__(self) -> Iterator[K]:
        return reversed(list(self))

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get(self, key: K, /, default: V | T) -> V | T: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        """Return the value of the key, or `default` if the key is missing."""
        found = call_store(self.store.dict_get, self.name, checked_key(key))
        return found[0] if found else default

    def keys(self) -> PagedKeys[K]:
        """Return a view of the keys."""
        return PagedKeys(self)

    def items(self) -> PagedItems[K, V]:
        """Return a view of the (key, value) pairs."""
        return PagedItems(self)

    def values(self) -> PagedValues[V]:
        """Return a view of the values."""
        return PagedValues(self)

    @overload
    def pop(self, key: K, /) -> V: ...
    @overload
    def pop(self, key: K, /, default: V | T) -> V | T: ...
    def pop(self, key: K, /, default: Any = MISSING) -> Any:
        """Remove the key, and return its value. For a missing key, return `default` if given, or raise KeyError."""
        found = call_store(self.store.dict_pop, self.name, checked_key(key))
        if found:
            return found[0]
        if default is MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[K, V]:
        """Remove and return the item whose key was added last. Raises KeyError if the dict is empty."""
        found = call_store(self.store.dict_pop_last, self.name)
        if not found:
            raise KeyError("popitem(): dictionary is empty")
        return found[0], found[1]

    @overload
    def setdefault(self: Dict[K, T | None], key: K, default: None = None, /) -> T | None: ...
    @overload
    def setdefault(self, key: K, default: V, /) -> V: ...
    def setdefault(self, key: K, default: Any = None, /) -> Any:
        """Set the key to `default` if it is missing, and return the value of the key."""
        return call_store(self.store.dict_set_default, self.name, checked_key(key), default)

    def update(self, other: Any = (), /, **others: Any) -> None:
        """Update like dict.update, in one atomic write."""
        call_store(self.store.dict_update, self.name, dict(other, **others))

    def clear(self) -> None:
        """Remove all items."""
        call_store(self.store.dict_clear, self.name)

    def copy(self) -> dict[K, V]:
        """Return the items as a plain dict."""
        return dict(self.items())

    def __or__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return self.copy() | dict(other) if isinstance(other, Mapping) else NotImplemented

    def __ror__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return dict(other) | self.copy() if isinstance(other, Mapping) else NotImplemented

    def __ior__(self, other: SupportsKeysAndGetItem[K, V] | Iterable[tuple[K, V]]) -> Dict[K, V]:  # type: ignore[misc]
        self.update(other)
        return self

    # Methods that Python's dict lacks

    def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return a dict of the given keys and their values, read with one query. Missing keys are left out."""
        return call_store(self.store.dict_get_many, self.name, [checked_key(key) for key in keys])

    def set(self, key: K, value: V, *, ttl_seconds: float | None = None) -> None:
        """Set the key. It expires after ttl_seconds, unless it is set again earlier."""
        call_store(self.store.dict_set, self.name, checked_key(key), value, checked_ttl(ttl_seconds))

    def expire(self, key: K, ttl_seconds: float | None) -> None:
        """Let the key expire ttl_seconds from now, or never if ttl_seconds is None. This replaces any earlier time
        to live.

        Raises KeyError if the key is missing.
        """
        if not call_store(self.store.dict_expire, self.name, checked_key(key), checked_ttl(ttl_seconds)):
            raise KeyError(key)

    def ttl_seconds(self, key: K) -> float | None:
        """Return the seconds until the key expires; None if it never does, or if it does not exist."""
        return call_store(self.store.dict_seconds_left, self.name, checked_key(key))

    def incr(self, key: K, amount: Any = 1, *, start: Any = 0) -> V:
        """Add to the number stored under the key, and return the sum. start: the number to start from if the key is
        missing.

        Numbers are int, float or Decimal. Raises WrongKind, a TypeError, for anything else.
        """
        sum: V = call_store(self.store.dict_increase, self.name, checked_key(key), amount, start)
        return sum

    def compare_and_set(self, key: K, expected: Any, value: Any, *, ttl_seconds: float | None = None) -> bool:
        """Set the key only if it has the expected value; return whether it was set.

        expected: the value that the key must have, or Dict.ABSENT if the key must not exist.
        value: the new value, or Dict.ABSENT to delete the key.
        """
        guards: list[DictGuard] = [(self.name, checked_key(key), [] if expected is MISSING else [expected])]
        changes: list[DictChange] = [(self.name, key, [] if value is MISSING else [value], checked_ttl(ttl_seconds))]
        return call_store(self.store.dicts_change, guards, changes)

    ABSENT: Any = MISSING
    """A marker for compare_and_set() that stands for a missing key."""

    def watch(
        self,
        prefix: str | bytes | None = None,
        *,
        initial: bool = False,
        after: int | None = None,
        timeout_seconds: float | None = None,
    ) -> Watch[K, V]:
        """Return an iterator over the changes from now on: `for change in accounts.watch("eu/")`.

        prefix: report only keys that start with this prefix.
        initial: whether to report the present items first.
        after: the `index` of another watch, to continue where that watch stopped.
        timeout_seconds: end the iteration after this time without a change; None for no limit.

        The iterator returns the newest value of each changed key; intermediate values may be skipped. A watch costs an
        occasional query, and memory for a copy of the watched items.

        If you pass `after`, the watch keeps no copy of the dict's items. It may repeat the last changes, but never
        misses a change silently. If too much has changed since the index `after`, the watch first yields a FellBehind
        object to report the gap.
        """

        if not isinstance(prefix, str | bytes | None):
            raise TypeError(f"prefix must be str or bytes, not {prefix!r}")

        def look(place: WatchPosition | None) -> tuple[WatchPosition, list[Any] | None]:
            now, changed = call_store(self.store.dict_changed, self.name, place and tuple(place), prefix)
            return WatchPosition(*now), changed

        def read() -> Iterator[tuple[K, V]]:
            return ((key, value) for key, value in self._pairs() if matches_prefix(key, prefix))

        what = Prefixed(change_topic(self.name), prefix or "")
        return Watch(look, read, what, initial=initial, after=after, timeout_seconds=timeout_seconds, store=self.store)

    def _pairs(self) -> Iterator[tuple[K, V]]:
        return ((key, value) for key, value in read_pages(self._page_of_items, lambda item: item[0]))

    def _page_of_items(self, position: int, removed_before: int) -> StructurePage:
        return call_store(self.store.dict_page, self.name, position, removed_before, True)

    def _page_of_keys(self, position: int, removed_before: int) -> StructurePage:
        return call_store(self.store.dict_page, self.name, position, removed_before, False)
