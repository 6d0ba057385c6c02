"""The names of the site's databases in the cluster, as defaults for `flask geraft db`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from geraft.admin.site_databases import SiteDatabases

SCHEMES = ("geraft", "sqlite+geraft")


def databases_in(config: Mapping[str, Any], directory: str, prefix: str) -> SiteDatabases:
    """Return the databases that the settings of Flask-SQLAlchemy name in one node of the site.

    directory, prefix: the node's directory, and the prefix of its settings.
    """
    engines = dict(config.get("SQLALCHEMY_BINDS") or {})
    main = dict(config.get("SQLALCHEMY_ENGINE_OPTIONS") or {})
    if url := config.get("SQLALCHEMY_DATABASE_URI") or main.get("url"):
        engines[None] = main | {"url": url}
    names = {bind: _database_of(engine, directory, prefix) for bind, engine in engines.items()}
    return SiteDatabases(names.get(None, ""), tuple(names.values()))


def _database_of(engine: Any, directory: str, prefix: str) -> str:
    """Return the name of an engine's database; "" unless it is in the node. engine: a URL, or a dict of options."""
    options = engine if isinstance(engine, Mapping) else {"url": engine}
    text = str(options.get("url"))
    if text.partition("://")[0] not in SCHEMES:
        return ""
    url = urlsplit(text)
    path = unquote(url.path).lstrip("/")
    is_in_node = os.path.realpath(f"/{path}") == os.path.realpath(directory) if path else prefix == "GERAFT"
    name = (options.get("connect_args") or {}).get("name") or parse_qs(url.query).get("database", ["default"])[0]
    return name if is_in_node else ""
