"""GeraftCache: a cache backend that stores its items on every node."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple, TypeVar

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from geraft.common.logs import Logger
from geraft.errors import CommandTooLarge
from geraft.objects.plain_values import plain_scalar
from geraft.security.signed_pickles import BadSignature, SignedPickles, begin_of, place_of
from geraft.sites import read_setting
from geraft_django import late
from geraft_django.fills import batching_locations, is_session_key
from geraft_django.opened import OpenedSite, opened_site
from geraft_django.options import check_spares_sessions, limits_of
from geraft_django.patterns import KeyPattern, escaped

log = Logger(__name__)

T = TypeVar("T")

NUMBERS = (int, float, Decimal)
"""Types that are stored as numbers, so that nodes can increment them. All other values are stored as bytes."""
SALT = "geraft_django.cache"
DELETE_KEYS_MAX = 1000
DELETE_CHARACTERS_MAX = 32 * 1024
"""Maximum total length of the keys that delete_pattern deletes in one write. DELETE_KEYS_MAX limits their number."""


class _Items(NamedTuple):
    """A cache in the cluster, together with the signer that pickles its values and signs them with the site's secret
    keys."""

    cache: late.SiteCache
    pickles: SignedPickles

    def stored_form(self, made_key: str, value: Any) -> Any:
        return value if type(value) in NUMBERS else self.pickles.dumps(place_of(self.cache.name, made_key), value)

    def value_of(self, made_key: str, data: Any, default: Any) -> Any:
        """Decode the data that is stored under a key. Return default if there is no data, or if its signature is not
        valid."""
        if data is None:
            return default
        try:
            return data if type(data) in NUMBERS else self.pickles.loads(place_of(self.cache.name, made_key), data)
        except BadSignature:
            log.warning(
                "%s was written under another SECRET_KEY, or by another program: taken as missing",
                begin_of(made_key),
            )
            return default


_MISSING = object()


class GeraftCache(BaseCache):  # type: ignore[misc]
    """A Django cache that is stored on every node of the cluster in the setting GERAFT.

        CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}

    LOCATION names the cache, because a site may have several. Sites with different secret keys get separate caches.
    While the site's tests run, the cache is in the memory of the process instead.

    The cache accepts these OPTIONS:

    - MAX_ENTRIES: Maximum number of items. 0 means no limit. Default: 10000.
    - MAX_BYTES: The size in bytes above which the cache drops its oldest items, the large ones first. 0 means no limit.
      Default: 64 MiB, or 0 if MAX_ENTRIES is 0.
    - CULL_FREQUENCY: How much a full cache drops. With 3, it drops the oldest third of its items, even items that are
      in use. Default: 3.
    - CONSISTENCY: The consistency of reads from this cache: "linearizable", "lease" or "stale". Default: the site
      setting.
    - BATCH_FILLS: With True, the `set` calls that follow cache misses in a GET or HEAD request are sent as one write
      (docs/sites/caches.md). This is recommended for sites that cache many values. It needs GeraftMiddleware.
      Default: False.
    - TIMEOUT_SECONDS: Timeout of one call to this cache. Default: the site setting.

    A timeout is real time: it also runs while the cluster is stopped, or while its machines sleep.

    Values other than numbers are pickled, and signed with SECRET_KEY. So an attacker with access to the port of a node
    can neither run code in a worker, nor move a value to another key, such as another visitor's session. A value counts
    as missing if it was signed with another secret or for another cache key.

    The class has all methods of Django's cache interface. Its further methods have the same arguments and results as in
    django-redis, with these exceptions. `set` has no argument `xx`, no method accepts `client` or `token`, and
    `itersize` has no effect. Pass `nx`, `blocking`, `blocking_timeout` and the `version` of iter_keys by keyword. There
    are no methods for the sets and hashes of Redis: use the structures of store().
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._max_entries, self._max_bytes = limits_of(params)
        if type(self._max_bytes) is not int or not 0 <= self._max_bytes < 2**63:
            raise ImproperlyConfigured(f"MAX_BYTES must be a positive int, or 0 for no limit, not {self._max_bytes!r}")
        self._check_location(location, params)
        self._name = f"django cache {location}".rstrip()
        self._timeout_seconds = options.get("TIMEOUT_SECONDS")
        self._consistency = options.get("CONSISTENCY")
        self._location = location
        if params.get("KEY_FUNCTION"):  # it may return a SafeString or an enum as it is
            key_function = self.key_func
            self.key_func: Callable[..., Any] = lambda *parts: plain_scalar(key_function(*parts))
        self._batches_fills = bool(options.get("BATCH_FILLS"))
        reverse = params.get("REVERSE_KEY_FUNCTION")
        self._reverse_key: Callable[[str], str] | None = import_string(reverse) if isinstance(reverse, str) else reverse

    def _check_location(self, location: str, params: Mapping[str, Any]) -> None:
        """Repeat the check of the site's start, which sees neither subclasses nor objects that the site creates."""
        check_spares_sessions(f"{type(self).__module__}.{type(self).__qualname__}", location, params)

    def _items(self) -> _Items:
        """Return the cache in the cluster with its signer. Backends with equal options share the returned object."""
        site = opened_site()
        options = (
            type(self),
            self._name,
            self._timeout_seconds,
            self._consistency,
            self._max_entries,
            self._max_bytes,
            self._cull_frequency,
            self._batches_fills,
        )
        items: _Items | None = site.caches.get(options)
        if items is None:
            called = self._store_of(site).with_options(
                timeout_seconds=read_setting("TIMEOUT_SECONDS", self._timeout_seconds),
                consistency=read_setting("CONSISTENCY", self._consistency),
            )
            cache = self._cache_class()(
                called,
                self._own_name(site),
                self._max_entries,
                cull_frequency=self._cull_frequency,
                bytes_max=self._max_bytes,
                on_too_large=self._too_large,
            )
            items = site.caches[options] = _Items(cache, SignedPickles(SALT, site.secret_keys))
        return items

    def _cache_class(self) -> type[late.SiteCache]:
        if self._batches_fills:
            return late.FillingCache
        return late.FillReadingCache if self._location in batching_locations() else late.SiteCache

    @property
    def _cache(self) -> late.Cache[Any]:
        return self._items().cache

    @property
    def _latest(self) -> late.Cache[Any]:
        """The cache without stale reads. Use it for any read that a write depends on, because a lagging node
        could return an outdated value."""
        late.send_fills()
        cache = self._cache
        return late.Cache(late.without_stale_reads(cache.store), cache.name)

    def _store_of(self, site: OpenedSite) -> late.Structures:
        """Return the store whose call options apply unless OPTIONS has others."""
        return site.store

    def _own_name(self, site: OpenedSite) -> str:
        """Return the name of the cache in the cluster."""
        return site.names.own(self._name)

    def validate_key(self, key: str) -> None:
        """Warn like Django's caches. Usual keys skip Django's check, which is slow beside the read of a kept value."""
        if len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    # One key

    def get(self, key: str, default: T | None = None, version: int | None = None) -> Any | T | None:
        made_key, items = self.make_and_validate_key(key, version), self._items()
        return items.value_of(made_key, items.cache.get(made_key), default)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None, *, nx: bool = False
    ) -> bool:
        """Store the value, and return whether it was stored.

        nx: store the value only if the key is missing, like `add`.

        A timeout of 0 deletes the key; the result is then whether it was deleted. If the value is too large to be
        stored, the older value is deleted.
        """
        if nx:
            return self.add(key, value, timeout, version)
        made_key, ttl_seconds = self.make_and_validate_key(key, version), self._ttl_seconds(timeout)
        items = self._items()
        data = items.stored_form(made_key, value)
        if ttl_seconds == 0:
            return items.cache.delete(made_key)
        if self._batches_fills and is_session_key(key):  # a session never waits
            return not late.SiteCache.replace(items.cache, {made_key: data}, ttl_seconds)
        return not items.cache.replace({made_key: data}, ttl_seconds)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        made_key, ttl_seconds = self.make_and_validate_key(key, version), self._ttl_seconds(timeout)
        data = self._items().stored_form(made_key, value)
        if ttl_seconds == 0:
            return made_key not in self._cache
        return self._cache.add(made_key, data, ttl_seconds=ttl_seconds)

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

    def lock(
        self,
        key: str,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        *,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        lease_seconds: float = 15.0,
    ) -> late.CacheLock:
        """Return a lock for all processes of the cluster.

            with cache.lock("report"):
                ...

        timeout: the number of seconds after which an acquired lock is released automatically. With None, the lock is
        held as long as its holder lives, and is released lease_seconds after the holder has died.
        blocking, blocking_timeout: whether and how long to wait for another holder. If the lock is not acquired, a
        `with` block raises LockError.
        sleep: ignored, because a release wakes the waiters.
        thread_local: whether only the thread that has acquired the lock owns it.

        While the cluster can't be reached, acquiring the lock raises the same errors as any call, such as NoLeader.

        A lock is not an item of the cache, so `keys`, `ttl`, `delete` and `clear` ignore it.
        """
        name = f"{self._cache.name} {self.make_and_validate_key(key, version)}"
        kind = late.CacheLock
        if timeout and not timeout > late.SECONDS_MAX:
            kind, lease_seconds = late.TimedLock, float(timeout)
        return kind(
            opened_site().store,
            name,
            lease_seconds=lease_seconds,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    # The time to live of a key. The methods that change it return whether the key exists.

    def ttl(self, key: str, version: int | None = None) -> int | None:
        """Return the seconds until the key expires, rounded; None if it never does, 0 if it is missing.

        For a key with a timeout, each call of ttl or pttl costs one write, because only a write updates the cluster's
        clock.
        """
        milliseconds = self.pttl(key, version)
        return None if milliseconds is None else (milliseconds + 500) // 1000

    def pttl(self, key: str, version: int | None = None) -> int | None:
        """Return the milliseconds until the key expires; None if it never does, 0 if it is missing."""
        made_key = self.make_and_validate_key(key, version)
        seconds = _seconds_left(self._cache, made_key)
        if seconds:
            latest = self._latest
            # Queries see the log time of the last write, which may be long ago. No item has this key.
            latest.delete(b"")
            seconds = _seconds_left(latest, made_key)
        return None if seconds is None else round(seconds * 1000)

    def expire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Let the key expire after `timeout`, and return whether the key exists.

        timeout: seconds or a timedelta. A value of 0 or less deletes the key, and None removes its timeout.
        """
        return self.touch(key, timeout.total_seconds() if isinstance(timeout, timedelta) else timeout, version)

    def pexpire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Set the timeout like expire(), but read a number as milliseconds."""
        is_number = timeout is not None and timeout is not DEFAULT_TIMEOUT and not isinstance(timeout, timedelta)
        return self.expire(key, timeout / 1000 if is_number else timeout, version)

    def expire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Let the key expire at a datetime or Unix time, by this machine's clock. Return whether the key exists."""
        return self.touch(key, (when.timestamp() if isinstance(when, datetime) else when) - time.time(), version)

    def pexpire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Set the time of expiry like expire_at(), but read a number as milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def persist(self, key: str, version: int | None = None) -> bool:
        """Remove the timeout of the key; return whether it had one."""
        expires = self._latest.ttl_seconds(self.make_and_validate_key(key, version)) is not None
        return expires and self.touch(key, None, version)

    # Keys that match a glob pattern of Redis. itersize is ignored: the nodes limit the size of their answers.

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match the glob pattern `search`. The costs are those of iter_keys()."""
        return list(self.iter_keys(search, version=version))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        """Iterate over the keys that match the glob pattern `search`.

        A key that exists throughout the iteration is returned once; keys that are added or removed meanwhile may be
        missed.

        Cost: the node selects the keys that begin with the pattern's text before its first wildcard. It returns them in
        pages of 10,000 keys or 256 KiB, and scans the whole cache for each page.

        A KEY_FUNCTION that does more than add a prefix or a suffix needs a REVERSE_KEY_FUNCTION. Patterns can't match
        keys that the function has hashed. With BATCH_FILLS, `keys` and `delete_pattern` cost one write, which discards
        the fills that running requests have not sent yet.
        """
        for made_key in self._matching(self._cache, search, version, None):
            yield self._key_of(made_key, version)

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int:
        """Delete the keys that match the glob pattern, and return their number.

        prefix: a key prefix to use instead of KEY_PREFIX.

        The keys are found in the same way as by iter_keys. Each write deletes up to 1,000 of them.
        """
        cache, deleted = self._latest, 0
        batch, characters = [], 0
        for made_key in self._matching(cache, pattern, version, prefix):
            batch.append(made_key)
            characters += len(made_key)
            if len(batch) >= DELETE_KEYS_MAX or characters >= DELETE_CHARACTERS_MAX:
                deleted += cache.delete_many(batch)
                batch, characters = [], 0
        return deleted + (cache.delete_many(batch) if batch else 0)

    def _matching(self, cache: late.Cache[Any], glob: str, version: int | None, prefix: str | None) -> Iterator[str]:
        """Iterate over the keys that match the glob pattern, in the form that make_key returns.

        The pattern is matched in this process. The nodes only compare prefixes, so no pattern can slow them down.
        """
        if not isinstance(glob, str):
            raise TypeError(f"a pattern must be text, not {type(glob).__name__}")
        parts = self.key_prefix if prefix is None else prefix, self.version if version is None else version
        before, _, after = self.key_func("\0", *parts).partition("\0")
        if self.key_func(glob, *parts) == before + glob + after:
            pattern = KeyPattern(escaped(before) + glob + escaped(after))
        else:  # the KEY_FUNCTION changes keys, and has to change the pattern in the same way
            pattern = KeyPattern(self.key_func(glob, *(escaped(one) if isinstance(one, str) else one for one in parts)))
        if self._cache_class() is not late.SiteCache:
            cache.delete_many([])  # drops the waiting fills of other requests, which the caller could not invalidate
        return filter(pattern.matches, cache.iter_keys(pattern.prefix))

    def _key_of(self, made_key: str, version: int | None) -> str:
        """Return the original key for a result of make_key.

        Uses REVERSE_KEY_FUNCTION if it is set. Otherwise removes the text that make_key adds before and after a key.
        """
        if self._reverse_key is not None:
            return self._reverse_key(made_key)
        before, found, after = self.make_key("\0", version).partition("\0")
        if not (found and made_key.startswith(before) and made_key.endswith(after)):
            raise ImproperlyConfigured(
                "the original keys can't be recovered from this cache's KEY_FUNCTION: set a REVERSE_KEY_FUNCTION"
            )
        return made_key.removeprefix(before).removesuffix(after)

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
        """Store the values, and return the keys whose values are too large to be stored. The older values of those keys
        are deleted.
        """
        ttl_seconds = self._ttl_seconds(timeout)
        by_key = {self.make_and_validate_key(key, version): key for key in data}
        if not by_key:
            return []
        items = self._items()
        stored = {made_key: items.stored_form(made_key, data[key]) for made_key, key in by_key.items()}
        if ttl_seconds == 0:
            items.cache.delete_many(stored)
            return []
        return [by_key[made_key] for made_key in items.cache.replace(stored, ttl_seconds)]

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        made_keys = [self.make_and_validate_key(key, version) for key in keys]
        if made_keys:
            self._cache.delete_many(made_keys)

    def clear(self) -> None:
        """Remove all items of this LOCATION, whatever their prefix."""
        self._cache.clear()

    def _ttl_seconds(self, timeout: Any) -> float | None:
        """Convert a Django timeout to a time to live in seconds. None means no expiry, and 0 means expired at once."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None or timeout > late.SECONDS_MAX else max(float(timeout), 0.0)

    def _too_large(self, key: str, error: CommandTooLarge) -> None:
        late.log_too_large(key, error)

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


def _seconds_left(cache: late.Cache[Any], made_key: str) -> float | None:
    """Return the key's remaining time to live in seconds, counted from the cluster's last write.

    Returns None if the key never expires, and 0 if it is missing.
    """
    seconds = cache.ttl_seconds(made_key)
    if seconds is not None:
        return seconds
    return cache.ttl_seconds(made_key) if made_key in cache else 0.0  # the key may have been set between the queries
