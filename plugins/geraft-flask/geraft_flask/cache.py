"""A cachelib cache that all processes of the cluster share, for Flask-Caching, Flask-Session and others.

    app.config["CACHE_TYPE"] = "geraft_flask.cache.flask_caching"     # Flask-Caching

    app.config["SESSION_TYPE"] = "cachelib"                            # Flask-Session
    app.config["SESSION_CACHELIB"] = GeraftCache("sessions")

A value is stored in one of two forms. The signed form is a pickle with a signature, and needs a secret key. The plain
form contains only the types that replicated objects support. Caches without a secret key write the plain form, and
all values that releases before 0.3.0 have stored have it.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, OrderedDict, deque, namedtuple
from contextvars import ContextVar
from datetime import date, datetime, timedelta
from enum import Enum, EnumType
from functools import lru_cache
from itertools import batched
from time import time as wall_clock
from types import ModuleType
from typing import Any, NamedTuple, SupportsFloat, cast

from cachelib import BaseCache
from flask import Flask, current_app, has_app_context
from markupsafe import Markup
from werkzeug.exceptions import HTTPException, default_exceptions
from werkzeug.wrappers import Response

from geraft.common.logs import Logger
from geraft.errors import CommandTooLarge, ConfigError
from geraft.frameworks.fills import FillingCache, FillReadingCache
from geraft.frameworks.site_cache import SiteCache, add_up, log_too_large
from geraft.objects.plain_values import plain_scalar
from geraft.objects.registry import by_kind
from geraft.objects.values import Unserializable, check_new, pack
from geraft.security.signed_pickles import BadSignature, SignedPickles, begin_of, place_of
from geraft.structures import Cache, Structures
from geraft.structures.base.handle import call_store, checked_ttl, without_stale_reads
from geraft.structures.base.state import SECONDS_MAX
from geraft.structures.collections.dict_state import NUMBERS
from geraft.structures.collections.pending_changes import ROUNDING_SECONDS
from geraft.threads.native import monotonic
from geraft_flask.backend_checks import check_name_and_store, sessions_in_limited_cache
from geraft_flask.extension import object_of, own_name, without_proxy
from geraft_flask.fills import batch_fills_of, batching_names
from geraft_flask.settings import secret_keys_of

log = Logger(__name__)

RESPONSE, ABORT, MARKUP = "flask response", "flask abort", "flask markup"
"""Tags of the tuples that encode a response, an exception of abort(), and a value that is or contains safe HTML.

For example, flash(Markup(...)) puts safe HTML into a session.
"""
NAMED = "flask named tuple"
"""Tag of the tuple that encodes a named tuple, inside a value tagged with MARKUP."""
ENUM = "flask enum"
"""Tag of the tuple that encodes an enum member, inside a value tagged with MARKUP. Only caches that preserve exact
types use it."""
SIGNED = "signed"
"""Tag at the end of the tuple that stores a signed value: (MARKUP, copy, signed pickle, SIGNED).

