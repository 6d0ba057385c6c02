"""Checks that make a wrong option of a backend, or a package that is too old, fail when the site is loaded."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import metadata
from typing import Any

from werkzeug.local import LocalProxy

from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft_flask.own_databases import databases_in

SESSIONS_WITHOUT_CACHELIB = ("0.1", "0.2", "0.3", "0.4", "0.5", "0.6")
"""The releases of Flask-Session that ignore the type "cachelib". Flask then blames a missing secret key."""


def check_name_and_store(name: object, store: object) -> None:
    """Raise ConfigError unless the arguments can identify a cache in the cluster. Opens nothing."""
    if type(name) is not str or not name:
        raise ConfigError(f"the name of a cache must be text that is not empty, not {name!r}")
    if store is not None and not isinstance(store, LocalProxy) and not hasattr(store, "cache_get"):
        raise ConfigError(f"store must be a Structures object, such as current_geraft, not a {type(store).__name__}")


def needs_structures(feature: str) -> ConfigError:
    """Return the error for a feature that the site's class can't hold."""
    return ConfigError(
        f"{feature} needs the class Structures or a subclass, but the site's node runs another class: call Geraft(app),"
        ' and give that class a node of its own, as in Geraft(app, Stock, prefix="STOCK")'
    )


def checked_structures(store: Any, feature: str) -> Structures:
    """Return the site's object. Raises ConfigError unless it has structures."""
    if not isinstance(store, Structures):
        raise needs_structures(feature)
    return store


def setting_with_structures(config: Mapping[str, Any], directory: str, prefix: str) -> str:
    """Return the name of a setting that keeps data in the structures of this node; "" if there is none."""
    uses = {"the database of SQLAlchemy": any(databases_in(config, directory, prefix).names)}
    if prefix == "GERAFT":
        uses |= settings_with_names(config)
    return next((name for name, is_used in uses.items() if is_used), "")


def sessions_in_limited_cache(name: str) -> ConfigError:
    """Return the error for sessions in a cache that could drop them."""
    return ConfigError(
        f"the sessions are in the cache {name!r}, which has a limit, and logs visitors out when it is full: set"
        f" SESSION_CACHELIB = GeraftCache({name!r}), which keeps them without a limit, and give the limited cache"
        ' another name, for Flask-Caching with CACHE_KEY_PREFIX = "pages"'
    )


def settings_with_names(config: Mapping[str, Any]) -> dict[str, bool]:
    """Return for each setting of another extension whether it keeps data under the site's own names."""
    return {
        "CACHE_TYPE": str(config.get("CACHE_TYPE")).startswith("geraft_flask.")
        and "store" not in (config.get("CACHE_OPTIONS") or ()),
        "SESSION_CACHELIB": getattr(config.get("SESSION_CACHELIB"), "_store", False) is None,
        "RATELIMIT_STORAGE_URI": str(config.get("RATELIMIT_STORAGE_URI")).startswith("geraft://")
        and "store" not in (config.get("RATELIMIT_STORAGE_OPTIONS") or ()),
    }


def check_limit_of_sessions(cache: Any) -> None:
    """Raise ConfigError if the cache of Flask-Session is one of geraft with a limit."""
    if getattr(cache, "_maxsize", 0) or getattr(cache, "_bytes_max", 0):
        raise sessions_in_limited_cache(cache._name)


def check_flask_session(config: Mapping[str, Any]) -> None:
    """Raise ConfigError if the settings name a cache for sessions that has a limit, or that the installed Flask-Session
    would ignore."""
    if config.get("SESSION_TYPE") != "cachelib" or (cache := config.get("SESSION_CACHELIB")) is None:
        return
    check_limit_of_sessions(cache)
    try:
        version = metadata.version("Flask-Session")
    except metadata.PackageNotFoundError:
        return
    if ".".join(version.split(".")[:2]) in SESSIONS_WITHOUT_CACHELIB:
        raise ConfigError(
            f'SESSION_TYPE "cachelib" needs Flask-Session 0.7 or later, but {version} is installed:'
            " run `pip install --upgrade flask-session`"
        )
