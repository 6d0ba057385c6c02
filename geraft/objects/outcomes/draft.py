"""Draft: encodes what one call has changed in the opened values of the leader's working copy.

heapq changes a list without calling its methods. An opened list is therefore compared with a copy of its items.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import compress, count, islice
from operator import is_, is_not
from typing import Any

from geraft.objects.outcomes.entries import CLEAR, DELETE, SET, SPLICE, UPDATE
from geraft.objects.outcomes.opened import MISSING, OpenedValues, Watch, working_copy_of
from geraft.objects.outcomes.sealed import (
    MUTATORS,
    SCALARS,
    apply_change,
    fields_of,
    is_record,
    put,
    sealed_copy,
    splice,
)
from geraft.objects.values import CALL_LEVELS_MAX, Unserializable, check_new, pack, parts_of, unpack

DEPTH_MAX = 128
"""Maximum nesting of an attribute. It leaves room for an argument of the maximum depth within other containers."""
LONG_LIST_ITEMS = 256
"""Length from which a list keeps the copy of its items for the next call, and is searched for a pure append."""
QUEUE_STEP_MAX = 1000
"""Maximum number of items that a call may move through the front of a queue, without the whole being logged."""
MANY_KEYS = 4
"""Number of written keys from which a dict gets one change for all of them."""
_SIMPLE_KEYS = frozenset({str, int, bytes, type(None)})


class Draft:
    """The changes of one call.

    attributes: the __dict__ of the working copy.
    """

    def __init__(self, attributes: dict[str, Any], opened: OpenedValues) -> None:
        self._attributes, self._before = attributes, opened.attributes
        self._opened, self._scanned, self._places = opened.by_id, opened.scanned, opened.places
        self._placed: dict[int, Any] = {}
        """The mutable values that have a place in the object after the call, by their ids."""
        self._deep_names: set[str] = set()
        self._changes: list[bytes] = []

    def finish(self, after: dict[str, Any]) -> list[bytes]:
        """Return the encoded changes, and replace each new value by what the nodes will decode. Raises Unserializable.

        after: the user's attributes now. The opened values must be sealed again.
        """
        for name in self._before:
            if name not in after:
                self._log(DELETE, [], name)
        for name, value in after.items():
            if value is not self._before.get(name, MISSING):
                self._attributes[name] = self._log(SET, [], name, value)
            elif id(value) in self._opened:
                self._compare(value, [name])
        if self._scanned:
            self._check_scanned()
        for name in self._deep_names:
            pack([self._attributes[name]])  # only the whole value shows how many tuples and dataclasses are nested
        return self._changes

    def _log(self, operation: int, path: list[Any], key: Any = None, value: Any = None) -> Any:
        """Encode a change, and return its value as the working copy must hold it."""
        self._changes.append(packed := pack([operation, path, key, value]))
        if type(value) in SCALARS and type(key) in _SIMPLE_KEYS and _SIMPLE_KEYS.issuperset(map(type, path)):
            return value
        check_new([key, value])
        _, decoded_path, decoded_key, decoded = unpack(packed)
        if (decoded_path, decoded_key) != (path, key):
            raise Unserializable("it uses a key that does not equal its copy, such as NaN: choose another key")
        depth = len(path) + place_parts([value], self._placed)
        if depth > DEPTH_MAX:
            raise Unserializable(f"more than {DEPTH_MAX} containers stand within one another")
        if depth > CALL_LEVELS_MAX:
            self._deep_names.add(path[0] if path else key)
        return working_copy_of(decoded)

    def _check_scanned(self) -> None:
        """Raise Unserializable if an unopened dataclass has got a new place, and is still in its old one."""
        items_of: dict[int, set[int]] = {}
        for placed in (self._placed.keys() & self._scanned.keys()) - self._opened.keys():
            watch, key, record = self._places[(at := self._scanned[placed]) : at + 3]
            whole = watch.whole
            if not watch.is_in_place:
                continue
            if isinstance(whole, dict):
                is_there = whole.get(key) is record
            else:
                is_there = placed in (items_of.get(id(whole)) or items_of.setdefault(id(whole), set(map(id, whole))))
            if is_there:
                _place(record, self._placed)

    def _compare(self, whole: Any, path: list[Any]) -> None:
        """Log the changes within a value that is still in its place."""
        if id(whole) not in self._opened:
            return
        watch, kind = self._opened[id(whole)][1], whole.__class__
        if type(whole) is not kind:  # neither a tuple nor a frozen dataclass
            _place(whole, self._placed)
        if kind is tuple:
            for position, part in enumerate(whole):
                self._compare(part, [*path, position])
        elif kind is list or kind is deque:
            self._compare_sequence(whole, watch, path)
        elif kind in MUTATORS:
            self._compare_keys(whole, watch, path)
        else:
            self._compare_fields(whole, watch, path)

    def _compare_fields(self, record: Any, before: list[Any], path: list[Any]) -> None:
        try:
            fields = fields_of(record)
        except AttributeError:
            fields = {}
        if len(fields) != len(before) or len(getattr(record, "__dict__", ())) > len(before):
            pack(record)  # reports a deleted field, or an attribute that is no field
        for (name, part), earlier in zip(fields.items(), before, strict=True):
            if part is not earlier:
                put(record, name, self._log(SET, path, name, part))
            elif id(part) in self._opened:
                self._compare(part, [*path, name])

    def _compare_keys(self, whole: Any, watch: Watch, path: list[Any]) -> None:
        watch.is_in_place = True
        if watch.is_rewritten:
            self._log(CLEAR, path)
            watch.removed, watch.written = {}, dict.fromkeys(whole, True)
        for key in watch.removed:
            self._log(DELETE, path, key)
        keys = watch.written
        if len(keys) >= MANY_KEYS and whole.__class__ is dict and _SIMPLE_KEYS.issuperset(map(type, keys)):
            dict.update(whole, self._log(UPDATE, path, None, {key: whole[key] for key in keys}))
        else:
            for key in keys:
                value = None if isinstance(whole, set) else whole[key]
                if (copy := self._log(SET, path, key, value)) is not value:
                    put(whole, key, copy)
        if not SCALARS.issuperset(map(type, watch.written)):
            self._seal_new_keys(whole, [key for key, is_new in watch.written.items() if is_new])
        for key in watch.reached:
            if key not in watch.written and key in whole:
                self._compare(whole[key], [*path, key])

    def _seal_new_keys(self, whole: Any, keys: list[Any]) -> None:
        """Replace the keys that the call has appended by read-only copies, as a key may be a mutable dataclass."""
        place_parts(keys, self._placed)
        for key in keys:
            value = None if isinstance(whole, set) else whole[key]
            apply_change({"": whole}, [DELETE, [""], key, None])
            put(whole, sealed_copy(key), value)

    def _compare_sequence(self, whole: Any, watch: Watch, path: list[Any]) -> None:
        watch.is_in_place = True
        before = watch.before
        if has_only_grown := not watch.is_rewritten and _has_only_grown(before, whole):
            ranges = [(len(before), len(before), len(whole))]
        else:
            ranges = _changed_ranges(before, whole if isinstance(whole, list) else list(whole))
        for start, stop, end in ranges:
            if start < stop or start < end:
                items = whole[start:end] if isinstance(whole, list) else list(islice(whole, start, end))
                splice(whole, start, end, self._log(SPLICE, path, [start, stop], items))
        if has_only_grown:
            before += whole[len(before) :]
            whole._watch = before
        for position in _positions_of(watch.reached, whole):
            self._compare(whole[position], [*path, position])


def place_parts(values: list[Any], placed: dict[int, Any]) -> int:
    """Add the mutable parts of these values to `placed`, and return their depth. Raises Unserializable if one is there.

    The nodes would store it twice, so that a change in one place would not reach the other.
    """
    depth = 0
    while values := [value for value in values if type(value) not in SCALARS]:
        depth += 1
        for value in values:
            kind = value.__class__
            if kind in MUTATORS or (is_record(kind) and not kind.__dataclass_params__.frozen):
                _place(value, placed)
        values = [part for whole in values for part in parts_of(whole)]
    return depth


def _place(value: Any, placed: dict[int, Any]) -> None:
    if id(value) in placed:
        raise Unserializable(
            f"it stores one {value.__class__.__name__} in two places: store a copy, or its key, in the second"
        )
    placed[id(value)] = value


def _positions_of(reached: dict[int, int], whole: Any) -> list[int]:
    """Return the positions of the opened items that a sequence still holds. reached: as in Watch."""
    size = len(whole)
    known = [at % size for item, at in reached.items() if -size <= at < size and id(whole[at]) == item]
    return known if len(known) == len(reached) else list(compress(count(), map(reached.__contains__, map(id, whole))))


def _has_only_grown(before: list[Any], after: Any) -> bool:
    """Return whether a long list has only got further items.

    This compares with ==, which is ten times as fast as `is`. That is enough unless heapq may have replaced an item by
    an equal one: for items without an order, and for plain values.
    """
    length = len(before)
    if length < LONG_LIST_ITEMS or not isinstance(after, list) or len(after) < length or before[0] is not after[0]:
        return False
    kind = before[0].__class__
    is_unordered = is_record(kind) and not any({"__lt__", "__gt__"} & vars(base).keys() for base in kind.__mro__[:-1])
    if not (is_unordered or kind is dict or kind in SCALARS):
        return False
    before += after[length:]
    is_equal = list.__eq__(before, after)
    del before[length:]
    return is_equal


def _same_count(one: Iterable[Any], other: Iterable[Any], most: int) -> int:
    return min(next(compress(count(), map(is_not, one, other, strict=False)), most), most)


def _shift_between(longer: Sequence[Any], rest: Sequence[Any]) -> int:
    """Return after how many of its items `longer` goes on like `rest`; 0 if it does not."""
    first = rest[0] if rest else MISSING
    shifts = (at for at, item in enumerate(islice(longer, QUEUE_STEP_MAX)) if at and item is first)
    return next((at for at in islice(shifts, 8) if all(map(is_, islice(longer, at, None), rest, strict=False))), 0)


def _changed_ranges(before: list[Any], after: Sequence[Any]) -> list[tuple[int, int, int]]:
    """Return the steps from one list to the other. In each, after[start:end] replaces the items from start to stop."""
    old, new = len(before), len(after)
    head = _same_count(before, after, min(old, new))
    tail = _same_count(reversed(before), reversed(after), min(old, new) - head)
    if new - tail - head > 8:
        if (dropped := _shift_between(before, after)) and old - dropped <= new:  # a queue
            return [(0, dropped, 0), (old - dropped, old - dropped, new)]
        if (added := _shift_between(after, before)) and new - added <= old:  # a queue in the other direction
            return [(new - added, old, new - added), (0, 0, added)]
        moved = list(compress(count(), map(is_not, before, after, strict=False)))
        if len(moved) < (new - tail - head) // 4:  # a heap
            return [*((at, at + 1, at + 1) for at in moved), (min(old, new), old, new)]
    return [(head, old - tail, new - tail)]
