"""A storage for `limits`, which Flask-Limiter uses, with one count for all processes and machines.

    from geraft_flask.rate_limits import STORAGE_URI

    limiter = Limiter(get_remote_address, app=app, storage_uri=STORAGE_URI)

Only strategies that count in windows are supported.
"""

from __future__ import annotations

import time
from contextlib import suppress
from math import floor
from typing import Any

from flask import current_app
from limits.storage import Storage

from geraft.errors import GeraftError
from geraft.frameworks.site_cache import SiteCache, add_up
from geraft.structures import Cache, Structures
from geraft.structures.base.handle import without_stale_reads
from geraft_flask.backend_checks import check_name_and_store
from geraft_flask.extension import object_of, own_name, without_proxy

try:
    from limits.storage.base import SlidingWindowCounterSupport, TimestampedSlidingWindow
except ImportError:  # limits before 4.1 has no sliding window counter

    class SlidingWindowCounterSupport:  # type: ignore[no-redef]
        pass

    class TimestampedSlidingWindow:  # type: ignore[no-redef]
        pass


STORAGE_URI = "geraft://"
"""The value of RATELIMIT_STORAGE_URI that selects GeraftStorage. Importing geraft_flask registers the scheme."""


class GeraftStorage(Storage, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage for the package `limits` that keeps its counters in the cluster. It supports the strategies
    fixed-window and sliding-window-counter.

    It needs `limits` 2.8 or later, and 4.1 or later for sliding-window-counter.

    store: the Structures object that holds the counters, by default the object of the current site.
    name: the name of the cache that holds the counters.
    """

    STORAGE_SCHEME = ["geraft"]  # noqa: RUF012  as the base class has it

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        store: Structures | None = None,
        name: str = "rate limits",
        **options: Any,
    ) -> None:
        check_name_and_store(name, store)
        super().__init__(uri, wrap_exceptions=wrap_exceptions, **options)
        self._store = store
        self._name = name
        self._last_cache: tuple[Structures, SiteCache] | None = None
        self.storage = f"the cache {name!r} of the cluster"
        """The description that `flask limiter config` prints. Other storages keep their client in this attribute."""

    @property
    def base_exceptions(self) -> type[Exception]:
        return GeraftError

    @property
    def _counts(self) -> Cache[int]:
        store, name = without_proxy(self._store), self._name
        if store is None:
            store, name = object_of(current_app), own_name(name)
        last = self._last_cache
        if last is None or last[0] is not store or last[1].name != name:
            last = self._last_cache = store, SiteCache(without_stale_reads(store), name)
        return last[1]

    def incr(self, key: str, expiry: float, amount: int = 1, *, elastic_expiry: bool = False) -> int:
        """Add to a counter, and return the sum. limits before 5 passes elastic_expiry, which restarts the window."""
        count = add_up(self._counts, key, amount, expiry)
        if elastic_expiry:
            with suppress(KeyError):  # the window has just ended
                self._counts.expire(key, expiry)
        return count

    def get(self, key: str) -> int:
        return int(self._counts.get(key, 0))

    def get_expiry(self, key: str) -> float:
        return time.time() + (self._counts.ttl_seconds(key) or 0.0)

    def check(self) -> bool:
        try:
            len(self._counts)
        except GeraftError:
            return False
        return True

    def reset(self) -> int:
        counts = self._counts
        dropped = len(counts)
        counts.clear()
        return dropped

    def clear(self, key: str) -> None:
        self._counts.delete(key)

    # The sliding window counter: the weighted rest of the previous window, and the present one

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount > limit:
            return False
        now = time.time()
        before, before_seconds, present, _ = self._windows(key, expiry, now)
        before_weight = before * before_seconds / expiry
        if floor(before_weight + present) + amount > limit:
            return False
        present_key = self.sliding_window_keys(key, expiry, now)[1]
        if floor(before_weight + self.incr(present_key, 2 * expiry, amount)) <= limit:
            return True
        self.incr(present_key, 2 * expiry, -amount)  # other requests were counted in between
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._windows(key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._counts.delete_many(self.sliding_window_keys(key, expiry, time.time()))

    def _windows(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        """Return four values: the count and the remaining seconds of the previous window, then the same for the
        present window."""
        keys = self.sliding_window_keys(key, expiry, now)
        found = self._counts.get_many(keys)
        before, present = (found.get(one, 0) for one in keys)
        left_seconds = expiry - now % expiry
        return before, left_seconds if before else 0.0, present, left_seconds + expiry
