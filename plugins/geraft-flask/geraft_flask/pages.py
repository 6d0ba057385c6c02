"""Pages for operators: health, readiness, status and metrics."""

from __future__ import annotations

from typing import Any

from flask import Blueprint, Response, current_app, jsonify, request

from geraft.web import readiness, status_of
from geraft_flask.extension import current_geraft

pages = Blueprint("geraft", __name__, url_prefix="/geraft")
"""The blueprint for app.register_blueprint(pages). Do not publish these pages: status and metrics name your machines.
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
    status, body = readiness(lambda: current_geraft.node, current_app.logger.warning)
    return body, status


@pages.get("/status")
def status() -> Response:
    """The complete status of the node."""
    return jsonify(status_of(current_geraft.node))


@pages.get("/metrics")
def metrics() -> Response:
    """Metrics of the node for Prometheus, from any process that shares it."""
    try:
        from geraft_prometheus import page_of
    except ImportError:
        return current_app.response_class("this page needs the plugin geraft-prometheus\n", 501, mimetype="text/plain")
    node = current_geraft.node
    page = page_of(node.status(), node.measurements(), request.args.getlist("name[]"))
    return current_app.response_class(page, content_type="text/plain; version=0.0.4")
