"""Support for geraft.db in a site: provides the site's node for geraft:// URLs, and marks where each request begins and
ends.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakSet

from flask import Flask, current_app, has_app_context
from werkzeug.wsgi import get_path_info

from geraft.calls.web_requests import request_block
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.sites import NAME_FINDERS, NODE_FINDERS, SiteNode
from geraft.web import SiteNames
from geraft_flask.backend_checks import checked_structures
from geraft_flask.site_nodes import HAS_SERVED, NODES, FlaskNode, all_nodes, has_node, node_of

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIEnvironment

log = Logger(__name__)

_warned_nodes: WeakSet[FlaskNode] = WeakSet()


def mark_requests(app: Flask) -> None:
    """Mark the start and end of each request, so that its writes are recorded.

    With the consistency "request", only the first read of a request then asks the cluster for the newest version of a
    database. A streamed response body does not count as part of the request.
    """
    if HAS_SERVED in app.extensions:
        return
    app.extensions[HAS_SERVED] = False
    serve: Callable[[WSGIEnvironment, StartResponse], Iterable[bytes]] = app.wsgi_app

    def marked(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        app.extensions[HAS_SERVED] = True
        path = environ.get("SCRIPT_NAME", "") + get_path_info(environ)
        with request_block(f"{environ.get('REQUEST_METHOD')} {path}"):  # a view may call the site again
            return serve(environ, start_response)

    app.wsgi_app = marked  # type: ignore[method-assign]


def _find_node(directory: str) -> SiteNode | None:
    """Find the node for a database URL; see NODE_FINDERS."""
    node = _node_named(directory)
    return None if node is None else _open(node)


def _find_names(directory: str) -> SiteNames | None:
    """Find the names for the tasks of a site; see NAME_FINDERS."""
    node = _node_named(directory)
    return None if node is None else node.names_in(node.store())


def _node_named(directory: str) -> FlaskNode | None:
    """Return the node of the site that uses the directory.

    The current site is tried first. In a thread without a current site, the most recently initialised site that uses
    the directory is chosen. The variables GERAFT_* alone open no node, because the site's code may have more settings.
    """
    if has_app_context():
        app = cast(Any, current_app)._get_current_object()
        nodes: dict[str, FlaskNode] = app.extensions.get(NODES, {})
        for node in list(nodes.values()):
            if _is_named(node, directory):
                return node
        if has_node(app) and _is_named(FlaskNode(app), directory):
            return node_of(app)
        if not directory:
            return None
    if not directory:
        _add_sites_of_callers()
    named = [node for node in list(all_nodes.values()) if _is_named(node, directory)]
    if len(named) > 1 and not directory:
        raise ConfigError("this process has several sites: use geraft:// within app.app_context(), or name a directory")
    return named[-1] if named else None


def _add_sites_of_callers() -> None:
    """Register each site with a further directory that a calling function has in a variable.

    A factory may use its database without an application context, and Flask keeps no list of its applications.
    """
    for frame, _ in walk_stack(sys._getframe(1)):
        for app in list(frame.f_locals.values()):
            if issubclass(type(app), Flask) and NODES not in app.extensions and has_node(app):
                directory = os.path.realpath(FlaskNode(app).settings().directory)
                if not any(_is_named(node, directory) for node in list(all_nodes.values())):
                    node_of(app)


def _is_named(node: FlaskNode, directory: str) -> bool:
    if not directory:
        return node.prefix == "GERAFT"
    own = node.settings().directory
    return bool(own) and os.path.realpath(own) == directory


def _open(node: FlaskNode) -> SiteNode:
    store = checked_structures(node.store(), "a database")
    if not hasattr(store.node, "lock_path"):
        raise ConfigError("a cluster in memory has no databases: let tests use the URL sqlite:// instead")
    consistency = node.settings().consistency
    if consistency == "stale" and node.config.get("SESSION_TYPE") == "sqlalchemy" and node not in _warned_nodes:
        _warned_nodes.add(node)
        log.warning(
            'with %s_CONSISTENCY = "stale", sessions in a database of geraft can miss a login or a logout:'
            ' set SESSION_TYPE = "cachelib" and SESSION_CACHELIB = GeraftCache("sessions")',
            node.prefix,
        )
    return SiteNode(store, consistency)


NODE_FINDERS.append(_find_node)
NAME_FINDERS.append(_find_names)
