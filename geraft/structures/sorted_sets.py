"""SortedSet: members with scores, in the order of these; and its state on the nodes."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import Any, TypeVar

from sortedcontainers import SortedList

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.objects.values import pack
from geraft.structures.dict_state import added
from geraft.structures.dicts import MISSING
from geraft.structures.handle import Handle, ask, hashed, place_of
from geraft.structures.pages import PAGE_ITEMS
from geraft.structures.state import Collection, Frame, structure
from geraft.structures.views import Items, Keys, Values

T = TypeVar("T")

Place = tuple[Any, bytes, Any]
"""Score, what orders members of one score, and the member."""


@structure
class SortedSetState(Collection):
    kind = "sorted set"
    items_in = "scores"

    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[Any, Any] = {}
        self._places: dict[Any, Place] = {}
        self._order: Any = SortedList()

    def restored(self) -> None:
        self._places = {member: (score, order_of(member), member) for member, score in self.scores.items()}
        self._order = SortedList(self._places.values())

    def is_empty(self) -> bool:
        return not self.scores

    def __contains__(self, member: Any) -> bool:
        return member in self.scores

    def put(self, member: Any, score: Any) -> None:
        self.item_changes(member)
        if member in self.scores:
            self._order.remove(self._places[member])
        self.scores[member] = score
        place = self._places[member] = score, order_of(member), member
        self._order.add(place)

    def remove(self, member: Any) -> Any:
        self.item_changes(member)
        self._order.remove(self._places.pop(member))
        return self.scores.pop(member)


class SortedSetCommands(Frame):
    """What a sorted set can do."""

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
        """The score of a member, which gets this one if it has none."""
        held = self._find(SortedSetState, name)
        if held is None or member not in held.scores:
            check_score(score)
            held = self._find_or_add(SortedSetState, name)
            held.put(member, score)
        return held.scores[member]

    @command
    def sorted_increase(self, name: str, member: Any, amount: Any) -> Any:
        """Add to the score of a member, 0 if it has none, and give the sum."""
        held = self._find(SortedSetState, name)
        score = added(0 if held is None else held.scores.get(member, 0), amount)
        check_score(score)
        self._find_or_add(SortedSetState, name).put(member, score)
        return score

    @command
    def sorted_remove(self, name: str, members: list[Any]) -> int:
        """How many were there."""
        return self._remove_all(SortedSetState, name, members)

    @command
    def sorted_pop(self, name: str, last: bool = False) -> list[Any]:
        """[member, score] of the one with the lowest score, or the highest, which is gone; or []."""
        held = self._find(SortedSetState, name)
        if held is None:
            return []
        score, _, member = held._order[-1 if last else 0]
        held.remove(member)
        self._drop_if_empty(name)
        return [member, score]

    @command
    def sorted_clear(self, name: str) -> None:
        if self._find(SortedSetState, name) is not None:
            del self._held[name]

    @query
    def sorted_score(self, name: str, member: Any) -> list[Any]:
        """[its score], or []."""
        held = self._find(SortedSetState, name)
        return [held.scores[member]] if held is not None and member in held.scores else []

    @query
    def sorted_rank(self, name: str, member: Any) -> tuple[int, int]:
        """How many stand before it, -1 if it is not there; and how many there are."""
        held = self._find(SortedSetState, name)
        if held is None:
            return -1, 0
        place = held._places.get(member)
        return -1 if place is None else held._order.index(place), len(held.scores)

    @query
    def sorted_slice(self, name: str, start: int | None, stop: int | None) -> list[tuple[Any, Any]]:
        """Members and scores by rank."""
        held = self._find(SortedSetState, name)
        return [] if held is None else [(member, score) for score, _, member in held._order[start:stop]]

    @query
    def sorted_between(self, name: str, low: Any, high: Any, limit: int) -> list[tuple[Any, Any]]:
        """Members and scores from low to high, both included; None for no end. limit: so many at most."""
        held = self._find(SortedSetState, name)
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


class SortedSet(Handle[SortedSetCommands], MutableMapping[T, Any]):
    """Members with scores, the lowest first: for rankings, and for what is due at some time. As a sorted set of Redis.

        points = store.sorted_set("points")
        points["ann"] = 50
        points.incr("ann", 5)
        points.top(10)

    It is a dict of scores by member; those of one score stand in the order of the members. A score is an int, a float
    or a Decimal.
    """

    kind = "sorted set"

    def __getitem__(self, member: T) -> Any:
        found = ask(self.store.sorted_score, self.name, hashed(member))
        if not found:
            raise KeyError(member)
        return found[0]

    def __setitem__(self, member: T, score: Any) -> None:
        ask(self.store.sorted_put, self.name, {hashed(member): score})

    def __delitem__(self, member: T) -> None:
        if not ask(self.store.sorted_remove, self.name, [hashed(member)]):
            raise KeyError(member)

    def __contains__(self, member: object) -> bool:
        return bool(ask(self.store.sorted_score, self.name, hashed(member)))

    def __len__(self) -> int:
        return ask(self.store.sorted_rank, self.name, None)[1]

    def __iter__(self) -> Iterator[T]:
        """The members in the order of their scores, a page at a time."""
        return (member for member, _ in self._pairs())

    def __reversed__(self) -> Iterator[T]:
        return reversed(list(self))

    def _pairs(self) -> Iterator[tuple[T, Any]]:
        start = 0
        while page := self.slice(start, start + PAGE_ITEMS):
            start += len(page)
            yield from page

    def keys(self) -> Keys[T]:
        return Keys(self)

    def items(self) -> Items[T, Any]:
        return Items(self)

    def values(self) -> Values[Any]:
        return Values(self)

    def copy(self) -> dict[T, Any]:
        """Its members and scores as a plain dict."""
        return dict(self.items())

    def pop(self, member: T, default: Any = MISSING, /) -> Any:
        """Remove a member, and give its score. Of all who ask for the same one, one gets it."""
        while found := ask(self.store.sorted_score, self.name, hashed(member)):
            if ask(self.store.sorted_remove, self.name, [member]):
                return found[0]
        if default is MISSING:
            raise KeyError(member)
        return default

    def setdefault(self, member: T, score: Any = 0, /) -> Any:
        """The score of a member, which gets this one if it has none: in one entry of the log."""
        return ask(self.store.sorted_set_default, self.name, hashed(member), score)

    def update(self, other: Any = (), /, **others: Any) -> None:
        """As dict.update, in one entry of the log."""
        ask(self.store.sorted_put, self.name, dict(other, **others))

    def clear(self) -> None:
        ask(self.store.sorted_clear, self.name)

    def incr(self, member: T, amount: Any = 1) -> Any:
        """Add to the score of a member, and give the sum. One that is not there has 0."""
        return ask(self.store.sorted_increase, self.name, hashed(member), amount)

    def rank(self, member: T, *, reverse: bool = False) -> int:
        """How many stand before the member, or behind it with reverse. Raises KeyError."""
        rank, count = ask(self.store.sorted_rank, self.name, hashed(member))
        if rank < 0:
            raise KeyError(member)
        return count - 1 - rank if reverse else rank

    def slice(self, start: int | None = None, stop: int | None = None) -> list[tuple[T, Any]]:
        """Members and scores from one rank to another, as a slice of a list: slice(-10) gives the ten highest."""
        return ask(self.store.sorted_slice, self.name, *place_of(slice(start, stop))[:2])

    def top(self, count: int) -> list[tuple[T, Any]]:
        """So many members with the highest scores, the highest first."""
        return self.slice(-count)[::-1] if count > 0 else []

    def between(self, low: Any = None, high: Any = None, *, limit: int = 1000) -> list[tuple[T, Any]]:
        """Members and scores from low to high, both included; so many at most, the lowest first."""
        for end in (low, high):
            if end is not None:
                ask(check_score, end)
        return ask(self.store.sorted_between, self.name, low, high, limit)

    def pop_first(self) -> tuple[T, Any]:
        """Remove the member with the lowest score, and give both. Raises KeyError."""
        return self._pop(False)

    def pop_last(self) -> tuple[T, Any]:
        """Remove the member with the highest score, and give both. Raises KeyError."""
        return self._pop(True)

    popitem = pop_last

    def _pop(self, last: bool) -> tuple[T, Any]:
        found = ask(self.store.sorted_pop, self.name, last)
        if not found:
            raise KeyError("pop from an empty sorted set")
        return found[0], found[1]


def order_of(member: Any) -> bytes:
    """Texts in their own order, then bytes in theirs, then everything else."""
    if type(member) is str:
        return b"0" + member.encode()
    return b"1" + member if type(member) is bytes else b"2" + pack(member)


def check_score(score: Any) -> None:
    """Raises Refused for what can't be ordered, WrongKind for what is no number."""
    added(score, 0)
    if isinstance(score, complex) or score != score:
        raise Refused(f"a score must be a number that others can be compared with, not {score!r}")