`copy` serves the workers that can't load the pickle of a session, for example because they have another key. It is
either the value converted to plain types by _to_storable, or None.
"""
SALT = "geraft_flask.cache"

SCALARS = (type(None), bool, int, float, str, bytes)
DICTS = (dict, OrderedDict, Counter)
SEQUENCES = (list, tuple, set, frozenset, deque)
BUILT_IN = (*SCALARS, *DICTS, *SEQUENCES, date, datetime)

SPARE_FRACTION, SPARE_SECONDS_MAX = 0.1, 3600.0
"""A session is stored for longer than its lifetime, by this fraction but at most by these seconds. An unchanged session
is written again only when that spare time has passed."""

PREFIX = "flask_cache_"
"""Default prefix of Flask-Caching."""
UNSET_THRESHOLD = 500
"""The value that Flask-Caching passes if CACHE_THRESHOLD is not set. It is meant for the cache of one process."""
THRESHOLD = 100_000
"""Our default for CACHE_THRESHOLD."""
BYTES_MAX = 64 * 1024 * 1024
"""The default limit in bytes for a cache of Flask-Caching that has a limit on items."""

VERSION_SUFFIX = "_memver"
"""The end of the keys under which Flask-Caching stores the versions of memoized functions."""

Timeout = int | float | timedelta | None

_MISSING = object()

_last_versions: ContextVar[tuple[GeraftCache, tuple[str, ...], tuple[Any, ...]] | None] = ContextVar(
    "geraft_flask last versions", default=None
)
"""The cache, the keys and the values of the last read of versions, until the next set of this thread or task."""


class _Items(NamedTuple):
    """A cache in the cluster, together with the signer of its values.

    pickles: the object that pickles and signs values; None if there is no secret key.
    """

    cache: SiteCache
    pickles: SignedPickles | None


class GeraftCache(BaseCache):
    """A cache in the cluster, which all processes share and which survives the loss of any of them.

    The class has the methods of cachelib's caches, such as get(), set() and delete().

    It has these arguments:

    - name: The name of the cache. Sites with different secret keys get separate caches under the same name.
    - store: The Structures object that holds the cache. If you pass a store, all sites that use the same name share one
      cache. Default: the site's object.
    - default_timeout: Lifetime in seconds of an item that is stored without a timeout. 0 means no expiry.
    - maxsize: The number of items above which the oldest ones are removed. 0 means no limit.
    - bytes_max: The size in bytes above which the cache drops its oldest items, the large ones first. 0 means no limit.
      With Flask-Caching, the default is 64 MiB unless the limit on items is 0.
    - secret_key: The key that signs pickled values. If you pass `store`, there is no default key. Default: SECRET_KEY.
    - signed_only: With True, values without a valid signature count as missing, including values written by releases
      before 0.3.0, and a missing key raises ConfigError. Without this option, anyone with access to the cluster can
      forge a value, such as a session.
    - batch_fills: With True, the `set` calls that follow cache misses in a GET or HEAD request are sent as one write,
      when its view has returned (docs/sites/caches.md).
    - ignore_delete_many_errors: Accepted for compatibility with other caches of cachelib.

    A cache with a limit raises ConfigError if Flask-Session keeps the site's sessions under its name.

    Values other than numbers are pickled and signed, so that access to the cluster is not enough to run code in this
    process. A value that can't be unpickled is logged and counts as missing. Without a key nothing is pickled. The
    cache then accepts only the types that replicated objects support, Markup, responses, and the exceptions of abort().
    It returns a lazy string as a str, and an instance of a subclass of a built-in type as that built-in type.

    By default, sessions that contain only plain types are written unsigned. Other sessions are signed, and also get an
    unsigned copy if they can be converted to plain types. Unsigned values are never unpickled. Numbers are stored
    unsigned, so that nodes can increment them. Sites with different keys and the same GERAFT_SITE treat each other's
    signed values as missing.
    """

    _keeps_types = False
    """Whether the cache skips values that would be read back as another type."""
    _bytes_max = 0
    """The default for this object within a cached value of 0.7.0 or before, whose pickle lacks the attribute."""
    _limit_setting = "maxsize"
    _timeout_setting = "default_timeout"

    def __init__(
        self,
        name: str = "cache",
        store: Structures | None = None,
        *,
        default_timeout: int = 300,
        maxsize: int = 0,
        bytes_max: int = 0,
        ignore_delete_many_errors: bool = True,
        secret_key: str | bytes | None = None,
        signed_only: bool = False,
        batch_fills: bool = False,
    ) -> None:
        check_name_and_store(name := plain_scalar(name), store)
        if type(maxsize) is not int or not 0 <= maxsize < 2**64:
            raise ConfigError(f"{self._limit_setting} must be a positive int, or 0 for no limit, not {maxsize!r}")
        if type(bytes_max) is not int or not 0 <= bytes_max < 2**63:
            raise ConfigError(f"bytes_max must be a positive int, or 0 for no limit, not {bytes_max!r}")
        if not _is_duration(default_timeout):
            raise ConfigError(
                f"{self._timeout_setting} must be a number of seconds, or 0 for no expiry, not {default_timeout!r}"
            )
        if signed_only and store is not None and not secret_key:
            raise ConfigError("signed_only needs a key: pass secret_key to a cache with its own store")
        super().__init__(0 if default_timeout == math.inf else default_timeout)
        if not isinstance(secret_key, str | bytes | None):
            raise ConfigError(f"secret_key must be text or bytes, not {type(secret_key).__name__}")
        if type(batch_fills) is not bool:
            raise ConfigError(f"batch_fills must be True or False, not {batch_fills!r}")
        if batch_fills:
            batch_fills_of(name)
        self.ignore_delete_many_errors = ignore_delete_many_errors
        self._name = name
        self._store = store
        self._maxsize = maxsize
        self._bytes_max = bytes_max
        self._pickles = SignedPickles(SALT, [secret_key]) if secret_key else None
        self._signed_only = signed_only
        self._batches_fills = batch_fills
        self._app: Flask | None = None
        self._last_cache: tuple[Structures, bool, SiteCache] | None = None
        self._reported: set[str] = set()
        self._written_at = -math.inf, -math.inf
        """When the last successful set began, on the monotonic clock and on the wall clock. Items age by both."""

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connection to the cluster, so that a site's configuration can be copied."""
        return vars(self) | {"_last_cache": None}

    def _items(self) -> _Items:
        store, name, pickles = without_proxy(self._store), self._name, self._pickles
        if store is None:
            app = self._app or cast(Any, current_app)._get_current_object()
            store, name = object_of(app), own_name(name, app)
            if pickles is None and (secret_keys := secret_keys_of(app)):
                pickles = SignedPickles(SALT, secret_keys)
        if pickles is None and self._signed_only:
            raise ConfigError("signed_only needs a key: set SECRET_KEY")
        return _Items(self._cache_in(store, name), pickles)

    def _cache_in(self, store: Structures, name: str) -> SiteCache:
        """Return the cache of this name. It is reused until the store changes, as it does after a fork."""
        holds_sessions = self._holds_sessions()
        kind = SiteCache
        if self._name in batching_names and not holds_sessions:
            kind = FillingCache if self._batches_fills else FillReadingCache
        if self._last_cache is not None:
            last_store, held_sessions, cache = self._last_cache
            if last_store is store and type(cache) is kind and (held_sessions, cache.name) == (holds_sessions, name):
                return cache
        self._check_spares_sessions()
        cache = kind(
            without_stale_reads(store) if holds_sessions else store,  # a stale read could miss a login or a logout
            name,
            self._maxsize,
            bytes_max=self._bytes_max,
            on_too_large=self._too_large,
        )
        self._last_cache = store, holds_sessions, cache
        return cache

    def _shares_with_sessions(self) -> bool:
        """Whether Flask-Session keeps the site's sessions in the same cache of the cluster, through any object."""
        if self._app is None and not has_app_context():
            return False
        app = self._app or current_app
        sessions = getattr(app.session_interface, "cache", None)
        if sessions is None and app.config.get("SESSION_TYPE") == "cachelib":  # Session(app) is yet to come
            sessions = app.config.get("SESSION_CACHELIB")
        backends = [one for wrapper, one in app.extensions.get("cache", {}).items() if wrapper is sessions]
        return any(isinstance(one, GeraftCache) and one._name == self._name for one in (sessions, *backends))

    def _check_spares_sessions(self) -> None:
        if (self._maxsize or self._bytes_max) and self._shares_with_sessions():
            raise sessions_in_limited_cache(self._name)

    def _too_large(self, key: str, error: CommandTooLarge) -> None:
        if self._holds_sessions():  # Flask-Session ignores the result of a write
            raise error
        log_too_large(key, error)

    @property
    def _cache(self) -> Cache[Any]:
        return self._items().cache

    def _ttl_seconds(self, timeout: Timeout) -> float | None:
        """Convert a cachelib timeout to a time to live in seconds. None means no expiry, and 0 or less means expired
        already."""
        if timeout is None:
            timeout = self.default_timeout
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        return None if seconds == 0 or seconds > SECONDS_MAX else float(seconds)

    def get(self, key: str) -> Any:
        items, key = self._items(), plain_scalar(key)
        return self._value_of(items, key, items.cache.get(key, _MISSING), None)

    def get_many(self, *keys: str) -> list[Any]:
        items, keys = self._items(), tuple(map(plain_scalar, keys))
        found = items.cache.get_many(keys)
        values = [self._value_of(items, key, found.get(key, _MISSING), None) for key in keys]
        if keys and type(keys[0]) is str and keys[0].endswith(VERSION_SUFFIX):
            _last_versions.set((self, keys, tuple(values)))  # a copy, as the caller puts new versions into the list
        return values

    def has(self, key: str) -> bool:
        items, key = self._items(), plain_scalar(key)
        return self._value_of(items, key, items.cache.get(key, _MISSING), _MISSING) is not _MISSING

    def _value_of(self, items: _Items, key: str, stored: Any, default: Any) -> Any:
        """Decode the data that is stored under a key. Return default if there is none, or if it can't be trusted or
        decoded."""
        if stored is _MISSING:
            return default
        if type(stored) in NUMBERS:
            return stored
        try:
            if type(stored) is tuple and len(stored) == 4 and stored[0] == MARKUP and stored[3] == SIGNED:
                try:
                    return _unpickled(items, key, stored[2])
                except Exception:
                    if stored[1] is None:  # there is no copy
                        raise
            if self._signed_only:
                raise BadSignature
            return _from_plain_form(stored)
        except BadSignature:
            log.warning("%s has no signature of this site's SECRET_KEY: taken as missing", begin_of(str(key)))
        except Exception as error:  # such as for a class that the present code lacks
            log.warning("%s can't be decoded (%s): taken as missing", begin_of(str(key)), type(error).__name__)
        return default

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        if self._is_renewed_session(key := plain_scalar(key)):
            ttl_seconds = self._ttl_seconds(timeout)
            if ttl_seconds is not None and ttl_seconds > 0:
                timeout = ttl_seconds + min(SPARE_FRACTION * ttl_seconds, SPARE_SECONDS_MAX)
            if self._is_fresh(key, value, ttl_seconds, self._ttl_seconds(timeout)):
                return True
        return bool(self.set_many({key: value}, timeout))

    def _stored_forms(self, items: _Items, mapping: dict[str, Any]) -> dict[str, Any]:
        """Encode the values of the mapping for storage, and return them by key. Values that would lose their type
        are left out."""
        forms, is_session = {}, self._holds_sessions()
        for key, value in mapping.items():
            try:
                forms[key] = self._stored_form(items, key, value, is_session)
            except _TypeLost as error:
                if (name := error.class_name) not in self._reported:
                    self._reported.add(name)
                    cause = "can't be pickled" if items.pickles else "need a SECRET_KEY"
                    log.warning("values with a %s are not cached: they %s, or would lose their type", name, cause)
        return forms

    def _stored_form(self, items: _Items, key: str, value: Any, is_session: bool) -> Any:
        """Return the form in which the cluster stores the value. Raises _TypeLost, and the errors of pickle."""
        exact = self._keeps_types and not is_session
        if items.pickles is None or type(value) in NUMBERS:
            return _to_plain_form(value, exact)
        # A miss would log the visitor out. So a session stays readable for workers that have the same GERAFT_SITE
        # and another key.
        copy = _plain_copy(value) if is_session and not self._signed_only else None
        if copy is not None and copy is value:
            return value
        place = place_of(items.cache.name, key)
        try:
            signed = items.pickles.dumps(place, (False, value))
            items.pickles.loads(place, signed)  # fails for an exception with arguments of its own, for example
        except Exception:  # such as for a streamed response, or a local subclass of dict
            signed = items.pickles.dumps(place, (True, _to_plain_form(value, exact)))
        return MARKUP, copy, signed, SIGNED

    def _holds_sessions(self) -> bool:
        """Whether Flask-Session uses this object."""
        return has_app_context() and getattr(current_app.session_interface, "cache", None) is self

    def _is_renewed_session(self, key: str) -> bool:
        """Whether the key is that of a session which Flask-Session saves at each request, to extend its lifetime."""
        return (
            self._holds_sessions()
            and current_app.config["SESSION_REFRESH_EACH_REQUEST"]
            and str(key).startswith(getattr(current_app.session_interface, "key_prefix", ""))
        )

    def _is_fresh(self, key: str, value: Any, ttl_seconds: float | None, longest_seconds: float | None) -> bool:
        """Whether the cache holds this value for ttl_seconds to longest_seconds, so that it need not be written."""
        items = self._items()
        cache = items.cache  # it has no stale reads, which could find the same value from before a later write
        held = cache.get(key)
        try:
            if held is None or pack(held) != pack(self._stored_form(items, key, value, True)):
                return False
        except Unserializable:
            return False  # the write that follows reports the error
        left_seconds = cache.ttl_seconds(key)
        if left_seconds is None or ttl_seconds is None or longest_seconds is None:
            return left_seconds is None and ttl_seconds is None
        # The node counts from the cluster's last write, which may be as old as the last one of this object.
        passed_seconds = max(monotonic() - self._written_at[0], wall_clock() - self._written_at[1])
        return ttl_seconds + passed_seconds <= left_seconds <= longest_seconds + ROUNDING_SECONDS

    def set_many(self, mapping: dict[str, Any], timeout: Timeout = None) -> list[str]:
        mapping = {plain_scalar(key): value for key, value in mapping.items()}
        ttl_seconds = self._ttl_seconds(timeout)
        if ttl_seconds is not None and ttl_seconds < 0:
            self._cache.delete_many(mapping)
            return [*mapping]
        items = self._items()
        if unchanged := self._unchanged_versions(mapping):
            return self._write_versions(items, mapping, unchanged, ttl_seconds)
        return self._write(items, mapping, ttl_seconds)

    def _unchanged_versions(self, mapping: dict[str, Any]) -> list[str]:
        """Return the keys for which the mapping has the version that was just read. A read counts for one set."""
        if (last := _last_versions.get()) is None:
            return []
        _last_versions.set(None)
        cache, keys, values = last
        if cache is not self or tuple(mapping) != keys:
            return []
        return [key for key, value in zip(keys, values, strict=True) if type(value) is str and mapping[key] == value]

    def _write_versions(
        self, items: _Items, mapping: dict[str, Any], unchanged: list[str], ttl_seconds: float | None
    ) -> list[str]:
        """Write the new versions of memoized functions. If there are none, renew the lifetime of the unchanged ones.

        Flask-Caching reads a version and writes it back. Storing it would undo a delete_memoized between the two calls.
        A renewal beside a new version would cost a second write, and Flask-Caching 2.5 renews both after the miss.
        """
        cache = items.cache
        # A version that waits as a fill gets its lifetime from a new fill, which never overwrites a key.
        stored = [key for key in unchanged if not (isinstance(cache, FillingCache) and cache.is_waiting(key))]
        written = self._write(items, {key: value for key, value in mapping.items() if key not in stored}, ttl_seconds)
        if stored and len(unchanged) == len(mapping):
            call_store(cache.store.cache_expire.many, [(cache.name, key, checked_ttl(ttl_seconds)) for key in stored])
        return [key for key in mapping if key in stored or key in written]

    def _write(self, items: _Items, mapping: dict[str, Any], ttl_seconds: float | None) -> list[str]:
        """Store the values, and return the keys of those that were stored. The other keys are deleted."""
        forms = self._stored_forms(items, mapping)
        if outdated := mapping.keys() - forms:
            items.cache.delete_many(outdated)
        if forms:
            began_at = monotonic(), wall_clock()
            for key in items.cache.replace(forms, ttl_seconds):
                del forms[key]
            self._written_at = began_at
        return [*forms]

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        ttl_seconds = self._ttl_seconds(timeout)
        if ttl_seconds is not None and ttl_seconds < 0:
            return not self.has(key)
        items, key = self._items(), plain_scalar(key)
        forms = self._stored_forms(items, {key: value})
        return bool(forms) and items.cache.add(key, forms[key], ttl_seconds=ttl_seconds)

    def delete(self, key: str) -> bool:
        return self._cache.delete(plain_scalar(key))

    def delete_many(self, *keys: str) -> list[str]:
        self._cache.delete_many(map(plain_scalar, keys))
        return [*keys]

    def clear(self) -> bool:
        self._cache.clear()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        return add_up(self._cache, plain_scalar(key), plain_scalar(delta), self._ttl_seconds(None))

    def dec(self, key: str, delta: int = 1) -> int:
        return self.inc(key, -delta)


