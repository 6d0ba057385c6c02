"""Gives each site, and each Celery application, its own name where the program names none.

The first one that asks gets the default name unchanged, because releases up to 0.8.0 have stored their tasks under it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial

from geraft.common.no_ops import do_nothing
from geraft.errors import ConfigError
from geraft.frameworks.site_store import node_in
from geraft.settings.reader import site_variables
from geraft.sites import NAME_FINDERS
from geraft.structures import Structures
from geraft.web import SITES, SiteNames

USERS = "users of default names"
"""Name of a replicated dict. Its key "application NAME" has the name of the Celery application whose beat uses NAME,
or "" if that application has no name."""


def name_for_site(store: Structures, default: str, remedy: str) -> tuple[str, Callable[[], None]]:
    """Return the default name for the first site of the cluster that asks, and DEFAULT@IDENTITY for the others.

    A process without a site gets the default name too, or ConfigError if the cluster has several sites. The
    second result repeats this check, for workers and beats, which may start before their site has used the cluster.
    Also raises the errors of SiteNames.own.

    remedy: the advice in that error for a program that is not a site.
    """
    claim = f"{default}:site"  # `own` must not confuse it with a cache of the same name
    names = _site_names(store)
    check = do_nothing if names.is_site else partial(_refuse_several_sites, store, claim, remedy)
    check()
    identity = names.own(claim, lasting=True).removeprefix(claim).removeprefix(" ")
    return f"{default}@{identity}" if identity else default, check


def _refuse_several_sites(store: Structures, claim: str, remedy: str) -> None:
    records = store.dict(SITES).copy()
    known = {records.get(f"before {one}", one) for mark, one in records.items() if mark.startswith(("key ", "site "))}
    if len(known) > 1:
        owner = f" The default name belongs to {first!r}." if (first := records.get(f"name {claim}")) else ""
        raise ConfigError(
            "the cluster has several sites, and this process has loaded none of them: load the site first, or set"
            f" GERAFT_SITE to its identity, one of {sorted(known)[:10]}.{owner} If this program is not a site, {remedy}"
        )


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
