"""List: a replicated list with the methods of Python's list; and its state on the nodes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from math import isnan
from operator import index as integer
from operator import le
from typing import Any, SupportsIndex, TypeVar, overload

from geraft.errors import Refused, WrongKind
from geraft.objects.methods import command, query
from geraft.objects.values import has_part, unpack
from geraft.structures.base.handle import StructureHandle, call_store, slice_parts
from geraft.structures.base.pages import StructurePage, is_last, make_list_page
from geraft.structures.base.state import Structure, StructureState, register_structure
from geraft.structures.base.wrong_kind import wrong_kind

T = TypeVar("T")

MOVES_PER_COMPARISON = 16
"""Number of items that can be moved in memory in the time that one comparison takes."""
COMPARISONS_PER_SORTED_ITEM = 20
"""Approximate number of comparisons per item when a list is sorted."""

ListPosition = int | tuple[int | None, int | None, int | None]
"""An index, or the start, stop and step of a slice."""


@register_structure
class ListState(Structure):
    kind = "list"
    _is_frozen = False
    """Whether a snapshot is reading `items`. Commands may then append to the list, but must copy it before any other
    change.
    """

    def __init__(self) -> None:
        super().__init__()
        self.items: list[Any] = []
        self.changes = 0
        """A version number that changes with each write. list_replace compares it."""

    def is_empty(self) -> bool:
        return not self.items

    def thaw(self) -> None:
        """Copy the items if a snapshot is reading them. Call it before any change other than an append."""
        if self._is_frozen:
            self.items, self._is_frozen = self.items.copy(), False


class ListCommands(StructureState):
    """Commands and queries of lists."""

    def _changed(self, name: str, *, appends: bool = False) -> list[Any]:
        """Return the items of the list for a command that is about to change them.

        appends: True if the command only appends items.
        """
        held = self._find_or_add(ListState, name)
        held.changes = self._next_number()
        if held._is_frozen and not appends:
            held.thaw()
        return held.items

    @command
    def list_insert(self, name: str, values: list[Any], index: int | None = None) -> None:
        """Insert the values before an index; None: append them."""
        if values:
            items = self._changed(name, appends=index is None)
            place = len(items) if index is None else index
            self.context.work += 0 if index is None else len(items) // MOVES_PER_COMPARISON
            items[place:place] = values

    @command
    def list_set(self, name: str, place: ListPosition, values: list[Any]) -> bool:
        """Replace an item or a slice; return False if the index does not exist.

        Raises Refused if `place` is an extended slice whose length differs from the length of `values`.
        """
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        if isinstance(place, int):
            if not -len(items) <= place < len(items):
                return False
            self._changed(name)[place] = values[0]
            return True
        self.context.work += len(items) // MOVES_PER_COMPARISON
        if place[2] not in (None, 1) and len(range(len(items))[slice(*place)]) != len(values):
            raise Refused(
                f"attempt to assign sequence of size {len(values)} to extended slice of size"
                f" {len(range(len(items))[slice(*place)])}"
            )
        self._changed(name)[slice(*place)] = values
        self._drop_if_empty(name)
        return True

    @command
    def list_pop(self, name: str, index: int) -> list[Any]:
        """Remove the item at the index; return [item], or [] if there is none."""
        held = self._find(ListState, name)
        if held is None or not -len(held.items) <= index < len(held.items):
            return []
        self.context.work += len(held.items) // MOVES_PER_COMPARISON if index != -1 else 0
        value = self._changed(name).pop(index)
        self._drop_if_empty(name)
        return [value]

    @command
    def list_delete(self, name: str, place: tuple[int | None, int | None, int | None]) -> None:
        held = self._find(ListState, name)
        if held is not None:
            self.context.work += len(held.items) // MOVES_PER_COMPARISON
            del self._changed(name)[slice(*place)]
            self._drop_if_empty(name)

    @command
    def list_remove(self, name: str, value: Any) -> bool:
        """Remove the first equal item; return whether there was one."""
        held = self._find(ListState, name)
        if held is None:
            return False
        self.context.work += 2 * len(held.items)
        if value not in held.items:
            return False
        self._changed(name).remove(value)
        self._drop_if_empty(name)
        return True

    @command
    def list_reverse(self, name: str) -> None:
        held = self._find(ListState, name)
        if held is not None:
            self.context.work += len(held.items)
            self._changed(name).reverse()

    @command
    def list_sort(self, name: str, reverse: bool = False) -> None:
        held = self._find(ListState, name)
        if held is not None:
            self.context.work += COMPARISONS_PER_SORTED_ITEM * len(held.items)
            try:
                ordered = sorted(held.items, reverse=reverse)
            except TypeError:
                raise wrong_kind("the items of the list can't be compared with each other") from None
            if self.context.rules.strict_sorting and _lacks_order(ordered[::-1] if reverse else ordered):
                raise wrong_kind("the items of the list have no order, as with NaN or sets")
            self._changed(name)[:] = ordered

    @command
    def list_replace(self, name: str, changes: int, values: list[Any]) -> bool:
        """Replace all items if the list's version still equals `changes`; return whether they were replaced."""
        held = self._find(ListState, name)
        if (0 if held is None else held.changes) != changes:
            return False
        self._changed(name)[:] = values
        self._drop_if_empty(name)
        return True

    @query
    def list_get(self, name: str, place: ListPosition) -> list[Any]:
        """Return [item] for an index, or [] if there is none; for a slice, all its items."""
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        if not isinstance(place, int):
            return items[slice(*place)]
        return [items[place]] if -len(items) <= place < len(items) else []

    @query
    def list_length(self, name: str) -> tuple[int, int]:
        """Return the length of the list and its version."""
        held = self._find(ListState, name)
        return (0, 0) if held is None else (len(held.items), held.changes)

    @query
    def list_find(self, name: str, value: Any, start: int = 0, stop: int | None = None) -> tuple[int, int]:
        """Return the index of the first item that equals `value` (-1 if there is none), and the number of such
        items."""
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        try:
            found = items.index(value, start, len(items) if stop is None else stop)
        except ValueError:
            found = -1
        return found, items.count(value)

    @query
    def list_page(self, name: str, position: int) -> StructurePage:
        held = self._find(ListState, name)
        return (0, 0, []) if held is None else make_list_page(held.items, position)


