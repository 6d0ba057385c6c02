"""SortedSet: members ordered by their scores; and its state on the nodes."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Set
from typing import Any, Self, TypeVar

from sortedcontainers import SortedList

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.objects.old_data.calls import old_pop_error
from geraft.objects.registry import by_kind
from geraft.objects.values import has_dataclass, pack, parts_of, unpack
from geraft.structures.base.handle import StructureHandle, call_store, checked_key, slice_parts
from geraft.structures.base.pages import is_last, pack_page
from geraft.structures.base.state import Collection, StructureState, register_structure
from geraft.structures.base.views import PagedItems, PagedKeys, PagedValues
from geraft.structures.collections.dict_state import add_numbers
from geraft.structures.collections.dicts import MISSING

T = TypeVar("T")

SortKey = tuple[Any, bytes, Any]
"""Score, tie-breaker for members of equal score, and the member."""


@register_structure
class SortedSetState(Collection):
    kind = "sorted set"
    items_attribute = "scores"
    chosen_keys = frozenset({"scores"})

    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[Any, Any] = {}
        self._places: dict[Any, SortKey] = {}
        self._order: Any = SortedList()
        self._is_old = False
        """Whether the members have the order of the feature levels below 8."""
        self._has_dataclass = False
        """Whether a dataclass has been sorted in that order."""

    def fork(self) -> Self:
        fork, order = super().fork(), self._order
        fork._order = SortedList()  # its copy() would sort all items again
        vars(fork._order).update(_lists=list(map(list, order._lists)), _maxes=list(order._maxes), _len=len(order))
        return fork

    def restored(self) -> None:
        places = (
            (member, (score, member_order(member, self._is_old), member)) for member, score in self.scores.items()
        )
        self._places = type(self.scores)(places)
        self._order = SortedList(self._places.values())

    def sort_again(self, *, is_old: bool) -> None:
        self._is_old = is_old
        for score, _, member in [place for place in self._order if has_dataclass(place[2])]:
            self._has_dataclass = True
            self._order.remove(self._places[member])
            place = self._places[member] = score, member_order(member, is_old), member
            self._order.add(place)

    def is_empty(self) -> bool:
        return not self.scores

    def __contains__(self, member: Any) -> bool:
        return member in self.scores

    def put(self, member: Any, score: Any) -> None:
        if type(member) is not str:
            self.seed("scores", member)
            self.seed("_places", member)
            self._has_dataclass |= self._is_old and has_dataclass(member)
        self.item_changes(member)
        order, earlier = member_order(member, self._is_old), self._places.get(member)
        if earlier is not None:
            self._order.remove(earlier)
            if earlier[1] != order:  # such as 7.0 after 7: a dict would keep the first, and `restored` would sort by it
                del self.scores[member]
        self.scores[member] = score
        place = self._places[member] = score, order, member
        self._order.add(place)

    def remove(self, member: Any) -> Any:
        self.item_changes(member)
        self._order.remove(self._places.pop(member))
        return self.scores.pop(member)


class SortedSetCommands(StructureState):
    """Commands and queries of sorted sets."""

    def _geraft_find_sorted(self, name: str) -> SortedSetState | None:
        """Return the sorted set, with its members in the order of the present feature level."""
        held = self._find(SortedSetState, name)
        if held is not None and held._is_old == self.context.rules.outcomes:
            held.sort_again(is_old=not held._is_old)
        return held

    @command
    def sorted_put(self, name: str, scores: dict[Any, Any]) -> None:
        for score in scores.values():
            check_score(score)
        if scores:
            held = self._find_or_add(SortedSetState, name)
            for member, score in scores.items():
                held.put(member, score)

    @command
    def sorted_set_default(self, name: str, member: Any, score: Any) -> Any:
        """Return the score of the member; a missing member is added with the given score."""
        held = self._find(SortedSetState, name)
        if held is None or member not in held.scores:
            check_score(score)
            held = self._find_or_add(SortedSetState, name)
            held.put(member, score)
        return held.scores[member]

    @command
    def sorted_increase(self, name: str, member: Any, amount: Any) -> Any:
        """Add `amount` to the member's score, and return the new score. A missing member starts at 0."""
        held = self._find(SortedSetState, name)
        score = add_numbers(0 if held is None else held.scores.get(member, 0), amount)
        check_score(score)
        self._find_or_add(SortedSetState, name).put(member, score)
        return score

    @command
    def sorted_remove(self, name: str, members: list[Any]) -> int:
        """Remove the members; return how many existed."""
        return self._remove_all(SortedSetState, name, members)

    @command
    def sorted_pop(self, name: str, last: bool = False) -> list[Any]:
        """Remove the member with the lowest score, or with the highest score if `last` is set. Returns [member,
        score], or [] if the sorted set is empty."""
        held = self._geraft_find_sorted(name)
        if held is None:
            return []
        score, _, member = held._order[-1 if last else 0]
        is_order_uncertain = held._is_old and held._has_dataclass and self.context.refuses_old_calls
        if is_order_uncertain and len(held.scores) > 1 and held._order[-2 if last else 1][0] == score:
            raise old_pop_error(self._geraft_name, self.context.index)
        held.remove(member)
        self._drop_if_empty(name)
        return [member, score]

    @command
    def sorted_clear(self, name: str) -> None:
        if self._find(SortedSetState, name) is not None:
            del self._held[name]

    @query
    def sorted_score(self, name: str, member: Any) -> list[Any]:
        """Return [score], or [] if the member is missing."""
        held = self._find(SortedSetState, name)
        return [held.scores[member]] if held is not None and member in held.scores else []

    @query
    def sorted_rank(self, name: str, member: Any) -> tuple[int, int]:
        """Return the zero-based rank of the member (-1 if it is missing), and the number of members."""
        held = self._geraft_find_sorted(name)
        if held is None:
            return -1, 0
        place = held._places.get(member)
        return -1 if place is None else held._order.index(place), len(held.scores)

    @query
    def sorted_slice(self, name: str, start: int | None, stop: int | None) -> list[tuple[Any, Any]]:
        """Return the (member, score) pairs whose ranks are in the slice from `start` to `stop`."""
        held = self._geraft_find_sorted(name)
        return [] if held is None else [(member, score) for score, _, member in held._order[start:stop]]

    @query
    def sorted_page(self, name: str, after: list[Any]) -> list[bytes]:
        """Return the next page of packed members and scores.

        after: the last [member, score] of the previous page, or [] for the first page.
        """
        held = self._geraft_find_sorted(name)
        if held is None:
            return []
        least = (after[1], member_order(after[0], held._is_old), after[0]) if after else None
        return pack_page((member, score) for score, _, member in held._order.irange(least, inclusive=(False, True)))

    @query
    def sorted_between(self, name: str, low: Any, high: Any, limit: int) -> list[tuple[Any, Any]]:
        """Return at most `limit` members with scores from `low` to `high`, both inclusive. A bound of None means no
        bound."""
        held = self._geraft_find_sorted(name)
        if held is None:
            return []
        order = held._order
        start = 0 if low is None else order.bisect_left((low,))
        found: list[tuple[Any, Any]] = []
        for score, _, member in order.islice(start):
            if len(found) >= limit or (high is not None and score > high):
                break
            found.append((member, score))
        return found


