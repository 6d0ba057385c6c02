"""SiteCache: the replicated cache behind the cache backends, sessions and rate limits of a site. It extends Cache with
exactly-once writes, and the handling of values that are too large.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from geraft.common.logs import Logger
from geraft.errors import CommandTooLarge
from geraft.frameworks.cache_reader import CacheReader
from geraft.security.signed_pickles import begin_of
from geraft.structures import Cache, Structures
from geraft.structures.base.handle import with_repeated_writes

log = Logger(__name__)


def log_too_large(key: str, error: CommandTooLarge) -> None:
    log.warning("%s is not kept in the cache: %s", begin_of(str(key)), error)


class SiteCache(Cache[Any]):
    """A cache whose writes are applied exactly once, so that callers notice the loss of a machine only as a pause.

    With the consistency "lease", the process keeps the values that it has read (kept_values.py).

    bytes_max: the limit in bytes.
    on_too_large: a function that gets the key of each value that is too large to be stored. It may raise the error.
    """

    def __init__(
        self,
        store: Structures,
        name: str,
        maxsize: int = 0,
        *,
        cull_frequency: int = 3,
        bytes_max: int = 0,
        on_too_large: Callable[[str, CommandTooLarge], None] = log_too_large,
    ) -> None:
        super().__init__(with_repeated_writes(store), name, maxsize, cull_frequency=cull_frequency, bytes_max=bytes_max)
        self._on_too_large = on_too_large
        self._reader = CacheReader(store, name)

    def get(self, key: Any, default: Any = None) -> Any:
        found = self._reader.read_kept((key,))
        return super().get(key, default) if found is None else found[0].get(key, default)

    def get_many(self, keys: Iterable[Any]) -> dict[Any, Any]:
        keys = list(keys)
        found = self._reader.read_kept(keys)
        return super().get_many(keys) if found is None else found[0]

    def look_up(self, keys: Iterable[Any]) -> tuple[dict[Any, Any], int | None]:
        """Return the values of the keys that exist, and the count of deletions in all caches at that moment.

        The count is None for keys that are not text. It may be 0 if all keys exist.
        """
        keys = list(keys)
        return self._reader.look_up(keys) or (super().get_many(keys), None)

    def ttl_seconds(self, key: Any) -> float | None:
        found = self._reader.read_kept((key,))
        if found is None:
            return super().ttl_seconds(key)
        values, _, left_seconds = found
        return left_seconds if values and left_seconds < math.inf else None

    def set_many(self, items: Mapping[Any, Any], *, ttl_seconds: float | None = None) -> None:
        items = dict(items)
        self._reader.keep_written(items, ttl_seconds, partial(super().set_many, items, ttl_seconds=ttl_seconds))

    def replace(self, items: Mapping[str, Any], ttl_seconds: float | None) -> list[str]:
        """Set the keys. Return those whose values are too large; their outdated values are deleted."""
        try:
            self.set_many(items, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            if len(items) > 1:
                return [key for key, value in items.items() if self.replace({key: value}, ttl_seconds)]
            (key,) = items
            self._on_too_large(key, error)
            self.delete(key)
            return [key]
        return []

    def add(self, key: Any, value: Any, *, ttl_seconds: float | None = None) -> bool:
        """Set a missing key, unless the value is too large. Return whether it was set."""
        try:
            return super().add(key, value, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            self._on_too_large(key, error)
            return False


def add_up(cache: Cache[Any], key: str, amount: int, ttl_seconds: float | None) -> int:
    """Add to a number, and return the sum. A missing number begins at 0, and expires after ttl_seconds."""
    while True:
        try:
            return int(cache.incr(key, amount))
        except KeyError:
            if Cache.add(cache, key, amount, ttl_seconds=ttl_seconds):  # which raises for a key that is too large
                return amount
