"""List: a list that all nodes hold, with the methods of Python's; and its state on the nodes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from operator import index as integer
from typing import Any, SupportsIndex, TypeVar, overload

from geraft.errors import Refused, WrongKind
from geraft.objects.methods import command, query
from geraft.objects.values import unpack
from geraft.structures.handle import Handle, ask, place_of
from geraft.structures.pages import Page, page_of
from geraft.structures.state import Frame, Structure, structure

T = TypeVar("T")

Place = int | tuple[int | None, int | None, int | None]
"""An index, or the start, stop and step of a slice."""


@structure
class ListState(Structure):
    kind = "list"

    def __init__(self) -> None:
        super().__init__()
        self.items: list[Any] = []
        self.changes = 0
        """Another number after each change, for who replaces all of it."""

    def is_empty(self) -> bool:
        return not self.items


class ListCommands(Frame):
    """What a list can do."""

    def _changed(self, name: str) -> list[Any]:
        """The items, for a command that changes them."""
        held = self._find_or_add(ListState, name)
        held.changes = self._next_number()
        return held.items

    @command
    def list_insert(self, name: str, values: list[Any], index: int | None = None) -> None:
        """Put them before an index, or at the end."""
        if values:
            items = self._changed(name)
            place = len(items) if index is None else index
            items[place:place] = values

    @command
    def list_set(self, name: str, place: Place, values: list[Any]) -> bool:
        """Put them in place of what is there; False if nothing is at the index. Refused if a slice does not fit."""
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        if isinstance(place, int):
            if not -len(items) <= place < len(items):
                return False
            self._changed(name)[place] = values[0]
            return True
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
        """[what was there], or []."""
        held = self._find(ListState, name)
        if held is None or not -len(held.items) <= index < len(held.items):
            return []
        value = self._changed(name).pop(index)
        self._drop_if_empty(name)
        return [value]

    @command
    def list_delete(self, name: str, place: tuple[int | None, int | None, int | None]) -> None:
        if self._find(ListState, name) is not None:
            del self._changed(name)[slice(*place)]
            self._drop_if_empty(name)

    @command
    def list_remove(self, name: str, value: Any) -> bool:
        """Remove the first one that is equal; whether there was one."""
        held = self._find(ListState, name)
        if held is None or value not in held.items:
            return False
        self._changed(name).remove(value)
        self._drop_if_empty(name)
        return True

    @command
    def list_reverse(self, name: str) -> None:
        if self._find(ListState, name) is not None:
            self._changed(name).reverse()

    @command
    def list_sort(self, name: str, reverse: bool = False) -> None:
        held = self._find(ListState, name)
        if held is not None:
            try:
                ordered = sorted(held.items, reverse=reverse)
            except TypeError:
                raise WrongKind("wrong kind: the items of the list can't be compared with each other") from None
            self._changed(name)[:] = ordered

    @command
    def list_replace(self, name: str, changes: int, values: list[Any]) -> bool:
        """Put these in place of all, if the number of changes is still this one; whether it was."""
        held = self._find(ListState, name)
        if (0 if held is None else held.changes) != changes:
            return False
        self._changed(name)[:] = values
        self._drop_if_empty(name)
        return True

    @query
    def list_get(self, name: str, place: Place) -> list[Any]:
        """[what is at the index], [] if nothing is; or all of a slice."""
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        if not isinstance(place, int):
            return items[slice(*place)]
        return [items[place]] if -len(items) <= place < len(items) else []

    @query
    def list_length(self, name: str) -> tuple[int, int]:
        """And the number of its last change."""
        held = self._find(ListState, name)
        return (0, 0) if held is None else (len(held.items), held.changes)

    @query
    def list_find(self, name: str, value: Any, start: int = 0, stop: int | None = None) -> tuple[int, int]:
        """The first index at which an equal one stands, -1 if none does; and how many there are in all."""
        held = self._find(ListState, name)
        items = [] if held is None else held.items
        try:
            found = items.index(value, start, len(items) if stop is None else stop)
        except ValueError:
            found = -1
        return found, items.count(value)

    @query
    def list_page(self, name: str, position: int) -> Page:
        held = self._find(ListState, name)
        return (0, 0, []) if held is None else page_of(held.items, 0, position, 0)


class List(Handle[ListCommands], MutableSequence[T]):
    """A list that all nodes hold. Each method is one command or query, and does what that of Python's list does.

        log = store.list("log")
        log.append("begun")

    What slices and + give is a plain list. An index is worth what nobody else changes.
    """

    kind = "list"

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> Any:
        found = ask(self.store.list_get, self.name, _place(index))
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
            done = ask(self.store.list_set, self.name, _place(index), values)
        except WrongKind:
            raise
        except Refused as refused:
            raise ValueError(str(refused)) from None
        if not done:
            raise IndexError("list assignment index out of range")

    def __delitem__(self, index: int | slice) -> None:
        place = _place(index)
        if not isinstance(place, int):
            ask(self.store.list_delete, self.name, place)
        elif not ask(self.store.list_pop, self.name, place):
            raise IndexError("list assignment index out of range")

    def __len__(self) -> int:
        return ask(self.store.list_length, self.name)[0]

    def __iter__(self) -> Iterator[T]:
        """The items, a page at a time. Others may change the list meanwhile: then it goes on at the next index."""
        position = 0
        while True:
            position, _, packed = ask(self.store.list_page, self.name, position)
            if not packed:
                return
            yield from map(unpack, packed)

    def __reversed__(self) -> Iterator[T]:
        return reversed(self.copy())

    def __contains__(self, value: object) -> bool:
        return ask(self.store.list_find, self.name, value)[0] >= 0

    def __eq__(self, other: object) -> bool:
        return self.copy() == (other.copy() if isinstance(other, List) else other)

    __hash__ = None  # type: ignore[assignment]

    def __lt__(self, other: list[T] | List[T]) -> bool:
        return self.copy() < _plain(other)

    def __le__(self, other: list[T] | List[T]) -> bool:
        return self.copy() <= _plain(other)

    def __gt__(self, other: list[T] | List[T]) -> bool:
        return self.copy() > _plain(other)

    def __ge__(self, other: list[T] | List[T]) -> bool:
        return self.copy() >= _plain(other)

    def __add__(self, other: list[Any] | List[Any]) -> list[Any]:
        return self.copy() + _plain(other)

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
        ask(self.store.list_insert, self.name, [value], integer(index))

    def append(self, value: T) -> None:
        ask(self.store.list_insert, self.name, [value], None)

    def extend(self, values: Iterable[T]) -> None:
        ask(self.store.list_insert, self.name, list(values))

    def pop(self, index: SupportsIndex = -1) -> T:
        found = ask(self.store.list_pop, self.name, integer(index))
        if not found:
            raise IndexError("pop index out of range" if len(self) else "pop from empty list")
        value: T = found[0]
        return value

    def remove(self, value: T) -> None:
        if not ask(self.store.list_remove, self.name, value):
            raise ValueError("list.remove(x): x not in list")

    def clear(self) -> None:
        ask(self.store.list_delete, self.name, (None, None, None))

    def copy(self) -> list[T]:
        """Its items as a plain list."""
        return list(self)

    def index(self, value: Any, start: SupportsIndex = 0, stop: SupportsIndex = sys.maxsize) -> int:
        found, _ = ask(self.store.list_find, self.name, value, integer(start), integer(stop))
        if found < 0:
            raise ValueError(f"{value!r} is not in list")
        return found

    def count(self, value: Any) -> int:
        return ask(self.store.list_find, self.name, value)[1]

    def reverse(self) -> None:
        ask(self.store.list_reverse, self.name)

    def sort(self, *, key: Callable[[T], Any] | None = None, reverse: bool = False) -> None:
        """As list.sort. With a key the list is read, sorted here and written, again if others changed it meanwhile."""
        if key is None:
            [].sort(reverse=reverse)  # raises if this version of Python does
            ask(self.store.list_sort, self.name, bool(reverse))
        else:
            self._remake(lambda items: sorted(items, key=key, reverse=reverse))

    def _remake(self, make: Callable[[list[T]], list[T]]) -> None:
        """Put what is made of the items in their place, anew if others changed them meanwhile."""
        while True:
            _, changes = ask(self.store.list_length, self.name)
            if ask(self.store.list_replace, self.name, changes, make(self.copy())):
                return


def _plain(other: list[T] | List[T]) -> list[T]:
    """What a list of Python's can be compared with and added to."""
    return other.copy() if isinstance(other, List) else other


def _place(index: int | slice) -> Any:
    """As commands take it. Raises TypeError and ValueError, as a list does."""
    if isinstance(index, slice):
        return place_of(index)
    try:
        return integer(index)
    except TypeError:
        raise TypeError(f"list indices must be integers or slices, not {type(index).__name__}") from None