def _is_duration(value: object) -> bool:
    return isinstance(value, timedelta) or (isinstance(value, SupportsFloat) and not math.isnan(value))


def _unpickled(items: _Items, key: str, signed: Any) -> Any:
    """Verify and unpickle a signed value. If the pickle holds the value converted to plain types, convert it back.
    Raises BadSignature."""
    if items.pickles is None:
        raise BadSignature
    is_plain_form, value = items.pickles.loads(place_of(items.cache.name, key), signed)
    return _from_plain_form(value) if is_plain_form else value


def _plain_copy(value: Any) -> Any:
    """Return the value converted to plain types by _to_storable; None if not every cluster can store the result."""
    try:
        copy = _to_storable(value, False)
        pack(copy)
        _, has_zone = check_new([copy])
    except Unserializable, RecursionError:
        return None
    return None if has_zone else copy  # a named time zone would fail the request during an upgrade from 0.8.0


# The plain form -------------------------------------------------------------------------------------------------------


class _TypeLost(Exception):
    """Raised if a cached value would be read back with another type."""

    def __init__(self, class_name: str) -> None:
        super().__init__(class_name)
        self.class_name = class_name


def _to_plain_form(value: Any, exact: bool = False) -> Any:
    """Encode the value without pickle, using only types that the cluster can store.

    exact: whether the exact types must be preserved; see _to_storable.
    """
    if isinstance(value, Response):
        return RESPONSE, value.status, value.headers.to_wsgi_list(), value.get_data()
    if isinstance(value, HTTPException) and value.code in default_exceptions:
        return ABORT, value.code, value.description, _to_plain_form(value.response)
    marked = _to_storable(value, exact)
    if marked is value or type(marked) in SCALARS:
        return marked
    return MARKUP, marked, "", ""


