"""GeraftCache: a cache backend that stores its items on every node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple, TypeVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from geraft.common.logs import Logger
from geraft.errors import CommandTooLarge
from geraft.security.signed_pickles import KEY_CHARACTERS_MAX as KEY_CHARACTERS_MAX
from geraft.security.signed_pickles import SIGNATURE_BYTES as SIGNATURE_BYTES
from geraft.security.signed_pickles import BadSignature, SignedPickles, begin_of, place_of
from geraft.structures import Cache, Lock
from geraft.structures.state import SECONDS_MAX
from geraft_django.opened import OpenedSite, opened_site, store

log = Logger(__name__)

T = TypeVar("T")

MAX_ENTRIES = 10_000
"""Default of the option."""
NUMBERS = (int, float, Decimal)
"""Types that are stored as numbers, so that nodes can add to them. All other values are stored as bytes."""
SALT = "geraft_django.cache"


class _Items(NamedTuple):
    """A cache in the cluster, with the keys that sign its values."""

    cache: Cache[Any]
    pickles: SignedPickles

    def stored_form(self, made_key: str, value: Any) -> Any:
        return value if type(value) in NUMBERS else self.pickles.dumps(place_of(self.cache.name, made_key), value)

    def value_of(self, made_key: str, data: Any, default: Any) -> Any:
        """Return the value of stored data; default if there is no data, or if its signature is not valid."""
        if data is None:
            return default
        try:
            return data if type(data) in NUMBERS else self.pickles.loads(place_of(self.cache.name, made_key), data)
        except BadSignature:
            log.warning(
                "%s was written under another SECRET_KEY, or put here by a stranger: taken as missing",
                begin_of(made_key),
            )
            return default


_MISSING = object()


class GeraftCache(BaseCache):  # type: ignore[misc]
    """A Django cache that is stored on every node of the cluster in the setting GERAFT.

        CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}

    LOCATION names the cache, as a site may have several. Sites with other secret keys have other caches. OPTIONS:
    MAX_ENTRIES (10,000; 0: no limit) and CULL_FREQUENCY; TIMEOUT_SECONDS, the time limit of a call; CONSISTENCY,
    "stale" for reads of this node's state without a request to the leader. Timeouts use log time, so an item expires on
    all nodes at once.

    Values other than numbers are pickled, and signed with SECRET_KEY. So access to the port of a node is not enough to
    run code in a worker, or to move a value to another key, such as another visitor's session. A value with the
    signature of another secret or key counts as missing.
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        if "MAX_ENTRIES" not in options and "max_entries" not in params:
            self._max_entries = MAX_ENTRIES
        self._name = f"django cache {location}".rstrip()
        self._timeout_seconds = options.get("TIMEOUT_SECONDS")
        self._consistency = options.get("CONSISTENCY")

    def _items(self) -> _Items:
        """Return the items in the cluster. Backends with equal options share the object."""
        site = opened_site()
        options = (
            type(self),
            self._name,
            self._timeout_seconds,
            self._consistency,
            self._max_entries,
            self._cull_frequency,
        )
        items: _Items | None = site.caches.get(options)
        if items is None:
            # exactly_once repeats a write when a node fails, so that callers do not notice.
            called = site.store.with_options(
                timeout_seconds=self._timeout_seconds, consistency=self._consistency, exactly_once=True
            )
            cache = called.cache(self._own_name(site), max(self._max_entries, 0), cull_frequency=self._cull_frequency)
            items = site.caches[options] = _Items(cache, SignedPickles(SALT, site.secret_keys))
        return items

    @property
    def _cache(self) -> Cache[Any]:
        return self._items().cache

    def _own_name(self, site: OpenedSite) -> str:
        """Return the name of the cache in the cluster."""
        return site.names.own(self._name)

    # One key

    def get(self, key: str, default: T | None = None, version: int | None = None) -> Any | T | None:
        made_key, items = self.make_and_validate_key(key, version), self._items()
        return items.value_of(made_key, items.cache.get(made_key), default)

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._write(self.make_and_validate_key(key, version), value, self._ttl_seconds(timeout))

    def _write(self, made_key: str, value: Any, ttl_seconds: float | None) -> bool:
        """Return False if the value is too large to be stored. The older value is deleted then."""
        items = self._items()
        data = items.stored_form(made_key, value)
        if ttl_seconds == 0:
            items.cache.delete(made_key)
            return True
        try:
            items.cache.set(made_key, data, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            self._too_large(made_key, error)
            items.cache.delete(made_key)
            return False
        return True

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        made_key, ttl_seconds = self.make_and_validate_key(key, version), self._ttl_seconds(timeout)
        data = self._items().stored_form(made_key, value)
        if ttl_seconds == 0:
            return made_key not in self._cache
        try:
            return self._cache.add(made_key, data, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            self._too_large(made_key, error)
            return False

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        made_key, ttl_seconds = self.make_and_validate_key(key, version), self._ttl_seconds(timeout)
        if ttl_seconds == 0:
            return self._cache.delete(made_key)
        try:
            self._cache.expire(made_key, ttl_seconds)
        except KeyError:
            return False
        return True

    def delete(self, key: str, version: int | None = None) -> bool:
        return self._cache.delete(self.make_and_validate_key(key, version))

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self.get(key, _MISSING, version) is not _MISSING

    def incr(self, key: str, delta: Any = 1, version: int | None = None) -> Any:
        """Add to a number atomically, on the nodes. Raises ValueError if the key is missing."""
        try:
            return self._cache.incr(self.make_and_validate_key(key, version), delta)
        except KeyError:
            raise ValueError(f"Key {key!r} not found") from None

    def lock(self, key: str, version: int | None = None, *, lease_seconds: float = 15.0) -> Lock:
        """Return a lock for all processes of the cluster: with cache.lock("report"): ...

        It works like threading.Lock. If its holder dies, it becomes free after lease_seconds; a living holder keeps it.
        While the cluster can't be reached, taking it raises the same errors as any call, such as NoLeader.
        """
        name = f"{self._cache.name} {self.make_and_validate_key(key, version)}"
        return ViewLock(store(), name, lease_seconds=lease_seconds)

    # Many keys, with one call of the cluster each time

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        by_key = {self.make_and_validate_key(key, version): key for key in keys}
        if not by_key:
            return {}
        items, found = self._items(), {}
        for made_key, data in items.cache.get_many(by_key).items():
            value = items.value_of(made_key, data, _MISSING)
            if value is not _MISSING:
                found[by_key[made_key]] = value
        return found

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Return the keys whose values are too large to be stored. Their older values are deleted."""
        ttl_seconds = self._ttl_seconds(timeout)
        by_key = {self.make_and_validate_key(key, version): key for key in data}
        if not by_key:
            return []
        items = self._items()
        stored = {made_key: items.stored_form(made_key, data[key]) for made_key, key in by_key.items()}
        if ttl_seconds == 0:
            items.cache.delete_many(stored)
            return []
        try:
            items.cache.set_many(stored, ttl_seconds=ttl_seconds)
        except CommandTooLarge:
            return [key for made_key, key in by_key.items() if not self._write(made_key, data[key], ttl_seconds)]
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        made_keys = [self.make_and_validate_key(key, version) for key in keys]
        if made_keys:
            self._cache.delete_many(made_keys)

    def clear(self) -> None:
        """Remove all items of this LOCATION, whatever their prefix."""
        self._cache.clear()

    def _ttl_seconds(self, timeout: Any) -> float | None:
        """Return the time to live; None: for ever, 0: expired at once."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None or timeout > SECONDS_MAX else max(float(timeout), 0.0)

    def _too_large(self, key: str, error: CommandTooLarge) -> None:
        log.warning("%s is not kept in the cache: %s", begin_of(key), error)

    # BaseCache would make one call for each key, or a read and a write

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        found: dict[str, Any] = await sync_to_async(self.get_many)(keys, version)
        return found

    async def aset_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        failed: list[str] = await sync_to_async(self.set_many)(data, timeout, version)
        return failed

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    async def aincr(self, key: str, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)


class ViewLock(Lock):
    """A lock that raises an error while the cluster can't be reached. Other locks wait, which would block all threads
    of a site."""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if blocking and timeout == -1 and super().acquire(blocking=False):
            return True
        return super().acquire(blocking, timeout)


def encode(place: str, value: Any) -> Any:
    """Encode the value as it is stored at its place. Raises the errors of pickle."""
    return value if type(value) in NUMBERS else SignedPickles(SALT, [settings.SECRET_KEY]).dumps(place, value)


def decode(place: str, data: Any) -> Any:
    """Decode the value of that place. Raises BadSignature before anything is unpickled."""
    secret_keys = settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS
    return data if type(data) in NUMBERS else SignedPickles(SALT, secret_keys).loads(place, data)
