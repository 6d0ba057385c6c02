"""Checks that make a wrong option of a backend, or a package that is too old, fail when the site is loaded."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import metadata
from typing import Any

from werkzeug.local import LocalProxy

from geraft.errors import ConfigError

SESSIONS_WITHOUT_CACHELIB = ("0.1", "0.2", "0.3", "0.4", "0.5", "0.6")
"""The releases of Flask-Session that ignore the type "cachelib". Flask then blames a missing secret key."""


def check_name_and_store(name: object, store: object) -> None:
    """Raise ConfigError unless the arguments can identify a cache in the cluster. Opens nothing."""
    if type(name) is not str or not name:
        raise ConfigError(f"the name of a cache must be text that is not empty, not {name!r}")
    if store is not None and not isinstance(store, LocalProxy) and not hasattr(store, "cache_get"):
        raise ConfigError(f"store must be a Structures object, such as current_geraft, not a {type(store).__name__}")


def check_flask_session(config: Mapping[str, Any]) -> None:
    """Raise ConfigError if the settings name a cache for sessions that the installed Flask-Session would ignore."""
    if config.get("SESSION_TYPE") != "cachelib" or config.get("SESSION_CACHELIB") is None:
        return
    try:
        version = metadata.version("Flask-Session")
    except metadata.PackageNotFoundError:
        return
    if ".".join(version.split(".")[:2]) in SESSIONS_WITHOUT_CACHELIB:
        raise ConfigError(
            f'SESSION_TYPE "cachelib" needs Flask-Session 0.7 or later, but {version} is installed:'
            " run `pip install --upgrade flask-session`"
        )
