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


def check_backend_options() -> None:
    """Raise ImproperlyConfigured for a wrong option in CACHES or TASKS. Imports no code of the site."""
    for alias, entry in settings.CACHES.items():
        if entry.get("BACKEND") == "geraft_django.cache.GeraftCache":
            _check_cache_options(alias, entry.get("OPTIONS", {}))
    tasks = getattr(settings, "TASKS", None)
    if isinstance(tasks, Mapping):  # before Django 6, a site may use this name for something else
        for alias, entry in tasks.items():
            if isinstance(entry, Mapping) and entry.get("BACKEND") == "geraft_django.tasks.GeraftTasks":
                check_task_options(alias, entry.get("OPTIONS", {}))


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