def _from_plain_form(value: Any) -> Any:
    """Decode a result of _to_plain_form. Raises _TypeLost if a type can't be restored."""
    if type(value) is not tuple or len(value) != 4 or value[0] not in (RESPONSE, ABORT, MARKUP):
        return value
    kind, status, about, body = value
    if kind == MARKUP:  # Flask-Caching's values of 0.3.0 to 0.8.0 are in the third item
        return _from_storable(about if status is None else status)
    if kind == ABORT:
        return default_exceptions[status](about, _from_plain_form(body))
    return Response(body, status, about)


def _to_storable(value: Any, exact: bool) -> Any:
    """Convert the value to types that the cluster can store. Return the same object if it needs no change.

    The conversions are the same as in Flask's own sessions: lazy text becomes str, and a subclass of dict becomes dict.
    Safe HTML and named tuples are encoded as tagged tuples. A value that can't be converted is returned unchanged, and
    the cluster then rejects it with an error that names it.

    exact: preserve exact types. Enum members are then stored by name, and other subclasses of built-in types raise
    _TypeLost.
    """
    kind = type(value)
    if kind in SCALARS or kind in by_kind:
        return value
    if exact and isinstance(value, Enum):
        names = kind.__module__, kind.__qualname__, value.name
        if _member(*names) is not value:
            raise _TypeLost(kind.__qualname__)
        return ENUM, *names
    if exact and isinstance(value, BUILT_IN) and kind not in (*BUILT_IN, Markup) and not _has_only_fields(kind):
        raise _TypeLost(kind.__qualname__)
    if isinstance(value, dict):
        items = [(_to_storable(key, exact), _to_storable(one, exact)) for key, one in value.items()]
        if kind not in DICTS:
            return dict(items)
        same = all(new[0] is old[0] and new[1] is old[1] for new, old in zip(items, value.items(), strict=True))
        return value if same else kind(dict(items))
    for plain in SEQUENCES:
        if isinstance(value, plain):
            parts = [_to_storable(one, exact) for one in value]
            if kind is plain and all(part is one for part, one in zip(parts, value, strict=True)):
                return value
            if fields := getattr(value, "_fields", None):
                return NAMED, kind.__name__, tuple(fields), tuple(parts)
            return deque(parts, value.maxlen) if isinstance(value, deque) else plain(parts)
    if not isinstance(value, type) and callable(html := getattr(value, "__html__", None)):
        return MARKUP, str(html())
    return plain_scalar(value)


