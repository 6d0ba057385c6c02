"""The names of the site's databases in the cluster, as defaults for its commands."""

from __future__ import annotations

from contextlib import suppress

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.files.storage import default_storage

from geraft.admin.site_databases import SiteDatabases
from geraft_django.checks import STORAGE, database_entries
from geraft_django.db import options


def databases_of_models() -> SiteDatabases:
    """Return the databases of DATABASES. It reads only the settings, as the apps may not be loaded yet."""
    names = {}
    for alias, entry in database_entries().items():
        with suppress(ImproperlyConfigured):  # in the middle of a move, NAME may still be a path
            names[alias] = options.name_of(alias, entry)
    return SiteDatabases(names.get("default", ""), tuple(names.values()))


def databases_of_uploads() -> SiteDatabases:
    """Return the databases of STORAGES. If the default storage is in the cluster, only its database counts."""
    if name := getattr(default_storage, "database", ""):
        return SiteDatabases(name)
    entries = [entry for entry in settings.STORAGES.values() if entry.get("BACKEND") == STORAGE]
    return SiteDatabases("", tuple(entry.get("OPTIONS", {}).get("database", "uploads") for entry in entries))
