"""Support for geraft.db in a site: provides the site's node for geraft:// URLs, and marks where each request begins and
ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from flask import Flask, current_app, has_app_context
from werkzeug.wsgi import get_path_info

from geraft.calls.web_requests import begin_request, end_request
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.sites import NODE_FINDERS, SiteNode
from geraft_flask.settings import read_settings

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIEnvironment

log = Logger(__name__)

SHARED = "geraft nodes"
"""Key in app.extensions for the list of the site's SharedNodes."""


class SharedNode:
    """The node of one Geraft extension in a Flask site, made available to geraft:// database URLs."""

    def __init__(self, app: Flask, prefix: str) -> None:
        self._app = app
        self._prefix = prefix
        self._has_warned = False

    def is_named_by(self, directory: str) -> bool:
        if not directory:
            return self._prefix == "GERAFT"
        own = read_settings(self._app.config, self._prefix).directory
        return bool(own) and os.path.realpath(own) == directory

    def open(self) -> SiteNode:
        store = self._app.extensions[self._prefix.lower()].get()
        if not hasattr(store.node, "lock_path"):
            raise ConfigError("a cluster in memory has no databases: let tests use the URL sqlite:// instead")
        consistency = read_settings(self._app.config, self._prefix).consistency
        if consistency == "stale" and self._app.config.get("SESSION_TYPE") == "sqlalchemy" and not self._has_warned:
            self._has_warned = True
            log.warning(
                'with %s_CONSISTENCY = "stale", sessions in a database of geraft can miss a login or a logout:'
                ' set SESSION_TYPE = "cachelib" and SESSION_CACHELIB = GeraftCache("sessions")',
                self._prefix,
            )
        return SiteNode(store, consistency)


_all: WeakValueDictionary[int, SharedNode] = WeakValueDictionary()
"""The nodes of all sites of this process, in the order of init_app."""


def share_node(app: Flask, prefix: str) -> None:
    """Make the extension's node available to database URLs that name its directory, and notify geraft.db of the
    start and end of each request."""
    if SHARED not in app.extensions:
        app.extensions[SHARED] = []
        _mark_requests(app)
    shared = SharedNode(app, prefix)
    app.extensions[SHARED].append(shared)
    _all[id(shared)] = shared


def _mark_requests(app: Flask) -> None:
    """Notify geraft.db of the start and end of each request.

    With the consistency "request", only the first read of a request then asks the cluster for the newest version of a
    database. A streamed response body does not count as part of the request.
    """
    serve: Callable[[WSGIEnvironment, StartResponse], Iterable[bytes]] = app.wsgi_app

    def marked(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = environ.get("SCRIPT_NAME", "") + get_path_info(environ)
        begin_request(f"{environ.get('REQUEST_METHOD')} {path}")
        try:
            return serve(environ, start_response)
        finally:
            end_request()

    app.wsgi_app = marked  # type: ignore[method-assign]


def _find_node(directory: str) -> SiteNode | None:
    """Find the node for a database URL; see NODE_FINDERS.

    The current site is tried first. In a thread without a current site, the most recently initialised site that uses
    the directory is chosen.
    """
    if has_app_context():
        of_site: list[SharedNode] = current_app.extensions.get(SHARED, [])
        for shared in of_site:
            if shared.is_named_by(directory):
                return shared.open()
        own = "" if "geraft" in current_app.extensions else read_settings(current_app.config).directory
        if own and directory in ("", os.path.realpath(own)):
            raise ConfigError("the database is used before its node is set up: call Geraft(app) or init_app(app) first")
        if not directory:
            return None
    named = [shared for shared in list(_all.values()) if shared.is_named_by(directory)]
    if len(named) > 1 and not directory:
        raise ConfigError("this process has several sites: use geraft:// within app.app_context(), or name a directory")
    return named[-1].open() if named else None


NODE_FINDERS.append(_find_node)