def _has_only_fields(kind: type) -> bool:
    """Return whether the class is a named tuple without methods or properties of its own."""
    public = {name for name in dir(kind) if not name.startswith("_")}
    return hasattr(kind, "_fields") and public <= {*kind._fields, "count", "index"}


def _member(module: str, qualified_name: str, name: str) -> Enum:
    """Look up an enum member by name, in a module that this process has already loaded.

    Imports nothing and calls nothing. Raises _TypeLost if the member is not found.
    """
    found: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        found = vars(found).get(part) if isinstance(found, ModuleType | type) else None
    member: Enum | None = found.__members__.get(name) if isinstance(found, EnumType) else None
    if member is None:
        raise _TypeLost(qualified_name)
    return member


def _from_storable(value: Any) -> Any:
    kind = type(value)
    if kind is tuple and len(value) == 2 and value[0] == MARKUP:
        return Markup(value[1])
    if kind is tuple and len(value) == 4 and value[0] == NAMED:
        return _named_tuple(value[1], value[2])(*map(_from_storable, value[3]))
    if kind is tuple and len(value) == 4 and value[0] == ENUM:
        return _member(*value[1:])
    if kind in DICTS:
        return kind({_from_storable(key): _from_storable(one) for key, one in value.items()})
    if kind is deque:
        return deque(map(_from_storable, value), value.maxlen)
    return kind(map(_from_storable, value)) if kind in SEQUENCES else value


