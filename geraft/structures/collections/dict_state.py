"""The state of dicts, with their commands and queries."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from decimal import Context, Decimal
from typing import Any

from geraft.errors import Refused
from geraft.objects.bounded import EQUAL_HASHES_MAX, check_keys
from geraft.objects.methods import command, query
from geraft.objects.values import has_dataclass, pack, unpack
from geraft.structures.base.copies import IMMUTABLE
from geraft.structures.base.pages import StructurePage, make_page
from geraft.structures.base.state import (
    Collection,
    StructureState,
    check_name,
    check_seconds,
    last_key,
    register_structure,
)
from geraft.structures.base.wrong_kind import wrong_kind
from geraft.watches.changes import CHANGES_MAX, KeyChanges, WatchPosition
from geraft.watches.notifications import notify

WATCHED_MAX = 1000
"""Maximum number of dicts and caches whose changes a node records."""
NUMBERS = (int, float, Decimal)
_decimals = Context(prec=100)
"""The context for sums of Decimals, independent of the settings of the node's process."""

DictGuard = tuple[str, Any, Sequence[Any]]
"""A condition of a transaction: the name of a dict, a key, and the expected [value], or [] if the key must be missing.
"""
DictChange = tuple[str, Any, Sequence[Any], float]
"""One change of a dict: its name, the key, [value] to set the key or [] to delete it, and the time to live in seconds
(0 for no limit).
"""
DictExpiry = tuple[str, Sequence[Any], float]
"""A new time to live: the name of a dict, [key] for one key or [] for the whole dict, and the seconds (0 for no limit).
"""
WHOLE_DICT = b"\xc1"
"""The key in `deadlines` for the deadline of the whole dict. MessagePack begins no value with this byte."""


def equals_its_copy(key: Any) -> bool:
    """Return whether a key may stand in two dicts of a structure. A snapshot would restore a NaN as two keys."""
    return type(key) in IMMUTABLE or bool(unpack(pack(key)) == key)


