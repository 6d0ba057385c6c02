"""The Django application. The node starts with the web server, and in other processes at the first call."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.apps import AppConfig
from django.core.checks import register
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import connections
from django.urls import get_resolver

from geraft.common.logs import Logger
from geraft.frameworks.preloading import preload
from geraft.node.web_servers import open_with_web_server
from geraft.settings.misspelt import warn_of_misspelt_variables
from geraft.settings.url_sites import LOADED_SITES
from geraft.sites import NAME_FINDERS, STORES_OF_TESTS
from geraft_django import conf, during_tests, late

log = Logger(__name__)


class GeraftConfig(AppConfig):  # type: ignore[misc]
    name = "geraft_django"
    label = "geraft"
    verbose_name = "geraft"

    def __init__(self, *args: Any, **options: Any) -> None:
        from geraft_django.management.commands.geraft import management_arguments, run_before_first_query

        super().__init__(*args, **options)
        arguments = management_arguments()
        during_tests.note_loader(arguments[0] if arguments else "")
        warn_of_misspelt_variables([name for name in conf.KEYS if conf.is_overridden(name)])
        if conf.loaded_sites not in LOADED_SITES:
            LOADED_SITES.append(conf.loaded_sites)
            STORES_OF_TESTS.append(_store_of_tests)
            NAME_FINDERS.append(_names_of_directory)
        # Django creates all configurations before it imports models or calls any ready().
        run_before_first_query(arguments)

    def ready(self) -> None:
        from geraft_django.checks import check_settings, database_entries
        from geraft_django.options import check_backend_options

        check_backend_options()
        modules = ["geraft_django.opened", *late.NAMES_BY_MODULE]
        for alias in database_entries():
            with suppress(ImproperlyConfigured):  # the checks or the first use report it
                connections[alias]  # loads the backend, which guards NAME and `migrate`
                modules.append("geraft_django.db.pool")
        if self.apps.is_installed("dbbackup") and database_entries():
            from geraft_django.db.dbbackup import install

            install()
        for site in conf.loaded_sites():
            preload(site.role, modules)
        register(check_settings, "geraft")
        setting_changed.connect(_setting_changed, dispatch_uid=__name__)
        open_with_web_server(_open_node, _import_views)


def _import_views() -> None:
    """Import the views as the first request would, since they may register types and receivers."""
    try:
        _ = get_resolver().url_patterns
    except Exception:  # the other machines need the node anyway
        log.exception("the URLs of the site can't be imported")


def _open_node() -> None:
    from geraft_django.opened import any_store

    any_store()


def _names_of_directory(directory: str) -> Any:
    from geraft_django.opened import names_of_directory

    return names_of_directory(directory)


def _store_of_tests() -> Any:
    from geraft_django.opened import store_of_tests

    return store_of_tests()


def _setting_changed(setting: str, **_: Any) -> None:
    """Close the store when a test changes the setting GERAFT."""
    if setting == "GERAFT":
        from geraft_django.opened import forget_store

        forget_store()
        during_tests.close_site_directory()