@lru_cache(maxsize=100)
def _named_tuple(name: str, fields: tuple[str, ...]) -> Any:
    return namedtuple(name, fields, rename=True)


# Flask-Caching --------------------------------------------------------------------------------------------------------


class _CacheOfSite(GeraftCache):
    """The cache of Flask-Caching for one site, which also works outside of requests.

    A cache hit must be interchangeable with the result of the cached function. So a value that would be read back with
    another type is not cached.
    """

    _keeps_types = True
    _limit_setting = "CACHE_THRESHOLD"
    _timeout_setting = "CACHE_DEFAULT_TIMEOUT"

    def __init__(self, app: Flask, name: str, **options: Any) -> None:
        super().__init__(name, **options)
        self._app = app
        self._check_spares_sessions()

    def clear(self) -> bool:
        """Remove all items, except for the sessions that share this cache."""
        prefix = getattr(cast(Flask, self._app).session_interface, "key_prefix", "")
        if not (prefix and self._shares_with_sessions()):
            return super().clear()
        cache = self._cache
        cache.delete_many([])  # drops the waiting fills
        keys = Cache[Any](without_stale_reads(cache.store), cache.name).iter_keys()
        for batch in batched((key for key in keys if not key.startswith(prefix)), 1000, strict=False):
            cache.delete_many(batch)
        return True


