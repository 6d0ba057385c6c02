"""Reads the Django settings for batched cache fills: which caches have the option BATCH_FILLS, and which keys belong to
sessions and are never batched. A fill is a `set` of a key that the same request has found missing.
"""

from __future__ import annotations

from importlib import import_module

from django.conf import settings


def batching_locations() -> list[str]:
    """Return the LOCATION of each cache with the option BATCH_FILLS."""
    return [
        one.get("LOCATION", "") for one in settings.CACHES.values() if (one.get("OPTIONS") or {}).get("BATCH_FILLS")
    ]


def is_session_key(key: object) -> bool:
    """Return whether the site's session engine keeps a session under this key of a cache."""
    prefix = getattr(import_module(settings.SESSION_ENGINE).SessionStore, "cache_key_prefix", None)
    return isinstance(prefix, str) and str(key).startswith(prefix)