class SortedSet(StructureHandle[SortedSetCommands], MutableMapping[T, Any]):
    """A set whose members are ordered by score, the lowest first, like a sorted set of Redis. Use it for rankings or
    due times.

        points = store.sorted_set("points")
        points["ann"] = 50
        points.incr("ann", 5)
        points.top(10)

    A sorted set maps each member to its score. If two members have the same score, their own values decide the order. A
    score is an int, a float or a Decimal.
    """

    kind = "sorted set"

    def __getitem__(self, member: T) -> Any:
        found = call_store(self.store.sorted_score, self.name, checked_key(member))
        if not found:
            raise KeyError(member)
        return found[0]

    def __setitem__(self, member: T, score: Any) -> None:
        call_store(self.store.sorted_put, self.name, {checked_key(member): score})

    def __delitem__(self, member: T) -> None:
        if not call_store(self.store.sorted_remove, self.name, [checked_key(member)]):
            raise KeyError(member)

    def __contains__(self, member: object) -> bool:
        return bool(call_store(self.store.sorted_score, self.name, checked_key(member)))

    def __len__(self) -> int:
        return call_store(self.store.sorted_rank, self.name, None)[1]

    def __iter__(self) -> Iterator[T]:
        """Iterate over the members in the order of their scores, page by page. A member whose score stays the same is
        returned exactly once.
        """
        return (member for member, _ in self._pairs())

    def __reversed__(self) -> Iterator[T]:
        return reversed(list(self))

    def _pairs(self) -> Iterator[tuple[T, Any]]:
        after: list[Any] = []
        while True:
            packed = call_store(self.store.sorted_page, self.name, after)
            for member, score in map(unpack, packed):
                yield member, score
                after = [member, score]
            if is_last(packed):
                return

    def keys(self) -> PagedKeys[T]:
        """Return a view of the members."""
        return PagedKeys(self)

    def items(self) -> PagedItems[T, Any]:
        """Return a view of the (member, score) pairs."""
        return PagedItems(self)

    def values(self) -> PagedValues[Any]:
        """Return a view of the scores."""
        return PagedValues(self)

    def copy(self) -> dict[T, Any]:
        """Return members and scores as a plain dict."""
        return dict(self.items())

    def pop(self, member: T, default: Any = MISSING, /) -> Any:
        """Remove the member, and return its score. If several callers pop the same member, exactly one caller gets
        the score."""
        while found := call_store(self.store.sorted_score, self.name, checked_key(member)):
            if call_store(self.store.sorted_remove, self.name, [member]):
                return found[0]
        if default is MISSING:
            raise KeyError(member)
        return default

    def setdefault(self, member: T, score: Any = 0, /) -> Any:
        """Add the member with the given score if it is missing, and return the member's score. The call is atomic."""
        return call_store(self.store.sorted_set_default, self.name, checked_key(member), score)

    def update(self, other: Any = (), /, **others: Any) -> None:
        """Update like dict.update, in one atomic write."""
        call_store(self.store.sorted_put, self.name, dict(other, **others))

    def clear(self) -> None:
        """Remove all members."""
        call_store(self.store.sorted_clear, self.name)

    def incr(self, member: T, amount: Any = 1) -> Any:
        """Add `amount` to the member's score, and return the new score. A missing member starts at 0."""
        return call_store(self.store.sorted_increase, self.name, checked_key(member), amount)

    def rank(self, member: T, *, reverse: bool = False) -> int:
        """Return the rank of the member: 0 for the lowest score, or for the highest score if `reverse` is set. Raises
        KeyError if the member is missing.
        """
        rank, count = call_store(self.store.sorted_rank, self.name, checked_key(member))
        if rank < 0:
            raise KeyError(member)
        return count - 1 - rank if reverse else rank

    def slice(self, start: int | None = None, stop: int | None = None) -> list[tuple[T, Any]]:
        """Return members and scores by rank, like a slice of a list: slice(-10) returns the ten highest."""
        return call_store(self.store.sorted_slice, self.name, *slice_parts(slice(start, stop))[:2])

    def top(self, count: int) -> list[tuple[T, Any]]:
        """Return the `count` members with the highest scores, the highest first."""
        return self.slice(-count)[::-1] if count > 0 else []

    def between(self, low: Any = None, high: Any = None, *, limit: int = 1000) -> list[tuple[T, Any]]:
        """Return at most `limit` members whose scores are between `low` and `high`, inclusive. The lowest score comes
        first.
        """
        for end in (low, high):
            if end is not None:
                call_store(check_score, end)
        return call_store(self.store.sorted_between, self.name, low, high, limit)

    def pop_first(self) -> tuple[T, Any]:
        """Remove and return the member with the lowest score, as a (member, score) pair. Raises KeyError if the set is
        empty.
        """
        return self._pop(False)

    def pop_last(self) -> tuple[T, Any]:
        """Remove and return the member with the highest score, as a (member, score) pair. Raises KeyError if the set is
        empty.
        """
        return self._pop(True)

    popitem = pop_last
    """Another name of the method pop_last()."""

    def _pop(self, last: bool) -> tuple[T, Any]:
        found = call_store(self.store.sorted_pop, self.name, last)
        if not found:
            raise KeyError("pop from an empty sorted set")
        return found[0], found[1]


def member_order(member: Any, is_old: bool) -> bytes:
    """Return the sort key of a member: text first, then bytes, then all other types.

    Dataclasses come last, in an order that an added field does not change, unless is_old.
    """
    if type(member) is str:
        return b"0" + member.encode()
    if type(member) is bytes:
        return b"1" + member
    return b"2" + pack(member) if is_old or not has_dataclass(member) else b"3" + pack(_without_schemas(member))


def _without_schemas(value: Any) -> Any:
    if not has_dataclass(value):
        return [None, value]
    if (registered := by_kind.get(value.__class__)) is not None:
        return [registered.name, [_without_schemas(getattr(value, one)) for one in sorted(registered.fields or ())]]
    parts = map(_without_schemas, parts_of(value))
    return [isinstance(value, Set), sorted(parts, key=pack) if isinstance(value, Set) else list(parts)]


def check_score(score: Any) -> None:
    """Raises Refused for a score that has no order, such as NaN, and WrongKind for anything but a number."""
    add_numbers(score, 0)
    if isinstance(score, complex) or score != score:
        raise Refused(f"a score must be a number that others can be compared with, not {score!r}")
