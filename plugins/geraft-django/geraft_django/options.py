"""Refuses options of caches and task backends that can't work, when the site is loaded.

Django creates a backend at its first use, and a web server runs no system checks. Options that are merely ignored must
not stop a site, so only the system checks report those.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core.cache.backends.base import BaseCache
from django.core.exceptions import ImproperlyConfigured

from geraft.errors import ConfigError
from geraft.sites import OWN_WRITES, PER_REQUEST, read_setting

CACHE = "geraft_django.cache.GeraftCache"
MAX_ENTRIES = 10_000
"""Default of the option MAX_ENTRIES."""
MAX_BYTES = 64 * 1024 * 1024
"""Default of the option MAX_BYTES, unless MAX_ENTRIES is 0."""
SESSIONS_IN_A_CACHE = "django.contrib.sessions.backends.cache"
SESSIONS_LOCATION = "sessions"
"""The LOCATION of the cache in which the engine geraft_django.sessions keeps the sessions."""


def check_backend_options() -> None:
    """Raise ImproperlyConfigured for a wrong option in CACHES or TASKS. Imports no code of the site."""
    for alias, entry in settings.CACHES.items():
        if entry.get("BACKEND") == CACHE:
            _check_cache_options(alias, entry.get("OPTIONS", {}))
            check_spares_sessions(CACHE, entry.get("LOCATION", ""), entry)
    tasks = getattr(settings, "TASKS", None)
    if isinstance(tasks, Mapping):  # before Django 6, a site may use this name for something else
        for alias, entry in tasks.items():
            if isinstance(entry, Mapping) and entry.get("BACKEND") == "geraft_django.tasks.GeraftTasks":
                check_task_options(alias, entry.get("OPTIONS", {}))


def limits_of(params: Mapping[str, Any]) -> tuple[int, Any]:
    """Return the limits on items and in bytes of an entry of CACHES. 0 means no limit."""
    options = params.get("OPTIONS", {})
    is_given = "MAX_ENTRIES" in options or "max_entries" in params
    max_entries = max(BaseCache(params)._max_entries, 0) if is_given else MAX_ENTRIES
    return max_entries, options.get("MAX_BYTES", MAX_BYTES if max_entries else 0)


def check_spares_sessions(backend: str, location: str, params: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured if a cache with this class, LOCATION and entry of CACHES could drop sessions."""
    if location == SESSIONS_LOCATION and settings.SESSION_ENGINE == "geraft_django.sessions":
        raise ImproperlyConfigured(
            f"the engine geraft_django.sessions keeps the sessions at the LOCATION {location!r}, where a cache would"
            " drop them: give that entry of CACHES another LOCATION"
        )
    if settings.SESSION_ENGINE != SESSIONS_IN_A_CACHE or not any(limits_of(params)):
        return
    of_sessions = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
    if of_sessions.get("BACKEND") in (CACHE, backend) and of_sessions.get("LOCATION", "") == location:
        raise ImproperlyConfigured(
            f"the sessions are in the cache at the LOCATION {location!r}, which has a limit, and logs visitors out when"
            ' it is full: set SESSION_ENGINE = "django.contrib.sessions.backends.cached_db". To keep the present'
            ' sessions instead, let SESSION_CACHE_ALIAS name an entry with that LOCATION and "OPTIONS": {"MAX_ENTRIES":'
            " 0}, and give all other entries another LOCATION"
        )


def check_structures_for(app: Any) -> None:
    """Raise ImproperlyConfigured if the app is a state machine of bytes, and a setting needs structures."""
    from geraft.frameworks.site_store import is_state_machine

    engines = {"SESSION_ENGINE": settings.SESSION_ENGINE}
    for name, key in (("DATABASES", "ENGINE"), ("CACHES", "BACKEND"), ("STORAGES", "BACKEND"), ("TASKS", "BACKEND")):
        entries = getattr(settings, name, None)
        for alias, entry in entries.items() if isinstance(entries, Mapping) else ():
            engines[f"{name}[{alias!r}]"] = entry.get(key) if isinstance(entry, Mapping) else ""
    needing = [name for name, engine in engines.items() if str(engine).startswith("geraft_django.")]
    if needing and is_state_machine(app):
        raise ImproperlyConfigured(
            f"a state machine in APP has no structures, so geraft can't hold {', '.join(needing)}: choose another"
            " backend there, or let APP name Structures or a subclass"
        )


def _check_cache_options(alias: str, options: Any) -> None:
    place = f"CACHES[{alias!r}]"
    _check_mapping(place, options)
    for name in ("TIMEOUT_SECONDS", "CONSISTENCY"):
        try:
            value = read_setting(name, options.get(name))
        except ConfigError as error:
            raise ImproperlyConfigured(f"{name} of {place}: {error}") from None
        if value in (OWN_WRITES, PER_REQUEST):
            raise ImproperlyConfigured(f"{name} of {place}: {value!r} applies to the whole store: set it in GERAFT")
    try:
        frequency = BaseCache({"OPTIONS": options})._cull_frequency  # Django converts text and floats
    except OverflowError:
        raise ImproperlyConfigured(f"MAX_ENTRIES and CULL_FREQUENCY of {place} must be finite numbers") from None
    if frequency < 0:
        raise ImproperlyConfigured(f"CULL_FREQUENCY of {place} must be 0 or more, not {frequency}")
    max_bytes = options.get("MAX_BYTES", 0)
    if type(max_bytes) is not int or not 0 <= max_bytes < 2**63:
        raise ImproperlyConfigured(f"MAX_BYTES of {place} must be a positive int, or 0 for no limit, not {max_bytes!r}")


def check_task_options(alias: str, options: Any) -> None:
    """Raise ImproperlyConfigured for wrong OPTIONS of an entry of TASKS."""
    place = f"TASKS[{alias!r}]"
    _check_mapping(place, options)
    seconds = options.get("RESULT_SECONDS")
    if seconds is not None and (type(seconds) not in (int, float) or not seconds > 0):
        raise ImproperlyConfigured(f"RESULT_SECONDS of {place} must be a number above 0, not {seconds!r}")
    attempts = options.get("ATTEMPTS_MAX", 1)
    if not isinstance(attempts, int | float) or attempts < 1:
        raise ImproperlyConfigured(f"ATTEMPTS_MAX of {place} must be a number of at least 1, not {attempts!r}")


def _check_mapping(place: str, options: Any) -> None:
    if not isinstance(options, Mapping):
        raise ImproperlyConfigured(f"OPTIONS of {place} must be a dict, not {options!r}")
