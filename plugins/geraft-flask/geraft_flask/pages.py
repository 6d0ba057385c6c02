"""Health and readiness for load balancers, and status and metrics for operators."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from flask import Blueprint, Flask, Response, current_app, jsonify, request
from flask.blueprints import BlueprintSetupState
from werkzeug.wsgi import get_path_info

from geraft.frameworks.site_store import node_in
from geraft.web import readiness, status_of
from geraft_flask.backend_checks import check_limit_of_sessions
from geraft_flask.extension import object_of
from geraft_flask.site_nodes import node_of

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIEnvironment

pages = Blueprint("geraft", __name__, url_prefix="/geraft")
"""The blueprint for load balancers: app.register_blueprint(pages). Its pages reveal nothing about the cluster.

- `/geraft/ready` responds with 200 if this machine's node can serve requests. Otherwise it responds with 503, and logs
  the reason.
- `/geraft/health` responds with 200 while the process runs.

These pages are answered before Flask opens the session or runs your request hooks.
"""

operator_pages = Blueprint("geraft_operator", __name__, url_prefix="/geraft")
"""The blueprint for operators: app.register_blueprint(operator_pages). Its pages name your machines.

- `/geraft/status` responds with the status of the node, as JSON.
- `/geraft/metrics` responds with the metrics for Prometheus. It needs geraft-prometheus.

These pages check no permissions. They are ordinary views, so a request hook of your site can protect them.
"""


@pages.get("/health")
def health() -> dict[str, Any]:
    """Respond with 200 while the process runs. This calls no node, so that a problem of the cluster does not get the
    process restarted.
    """
    return {"healthy": True}


@pages.get("/ready")
def ready() -> tuple[dict[str, Any], int]:
    """Whether a load balancer may send requests here. Opens the node if it is not open."""
    return _readiness_of(current_app)


def _readiness_of(app: Flask) -> tuple[dict[str, Any], int]:
    status, body = readiness(partial(_node_of, app), app.logger.warning, partial(_check_site, app))
    return body, status


def _check_site(app: Flask) -> None:
    check_limit_of_sessions(getattr(app.session_interface, "cache", None))  # Session(app) may follow Geraft(app)
    node_of(app).check_site_key()


def _node_of(app: Flask) -> Any:
    """Return the site's node. Only to open it does this use a context, whose end runs the site's teardown hooks."""
    holder = app.extensions.get("geraft")
    if holder is not None and holder.made() is not None:
        return node_in(holder.get())
    with app.app_context():  # the function that makes the object may use current_app
        return node_in(object_of(app))


@pages.record
def _answer_probes_first(state: BlueprintSetupState) -> None:
    """Answer the pages for health and readiness before Flask opens the session and runs the site's hooks."""
    app: Any = state.app
    serve: Callable[[WSGIEnvironment, StartResponse], Iterable[bytes]] = app.wsgi_app

    def answer(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        view = _probe_view(app, environ, state.subdomain)
        if view not in (health, ready):
            return serve(environ, start_response)
        body, status = (health(), 200) if view is health else _readiness_of(app)
        text = json.dumps(body, sort_keys=True, separators=(",", ":")) + "\n"
        return Response(text, status, {"Cache-Control": "no-store"}, "application/json")(environ, start_response)

    app.wsgi_app = answer


def _probe_view(app: Flask, environ: WSGIEnvironment, subdomain: str | None) -> object:
    """Return the request's view if the request may be a probe; else None. The name of the host does not matter."""
    if not environ.get("PATH_INFO", "").endswith(("/health", "/ready")):
        return None
    try:
        routes = app.url_map.bind("", subdomain=subdomain)
        endpoint, _ = routes.match(get_path_info(environ), environ["REQUEST_METHOD"])
    except Exception:  # there is no such route, or a converter of the site's own route needs a context
        return None
    return app.view_functions.get(endpoint)


@operator_pages.get("/status")
def status() -> Response:
    """The complete status of the node."""
    return jsonify(status_of(node_in(object_of(current_app))))


@operator_pages.get("/metrics")
def metrics() -> Response:
    """Metrics of the node for Prometheus, from any process that shares it."""
    try:
        from geraft_prometheus import page_of
    except ImportError:
        return current_app.response_class("this page needs the plugin geraft-prometheus\n", 501, mimetype="text/plain")
    from geraft.doctor.page_read import status_after_read

    node = node_in(object_of(current_app))
    page = page_of(status_after_read(node), node.measurements(), request.args.getlist("name[]"))
    return current_app.response_class(page, content_type="text/plain; version=0.0.4")
