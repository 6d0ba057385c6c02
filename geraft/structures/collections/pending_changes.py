"""PendingChanges: decides whether log entries that are not applied yet can change the answer to a query of a structure.
If they can't, a lease read need not wait for these entries.

Whatever the tables of this module do not list is a conflict (docs/internals/hazards.md, rule 37).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from geraft.app import LogTime
from geraft.objects.methods import Method
from geraft.structures.base.own_code import is_built_in
from geraft.structures.base.state import StructureState
from geraft.structures.collections.cache_sizes import OVERHEAD_BYTES, are_sizes
from geraft.structures.collections.caches import CacheState
from geraft.structures.collections.dict_state import DictState

KeysOfCall = tuple[str, Callable[[Mapping[str, Any]], Iterable[Any]]]
"""The kind of a method's structure, and a function that returns the keys of a call from its arguments by name."""

WRITTEN_KEYS: dict[str, KeysOfCall] = {
    "cache_add": ("cache", lambda given: [given["key"]]),
    "cache_add_limited": ("cache", lambda given: [given["key"]]),
    "cache_delete": ("cache", lambda given: given["keys"]),
    "cache_expire": ("cache", lambda given: [given["key"]]),
    "cache_fill": ("cache", lambda given: [fill[0] for fill in given["fills"]]),
    "cache_fill_limited": ("cache", lambda given: [fill[0] for fill in given["fills"]]),
    "cache_increase": ("cache", lambda given: [given["key"]]),
    "cache_set": ("cache", lambda given: given["items"]),
    "cache_set_limited": ("cache", lambda given: given["items"]),
    "dict_expire": ("dict", lambda given: [given["key"]]),
    "dict_increase": ("dict", lambda given: [given["key"]]),
    "dict_pop": ("dict", lambda given: [given["key"]]),
    "dict_set": ("dict", lambda given: [given["key"]]),
    "dict_set_default": ("dict", lambda given: [given["key"]]),
    "dict_update": ("dict", lambda given: given["items"]),
}
"""The commands that change only the keys which they name, unless a cache reaches one of their limits."""
READ_KEYS: dict[str, KeysOfCall] = {
    "_geraft_cache_look_up": ("cache", lambda given: given["keys"]),
    "cache_get": ("cache", lambda given: given["keys"]),
    "dict_get": ("dict", lambda given: [given["key"]]),
    "dict_get_many": ("dict", lambda given: given["keys"]),
}
"""The queries that depend only on the keys which they name."""
WHOLE_READS = frozenset(
    {
        *("cache_keys", "cache_length", "counter_value", "dict_length", "dict_page", "event_is_set"),
        *("list_find", "list_get", "list_length", "list_page", "set_has", "set_length", "set_page"),
        *("sorted_between", "sorted_page", "sorted_rank", "sorted_score", "sorted_slice"),
    }
)
"""The queries that depend only on the structure which they name, as long as that has no deadlines."""
KEY_TYPES = frozenset({str, bytes, int})
"""The types of the keys that are compared. A client could choose other keys so that they make a set slow."""
ROUNDING_SECONDS = 0.001
"""A margin for the rounding errors of sums of times."""


