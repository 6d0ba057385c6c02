"""Set: a replicated set with the methods of Python's set; and its state on the nodes."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, MutableSet
from collections.abc import Set as AbstractSet
from dataclasses import is_dataclass
from datetime import timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, TypeVar
from uuid import UUID

from geraft.errors import ArgumentRefused
from geraft.objects.methods import command, query
from geraft.objects.values import Unserializable, pack, parts_of
from geraft.structures.base.handle import StructureHandle, call_store, checked_key
from geraft.structures.base.pages import StructurePage, make_page, read_pages
from geraft.structures.base.state import Collection, StructureState, last_key, register_structure

S = TypeVar("S")
T = TypeVar("T")


@register_structure
class SetState(Collection):
    kind = "set"
    items_attribute = "values"
    chosen_keys = frozenset({"values"})

    def __init__(self) -> None:
        super().__init__()
        self.values: dict[Any, None] = {}
        """The values in insertion order, which is the same on all nodes, unlike the order of a Python set."""
        self.removed = 0

    def is_empty(self) -> bool:
        return not self.values

    def __contains__(self, value: Any) -> bool:
        return value in self.values

    def add(self, values: Iterable[Any]) -> None:
        for value in values:
            if type(value) is not str:
                self.seed("values", value)
            self.item_changes(value)
            self.values[value] = None

    def remove(self, value: Any) -> None:
        self.item_changes(value)
        del self.values[value]
        self.removed += 1


class SetCommands(StructureState):
    """Commands and queries of sets."""

    @command
    def set_add(self, name: str, values: list[Any]) -> int:
        """Add the values; return how many were new."""
        if not values:
            return 0
        held = self._find_or_add(SetState, name)
        before = len(held.values)
        held.add(values)
        return len(held.values) - before

    @command
    def set_remove(self, name: str, values: list[Any]) -> int:
        """Remove the values; return how many existed."""
        return self._remove_all(SetState, name, values)

    @command
    def set_keep(self, name: str, values: list[Any]) -> None:
        """Remove all values but these."""
        held = self._find(SetState, name)
        if held is not None:
            self.context.work += len(held.values)
            kept = dict.fromkeys(values)
            for value in [value for value in held.values if value not in kept]:
                held.remove(value)
            self._drop_if_empty(name)

    @command
    def set_swap(self, name: str, values: list[Any]) -> None:
        """Remove each given value that is in the set, and add the other given values."""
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
        """Remove the value that was added last; return [value], or [] if the set is empty."""
        held = self._find(SetState, name)
        if held is None:
            return []
        value = last_key(held.values)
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
    def set_page(self, name: str, position: int, removed_before: int) -> StructurePage:
        held = self._find(SetState, name)
        if held is None:
            return 0, 0, []
        return make_page(held, self._windows_of(held), held.values, lambda value: value, position, removed_before)

    set_page.of_node = True


def _set_operators(operation: Callable[[Any, Any], Any]) -> tuple[Callable[[Any, Any], Any], Callable[[Any, Any], Any]]:
    """Return the two methods that implement a set operator: one for a Set as left operand, one for a Set as right
    operand.

    For an operand that is not a set they return NotImplemented, which Python turns into a TypeError.
    """

    def between(one: object, other: object) -> Any:
        if not (isinstance(one, AbstractSet) and isinstance(other, AbstractSet)):
            return NotImplemented
        return operation(*(held.copy() if isinstance(held, Set) else held for held in (one, other)))

    return between, lambda of, other: between(other, of)


class Set(StructureHandle[SetCommands], MutableSet[T]):
    """A replicated set. Each method is a single write or read in the cluster, and behaves like the method of Python's
    set.

        seen = store.set("seen")
        if seen.add_new(order): ...

    Operators such as & return a plain set.
    """

    kind = "set"

    def __contains__(self, value: object) -> bool:
        return call_store(self.store.set_has, self.name, _lookup_key(value))

    def __len__(self) -> int:
        return call_store(self.store.set_length, self.name)

    def __iter__(self) -> Iterator[T]:
        """Iterate over the values, page by page. A value that exists throughout the iteration is returned
        exactly once.
        """
        return read_pages(lambda *place: call_store(self.store.set_page, self.name, *place), lambda value: value)

    def add(self, value: T) -> None:
        """Add the value, unless the set already has it."""
        self.add_new(value)

    def add_new(self, value: T) -> bool:
        """Add the value; return whether it was new. If several callers add the same value, exactly one caller gets
        True."""
        return bool(call_store(self.store.set_add, self.name, [checked_key(value)]))

    def discard(self, value: T) -> None:
        """Remove the value if the set has it."""
        call_store(self.store.set_remove, self.name, [_lookup_key(value)])

    def remove(self, value: T) -> None:
        """Remove the value. Raises KeyError if it is missing."""
        if not call_store(self.store.set_remove, self.name, [_lookup_key(value)]):
            raise KeyError(value)

    def pop(self) -> T:
        """Remove and return one value. Raises KeyError if the set is empty."""
        found = call_store(self.store.set_pop, self.name)
        if not found:
            raise KeyError("pop from an empty set")
        value: T = found[0]
        return value

    def clear(self) -> None:
        """Remove all values."""
        call_store(self.store.set_keep, self.name, [])

    def copy(self) -> set[T]:
        """Return the values as a plain set."""
        return set(self)

    # Atomic: each is one log entry

    def update(self, *others: Iterable[T]) -> None:
        """Add the values of all arguments, in one log entry."""
        call_store(self.store.set_add, self.name, _values_of(map(self._ordered, others)))

    def difference_update(self, *others: Iterable[Any]) -> None:
        call_store(self.store.set_remove, self.name, _values_of(others))

    def intersection_update(self, *others: Iterable[Any]) -> None:
        if others:
            first, *more = others
            call_store(self.store.set_keep, self.name, list(set(first).intersection(*more)))

    def symmetric_difference_update(self, other: Iterable[T]) -> None:
        call_store(self.store.set_swap, self.name, _values_of([self._ordered(other)]))

    def _ordered(self, values: Iterable[T]) -> Iterable[T]:
        """Return the values in an order that is the same on all nodes.

        A Python set that a command passes is sorted. Its iteration order differs between nodes, and would otherwise
        determine the order of the replicated set.
        """
        if not isinstance(values, set | frozenset) or self.store._geraft_link_or_none() is not None:
            return values
        if not self.store.context.rules.strict_values and all(map(_has_fixed_hash, values)):
            return values  # logs of level 2 and below added the members in Python's order
        try:
            return sorted(values, key=pack)
        except Unserializable as error:
            raise ArgumentRefused(f"a set can't hold this value: {error}") from None

    def __ior__(self, other: AbstractSet[T]) -> Set[T]:  # type: ignore[override,misc]
        return self._changed(self.update, other)

    def __isub__(self, other: AbstractSet[Any]) -> Set[T]:
        return self._changed(self.difference_update, other)

    def __iand__(self, other: AbstractSet[Any]) -> Set[T]:
        return self._changed(self.intersection_update, other)

    def __ixor__(self, other: AbstractSet[T]) -> Set[T]:  # type: ignore[override,misc]
        return self._changed(self.symmetric_difference_update, other)

    def _changed(self, change: Callable[[AbstractSet[Any]], None], other: object) -> Set[T]:
        """Apply an in-place operator. Returns NotImplemented, which Python turns into a TypeError, if `other` is not a
        set.
        """
        if not isinstance(other, AbstractSet):
            return NotImplemented  # type: ignore[no-any-return]
        change(other)
        return self

    # These read the whole set

    if TYPE_CHECKING:

        def __or__(self, other: AbstractSet[S]) -> set[T | S]: ...
        def __and__(self, other: AbstractSet[Any]) -> set[T]: ...
        def __sub__(self, other: AbstractSet[Any]) -> set[T]: ...
        def __xor__(self, other: AbstractSet[S]) -> set[T | S]: ...
    else:
        __or__, __ror__ = _set_operators(operator.or_)
        __and__, __rand__ = _set_operators(operator.and_)
        __sub__, __rsub__ = _set_operators(operator.sub)
        __xor__, __rxor__ = _set_operators(operator.xor)
        __le__, __ge__ = _set_operators(operator.le)
        __lt__, __gt__ = _set_operators(operator.lt)
        __eq__ = _set_operators(operator.eq)[0]
        __hash__ = None

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        """Return whether the set has no value in common with `other`. Reads the whole set."""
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


def _lookup_key(value: Any) -> Any:
    """Return the value to look up. As in Python, a set stands for the equal frozenset."""
    return frozenset(value) if isinstance(value, set) else checked_key(value)


def _has_fixed_hash(value: Any) -> bool:
    """Return whether the value has the same hash in every process."""
    if type(value) in (tuple, frozenset) or is_dataclass(value):
        return all(map(_has_fixed_hash, parts_of(value)))
    return isinstance(value, int | float | Decimal | UUID | timedelta)


def _values_of(others: Iterable[Iterable[Any]]) -> list[Any]:
    """Return the values of all iterables, without duplicates."""
    return list(dict.fromkeys(value for other in others for value in other))