@register_structure
class DictState(Collection):
    kind = "dict"
    items_attribute = "items"
    chosen_keys = frozenset({"items", "expiring"})

    def __init__(self) -> None:
        super().__init__()
        self.items: dict[Any, Any] = {}
        self.expiring: dict[Any, bytes] = {}
        """For each expiring item, the key of its entry in `deadlines`.

        This key is stored and not recomputed, because equal item keys, such as 1 and True, may be packed to different
        bytes.
        """
        self.removed = 0
        """The number of keys ever deleted, for reading page by page."""
        self._changes: KeyChanges | None = None
        self._noted = 0

    def is_empty(self) -> bool:
        return not self.items

    def __contains__(self, key: Any) -> bool:
        return key in self.items

    def deadline_passed(self, state: StructureState, name: str, what: bytes) -> None:
        if not what:  # snapshots of 0.1.0 and before may have empty ones
            return
        if what == WHOLE_DICT:
            self.clear()
            return
        key = unpack(what)
        if key in self.items:
            self.remove(key)
        else:  # it does not equal its copy, like NaN, so only its bytes identify it
            for one in [one for one in self.items if type(one) is type(key) and pack(one) == what]:
                self.remove(one)

    def restored(self) -> None:
        for name in ("changes", "changes_count", "watch"):  # attributes in snapshots of 0.1.0 and before
            vars(self).pop(name, None)
        for key in filter(has_dataclass, self.expiring):  # its class may have gained a field
            if (deadline := self.deadlines.pop(self.expiring[key], None)) is not None:
                self.expiring[key] = what = pack(key)
                self.deadlines[what] = deadline

    def record_changes_in(self, changes: KeyChanges | None) -> None:
        self._changes = changes

    def put(self, key: Any, value: Any) -> None:
        """Set the key without a time to live. An earlier time to live is removed."""
        if type(key) is not str:
            self.seed("items", key)
        if self._hash is not None:
            self._hash.changes(key)
        self.items[key] = value
        if self.expiring:
            self.remove_ttl(key)
        self.record_change(key)

    def remove(self, key: Any) -> Any:
        """Delete the key, and return its value. Raises KeyError."""
        self.item_changes(key)
        value = self.items.pop(key)
        self.removed += 1
        if self.expiring:
            self.remove_ttl(key)
        self.record_change(key)
        return value

    def clear(self) -> None:
        for key in list(self.items):
            self.remove(key)

    def record_change(self, key: Any) -> None:
        """Record a changed key for watches, and wake the watches.

        A watch may be woken by one node and then read the change from another node.
        """
        if self._changes is not None:
            self._changes.note(key)
        self._noted += 1
        if self._noted % (CHANGES_MAX // 4) == 0:  # watches of other prefixes have to read before they fall behind
            notify(change_topic(self._name))
        notify(change_topic(self._name), key if type(key) is str or type(key) is bytes else "")

    def get_many(self, keys: list[Any]) -> dict[Any, Any]:
        """Return the values of the keys that exist. Raises TooCostly if these keys would make a plain dict slow."""
        found = [key for key in keys if key in self.items]
        if len(found) > EQUAL_HASHES_MAX:
            check_keys(found)
        return {key: self.items[key] for key in found}

    def deadline_of(self, key: Any) -> float:
        """Return the deadline of a key; infinity if it never expires, or does not exist."""
        what = self.expiring.get(key)
        deadline = math.inf if what is None else self.deadlines[what]
        if WHOLE_DICT in self.deadlines and key in self.items:
            return min(deadline, self.deadlines[WHOLE_DICT])
        return deadline

    def set_ttl(self, state: StructureState, name: str, key: Any, seconds: float) -> None:
        """Set the time to live of a key, in seconds from now; 0: no limit."""
        if seconds:
            what = pack(key)
            if equals_its_copy(key):
                self.seed("expiring", key)
                what = self.expiring.setdefault(key, what)
            state._set_deadline(name, what, seconds)
        elif self.expiring:
            self.remove_ttl(key)

    def remove_ttl(self, key: Any) -> None:
        """Remove the time to live of a key."""
        what = self.expiring.pop(key, None)
        if what is not None:
            self.deadlines.pop(what, None)

    def set_whole_ttl(self, state: StructureState, name: str, seconds: float) -> None:
        """Set the time to live of the whole dict; 0: no limit. Its present keys lose their own times to live.

        A further call takes time only for the keys that have got their own time to live since this one.
        """
        for key in list(self.expiring):
            self.remove_ttl(key)
        if seconds:
            state._set_deadline(name, WHOLE_DICT, seconds)
        else:
            self.deadlines.pop(WHOLE_DICT, None)


class DictCommands(StructureState):
    """Commands and queries of dicts."""

    @command
    def dict_set(self, name: str, key: Any, value: Any, seconds: float = 0) -> None:
        """Set a key. seconds: its time to live; 0: no limit."""
        if seconds:
            check_seconds(seconds)
        held = self._find_or_add(DictState, name)
        held.put(key, value)
        if seconds:
            held.set_ttl(self, name, key, seconds)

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
        """Delete the key; return [value], or [] if it is missing."""
        held = self._find(DictState, name)
        if held is None or key not in held.items:
            return []
        value = held.remove(key)
        self._drop_if_empty(name)
        return [value]

    @command
    def dict_pop_last(self, name: str) -> list[Any]:
        """Delete the key that was added last; return [key, value], or [] if the dict is empty."""
        held = self._find(DictState, name)
        if held is None or not held.items:
            return []
        key = last_key(held.items)
        value = held.remove(key)
        self._drop_if_empty(name)
        return [key, value]

    @command
    def dict_clear(self, name: str) -> None:
        held = self._find(DictState, name)
        if held is not None:
            held.clear()
            self._drop_if_empty(name)

    @command
    def dict_increase(self, name: str, key: Any, amount: Any, start: Any = 0) -> Any:
        """Add to a number, and return the sum. start: the number to start from if the key is missing."""
        held = self._find(DictState, name)
        value = start if held is None else held.items.get(key, start)
        sum = add_numbers(value, amount)
        held = self._find_or_add(DictState, name)
        if key in held.items:  # the time to live stays as it is
            held.item_changes(key)
            held.items[key] = sum
            held.record_change(key)
        else:
            held.put(key, sum)
        return sum

    @command
    def dict_expire(self, name: str, key: Any, seconds: float) -> bool:
        """Set the time to live of a key, 0 for no limit; return whether the key exists."""
        return set_time_to_live(self, DictState, name, key, seconds)

    @command
    def dicts_change(self, guards: list[DictGuard], changes: list[DictChange]) -> bool:
        """Apply the changes atomically if all guards (conditions on keys) hold; return whether the changes were
        applied.

        The guards and changes may refer to several dicts.
        """
        for name, key, expected in guards:
            held = self._find(DictState, name)
            if held is None or key not in held.items:
                if expected:
                    return False
            elif not expected or not self._are_alike(held.items[key], expected[0]):
                return False
        for name, _, value, seconds in changes:  # refuse invalid changes before the first one is applied
            self._find(DictState, name)
            check_seconds(seconds)
            if value and self.context.rules.strict_values:
                check_name(name)
        for name, key, value, seconds in changes:
            if value:
                held = self._find_or_add(DictState, name)
                held.put(key, value[0])
                held.set_ttl(self, name, key, seconds)
            elif (held := self._find(DictState, name)) is not None and key in held.items:
                held.remove(key)
                self._drop_if_empty(name)
        return True

    @command
    def dicts_change_and_expire(
        self, guards: list[DictGuard], changes: list[DictChange], expiries: list[DictExpiry]
    ) -> bool:
        """Like dicts_change, but set the times to live in `expiries` after the changes. Missing dicts and keys are
        skipped.

        When the time to live of a whole dict ends, all its keys are deleted, also those that were added later.
        """
        for name, _, seconds in expiries:  # refuse invalid ones before the first change is applied
            self._find(DictState, name)
            check_seconds(seconds)
        if not type(self).dicts_change.run(self, guards, changes):
            return False
        for name, key, seconds in expiries:
            if key:
                set_time_to_live(self, DictState, name, key[0], seconds)
            elif (held := self._find(DictState, name)) is not None:
                held.set_whole_ttl(self, name, seconds)
        return True

    def _are_alike(self, one: Any, other: Any) -> bool:
        """Return whether a value equals the expected one. NaN equals NaN here, because otherwise a condition that
        expects NaN could never hold."""
        if one == other:
            return True
        packed = pack(one)
        self.context.work += len(packed)
        return packed == pack(other)

    @query
    def dict_get_many(self, name: str, keys: list[Any]) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        held = self._find(DictState, name)
        return {} if held is None else held.get_many(keys)

    @command
    def dict_watch(self, name: str) -> tuple[int, int]:
        """Does nothing. Logs of 0.1.0 and before contain this command."""
        return 0, 0

    @query
    def dict_changed(
        self, name: str, place: Sequence[int] | None, prefix: Any = None
    ) -> tuple[Sequence[int], list[Any] | None]:
        """Return the dict's present watch position, and the list of changes since the watch position `place`.

        A change is [key, value], or [key] for a deletion. None replaces the list if the node no longer has the changes.
        If `place` is None, the node only starts to record changes.
        """
        held = self._find(DictState, name)
        changes = recorded_changes(self, name, held)
        keys = changes.since(WatchPosition(*place)) if place is not None else None
        if keys is None:
            return tuple(changes.place), None
        items = {} if held is None else held.items
        return tuple(changes.place), [
            [key, items[key]] if key in items else [key] for key in keys if matches_prefix(key, prefix)
        ]

    dict_changed.of_node = True

    @query
    def dict_get(self, name: str, key: Any) -> list[Any]:
        """Return [value], or [] if the key is missing."""
        held = self._find(DictState, name)
        return [held.items[key]] if held is not None and key in held.items else []

    @query
    def dict_length(self, name: str) -> int:
        held = self._find(DictState, name)
        return 0 if held is None else len(held.items)

    @query
    def dict_seconds_left(self, name: str, key: Any) -> float | None:
        """Return the seconds until the key expires; None if it never does, or does not exist."""
        return seconds_left(self, DictState, name, key)

    @query
    def dict_page(self, name: str, position: int, removed_before: int, with_values: bool) -> StructurePage:
        held = self._find(DictState, name)
        if held is None:
            return 0, 0, []
        items = held.items
        item_of: Callable[[Any], Any] = (lambda key: (key, items[key])) if with_values else (lambda key: key)
        return make_page(held, self._windows_of(held), items, item_of, position, removed_before)

    dict_page.of_node = True


def recorded_changes(state: StructureState, name: str, held: DictState | None) -> KeyChanges:
    """Return the node's record of the changed keys of a dict or cache. The first call begins that record."""
    changes = state._watched.get(name)
    if changes is not None and not changes.is_over:
        return changes
    if len(state._watched) >= WATCHED_MAX:
        oldest_name = next(iter(state._watched))
        del state._watched[oldest_name]
        if oldest_name in state._held:
            state._held[oldest_name].record_changes_in(None)
    changes = KeyChanges(None, state.context)
    if held is not None:
        held.record_changes_in(changes)
    state._watched[name] = changes  # last, so that an interrupt leaves no record that misses changes
    return changes


def change_topic(name: str) -> Hashable:
    """Return the topic under which changes of the dict are notified."""
    return "dict", name


def set_time_to_live(state: StructureState, kind: type[DictState], name: str, key: Any, seconds: float) -> bool:
    """Set the time to live of a key, 0 for no limit; return whether the key exists."""
    check_seconds(seconds)
    held = state._find(kind, name)
    if held is None or key not in held.items:
        return False
    held.set_ttl(state, name, key, seconds)
    return True


def seconds_left(state: StructureState, kind: type[DictState], name: str, key: Any) -> float | None:
    """Return the seconds until the key expires; None if it never does, or does not exist."""
    held = state._find(kind, name)
    if held is None or (deadline := held.deadline_of(key)) == math.inf:
        return None
    return max(deadline - state._geraft_time_of(held), 0.0)


def add_numbers(value: Any, amount: Any) -> Any:
    """Return the sum of two numbers. Raises WrongKind for anything else."""
    for one in (value, amount):
        if type(one) not in NUMBERS:
            raise wrong_kind(f"a value of the type {type(one).__name__} is no number")
    try:
        return _decimals.add(value, amount) if Decimal in (type(value), type(amount)) else value + amount
    except TypeError:  # a Decimal and a float
        raise wrong_kind(
            f"{type(value).__name__} and {type(amount).__name__} can't be added, convert one of them"
        ) from None
    except ArithmeticError as error:
        raise Refused(f"{value!r} and {amount!r} can't be added: {type(error).__name__}") from None


def matches_prefix(key: Any, prefix: Any) -> bool:
    """Return whether a str or bytes key starts with the prefix. Returns True if the prefix is None."""
    return prefix is None or (type(key) is type(prefix) and key.startswith(prefix))