class List(StructureHandle[ListCommands], MutableSequence[T]):
    """A replicated list. Each method is a single write or read in the cluster, and behaves like the method of Python's
    list.

        log = store.list("log")
        log.append("begun")

    Slices and the operator `+` return a plain list. If another caller changes the list, an index that you found earlier
    may point to a different item.
    """

    kind = "list"

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> Any:
        found = call_store(self.store.list_get, self.name, _list_position(index))
        if isinstance(index, slice):
            return found
        if not found:
            raise IndexError("list index out of range")
        return found[0]

    @overload
    def __setitem__(self, index: int, value: T) -> None: ...
    @overload
    def __setitem__(self, index: slice, value: Iterable[T]) -> None: ...
    def __setitem__(self, index: int | slice, value: Any) -> None:
        values = list(value) if isinstance(index, slice) else [value]
        try:
            done = call_store(self.store.list_set, self.name, _list_position(index), values)
        except WrongKind:
            raise
        except Refused as refused:
            raise ValueError(str(refused)) from None
        if not done:
            raise IndexError("list assignment index out of range")

    def __delitem__(self, index: int | slice) -> None:
        place = _list_position(index)
        if not isinstance(place, int):
            call_store(self.store.list_delete, self.name, place)
        elif not call_store(self.store.list_pop, self.name, place):
            raise IndexError("list assignment index out of range")

    def __len__(self) -> int:
        return call_store(self.store.list_length, self.name)[0]

    def __iter__(self) -> Iterator[T]:
        """Iterate over the items, page by page. If the list changes meanwhile, the iteration continues at the next
        index.
        """
        position = 0
        while True:
            position, _, packed = call_store(self.store.list_page, self.name, position)
            yield from map(unpack, packed)
            if is_last(packed):
                return

    def __reversed__(self) -> Iterator[T]:
        return reversed(self.copy())

    def __contains__(self, value: object) -> bool:
        return call_store(self.store.list_find, self.name, value)[0] >= 0

    def __eq__(self, other: object) -> bool:
        return self.copy() == (other.copy() if isinstance(other, List) else other)

    __hash__ = None  # type: ignore[assignment]

    def __lt__(self, other: list[T] | List[T]) -> bool:
        return self.copy() < _as_list(other)

    def __le__(self, other: list[T] | List[T]) -> bool:
        return self.copy() <= _as_list(other)

    def __gt__(self, other: list[T] | List[T]) -> bool:
        return self.copy() > _as_list(other)

    def __ge__(self, other: list[T] | List[T]) -> bool:
        return self.copy() >= _as_list(other)

    def __add__(self, other: list[Any] | List[Any]) -> list[Any]:
        return self.copy() + _as_list(other)

    def __radd__(self, other: list[Any]) -> list[Any]:
        return other + self.copy()

    def __mul__(self, times: SupportsIndex) -> list[T]:
        return self.copy() * times

    __rmul__ = __mul__

    def __iadd__(self, other: Iterable[T]) -> List[T]:  # type: ignore[misc]
        self.extend(other)
        return self

    def __imul__(self, times: SupportsIndex) -> List[T]:
        self._remake(lambda items: items * times)
        return self

    def insert(self, index: SupportsIndex, value: T) -> None:
        """Insert the value before the index."""
        call_store(self.store.list_insert, self.name, [value], integer(index))

    def append(self, value: T) -> None:
        """Add the value at the end."""
        call_store(self.store.list_insert, self.name, [value], None)

    def extend(self, values: Iterable[T]) -> None:
        """Add all values at the end, in one log entry."""
        call_store(self.store.list_insert, self.name, list(values))

    def pop(self, index: SupportsIndex = -1) -> T:
        """Remove and return the item at the index. Raises IndexError if there is no such item."""
        found = call_store(self.store.list_pop, self.name, integer(index))
        if not found:
            raise IndexError("pop index out of range" if len(self) else "pop from empty list")
        value: T = found[0]
        return value

    def remove(self, value: T) -> None:
        """Remove the first item that equals the value. Raises ValueError if there is none."""
        if not call_store(self.store.list_remove, self.name, value):
            raise ValueError("list.remove(x): x not in list")

    def clear(self) -> None:
        """Remove all items."""
        call_store(self.store.list_delete, self.name, (None, None, None))

    def copy(self) -> list[T]:
        """Return the items as a plain list."""
        return list(self)

    def index(self, value: Any, start: SupportsIndex = 0, stop: SupportsIndex = sys.maxsize) -> int:
        """Return the index of the first item that equals the value. Raises ValueError if there is none."""
        found, _ = call_store(self.store.list_find, self.name, value, integer(start), integer(stop))
        if found < 0:
            return [].index(value)  # raises ValueError with the message of this version of Python
        return found

    def count(self, value: Any) -> int:
        """Return the number of items that equal the value."""
        return call_store(self.store.list_find, self.name, value)[1]

    def reverse(self) -> None:
        """Reverse the order of the items in place."""
        call_store(self.store.list_reverse, self.name)

    def sort(self, *, key: Callable[[T], Any] | None = None, reverse: bool = False) -> None:
        """Sort like list.sort.

        With a key function, this process reads, sorts and writes the list, and repeats that if the list has changed
        meanwhile.
        """
        if key is None:
            [].sort(reverse=reverse)  # raises if this version of Python does
            call_store(self.store.list_sort, self.name, bool(reverse))
        else:
            self._remake(lambda items: sorted(items, key=key, reverse=reverse))

    def _remake(self, make: Callable[[list[T]], list[T]]) -> None:
        """Replace the items by make(items). Repeats that if another caller has changed the list meanwhile."""
        while True:
            _, changes = call_store(self.store.list_length, self.name)
            if call_store(self.store.list_replace, self.name, changes, make(self.copy())):
                return


def _as_list[T](other: list[T] | List[T]) -> list[T]:
    """Return a plain list, for comparison and concatenation."""
    return other.copy() if isinstance(other, List) else other


def _list_position(index: int | slice) -> Any:
    """Return an index or a slice in the form that commands take. Raises TypeError and ValueError, as a list does."""
    if isinstance(index, slice):
        return slice_parts(index)
    try:
        return integer(index)
    except TypeError:
        raise TypeError(f"list indices must be integers or slices, not {type(index).__name__}") from None


def _lacks_order(ordered: list[Any]) -> bool:
    """Return whether the sorted items lack a total order, as with NaN or sets. The result of a sort then depends on the
    version of Python.
    """
    try:
        if all(map(le, ordered, ordered[1:], strict=False)):
            return False
    except TypeError:  # a class of the user that defines only __lt__
        return False
    return has_part(ordered, lambda part: type(part) in (set, frozenset) or (type(part) is float and isnan(part)))
