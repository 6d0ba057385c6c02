"""store: the object that all processes of the site share, opened at its first use in each of them."""

from __future__ import annotations

import os
import sys
from functools import partial
from typing import Any, overload

import django
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import ImproperlyConfigured

import geraft
from geraft.common.no_ops import return_true
from geraft.node.opener import mark_site_keys
from geraft.sites import STORES_OF_TESTS
from geraft.threads.late_imports import late_import
from geraft.web import SiteNames, Visits
from geraft_django import conf, during_tests, late
from geraft_django.options import check_structures_for
from geraft_django.serving import has_served

visits = Visits()
"""The read-your-writes state of the requests in progress."""


def _secret_keys() -> list[str]:
    try:
        return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    except ImproperlyConfigured:  # a script needs no key
        return []


def _open() -> Any:
    with late_import():
        from geraft.frameworks.site_store import node_in, open_store, with_call_options
        from geraft.node.spawning import PREPARATIONS

    given = conf.read_settings()
    if os.environ.get(ENVIRONMENT_VARIABLE) and django.setup not in PREPARATIONS:
        PREPARATIONS.append(django.setup)  # the module of APP may import models
    urls = getattr(settings, "ROOT_URLCONF", None)  # each machine may have its own module of settings
    program = urls if isinstance(urls, str) else "django"
    site_keys = mark_site_keys(given.site or program, _secret_keys())
    app = conf.read_app()
    check_structures_for(app)
    opened = open_store(given, app, conf.code_directories(), has_served, site_keys)
    return with_call_options(given, opened, node_in(opened), visits)


def _open_in_memory() -> Any:
    return during_tests.open_in_memory(visits)


_opened: geraft.PerProcess[Any] = geraft.PerProcess(_open)
_in_memory: geraft.PerProcess[Any] = geraft.PerProcess(_open_in_memory)
_in_tests: list[Any] = []
"""Stack of the objects of GeraftTestMixin's clusters. The last one is in use."""


@overload
def store() -> late.Structures: ...
@overload
def store[Object: geraft.ReplicatedObject](kind: type[Object]) -> Object: ...
@overload
def store(kind: type[geraft.SimpleRaftApp | geraft.RaftApp]) -> geraft.OpenedNode: ...
def store(kind: type[Any] | None = None) -> Any:
    """Return the cluster's replicated object, which is a Structures object by default.

        store().dict("accounts")["ann"] = 500

    kind: your own class, if the setting APP names one. It gives editors and type checkers the type of the result.

    If APP names a SimpleRaftApp or a RaftApp, the result is the OpenedNode, whose apply(), commit(), apply_many() and
    read() follow the site's settings:

        store(Stock).apply(b"tea 5")

    The first call in a process blocks until the node runs, or until the process that runs it is reached. So call this
    function where you need it, not while a module is imported. Raises ImproperlyConfigured, and the errors of
    geraft.open. While the site's tests run, the object is in the memory of the process.
    """
    found = any_store()
    is_node = not isinstance(found, geraft.ReplicatedObject)
    if is_node and not (isinstance(kind, type) and issubclass(kind, geraft.ReplicatedObject)):
        return found
    kind = kind or late.Structures
    if not isinstance(found, kind):
        held = "state machine of bytes" if is_node else type(found).__name__
        raise ImproperlyConfigured(f"GERAFT: the cluster holds a {held}, not a {kind.__name__}")
    return found


def any_store() -> Any:
    """Return the result of store(), whatever its class."""
    if _in_tests:
        return _in_tests[-1]
    return (_in_memory if during_tests.is_cluster_in_memory() else _opened).get()


def store_of_tests() -> Any:
    """Return the object in memory that replaces the site's cluster during tests; None if the real cluster is in use."""
    return any_store() if _in_tests or during_tests.is_cluster_in_memory() else None


# The app registers this too, but Django 5.2 loads no apps in a worker of `test --parallel` that a fork server starts.
STORES_OF_TESTS.append(store_of_tests)


def site_node() -> Any:
    """Return the node of the site, or its substitute in a test. Opens it at the first use."""
    return _node_in(any_store())


def _node_in(held: Any) -> Any:
    with late_import():
        from geraft.frameworks.site_store import node_in

    return node_in(held)


class OpenedSite:
    """The store of this process, the secret keys of the site, and the objects that depend on both."""

    def __init__(self, held: late.Structures, secret_keys: tuple[str, ...]) -> None:
        self.store = held
        self.secret_keys = secret_keys
        self.names = names_in(held)
        self.caches: dict[Any, Any] = {}
        """Objects that the cache backends share. Django creates a new backend in each thread, greenlet or request."""


def opened_site() -> OpenedSite:
    """Return the OpenedSite of this process. Opens the store at the first use.

    A new OpenedSite is created when the store or a secret key changes, for example in a forked child or a test.
    """
    global _site
    site, held = _site, any_store()
    keys = (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    if site is None or site.store is not held or site.secret_keys != keys:
        site = _site = OpenedSite(store(late.Structures), keys)
    return site


_site: OpenedSite | None = None


def names_in(held: late.Structures) -> SiteNames:
    """Return the names of this site's structures in the cluster of `held`."""
    has_older_data = return_true if held is store_of_tests() else partial(_has_sessions, held)  # tests may change keys
    return SiteNames(held, _secret_keys(), conf.read_settings().site, has_older_data=has_older_data)


def own_name(name: str, *, lasting: bool = False) -> str:
    """Return the cluster-wide name for a structure of this site, so that it does not collide with the structures of
    other sites.

    name: the short name within the site.
    lasting: as for SiteNames.own.

    Opens the store at the first use.
    """
    return opened_site().names.own(name, lasting=lasting)


def names_of_directory(directory: str) -> SiteNames | None:
    """Return the names of this site's structures if this is the real path of its data directory; see NAME_FINDERS."""
    if not conf.is_site_directory(directory):
        return None
    return opened_site().names if _secret_keys() else names_in(store())


def check_site_key() -> None:
    """Raise ConfigError if the cluster does not accept the site's key. Models and uploads do not depend on that key."""
    entries = [*settings.CACHES.values(), *getattr(settings, "TASKS", {}).values()]
    backends = [settings.SESSION_ENGINE, *(entry.get("BACKEND", "") for entry in entries)]
    has_names = _site is not None or any(backend.startswith("geraft_django.") for backend in backends)
    if (has_names or "geraft_jobs" in sys.modules) and isinstance(any_store(), late.Structures):
        opened_site().names.check()


def _has_sessions(held: late.Structures) -> bool:
    with late_import():
        from geraft_django.older_sessions import has_signed_session

    return has_signed_session(held, _secret_keys())


def forget_store() -> None:
    """Close the store in this process, for tests that change the setting. The next call opens it again."""
    global _opened, _in_memory
    _in_memory = geraft.PerProcess(_open_in_memory)
    made, _opened = _opened.made(), geraft.PerProcess(_open)
    if made is not None:
        _node_in(made).stop()
