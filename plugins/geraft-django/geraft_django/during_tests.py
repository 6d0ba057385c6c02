"""Detects a run of the site's tests, and provides the cluster in memory for their caches and sessions."""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Any

from django.conf import Settings, UserSettingsHolder, settings

from geraft.threads.late_imports import late_import
from geraft.threads.per_process import PerProcess
from geraft_django import conf, opened
from geraft_django.options import check_structures_for


def site_of_caches() -> opened.OpenedSite:
    """Return the OpenedSite for caches and sessions. During tests its store is in memory, also without the mixin."""
    if not opened._in_tests and _are_caches_in_memory():
        return _site_in_memory(_store_in_memory.get(), (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS))
    return opened.opened_site()


def are_tests_running() -> bool:
    """Return whether a test runner has set the test environment up. A shell that does so has the real models."""
    if getattr(sys.modules.get("django.test.runner"), "_worker_id", 0):
        return True  # Django 5.2 sets no environment up in a worker of `test --parallel` that a fork server has started
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data") and ("django.test.runner" in sys.modules or "pytest" in sys.modules)


def _are_caches_in_memory() -> bool:
    """Return whether tests are running that have not asked for the real cluster."""
    return are_tests_running() and not conf.has_real_cache_in_tests() and not _has_test_replaced_geraft()


def _has_test_replaced_geraft() -> bool:
    """Return whether override_settings(GERAFT=...) is in effect.

    Each override is a layer on the earlier settings. The lowest layer of settings.configure() has the same class, but
    lies on Django's module of defaults.
    """
    layer = settings._wrapped
    while isinstance(below := getattr(layer, "default_settings", None), Settings | UserSettingsHolder):
        if "GERAFT" in vars(layer):
            return True
        layer = below
    return False


def _make_store() -> Any:
    with late_import():
        from geraft.frameworks.site_store import with_call_options
        from geraft.testing.memory import MemoryCluster

    app = conf.read_app()
    check_structures_for(app)
    cluster = MemoryCluster(app)
    # Tools that freeze time replace time.monotonic. Its jump at the end of a freeze would expire every item.
    cluster.run_by(partial(time.clock_gettime, time.CLOCK_MONOTONIC))
    return with_call_options(conf.read_settings(), cluster.object(), cluster, None)


_store_in_memory: PerProcess[Any] = PerProcess(_make_store)
"""The object for caches and sessions during tests. Like Django's LocMemCache, it keeps its items between tests."""


def _site_in_memory(store: Any, secret_keys: tuple[str, ...]) -> opened.OpenedSite:
    """Return the OpenedSite of the store. A new one is created in a forked child, and if a test changes the keys."""
    global _site
    site = _site
    if site is None or site.store is not store or site.secret_keys != secret_keys:
        site = _site = opened.OpenedSite(store, secret_keys)
    return site


_site: opened.OpenedSite | None = None
