"""Batches the cache fills of a web request. A fill is a `set` of a key that the same request has found missing. The
fills are buffered in the request, and then written together as one log entry.

The nodes may drop a fill, but an invalidation must never be dropped, and it can look like a fill: Flask-Caching reads a
version key and then sets it. So sets wait only in a request that has nothing to invalidate, which is a GET or HEAD
request that has written to nothing but caches. See docs/internals/hazards.md, rule 38.

Any other write sends the waiting fills first. A set during a streamed response never waits. In rare cases, the deletion
of another key also makes the nodes drop a fill.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from geraft.calls.waiting_writes import end_waiting, waiting_writes
from geraft.common.logs import Logger
from geraft.errors import ArgumentRefused, CommandTooLarge, GeraftError
from geraft.frameworks.site_cache import SiteCache, log_too_large
from geraft.objects.calls import pack_call
from geraft.objects.values import unpack
from geraft.structures import Structures
from geraft.structures.base.handle import checked_ttl
from geraft.structures.collections.cache_sizes import item_bytes
from geraft.threads.native import fork_generation, monotonic

log = Logger(__name__)

READING_METHODS = ("GET", "HEAD")
WAITING_BYTES_MAX = 512 * 1024
"""Maximum total size of the fills that wait in one request. A larger value is written at once."""
MISSES_MAX = 10_000
"""Maximum number of misses that one request records. A set after a further miss is written at once."""
ENVELOPE_BYTES = 128
"""An upper bound for what a command and its session add to the packed form of a fill."""

Place = tuple[int, str, Any]
"""The id() of a node or client, the name of a cache, and a key. All aliases of a cache have equal places."""


class Fill(NamedTuple):
    """A set that waits."""

    cache: FillingCache
    key: str
    packed: bytes
    """A call that contains the value, as FillingCache._pack() returns it."""
    expires_at: float
    """The end of the time to live on the monotonic clock, or infinity."""
    deletion_count: int
    """The state's count of deletions at the first miss."""

    def value(self) -> Any:
        """Return a new copy of the value."""
        _, _, [[_, value]] = unpack(self.packed)
        return value


class RequestFills:
    """The misses and the waiting fills of one request.

    Threads and tasks with a copy of the request's context share this object. It needs no lock: a fill is sent by the
    thread that pops it, and the nodes drop a fill that another write has overtaken.
    """

    def __init__(self) -> None:
        self.misses: dict[Place, int] = {}
        """The count of deletions at the first miss of each key. A key stays here while its fill waits."""
        self.waiting: dict[Place, Fill] = {}
        self._waiting_bytes = 0
        self._has_ended = False
        self._fork_generation = fork_generation()

    @property
    def is_open(self) -> bool:
        """Whether sets may wait. In a forked child, nothing would send them."""
        return not self._has_ended and self._fork_generation == fork_generation()

    def add(self, place: Place, fill: Fill) -> None:
        if (replaced := self.waiting.pop(place, None)) is not None:
            self._waiting_bytes -= len(replaced.packed)
        if self._waiting_bytes + len(fill.packed) > WAITING_BYTES_MAX:
            self.send()
        self.waiting[place] = fill
        self._waiting_bytes += len(fill.packed)
        if self._has_ended:  # another thread has ended the request meanwhile
            self.send()

    def before_command(self, name: str) -> None:
        if not name.startswith("cache_"):
            self.end()
        elif name not in ("cache_fill", "cache_fill_limited"):
            self.send()
            self.misses.clear()  # the command may write one of these keys, and the nodes would then drop its fill

    def close(self) -> bool:
        """Let no further sets wait, and return whether there are fills to send. Never blocks."""
        self._has_ended = True
        self.misses.clear()
        return bool(self.waiting)

    def end(self) -> None:
        if self.close():
            self.send()

    def send(self) -> None:
        """Write the waiting fills, as one entry for each cluster. Errors are logged."""
        self._waiting_bytes = 0
        by_cluster: dict[int, list[Fill]] = {}
        for place in list(self.waiting):
            self.misses.pop(place, None)
            if (fill := self.waiting.pop(place, None)) is not None:
                by_cluster.setdefault(place[0], []).append(fill)
        for fills in by_cluster.values():
            try:
                _write(fills)
            except GeraftError as error:
                log.warning("%d values may not be kept in the cache: %s: %s", len(fills), type(error).__name__, error)


def _write(fills: list[Fill]) -> None:
    """Write fills of one cluster with the rest of their times to live: as one entry, unless that is too large."""
    now = monotonic()
    by_cache: dict[FillingCache, list[tuple[str, Any, float, int]]] = {}
    for fill in fills:
        if now < fill.expires_at:
            seconds = 0 if fill.expires_at == math.inf else fill.expires_at - now
            by_cache.setdefault(fill.cache, []).append((fill.key, fill.value(), seconds, fill.deletion_count))
    calls = [(cache.name, items, cache.maxsize, cache.cull_frequency) for cache, items in by_cache.items()]
    store = fills[0].cache.store
    try:
        if any(cache.bytes_max for cache in by_cache):
            limits = [(cache.bytes_max, [item_bytes(*item[:2]) for item in items]) for cache, items in by_cache.items()]
            store.cache_fill_limited.many([(*call, *limit) for call, limit in zip(calls, limits, strict=True)])
        else:
            store.cache_fill.many(calls)
    except CommandTooLarge as error:
        if half := len(fills) // 2:
            _write(fills[:half])
            _write(fills[half:])
        else:
            log_too_large(fills[0].key, error)


