"""GeraftCache: a cache backend that stores its items on every node."""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, TypeVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.crypto import constant_time_compare, salted_hmac

from geraft.common.logs import Logger
from geraft.errors import CommandTooLarge
from geraft.structures import Cache, Lock, Structures
from geraft.structures.state import SECONDS_MAX
from geraft_django.opened import own_name, store

log = Logger(__name__)

T = TypeVar("T")

MAX_ENTRIES = 10_000
"""Default of the option."""
NUMBERS = (int, float, Decimal)
"""Types that are stored as numbers, so that nodes can add to them. All other values are stored as bytes."""
SALT = "geraft_django.cache"
SIGNATURE_BYTES = 32
KEY_CHARACTERS_MAX = 20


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
        self._calls: dict[str, Any] = {
            "timeout_seconds": options.get("TIMEOUT_SECONDS"),
            "consistency": options.get("CONSISTENCY"),
            "exactly_once": True,  # repeats a write when a node fails, so that callers do not notice
        }

        self._taken: tuple[Structures, Structures] | None = None

    @property
    def _cache(self) -> Cache[Any]:
        held = store()
        if self._taken is None or self._taken[0] is not held:  # at the first call, and in a forked child
            self._taken = held, held.with_options(**self._calls)
        called = self._taken[1]
        return called.cache(self._own_name(), max(self._max_entries, 0), cull_frequency=self._cull_frequency)

    def _own_name(self) -> str:
        """The name of the cache in the cluster."""
        return own_name(self._name)

    def _place(self, made_key: str) -> str:
        """Name of a key that is unique among all caches."""
        return repr((self._own_name(), made_key))

    # One key

    def get(self, key: str, default: T | None = None, version: int | None = None) -> Any | T | None:
        return self.get_many([key], version).get(key, default)

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self.set_many({key: value}, timeout, version)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        made_key, ttl_seconds = self.make_and_validate_key(key, version), self._ttl_seconds(timeout)
        data = encode(self._place(made_key), value)
        if ttl_seconds == 0:
            return made_key not in self._cache
        try:
            return self._cache.add(made_key, data, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            self._too_large(key, error)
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
        return bool(self.get_many([key], version))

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
        name = f"{self._own_name()} {self.make_and_validate_key(key, version)}"
        return ViewLock(store(), name, lease_seconds=lease_seconds)

    # Many keys, with one call of the cluster each time

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        by_key = {self.make_and_validate_key(key, version): key for key in keys}
        if not by_key:
            return {}
        found = {}
        for key, data in self._cache.get_many(by_key).items():
            try:
                found[by_key[key]] = decode(self._place(key), data)
            except BadSignature:
                log.warning(
                    "%s was written under another SECRET_KEY, or put here by a stranger: taken as missing",
                    begin_of(key),
                )
        return found

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Return the keys whose values are too large to be stored. Their older values are deleted."""
        ttl_seconds = self._ttl_seconds(timeout)
        made = ((self.make_and_validate_key(key, version), value) for key, value in data.items())
        items = {key: encode(self._place(key), value) for key, value in made}
        if not items:
            return []
        if ttl_seconds == 0:
            self._cache.delete_many(items)
            return []
        try:
            self._cache.set_many(items, ttl_seconds=ttl_seconds)
        except CommandTooLarge as error:
            if len(data) > 1:
                return [one for key in data for one in self.set_many({key: data[key]}, timeout, version)]
            self._too_large(next(iter(data)), error)
            self._cache.delete_many(items)
            return list(data)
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


def begin_of(key: str) -> str:
    """At most half of the key, for logs: the whole key of a session gives access to it."""
    return ascii(key[: min(len(key) // 2, KEY_CHARACTERS_MAX)] + "...")


class BadSignature(Exception):
    """The bytes were signed with another SECRET_KEY, or for another place."""


def encode(place: str, value: Any) -> Any:
    """Encode the value as it is stored at its place. Raises the errors of pickle."""
    if type(value) in NUMBERS:
        return value
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    return _signature(place, data, settings.SECRET_KEY) + data


def decode(place: str, data: Any) -> Any:
    """Decode the value of that place. Raises BadSignature before anything is unpickled."""
    if type(data) in NUMBERS:
        return data
    if type(data) is bytes:
        signature, pickled = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS):
            if constant_time_compare(signature, _signature(place, pickled, secret)):
                return pickle.loads(pickled)
    raise BadSignature


def _signature(place: str, data: bytes, secret: str) -> bytes:
    signature: bytes = salted_hmac(f"{SALT} {place}", data, secret, algorithm="sha256").digest()
    return signature
