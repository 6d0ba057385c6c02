"""Caches on the nodes: dicts whose oldest items make way for new ones."""

from __future__ import annotations

from itertools import islice
from typing import Any

from geraft.errors import Refused
from geraft.objects.methods import command, query
from geraft.structures.dict_state import DictState, added, let_expire, seconds_left
from geraft.structures.state import Frame, check_seconds, structure


@structure
class CacheState(DictState):
    """Its items stand in the order in which they were written last."""

    kind = "cache"

    def put(self, key: Any, value: Any) -> None:
        self.item_changes(key)
        self.items.pop(key, None)
        super().put(key, value)

    def make_room(self, maxsize: int, cull_frequency: int) -> None:
        """If there are maxsize items, drop one in cull_frequency of them, at least one, or all if that is 0."""
        count = len(self.items)
        if 0 < maxsize <= count:
            dropped = max(count // cull_frequency, 1) if cull_frequency else count
            for key in list(islice(self.items, dropped)):
                self.remove(key)


class CacheCommands(Frame):
    """What a cache can do. seconds: how long an item lasts, 0 for ever."""

    @command
    def cache_set(
        self, name: str, items: dict[Any, Any], seconds: float = 0, maxsize: int = 0, cull_frequency: int = 3
    ) -> None:
        check_seconds(seconds)
        _check_limits(maxsize, cull_frequency)
        if not items:
            return
        held = self._find_or_add(CacheState, name)
        for key, value in items.items():
            self._put(held, name, key, value, seconds, maxsize, cull_frequency)

    @command
    def cache_add(
        self, name: str, key: Any, value: Any, seconds: float = 0, maxsize: int = 0, cull_frequency: int = 3
    ) -> bool:
        """Set a key that is missing; whether it was."""
        check_seconds(seconds)
        _check_limits(maxsize, cull_frequency)
        held = self._find_or_add(CacheState, name)
        if key in held.items:
            return False
        self._put(held, name, key, value, seconds, maxsize, cull_frequency)
        return True

    def _put(
        self, held: CacheState, name: str, key: Any, value: Any, seconds: float, maxsize: int, cull_frequency: int
    ) -> None:
        if key not in held.items:
            held.make_room(maxsize, cull_frequency)
        held.put(key, value)
        held.last(self, name, key, seconds)

    @command
    def cache_increase(self, name: str, key: Any, amount: Any) -> list[Any]:
        """Add to a number that is there, and give [the sum], or [] if it is missing. It lasts as long as it would."""
        held = self._find(CacheState, name)
        if held is None or key not in held.items:
            return []
        sum = added(held.items[key], amount)
        held.item_changes(key)
        held.items[key] = sum
        return [sum]

    @command
    def cache_expire(self, name: str, key: Any, seconds: float) -> bool:
        """Let a key last so long from now on; whether it is there."""
        return let_expire(self, CacheState, name, key, seconds)

    @command
    def cache_delete(self, name: str, keys: list[Any]) -> int:
        """Delete those that are there, and say how many were."""
        return self._remove_all(CacheState, name, keys)

    @command
    def cache_clear(self, name: str) -> None:
        if self._find(CacheState, name) is not None:
            del self._held[name]

    @query
    def cache_get(self, name: str, keys: list[Any]) -> dict[Any, Any]:
        """The values of those that are there."""
        held = self._find(CacheState, name)
        return {} if held is None else {key: held.items[key] for key in keys if key in held.items}

    @query
    def cache_seconds_left(self, name: str, key: Any) -> float | None:
        """After how many seconds the key is gone; None if never, or if it is not there."""
        return seconds_left(self, CacheState, name, key)

    @query
    def cache_length(self, name: str) -> int:
        held = self._find(CacheState, name)
        return 0 if held is None else len(held.items)


def _check_limits(maxsize: int, cull_frequency: int) -> None:
    if type(maxsize) is not int or type(cull_frequency) is not int or maxsize < 0 or cull_frequency < 0:
        raise Refused(f"maxsize and cull_frequency must be 0 or more, not {maxsize!r} and {cull_frequency!r}")
