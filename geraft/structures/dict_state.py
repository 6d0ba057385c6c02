"""Dicts on the nodes: their state, and the commands and queries for it."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from decimal import Context, Decimal
from typing import Any

from geraft.errors import Refused, WrongKind
from geraft.objects.methods import command, query
from geraft.objects.values import pack, unpack
from geraft.structures.pages import Page, page_of
from geraft.structures.state import Collection, Frame, check_seconds, structure
from geraft.watches.changes import KeyChanges, Place

WATCHED_MAX = 1000
"""Dicts that a node remembers changes of."""
NUMBERS = (int, float, Decimal)
_decimals = Context(prec=100)
"""How Decimals are added, whatever the process that runs the node has set for itself."""

Guard = tuple[str, Any, Sequence[Any]]
"""Name, key, and [value] or []: the value that the key must have, or that it must have none."""
Change = tuple[str, Any, Sequence[Any], float]
"""Name, key, and [value] or []: the value that it gets, or that it is deleted; and for how many seconds, 0 for ever."""


@structure
class DictState(Collection):
    kind = "dict"
    items_in = "items"

    def __init__(self) -> None:
        super().__init__()
        self.items: dict[Any, Any] = {}
        self.expiring: dict[Any, bytes] = {}
        """What stands for a key among the deadlines: 1 and True are one key, and not the same bytes."""
        self.removed = 0
        """How many keys have ever been deleted, for who reads page by page."""
        self._changes: KeyChanges | None = None

    def is_empty(self) -> bool:
        return not self.items

    def __contains__(self, key: Any) -> bool:
        return key in self.items

    def fall_due(self, frame: Frame, name: str, what: bytes) -> None:
        if what:  # none is what earlier versions have left there
            self.remove(unpack(what))

    def restored(self) -> None:
        for name in ("changes", "changes_count", "watch"):  # of earlier versions
            vars(self).pop(name, None)

    def watched_by(self, changes: KeyChanges | None) -> None:
        self._changes = changes

    def put(self, key: Any, value: Any) -> None:
        """For ever: a deadline that the key had is gone."""
        if self._hash is not None:
            self._hash.changes(key)
        self.items[key] = value
        if self.expiring:
            self.keep(key)
        if self._changes is not None:
            self._changes.note(key)

    def remove(self, key: Any) -> Any:
        """Its value. Raises KeyError."""
        self.item_changes(key)
        value = self.items.pop(key)
        self.removed += 1
        if self.expiring:
            self.keep(key)
        if self._changes is not None:
            self._changes.note(key)
        return value

    def last(self, frame: Frame, name: str, key: Any, seconds: float) -> None:
        """Let a key be gone after so many seconds; 0: never."""
        if seconds:
            frame._fall_due_in(name, self.expiring.setdefault(key, pack(key)), seconds)
        elif self.expiring:
            self.keep(key)

    def keep(self, key: Any) -> None:
        """Let it have no deadline any more."""
        what = self.expiring.pop(key, None)
        if what is not None:
            self.deadlines.pop(what, None)


class DictCommands(Frame):
    """What a dict can do."""

    @command
    def dict_set(self, name: str, key: Any, value: Any, seconds: float = 0) -> None:
        """Set a key, for ever or for so many seconds."""
        if seconds:
            check_seconds(seconds)
        held = self._find_or_add(DictState, name)
        held.put(key, value)
        if seconds:
            held.last(self, name, key, seconds)

    @command
    def dict_update(self, name: str, items: dict[Any, Any]) -> None:
        if items:
            held = self._find_or_add(DictState, name)
            for key, value in items.items():
                held.put(key, value)

    @command
    def dict_set_default(self, name: str, key: Any, value: Any) -> Any:
        held = self._find_or_add(DictState, name)
        if key not in held.items:
            held.put(key, value)
        return held.items[key]

    @command
    def dict_pop(self, name: str, key: Any) -> list[Any]:
        """[its value], or [] if it was not there."""
        held = self._find(DictState, name)
        if held is None or key not in held.items:
            return []
        value = held.remove(key)
        self._drop_if_empty(name)
        return [value]

    @command
    def dict_pop_last(self, name: str) -> list[Any]:
        """[key, value] of the key that was added last, or []."""
        held = self._find(DictState, name)
        if held is None or not held.items:
            return []
        key = next(reversed(held.items))
        value = held.remove(key)
        self._drop_if_empty(name)
        return [key, value]

    @command
    def dict_clear(self, name: str) -> None:
        held = self._find(DictState, name)
        if held is not None:
            for key in list(held.items):
                held.remove(key)
            self._drop_if_empty(name)

    @command
    def dict_increase(self, name: str, key: Any, amount: Any, start: Any = 0) -> Any:
        """Add to a number, and give the sum. start: what a key has that is missing."""
        held = self._find(DictState, name)
        value = start if held is None else held.items.get(key, start)
        sum = added(value, amount)
        held = self._find_or_add(DictState, name)
        if key in held.items:  # the time after which it is gone stays as it is
            held.item_changes(key)
            held.items[key] = sum
            if held._changes is not None:
                held._changes.note(key)
        else:
            held.put(key, sum)
        return sum

    @command
    def dict_expire(self, name: str, key: Any, seconds: float) -> bool:
        """Have the key gone after so many seconds, or keep it for ever with 0; whether it is there."""
        return let_expire(self, DictState, name, key, seconds)

    @command
    def dicts_change(self, guards: list[Guard], changes: list[Change]) -> bool:
        """Make all the changes, of any number of dicts, if all guards hold; else none. Whether they did."""
        for name, key, expected in guards:
            held = self._find(DictState, name)
            if held is None or key not in held.items:
                if expected:
                    return False
            elif not expected or not are_alike(held.items[key], expected[0]):
                return False
        for name, _, _, seconds in changes:  # so that what is wrong is told before anything is changed
            self._find(DictState, name)
            check_seconds(seconds)
        for name, key, value, seconds in changes:
            if value:
                held = self._find_or_add(DictState, name)
                held.put(key, value[0])
                held.last(self, name, key, seconds)
            elif (held := self._find(DictState, name)) is not None and key in held.items:
                held.remove(key)
                self._drop_if_empty(name)
        return True

    @command
    def dict_watch(self, name: str) -> tuple[int, int]:
        """Does nothing. Stands in the logs of earlier versions."""
        return 0, 0

    @query
    def dict_changed(
        self, name: str, place: Sequence[int] | None, prefix: Any = None
    ) -> tuple[Sequence[int], list[Any] | None]:
        """The place where the dict is now, and [key, value] or [key] of what has changed since the place.

        None if that is not remembered. Without a place, what changes from now on is remembered.
        """
        held = self._find(DictState, name)
        changes = self._watched.get(name)
        if changes is None or changes.is_over:
            if len(self._watched) >= WATCHED_MAX:
                self._forget_changes(next(iter(self._watched)))
            changes = self._watched[name] = KeyChanges(changes_of(name), self.context)
            if held is not None:
                held.watched_by(changes)
        keys = changes.since(Place(*place)) if place is not None else None
        if keys is None:
            return tuple(changes.place), None
        items = {} if held is None else held.items
        return tuple(changes.place), [
            [key, items[key]] if key in items else [key] for key in keys if begins(key, prefix)
        ]

    dict_changed.of_node = True

    def _forget_changes(self, name: str) -> None:
        del self._watched[name]
        held = self._held.get(name)
        if held is not None:
            held.watched_by(None)

    @query
    def dict_get(self, name: str, key: Any) -> list[Any]:
        """[its value], or []."""
        held = self._find(DictState, name)
        return [held.items[key]] if held is not None and key in held.items else []

    @query
    def dict_length(self, name: str) -> int:
        held = self._find(DictState, name)
        return 0 if held is None else len(held.items)

    @query
    def dict_seconds_left(self, name: str, key: Any) -> float | None:
        """After how many seconds the key is gone; None if never, or if it is not there."""
        return seconds_left(self, DictState, name, key)

    @query
    def dict_page(self, name: str, position: int, removed_before: int, with_values: bool) -> Page:
        held = self._find(DictState, name)
        if held is None:
            return 0, 0, []
        return page_of(held.items.items() if with_values else held.items, held.removed, position, removed_before)


def changes_of(name: str) -> Hashable:
    """What news of the dict are told under."""
    return "dict", name


def let_expire(frame: Frame, kind: type[DictState], name: str, key: Any, seconds: float) -> bool:
    """The command that gives a key another time to last, 0 for ever; whether the key is there."""
    check_seconds(seconds)
    held = frame._find(kind, name)
    if held is None or key not in held.items:
        return False
    held.last(frame, name, key, seconds)
    return True


def seconds_left(frame: Frame, kind: type[DictState], name: str, key: Any) -> float | None:
    """After how many seconds the key is gone; None if never, or if it is not there."""
    held = frame._find(kind, name)
    if held is None or key not in held.expiring:
        return None
    return max(held.deadlines[held.expiring[key]] - frame.context.elapsed_seconds, 0.0)


def added(value: Any, amount: Any) -> Any:
    """The sum of two numbers. Raises WrongKind for anything else."""
    for one in (value, amount):
        if type(one) not in NUMBERS:
            raise WrongKind(f"wrong kind: a value of the type {type(one).__name__} is no number")
    try:
        return _decimals.add(value, amount) if Decimal in (type(value), type(amount)) else value + amount
    except TypeError:  # a Decimal and a float
        raise WrongKind(
            f"wrong kind: {type(value).__name__} and {type(amount).__name__} can't be added, convert one of them"
        ) from None
    except ArithmeticError as error:
        raise Refused(f"{value!r} and {amount!r} can't be added: {type(error).__name__}") from None


def are_alike(one: Any, other: Any) -> bool:
    """Whether a value is the expected one. NaN is not equal to itself, and a change must not wait for ever for that."""
    return bool(one == other) or pack(one) == pack(other)


def begins(key: Any, prefix: Any) -> bool:
    """Whether a text or bytes begins so; with None every key does."""
    return prefix is None or (type(key) is type(prefix) and key.startswith(prefix))