def flask_caching(app: Flask, config: dict[str, Any], args: list[Any], options: dict[str, Any]) -> GeraftCache:
    """Create the cache for Flask-Caching. Name this function in the setting CACHE_TYPE.

    It reads these keys of the configuration:

    - CACHE_THRESHOLD: Maximum number of items. 0 means no limit. A full cache drops the oldest third of its items, even
      items that are in use. Default: 100000.
    - CACHE_DEFAULT_TIMEOUT: Lifetime in seconds of an item that is stored without a timeout. Default: 300.
    - CACHE_KEY_PREFIX: Each prefix selects a separate cache. Default: that of Flask-Caching.
    - CACHE_ARGS: A list whose first item is the name of the cache. It takes precedence over CACHE_KEY_PREFIX.
    - CACHE_OPTIONS: A dict of further arguments of GeraftCache, such as `{"batch_fills": True}`.

    Without a secret key, a value that would come back as another type, such as a subclass of dict, is not cached, and a
    warning is logged. Enum members keep their type.

    When Flask-Caching writes the version of a memoized function back, the cache only renews its lifetime. So a miss in
    one worker can't undo the delete_memoized of another. A renewed version does not count as a newer item, so a full
    cache drops it in its turn, and the function's results are computed again.
    """
    prefix = config["CACHE_KEY_PREFIX"]
    name = args[0] if args else "cache" if prefix in (None, "", PREFIX) else f"cache {prefix}"
    maxsize = config["CACHE_THRESHOLD"]
    if maxsize == UNSET_THRESHOLD and "CACHE_THRESHOLD" not in app.config:
        maxsize = THRESHOLD
    bytes_max = BYTES_MAX if options.get("maxsize", maxsize) else 0
    given = {"default_timeout": config["CACHE_DEFAULT_TIMEOUT"], "maxsize": maxsize, "bytes_max": bytes_max}
    return _CacheOfSite(app, name, **(given | options))
