"""Set: a set that all nodes hold, with the methods of Python's; and its state on the nodes."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, MutableSet
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, TypeVar

from geraft.objects.methods import command, query
from geraft.structures.handle import Handle, ask, hashed
from geraft.structures.pages import Page, page_of, read_pages
from geraft.structures.state import Collection, Frame, structure

S = TypeVar("S")
T = TypeVar("T")


@structure
class SetState(Collection):
    kind = "set"
    items_in = "values"

    def __init__(self) -> None:
        super().__init__()
        self.values: dict[Any, None] = {}
        """In the order in which they came, which is the same on all nodes, as that of a set is not."""
        self.removed = 0

    def is_empty(self) -> bool:
        return not self.values

    def __contains__(self, value: Any) -> bool:
        return value in self.values

    def add(self, values: Iterable[Any]) -> None:
        if self._hash is not None:
            for value in values:
                self.item_changes(value)
        self.values.update(dict.fromkeys(values))

    def remove(self, value: Any) -> None:
        self.item_changes(value)
        del self.values[value]
        self.removed += 1


class SetCommands(Frame):
    """What a set can do."""

    @command
    def set_add(self, name: str, values: list[Any]) -> int:
        """How many were new."""
        if not values:
            return 0
        held = self._find_or_add(SetState, name)
        before = len(held.values)
        held.add(values)
        return len(held.values) - before

    @command
    def set_remove(self, name: str, values: list[Any]) -> int:
        """How many were there."""
        return self._remove_all(SetState, name, values)

    @command
    def set_keep(self, name: str, values: list[Any]) -> None:
        """Remove all others."""
        held = self._find(SetState, name)
        if held is not None:
            kept = dict.fromkeys(values)
            for value in [value for value in held.values if value not in kept]:
                held.remove(value)
            self._drop_if_empty(name)

    @command
    def set_swap(self, name: str, values: list[Any]) -> None:
        """Remove those that are there, and add the others."""
        if values:
            held = self._find_or_add(SetState, name)
            for value in dict.fromkeys(values):
                if value in held.values:
                    held.remove(value)
                else:
                    held.add([value])
            self._drop_if_empty(name)

    @command
    def set_pop(self, name: str) -> list[Any]:
        """[the value that came last], which is gone; or []."""
        held = self._find(SetState, name)
        if held is None:
            return []
        value = next(reversed(held.values))
        held.remove(value)
        self._drop_if_empty(name)
        return [value]

    @query
    def set_has(self, name: str, value: Any) -> bool:
        held = self._find(SetState, name)
        return held is not None and value in held.values

    @query
    def set_length(self, name: str) -> int:
        held = self._find(SetState, name)
        return 0 if held is None else len(held.values)

    @query
    def set_page(self, name: str, position: int, removed_before: int) -> Page:
        held = self._find(SetState, name)
        return (0, 0, []) if held is None else page_of(held.values, held.removed, position, removed_before)


def _of_sets(operation: Callable[[Any, Any], Any]) -> tuple[Callable[[Any, Any], Any], Callable[[Any, Any], Any]]:
    """The methods by which Set answers as Python's own sets do, standing on the left of the other one, or on the right.

    What is no set gets NotImplemented, which becomes a TypeError.
    """

    def between(one: object, other: object) -> Any:
        if not (isinstance(one, AbstractSet) and isinstance(other, AbstractSet)):
            return NotImplemented
        return operation(*(held.copy() if isinstance(held, Set) else held for held in (one, other)))

    return between, lambda of, other: between(other, of)


class Set(Handle[SetCommands], MutableSet[T]):
    """A set that all nodes hold. Each method is one command or query, and does what that of Python's set does.

        seen = store.set("seen")
        if seen.add_new(order): ...

    What operators as & give is a plain set.
    """

    kind = "set"

    def __contains__(self, value: object) -> bool:
        return ask(self.store.set_has, self.name, _sought(value))

    def __len__(self) -> int:
        return ask(self.store.set_length, self.name)

    def __iter__(self) -> Iterator[T]:
        """The values, a page at a time. Others may change the set meanwhile: what is there all the time comes once."""
        return read_pages(lambda *place: ask(self.store.set_page, self.name, *place), lambda value: value)

    def add(self, value: T) -> None:
        self.add_new(value)

    def add_new(self, value: T) -> bool:
        """Add it; whether it was new. So of all who add the same value, one is told that he is the first."""
        return bool(ask(self.store.set_add, self.name, [hashed(value)]))

    def discard(self, value: T) -> None:
        ask(self.store.set_remove, self.name, [_sought(value)])

    def remove(self, value: T) -> None:
        if not ask(self.store.set_remove, self.name, [_sought(value)]):
            raise KeyError(value)

    def pop(self) -> T:
        found = ask(self.store.set_pop, self.name)
        if not found:
            raise KeyError("pop from an empty set")
        value: T = found[0]
        return value

    def clear(self) -> None:
        ask(self.store.set_keep, self.name, [])

    def copy(self) -> set[T]:
        """Its values as a plain set."""
        return set(self)

    # Each in one entry of the log: nobody sees a part of it

    def update(self, *others: Iterable[T]) -> None:
        ask(self.store.set_add, self.name, _values_of(others))

    def difference_update(self, *others: Iterable[Any]) -> None:
        ask(self.store.set_remove, self.name, _values_of(others))

    def intersection_update(self, *others: Iterable[Any]) -> None:
        if others:
            first, *more = others
            ask(self.store.set_keep, self.name, list(set(first).intersection(*more)))

    def symmetric_difference_update(self, other: Iterable[T]) -> None:
        ask(self.store.set_swap, self.name, _values_of([other]))

    def __ior__(self, other: AbstractSet[T]) -> Set[T]:  # type: ignore[override,misc]
        return self._changed(self.update, other)

    def __isub__(self, other: AbstractSet[Any]) -> Set[T]:
        return self._changed(self.difference_update, other)

    def __iand__(self, other: AbstractSet[Any]) -> Set[T]:
        return self._changed(self.intersection_update, other)

    def __ixor__(self, other: AbstractSet[T]) -> Set[T]:  # type: ignore[override,misc]
        return self._changed(self.symmetric_difference_update, other)

    def _changed(self, change: Callable[[AbstractSet[Any]], None], other: object) -> Set[T]:
        """NotImplemented, which becomes a TypeError, if the other one is no set: only methods take anything."""
        if not isinstance(other, AbstractSet):
            return NotImplemented  # type: ignore[no-any-return]
        change(other)
        return self

    # These read all of it

    if TYPE_CHECKING:

        def __or__(self, other: AbstractSet[S]) -> set[T | S]: ...
        def __and__(self, other: AbstractSet[Any]) -> set[T]: ...
        def __sub__(self, other: AbstractSet[Any]) -> set[T]: ...
        def __xor__(self, other: AbstractSet[S]) -> set[T | S]: ...
    else:
        __or__, __ror__ = _of_sets(operator.or_)
        __and__, __rand__ = _of_sets(operator.and_)
        __sub__, __rsub__ = _of_sets(operator.sub)
        __xor__, __rxor__ = _of_sets(operator.xor)
        __le__, __ge__ = _of_sets(operator.le)
        __lt__, __gt__ = _of_sets(operator.lt)
        __eq__ = _of_sets(operator.eq)[0]
        __hash__ = None

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        return self.copy().isdisjoint(other)

    def union(self, *others: Iterable[Any]) -> set[Any]:
        return self.copy().union(*others)

    def intersection(self, *others: Iterable[Any]) -> set[T]:
        return self.copy().intersection(*others)

    def difference(self, *others: Iterable[Any]) -> set[T]:
        return self.copy().difference(*others)

    def symmetric_difference(self, other: Iterable[Any]) -> set[Any]:
        return self.copy().symmetric_difference(other)

    def issubset(self, other: Iterable[Any]) -> bool:
        return self.copy().issubset(other)

    def issuperset(self, other: Iterable[Any]) -> bool:
        return self.copy().issuperset(other)


def _sought(value: Any) -> Any:
    """What is looked for, to see whether it is there: Python lets a set stand for the frozenset that is equal."""
    return frozenset(value) if isinstance(value, set) else hashed(value)


def _values_of(others: Iterable[Iterable[Any]]) -> list[Any]:
    """All different ones, in a row."""
    return list(dict.fromkeys(value for other in others for value in other))