class KeyWrites:
    """The pending writes to single keys of one dict or cache."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.keys: set[Any] = set()
        self.maxsize = math.inf
        """The lowest limit on items among the writes."""
        self.bytes_max = math.inf
        """The lowest limit in bytes among the writes."""
        self.added_bytes = 0
        """The total size of the items that are written with a limit in bytes, with their overhead."""

    def may_overflow(self, held: DictState) -> bool:
        """Return False only if the writes make the structure drop none of its items."""
        if len(held.items) + len(self.keys) > self.maxsize:
            return True
        return isinstance(held, CacheState) and held.counted_bytes + self.added_bytes > self.bytes_max


class PendingChanges:
    """What some calls of built-in commands may change, in any state, and whichever of them take effect.

    times: the log times of their entries.
    """

    def __init__(self, times: Sequence[LogTime]) -> None:
        self._times = times
        self._writes: dict[str, KeyWrites] = {}
        self._changed_names: set[str] = set()
        """The names of the structures in which anything may change."""

    def add(self, name: str, method: Method[..., Any], arguments: Sequence[Any]) -> None:
        """Add a call that accesses the named structure."""
        given = dict(zip(method.parameters, arguments, strict=False))
        kind, keys = _keys_of(WRITTEN_KEYS, method, given)
        maxsize, bytes_max, sizes = given.get("maxsize", 0), given.get("bytes_max", 0), given.get("sizes", ())
        has_valid_limits = type(maxsize) is int and type(bytes_max) is int and are_sizes(sizes)
        writes = self._writes.setdefault(name, KeyWrites(kind))
        if not kind or kind != writes.kind or not has_valid_limits:
            self._changed_names.add(name)
            return
        writes.keys.update(keys)
        writes.maxsize = min(writes.maxsize, maxsize or math.inf)
        writes.bytes_max = min(writes.bytes_max, bytes_max or math.inf)
        writes.added_bytes += sum(sizes) + OVERHEAD_BYTES * len(sizes)

    def written_keys(self, name: str) -> set[Any]:
        """Return the keys that the calls may write in a structure whose query has passed them."""
        return self._writes[name].keys if name in self._writes else set()

    def latest_seconds(self, state: StructureState, held: DictState) -> float:
        """Return a time that the clock of the structure's deadlines does not exceed with these entries."""
        elapsed_seconds = state.context.elapsed_seconds
        skipped_seconds = state._geraft_skipped_seconds
        earlier_lead_seconds = state._geraft_date_lead_seconds
        for time in self._times:
            elapsed_seconds = max(elapsed_seconds, time.elapsed_seconds)
            lead_seconds = time.wall_seconds - time.elapsed_seconds
            if earlier_lead_seconds is not None:
                skipped_seconds += max(lead_seconds - earlier_lead_seconds, 0.0)
            earlier_lead_seconds = lead_seconds
        return elapsed_seconds + (skipped_seconds if held.ages_by_date else 0.0) + ROUNDING_SECONDS

    def may_affect(self, state: StructureState, query: Method[..., Any], arguments: Sequence[Any]) -> bool:
        """Return False only if the query has the same answer in this state and after each of the entries."""
        given = dict(zip(query.parameters, arguments, strict=False))
        name = given.get("name")
        if not is_built_in(query.function) or type(name) is not str or name in self._changed_names:
            return True
        held = state._held.get(name)
        writes = self._writes.get(name)
        if query.name in WHOLE_READS:
            return writes is not None or (held is not None and bool(held.deadlines))
        kind, keys = _keys_of(READ_KEYS, query, given)
        if not kind or (writes is not None and (writes.kind != kind or not writes.keys.isdisjoint(keys))):
            return True
        if held is None:
            return False
        if not isinstance(held, DictState) or held.kind != kind:
            return True
        if writes is not None and writes.may_overflow(held):
            return True
        latest_seconds = self.latest_seconds(state, held)
        return any(held.deadline_of(key) <= latest_seconds for key in keys)


def changes_of(
    kind: type[StructureState], calls: Iterable[tuple[Method[..., Any], Sequence[Any]]], times: Sequence[LogTime]
) -> PendingChanges | None:
    """Return what the calls may change; None if the entries may run code of a user's subclass."""
    if not is_built_in(kind.time_passed):
        return None
    changes = PendingChanges(times)
    for method, arguments in calls:
        structures = kind._geraft_keys_of(method, arguments)
        if structures is None:
            return None
        for structure in structures:
            changes.add(str(structure.name), method, arguments)
    return changes


def _keys_of(
    table: Mapping[str, KeysOfCall], method: Method[..., Any], given: Mapping[str, Any]
) -> tuple[str, list[Any]]:
    """Return the kind of structure and the keys of a call. The kind is "" if the keys are unknown."""
    try:
        kind, find_keys = table[method.name]
        keys = list(find_keys(given))
    except LookupError, TypeError:
        return "", []
    return (kind, keys) if KEY_TYPES.issuperset(map(type, keys)) else ("", [])
