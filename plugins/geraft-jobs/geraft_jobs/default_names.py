"""Gives each site, and each Celery application, its own name where the program names none.

The first one that asks gets the default name unchanged, because releases up to 0.8.0 have stored their tasks under it.
"""

from __future__ import annotations

import os

from geraft.calls.request_writes import housekeeping
from geraft.errors import ConfigError
from geraft.frameworks.site_store import node_in
from geraft.settings.reader import site_variables
from geraft.sites import NAME_FINDERS
from geraft.structures import Structures
from geraft.web import SITES, SiteNames

USERS = "users of default names"
"""Name of a replicated dict with these keys:

    several sites NAME    True if a second site has asked for this default name
    application NAME      the name of the Celery application whose beat uses NAME; "" if it has no name
"""


def name_for_site(store: Structures, default: str, remedy: str) -> str:
    """Return the default name for the first site of the cluster that asks, and DEFAULT@IDENTITY for the others.

    A process without a site gets the default name too, so it works with the first site. If several sites have asked,
    ConfigError is raised instead. Also raises the errors of SiteNames.own.

    remedy: the advice in that error for a program that is not a site.
    """
    claim = f"{default}:site"  # `own` must not confuse it with a cache of the same name
    names = _site_names(store)
    identity = names.own(claim, lasting=True).removeprefix(claim).removeprefix(" ")
    with housekeeping():
        users, key = store.dict(USERS), f"several sites {default}"
        if identity:
            users.setdefault(key, True)
            return f"{default}@{identity}"
        if not names.is_site and key in users:
            known = {one for mark, one in store.dict(SITES).items() if mark.startswith(("key ", "site "))}
            first = store.dict(SITES).get(f"name {claim}")
            raise ConfigError(
                f"several sites of the cluster have their own {default!r}, and this process has loaded none of them:"
                f" load the site first, or set GERAFT_SITE to its identity, which is {first!r} for the first site, and"
                f" one of {sorted(known - {first})[:10]} for the others. If this program is not a site, {remedy}"
            )
    return default


def name_for_application(store: Structures, name: str, application: str | None) -> str:
    """Return the name for the first Celery application that asks, and NAME/APPLICATION for the others.

    Raises ConfigError if only one of the two applications has a name, as they may be the same.
    """
    own = "" if application in (None, "__main__") else str(application)
    first = store.dict(USERS).setdefault(f"application {name}", own)
    if first == own:
        return name
    if first and own:
        return f"{name}/{own}"
    raise ConfigError(
        f"the cluster has the beats of the Celery application {first or own!r} and of one without a name: if they are"
        f" the same, set geraft_name = {name!r} in the settings of Celery, and otherwise another name"
    )


def _site_names(store: Structures) -> SiteNames:
    """Return the names of the loaded site that uses the store's node, or else those that GERAFT_SITE selects."""
    if lock_path := getattr(node_in(store), "lock_path", ""):
        directory = os.path.realpath(os.path.dirname(lock_path))
        for find in NAME_FINDERS:
            if isinstance(names := find(directory), SiteNames):
                return names
    return SiteNames(store, [], site_variables().get("SITE", ""))
