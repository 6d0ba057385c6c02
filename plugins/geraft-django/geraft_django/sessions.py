"""SessionStore: sessions that are stored on every node, for SESSION_ENGINE = "geraft_django.sessions"."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.contrib.sessions.backends.base import SessionBase
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore

from geraft.errors import CommandTooLarge
from geraft_django import late
from geraft_django.cache import GeraftCache
from geraft_django.opened import OpenedSite
from geraft_django.options import SESSIONS_LOCATION


class SessionCache(GeraftCache):
    """The cache of sessions. It is separate from other caches, so that cached pages do not displace sessions."""

    def __init__(self) -> None:
        super().__init__(SESSIONS_LOCATION, {"OPTIONS": {"MAX_ENTRIES": 0}})

    def _check_location(self, location: str, params: Mapping[str, Any]) -> None:
        """Do nothing, because the location is reserved for this class."""

    def _store_of(self, site: OpenedSite) -> late.Structures:
        """Return the store without stale reads, which could miss a login or a logout.

        "own_writes" is not enough: a copy of the session's cookie would outlast the logout on a node that lags.
        """
        return late.without_stale_reads(site.store)

    def _own_name(self, site: OpenedSite) -> str:
        """Return the name of the session cache in the cluster, which is the same for all sites.

        Sharing the cache is safe: each site accepts only sessions with its own signature, and the cache is never
        cleared.
        """
        site.names.check()
        return self._name

    def _too_large(self, key: str, error: CommandTooLarge) -> None:
        raise error


class SessionStore(CacheSessionStore):  # type: ignore[misc]
    """A session store like Django's cache-based one, except that it raises an error while the cluster can't be
    reached.

    Django's own store would log the visitor out in that case. geraft_django.middleware turns the error into an HTTP
    response.
    """

    cache_key_prefix = "geraft_django.session"

    def __init__(self, session_key: str | None = None) -> None:
        self._cache = SessionCache()
        SessionBase.__init__(self, session_key)

    def load(self) -> dict[str, Any]:
        return self._loaded(self._cache.get(self.cache_key))

    async def aload(self) -> dict[str, Any]:
        return self._loaded(await self._cache.aget(await self.acache_key()))

    def _loaded(self, found: dict[str, Any] | None) -> dict[str, Any]:
        if found is None:
            self._session_key = None
            return {}
        return found
