"""Options of caches and task backends that can't work stop the site at its start."""

from __future__ import annotations

import math
from typing import Any

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

BACKENDS = {"CACHES": "geraft_django.cache.GeraftCache", "TASKS": "geraft_django.tasks.GeraftTasks"}


def start_with(setting: str, options: Any) -> None:
    with override_settings(**{setting: {"default": {"BACKEND": BACKENDS[setting], "OPTIONS": options}}}):
        apps.get_app_config("geraft").ready()


@pytest.mark.parametrize(
    ("setting", "option", "value"),
    [
        ("CACHES", "CONSISTENCY", "strong"),
        ("CACHES", "CONSISTENCY", "own_writes"),
        ("CACHES", "TIMEOUT_SECONDS", "soon"),
        ("CACHES", "TIMEOUT_SECONDS", -1),
        ("CACHES", "CULL_FREQUENCY", "-1"),
        ("CACHES", "MAX_ENTRIES", math.inf),
        ("CACHES", "MAX_BYTES", "64M"),
        ("CACHES", "MAX_BYTES", -1),
        ("TASKS", "ATTEMPTS_MAX", "3"),
        ("TASKS", "ATTEMPTS_MAX", None),
        ("TASKS", "ATTEMPTS_MAX", 0),
        ("TASKS", "RESULT_SECONDS", "60"),
    ],
)
def test_wrong_option_stops_the_start(setting: str, option: str, value: Any) -> None:
    with pytest.raises(ImproperlyConfigured, match=rf"{option} .*{setting}\['default'\]"):
        start_with(setting, {option: value})


def test_options_that_work_do_not_stop_the_start() -> None:
    start_with("CACHES", {"MAX_ENTRIES": -1, "CULL_FREQUENCY": "2", "TIMEOUT_SECONDS": "5", "CONSISTENCY": ""})
    start_with("CACHES", {"MAX_ENTRIES": None, "BATCH_FILLS": 1, "CLIENT_CLASS": "of another backend"})
    start_with("TASKS", {"ATTEMPTS_MAX": math.inf, "RESULT_SECONDS": None})


def start_with_sessions(engine: str, *entries: dict[str, Any]) -> None:
    """Start with the sessions in the first of these caches."""
    caches = {str(number or "default"): {"BACKEND": BACKENDS["CACHES"], **one} for number, one in enumerate(entries)}
    with override_settings(SESSION_ENGINE=engine, CACHES=caches):
        apps.get_app_config("geraft").ready()


IN_A_CACHE = "django.contrib.sessions.backends.cache"
UNLIMITED = {"OPTIONS": {"MAX_ENTRIES": 0}}


@pytest.mark.parametrize(
    "entries",
    [
        [{}],
        [{"OPTIONS": {"MAX_BYTES": 0}}],
        [{"OPTIONS": {"MAX_ENTRIES": 0, "MAX_BYTES": 1 << 30}}],
        [UNLIMITED, {"KEY_PREFIX": "pages"}],
    ],
)
def test_sessions_in_a_limited_cache_stop_the_start(entries: list[dict[str, Any]]) -> None:
    with pytest.raises(ImproperlyConfigured, match="cached_db"):
        start_with_sessions(IN_A_CACHE, *entries)


def test_cache_at_the_location_of_the_own_session_engine_stops_the_start() -> None:
    with pytest.raises(ImproperlyConfigured, match="another LOCATION"):
        start_with_sessions("geraft_django.sessions", {"LOCATION": "sessions", **UNLIMITED})


def test_sessions_that_no_cache_can_drop_do_not_stop_the_start() -> None:
    start_with_sessions(f"{IN_A_CACHE}d_db", {"LOCATION": "sessions"})
    start_with_sessions(IN_A_CACHE, UNLIMITED, {"LOCATION": "pages"})
    start_with_sessions(IN_A_CACHE, {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}, {})
    start_with_sessions("geraft_django.sessions", {})
