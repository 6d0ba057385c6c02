"""Opened values: the classes that a sealed value of the leader's working copy has while a call may change it.

A value is opened in place when the call reaches it, so the cost follows what the call reaches. A value that the call
has reached by an unwatched route is still sealed, and raises ReadOnly when it is changed. So a missing override below
costs time, and can't lose a change.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, ItemsView, Iterable, Iterator, MutableMapping, ValuesView
from contextvars import ContextVar
from functools import cache
from itertools import count
from typing import Any

from geraft.objects.outcomes.sealed import (
    MUTATORS,
    SCALARS,
    ReadOnly,
    disguised_subclass,
    fields_of,
    is_record,
    put,
    refusals,
    refuse_change,
    sealed_copy,
    sealed_kinds,
    set_class,
)
from geraft.objects.registry import by_kind

MISSING: Any = object()


class Watch:
    """What a call has done with one opened container.

    before: the earlier items of a sequence.
    reached: for a dict, the keys of the opened values. For a sequence, the last known position of each, by its id().
    removed, written: the keys of a dict or set. Each written key maps to whether it is new, in the order of that.
    is_rewritten: whether a method was called whose effect these attributes do not describe.
    is_in_place: whether the Draft has found the container in its earlier place.
    """

    __slots__ = ("before", "is_in_place", "is_rewritten", "opened", "reached", "removed", "whole", "written")

    def __init__(self, opened: OpenedValues, whole: Any, before: Any) -> None:
        self.opened, self.whole, self.before = opened, whole, before
        self.is_rewritten = self.is_in_place = False
        self.reached: dict[Any, Any] = {}
        self.removed: dict[Any, None] = {}
        self.written: dict[Any, bool] = {}

    def reach(self, key: Any, value: Any) -> Any:
        """Open the item under this key or at this position, and return it."""
        if type(value) not in SCALARS and key not in self.written and self.opened.open(value):
            self.note_reached(key, value)
        return value

    def note_reached(self, key: Any, value: Any) -> None:
        self.reached[key if self.before is None else id(value)] = key

    def scan(self, pairs: Iterable[tuple[Any, Any]], *, with_keys: bool = False) -> Iterator[Any]:
        """Yield the items of an iteration. Most of its dataclasses are only read, so they open when they need to."""
        scanned, places = self.opened.scanned, self.opened.places
        for key, value in pairs:
            if (kind := type(value)) in _lazy_records:
                scanned.setdefault(id(value), len(places))
                places += self, key, value
            elif kind not in SCALARS:
                self.reach(key, value)
            yield (key, value) if with_keys else value

    def remove(self, key: Any) -> None:
        self.removed[key] = None
        self.written.pop(key, None)


class OpenedValues:
    """The values that one call may change. Use it as a context manager around the call.

    attributes: the user's attributes before the call.
    opens_all: whether a value is opened with all its parts, as for the second attempt after a ReadOnly.
    by_id: each opened value, with its Watch, or with the earlier parts of a tuple or dataclass.
    places: for each dataclass that an iteration has yielded, its container's Watch, its key and itself. The list is
    flat, as a tuple for each would start the garbage collector, which takes most of the time in a large state.
    scanned: the first position in `places` of each of these dataclasses, by its id.
    """

    def __init__(self, attributes: dict[str, Any], *, opens_all: bool) -> None:
        self.attributes = attributes
        self._opens_all = opens_all
        self._is_closed = False
        self.refused: list[ReadOnly] = []
        self.by_id: dict[int, tuple[Any, Any]] = {}
        self.places: list[Any] = []
        self.scanned: dict[int, int] = {}

    def open(self, value: Any) -> bool:
        """Let the call change this value. Return whether it is a value of the working copy that has parts."""
        if id(value) in self.by_id:
            return True
        kind = type(value)
        if self._is_closed:  # an iterator has outlived its call
            return False
        if kind in _open_kinds:
            self._open_container(value)
            return True
        if kind is tuple:
            parts = value
        elif kind in _watched_records:
            if (at := self.scanned.get(id(value))) is not None:
                self.places[at].note_reached(self.places[at + 1], value)
            set_class(value, value.__class__)
            parts = list(fields_of(value).values())
        elif is_record(kind) and kind.__dataclass_params__.frozen:
            parts = list(fields_of(value).values())
        else:
            return False
        self.by_id[id(value)] = value, parts
        for part in parts:
            if type(part) not in SCALARS:
                self.open(part)
        return True

    def _open_container(self, value: Any) -> None:
        plain = value.__class__
        before = None
        if plain is list or plain is deque:
            before = getattr(value, "_watch", None) or list(value)  # the Draft leaves the copy of a long list there
        value._watch = watch = Watch(self, value, before)
        self.by_id[id(value)] = value, watch
        set_class(value, _open_kinds[type(value)])
        if self._opens_all and plain is not set:
            for key, part in dict.items(value) if before is None else enumerate(before):
                watch.reach(key, part)
        elif before:
            watch.reach(0, before[0])  # heapq returns the first item

    def __enter__(self) -> None:
        self._token, refusals[self] = running.set(self), self.refused
        for value in self.attributes.values() if self._opens_all else ():
            self.open(value)

    def __exit__(self, *_: object) -> None:
        """Seal all opened values."""
        running.reset(self._token)
        del refusals[self]
        self._is_closed = True
        for value, watch in self.by_id.values():
            kind = value.__class__
            if type(watch) is Watch:
                set_class(value, sealed_kinds[kind])
                value._watch = None
            elif kind is not tuple and not kind.__dataclass_params__.frozen:
                set_class(
                    value, _record_class(kind, [getattr(value, name, None) for name in by_kind[kind].fields or ()])
                )


running: ContextVar[OpenedValues | None] = ContextVar("running", default=None)
"""The opened values of the call that runs in this thread or greenlet."""


# Dataclasses ----------------------------------------------------------------------------------------------------------

_watched_records: set[type] = set()
_lazy_records: set[type] = set()
"""Those of these classes that notice each change. A class with its own __setattr__ has methods that bypass it."""


def working_copy_of(value: Any) -> Any:
    """Return a sealed copy that a call can open."""
    return sealed_copy(value, _record_class)


def _record_class(kind: type, parts: Iterable[Any]) -> type:
    return _watched_record(kind, is_flat=not any(map(_may_be_mutable, parts)))


def _may_be_mutable(part: Any) -> bool:
    kind = part.__class__
    return kind not in SCALARS and (kind in MUTATORS or kind is tuple or is_record(kind))


def _open_if_scanned(record: Any) -> bool:
    opened = running.get()
    return opened is not None and id(record) in opened.scanned and opened.open(record)


def _opening(change: Callable[..., None]) -> Callable[..., None]:
    def call(record: Any, *args: Any) -> None:
        (change if _open_if_scanned(record) else refuse_change)(record, *args)

    return call


@cache
def _watched_record(kind: Any, *, is_flat: bool) -> type:
    """Return the class of a dataclass in the working copy. is_flat: whether no field has mutable parts."""

    def get(record: Any, name: str) -> Any:
        value = kind.__getattribute__(record, name)
        if type(value) not in SCALARS and name != "__class__" and _may_be_mutable(value):
            _open_if_scanned(record)
        return value

    def get_dict(record: Any) -> Any:
        attributes = super(made, record).__dict__  # type: ignore[arg-type]
        if running.get() is not None and not _open_if_scanned(record):
            refuse_change(record)  # this dict would let the call change the record unnoticed
        return attributes

    members: dict[str, Any] = {"__setattr__": _opening(setattr), "__delattr__": _opening(delattr)}
    members["__dict__"] = property(get_dict)
    made = disguised_subclass(kind, members if is_flat else members | {"__getattribute__": get})
    _watched_records.add(made)
    if kind.__setattr__ is object.__setattr__:
        _lazy_records.add(made)
    return made


# Containers -----------------------------------------------------------------------------------------------------------


class _Items(ItemsView[Any, Any]):
    _mapping: Any

    def __repr__(self) -> str:
        return repr(self._mapping.__class__.items(self._mapping))

    def __contains__(self, item: Any) -> bool:
        return item in dict.items(self._mapping)

    def __iter__(self) -> Iterator[Any]:
        return _scan_dict(self._mapping, iter, with_keys=True)

    def __reversed__(self) -> Iterator[Any]:
        return _scan_dict(self._mapping, reversed, with_keys=True)


class _Values(ValuesView[Any]):
    _mapping: Any

    def __repr__(self) -> str:
        return repr(self._mapping.__class__.values(self._mapping))

    def __iter__(self) -> Iterator[Any]:
        return _scan_dict(self._mapping, iter, with_keys=False)

    def __reversed__(self) -> Iterator[Any]:
        return _scan_dict(self._mapping, reversed, with_keys=False)


def _scan_dict(whole: Any, order: Callable[[Any], Iterator[Any]], *, with_keys: bool) -> Iterator[Any]:
    watch: Watch = whole._watch
    return watch.scan(order(whole.__class__.items(whole)), with_keys=with_keys)


class _OpenDict:
    def __getitem__(self: Any, key: Any) -> Any:
        value = dict.get(self, key, MISSING)
        if type(value) in SCALARS:
            return value
        return dict.__getitem__(self, key) if value is MISSING else self._watch.reach(key, value)

    def __setitem__(self: Any, key: Any, value: Any) -> None:
        if (earlier := dict.get(self, key, MISSING)) is not value:
            put(self, key, value)
            self._watch.written.setdefault(key, earlier is MISSING)

    def __delitem__(self: Any, key: Any) -> None:
        self.__class__.__delitem__(self, key)
        self._watch.remove(key)

    def __iter__(self: Any) -> Any:
        return self.__class__.__iter__(self)  # with this override, dict(self) and {**self} call __getitem__

    def __ior__(self: Any, other: Any) -> Any:
        if self.__class__ is Counter:
            return Counter.__ior__(self, other)
        self.update(other)
        return self

    def items(self: Any) -> _Items:
        return _Items(self)

    def values(self: Any) -> _Values:
        return _Values(self)

    def get(self: Any, key: Any, default: Any = None, /) -> Any:
        value = dict.get(self, key, MISSING)
        return value if type(value) in SCALARS else default if value is MISSING else self._watch.reach(key, value)

    def setdefault(self: Any, key: Any, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self: Any, key: Any, default: Any = MISSING) -> Any:
        if key not in self:
            if default is MISSING:
                raise KeyError(key)
            return default
        value = self[key]
        del self[key]
        return value

    def popitem(self: Any, last: bool = True) -> Any:
        if not self:
            raise KeyError("dictionary is empty")
        key = next(reversed(self) if last else iter(self))
        return key, self.pop(key)

    def move_to_end(self: Any, key: Any, last: bool = True) -> None:
        self[key] = self.pop(key)
        if not last:
            OrderedDict.move_to_end(self, key, last)
            self._watch.is_rewritten = True

    def update(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if self.__class__ is Counter:
            for key, number in Counter(*args, **kwargs).items():
                self[key] = self[key] + number
        else:
            MutableMapping.update(self, *args, **kwargs)

    subtract = Counter.subtract


class _OpenSet:
    def add(self: Any, key: Any) -> None:
        if key not in self:
            set.add(self, key)
            self._watch.written[key] = True

    def discard(self: Any, key: Any) -> None:
        if key in self:
            self.remove(key)

    def remove(self: Any, key: Any) -> None:
        set.remove(self, key)
        self._watch.remove(frozenset(key) if isinstance(key, set) else key)

    def pop(self: Any) -> Any:
        self._watch.remove(key := set.pop(self))
        return key

    def update(self: Any, *others: Iterable[Any]) -> None:
        for key in [key for other in others for key in other]:
            self.add(key)

    def difference_update(self: Any, *others: Iterable[Any]) -> None:
        for key in [key for other in others for key in other]:
            self.discard(key)

    def __ior__(self: Any, other: Any) -> Any:
        return (self.update(other) or self) if isinstance(other, set | frozenset) else NotImplemented

    def __isub__(self: Any, other: Any) -> Any:
        return (self.difference_update(other) or self) if isinstance(other, set | frozenset) else NotImplemented


class _OpenSequence:
    def __getitem__(self: Any, index: Any) -> Any:
        found = self.__class__.__getitem__(self, index)
        if type(index) is not slice:
            return self._watch.reach(index, found)
        return list(self._watch.scan(zip(range(len(self))[index], found, strict=True)))

    def __iter__(self: Any) -> Any:
        return self._watch.scan(enumerate(self.__class__.__iter__(self)))

    def __reversed__(self: Any) -> Any:
        return self._watch.scan(zip(count(len(self) - 1, -1), self.__class__.__reversed__(self), strict=False))

    def __add__(self: Any, other: Any) -> Any:
        return self.copy() + (other.copy() if isinstance(other, list | deque) else other)

    def __mul__(self: Any, count: Any) -> Any:
        return self.copy() * count

    __rmul__ = __mul__

    def __radd__(self: Any, other: Any) -> Any:
        self.copy()  # it reaches the items
        return NotImplemented  # so that += still changes the other list in place

    def copy(self: Any) -> Any:
        return list(self) if isinstance(self, list) else deque(self, self.maxlen)

    def append(self: Any, value: Any) -> None:
        self.__class__.append(self, value)

    def extend(self: Any, values: Iterable[Any]) -> None:
        self.__class__.extend(self, values)

    def __iadd__(self: Any, values: Iterable[Any]) -> Any:  # type: ignore[misc]
        return self.__class__.__iadd__(self, values)


def _rewriting(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._watch.is_rewritten = True
        found = method(self, *args, **kwargs)
        return found if found is self else self._watch.reach(-1, found)  # a removed item may be put back

    return call


def _open_kind(kind: Any) -> type:
    own = _OpenSet if kind is set else _OpenDict if issubclass(kind, dict) else _OpenSequence
    members: dict[str, Any] = {name: _rewriting(getattr(kind, name)) for name in MUTATORS[kind]}
    members |= {
        name: method
        for name, method in vars(own).items()
        if callable(method) and hasattr(kind, name.replace("__radd", "__add"))
    }
    return type(kind.__name__, (sealed_kinds[kind],), members | {"__slots__": ()})


_open_kinds = {sealed_kinds[kind]: _open_kind(kind) for kind in MUTATORS}