def begin_fills(method: str | None) -> RequestFills | None:
    """Begin a request with this HTTP method in the present context. Return its fills; None if no set may wait.

    Call end_waiting(), or end() of the result, before the response leaves.
    """
    end_waiting()  # a view may make a request to its own site
    fills = RequestFills() if method in READING_METHODS else None
    waiting_writes.set(fills)
    return fills


def _open_fills() -> RequestFills | None:
    fills = waiting_writes.get()
    return fills if isinstance(fills, RequestFills) and fills.is_open else None


def send_fills() -> None:
    """Write the fills that wait in the present request."""
    if (fills := _open_fills()) is not None:
        fills.send()


class FillReadingCache(SiteCache):
    """A cache whose reads see the waiting fills of the present request. Its own sets never wait.

    This is the class for an alias without the option, if another alias of the same cache has the option.
    """

    def __init__(self, store: Structures, name: str, maxsize: int = 0, **options: Any) -> None:
        super().__init__(store, name, maxsize, **options)
        link = store._geraft_link_or_none()
        self._cluster: Any = None if link is None else link._shared.cluster

    def _place(self, key: Any) -> Place:
        return id(self._cluster), self.name, key

    def get(self, key: Any, default: Any = None) -> Any:
        return self.get_many([key]).get(key, default)

    def get_many(self, keys: Iterable[Any]) -> dict[Any, Any]:
        fills = _open_fills()
        if fills is None or self._cluster is None:  # the commands of a plain object would not send the fills
            return super().get_many(keys)
        own, asked = {}, []
        for key in keys:
            fill = fills.waiting.get(self._place(key))
            if fill is not None and monotonic() < fill.expires_at:
                own[key] = fill.value()
            else:
                asked.append(key)
        if not asked:
            return own
        found, deletion_count = self.look_up(asked)
        for key in asked:
            if key in found:
                fills.misses.pop(self._place(key), None)
            elif deletion_count is not None and len(fills.misses) < MISSES_MAX:
                fills.misses.setdefault(self._place(key), deletion_count)
        return found | own

    # Only the nodes can answer the following reads.

    def __contains__(self, key: object) -> bool:
        send_fills()
        return super().__contains__(key)

    def __len__(self) -> int:
        send_fills()
        return super().__len__()

    def iter_keys(self, prefix: str = "") -> Iterator[str]:
        send_fills()
        return super().iter_keys(prefix)

    def ttl_seconds(self, key: Any) -> float | None:
        send_fills()
        return super().ttl_seconds(key)


class FillingCache(FillReadingCache):
    """A cache whose replace() lets fills wait in the present request."""

    def replace(self, items: Mapping[str, Any], ttl_seconds: float | None) -> list[str]:
        fills = _open_fills()
        if fills is None or not any(self._place(key) in fills.misses for key in items):
            return super().replace(items, ttl_seconds)
        expires_at = monotonic() + (checked_ttl(ttl_seconds) or math.inf)
        new: list[Fill] = []
        others = {}
        for key, value in items.items():
            try:
                packed = self._pack(key, value)
            except ArgumentRefused:
                return super().replace(items, ttl_seconds)  # which raises the usual error, and sets no key
            deletion_count = fills.misses.get(self._place(key))
            if deletion_count is not None and type(key) is str and len(packed) <= self._fill_bytes_max():
                new.append(Fill(self, key, packed, expires_at, deletion_count))
            else:
                others[key] = value
        for fill in new:
            fills.add(self._place(fill.key), fill)
        return super().replace(others, ttl_seconds) if others else []

    def is_waiting(self, key: str) -> bool:
        """Return whether a fill of the key waits in the present request."""
        fills = _open_fills()
        return fills is not None and self._place(key) in fills.waiting

    def _pack(self, key: str, value: Any) -> bytes:
        """Pack an item at its depth in cache_fill, so that the same limits apply. Raises ArgumentRefused."""
        return pack_call(b"", Structures.cache_fill, (self.name, [(key, value)]))

    def _fill_bytes_max(self) -> int:
        """Return the largest size of a fill. The caller must learn of a value that is too large for the cluster."""
        if not hasattr(self._cluster, "_slot"):  # a test double
            return WAITING_BYTES_MAX
        command_bytes_max: int = self._cluster._slot().route.command_bytes_max
        return min(WAITING_BYTES_MAX, command_bytes_max - ENVELOPE_BYTES)
