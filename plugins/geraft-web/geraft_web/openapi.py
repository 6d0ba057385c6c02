"""The OpenAPI document of the API, generated from the routes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from geraft_web.routes import BACKUP, EVENTS, NAMES, ROUTES, ApiRoute


def openapi() -> dict[str, Any]:
    """Return the document (OpenAPI 3.1), from which programs can generate clients."""
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
    for stream in (EVENTS, BACKUP):
        answer = {"description": "As it comes.", "content": {stream.kind: {}}}
        operation: dict[str, Any] = {
            "summary": stream.summary,
            "x-role": stream.needs,
            "responses": {"200": answer, "default": NOT_DONE},
        }
        if stream.method == "POST":
            operation["requestBody"] = _json_body({})
        paths[stream.path] = {stream.method.lower(): operation}
    return {
        "openapi": "3.1.0",
        "info": {"title": "geraft", "version": "1", "description": "A cluster of geraft, for programs without gRPC."},
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}, "certificate": {"type": "mutualTLS"}},
            "schemas": {"Problem": PROBLEM},
        },
        "security": [{}, {"token": []}, {"certificate": []}],
    }


PROBLEM = {
    "description": "Why something was not done (RFC 9457).",
    "type": "object",
    "properties": {"title": {"type": "string"}, "status": {"type": "integer"}, "detail": {"type": "string"}},
    "required": ["title", "status", "detail"],
}


NOT_DONE = {
    "description": "Not done, and why.",
    "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
}


def _json_body(fields: Mapping[str, tuple[type, str]]) -> dict[str, Any]:
    """Return the OpenAPI description of a JSON request body with these fields.

    Every POST must have a JSON body, at least {}. This prevents cross-site requests, because an HTML form cannot send
    JSON.
    """
    properties = {name: {"type": NAMES[kind], "description": means} for name, (kind, means) in fields.items()}
    schema = {"type": "object", "properties": properties, "additionalProperties": False}
    return {"required": True, "content": {"application/json": {"schema": schema}}}


def _operation(route: ApiRoute) -> dict[str, Any]:
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"\{(\w+)\}", route.path)
    ]
    parameters += [
        {"name": name, "in": "query", "description": means, "schema": {"type": "string"}}
        for name, means in route.query.items()
    ]
    names = (*route.answer, *route.may_answer)
    answer = {"type": "object", "required": list(route.answer), "properties": {name: {} for name in names}}
    operation: dict[str, Any] = {
        "summary": route.summary,
        "x-role": route.needs,
        "parameters": parameters,
        "responses": {
            "200": {"description": "Done.", "content": {"application/json": {"schema": answer}}},
            "default": NOT_DONE,
        },
    }
    if route.body == "bytes":
        operation["requestBody"] = {"required": True, "content": {"application/octet-stream": {}}}
    elif isinstance(route.body, Mapping) and (route.body or route.method == "POST"):
        operation["requestBody"] = _json_body(route.body)
    return operation
