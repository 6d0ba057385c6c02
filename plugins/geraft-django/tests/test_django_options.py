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
