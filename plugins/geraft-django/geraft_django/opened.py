"""store: the object that all processes of the site share, opened at its first use in each of them."""

from __future__ import annotations

from typing import Any, TypeVar, cast, overload

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

import geraft
from geraft.sites import OWN_WRITES, SiteSettings
from geraft.structures import Structures
from geraft.web import SiteNames, Visits
from geraft_django import conf

Object = TypeVar("Object", bound=geraft.ReplicatedObject)


visits = Visits()
"""The visits of the requests in progress, one for each."""


def with_call_options(given: SiteSettings, held: Any, cluster: Any) -> Any:
    """Return the object with the call options of the settings. cluster: the node or client that holds it."""
    consistency = given.consistency
    if consistency == OWN_WRITES:
        held, consistency = type(held).over(visits.through(cluster)), "stale"
    return held.with_options(
        timeout_seconds=given.timeout_seconds, consistency=consistency, exactly_once=given.exactly_once
    )


def _open() -> Any:
    given = conf.read_settings()
    opened = conf.site_of(given).open()
    if not isinstance(opened, geraft.ReplicatedObject):
        opened.stop()
        raise ImproperlyConfigured("GERAFT: APP must make a ReplicatedObject, preferably a subclass of Structures")
    return with_call_options(given, opened, opened.node)


_opened: geraft.PerProcess[Any] = geraft.PerProcess(_open)
_in_tests: list[Any] = []
"""Clusters in memory that replace the real one during tests; the last one counts."""


@overload
def store() -> Structures: ...
@overload
def store(kind: type[Object]) -> Object: ...
def store(kind: type[Any] = Structures) -> Any:
    """Return the object of the cluster: store().dict("accounts"), store().lock("report") ...

    kind: the class in the setting APP, if it is one of yours; for editors and type checkers.

    The first call in a process blocks until the node runs, or until the process that runs it is reached. So call it
    where you need it, not while a module is imported. Raises ImproperlyConfigured, and the errors of geraft.open.
    """
    found = _in_tests[-1] if _in_tests else _opened.get()
    if not isinstance(found, kind):
        raise ImproperlyConfigured(f"GERAFT: the cluster holds a {type(found).__name__}, not a {kind.__name__}")
    return cast(Any, found)


class OpenedSite:
    """The store of this process, the secret keys of the site, and the objects that depend on both."""

    def __init__(self, held: Structures, secret_keys: tuple[str, ...]) -> None:
        self.store = held
        self.secret_keys = secret_keys
        self.names = SiteNames(held, secret_keys, conf.read_settings().site, _program())
        self.caches: dict[Any, Any] = {}
        """Objects that the cache backends share. Django creates a new backend in each thread, greenlet or request."""


def opened_site() -> OpenedSite:
    """Return the OpenedSite of this process. It is replaced when the store or a secret key changes, as in a forked
    child or a test.

    Opens the store at the first use.
    """
    global _site
    site, held = _site, _in_tests[-1] if _in_tests else _opened.get()
    keys = (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    if site is None or site.store is not held or site.secret_keys != keys:
        site = _site = OpenedSite(store(), keys)
    return site


_site: OpenedSite | None = None


def own_name(name: str, *, lasting: bool = False) -> str:
    """Return the cluster-wide name of a structure of this site. Other sites may use the same short name.

    Opens the store at the first use. lasting: as in SiteNames.own.
    """
    return opened_site().names.own(name, lasting=lasting)


def _program() -> str:
    """Describe the site by its modules, hosts and database, which a new SECRET_KEY does not change.

    Passwords are left out, as they change together with a key that has leaked.
    """
    database = settings.DATABASES.get("default", {})
    place = [str(database.get(key) or "") for key in ("ENGINE", "NAME", "HOST", "PORT", "USER")]
    place += [str((database.get("OPTIONS") or {}).get(key) or "") for key in ("options", "service")]  # select a schema
    return repr(
        (settings.SETTINGS_MODULE, getattr(settings, "ROOT_URLCONF", ""), sorted(settings.ALLOWED_HOSTS), place)
    )


def forget_store() -> None:
    """Close the store in this process, for tests that change the setting. The next call opens it again."""
    global _opened
    made, _opened = _opened.made(), geraft.PerProcess(_open)
    if made is not None:
        made.node.stop()
