"""The Django application. It starts no node: the first call to the cluster does."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.apps import AppConfig
from django.core.checks import register
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import connections


class GeraftConfig(AppConfig):  # type: ignore[misc]
    name = "geraft_django"
    label = "geraft"
    verbose_name = "geraft"

    def ready(self) -> None:
        from geraft_django.checks import check_settings, database_entries

        for alias in database_entries():
            with suppress(ImproperlyConfigured):  # the checks or the first use report it
                connections[alias]  # loads the backend, which guards NAME and `migrate`
        register(check_settings, "geraft")
        setting_changed.connect(_setting_changed, dispatch_uid=__name__)


def _setting_changed(setting: str, **_: Any) -> None:
    """Close the store when a test changes the setting GERAFT."""
    if setting == "GERAFT":
        from geraft_django.opened import forget_store

        forget_store()
