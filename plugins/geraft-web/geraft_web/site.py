"""Site: a WSGI application that serves the page and the API of one cluster."""

from __future__ import annotations

import json
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from importlib.resources import files
from socket import gethostname
from typing import Any
from urllib.parse import parse_qsl

from geraft import Client, OpenedNode, RaftNode
from geraft.admin.command import Failed
from geraft.admin.watcher import Watcher
from geraft.common.logs import Logger, audit, recent
from geraft.errors import AccessDenied, ConfigError, GeraftError, ReadFailed, Refused
from geraft.web import RETRY_SECONDS, answer_to
from geraft_web.data import Missing, Unexpected, finite
from geraft_web.guard import host_name, names_in, refusal_of
from geraft_web.openapi import openapi
from geraft_web.routes import BACKUP, EVENTS, ROLES, ApiRequest, ApiRoute, find_route, summarize

log = Logger(__name__)
audit_name = "geraft.audit"

FILES = {
    "": ("index.html", "text/html; charset=utf-8"),
    "page.css": ("page.css", "text/css; charset=utf-8"),
    "page.js": ("page.js", "text/javascript; charset=utf-8"),
    "icon.svg": ("icon.svg", "image/svg+xml"),
}
HEADERS = [
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cache-Control", "no-cache"),
]
EXTRA_HEADERS = {401: [("WWW-Authenticate", "Bearer")], 503: [("Retry-After", str(RETRY_SECONDS))]}
"""Additional response headers, by HTTP status."""
STREAM_SECONDS = 5.0
"""Longest pause between two writes to an event stream. Only a write reveals that the browser has disconnected."""
NEEDS = {
    "": "show a certificate of this cluster, or send a token of it as Authorization: Bearer",
    "read": "that takes the role {}, and yours is read",
    "write": "that takes the role {}, and yours is write",
}

Cluster = RaftNode | OpenedNode | Client
Role = str | Callable[[dict[str, Any]], str]
StartResponse = Callable[..., Any]


class Site:
    """The page and the API of one cluster. Any number of threads may use it; `site` creates it."""

    def __init__(
        self,
        cluster: Cluster | Callable[[], Cluster],
        role: Role,
        hosts: Iterable[str],
        earlier: Callable[[], Iterable[tuple[float, str, str]]] = tuple,
    ) -> None:
        """Create the application. site() describes cluster, role and hosts.

        earlier: a function that returns the events from before the page was first opened. It is passed to Watcher.
        """
        self._cluster = cluster
        self._role = role
        self._hosts = frozenset(hosts)
        self._lock = threading.Lock()
        self._client: Client | None = None
        self._is_own_client = False
        self._watcher = Watcher(lambda: self.client, earlier=earlier, summarize=summarize)

    @property
    def client(self) -> Client:
        """The client for requests to the cluster, created at its first use."""
        with self._lock:
            if self._client is None:
                cluster = self._cluster() if callable(self._cluster) else self._cluster
                self._is_own_client = not isinstance(cluster, Client)
                self._client = cluster if isinstance(cluster, Client) else cluster.make_client()
            return self._client

    def close(self) -> None:
        """Close the client, if this object has created it, and end all event streams."""
        self._watcher.close()
        with self._lock:
            if self._client is not None and self._is_own_client:
                self._client.close()

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        try:
            path = environ.get("PATH_INFO", "").encode("latin-1").decode()
        except UnicodeDecodeError:  # a replacement character would name another key
            return self._problem(start_response, 400, "the path is not valid UTF-8")
        refusal = refusal_of(environ, self._accepts_host)
        if refusal is not None:
            return self._problem(start_response, int(refusal.status[:3]), refusal.message)
        if not path:  # the page's relative links need the final slash
            start_response("308 Permanent Redirect", [("Location", environ.get("SCRIPT_NAME", "") + "/")])
            return []
        method = environ["REQUEST_METHOD"]
        name = path.removeprefix("/")
        if name in FILES and method in ("GET", "HEAD"):
            file, kind = FILES[name]
            return _answer(start_response, 200, kind, (files("geraft_web") / "page" / file).read_bytes())
        try:
            if path == "/v1/openapi.json" and method in ("GET", "HEAD"):
                return self._json(start_response, openapi())
            if (method, path) == EVENTS[:2]:
                self._require(EVENTS.needs, environ, "look")
                return self._stream(start_response, environ.get("HTTP_LAST_EVENT_ID", ""))
            if (method, path) == BACKUP[:2]:
                _, caller = self._require(BACKUP.needs, environ, "back up")
                return self._back_up(start_response, self._client_for(environ), caller)
            found = find_route("GET" if method == "HEAD" else method, path)
            if isinstance(found, list):
                if found:
                    takes = ", ".join(found)
                    return self._problem(start_response, 405, f"{path} takes {takes}", ("Allow", takes))
                return self._problem(start_response, 404, f"unknown path {path}: see /v1/openapi.json")
            return self._json(start_response, self._run(*found, environ))
        except Exception as error:
            status, message = _status_and_message(error)
            if status == 500:
                log.exception("%s %s failed", method, path)
            return self._problem(start_response, status, message)

    def _run(self, route: ApiRoute, path: dict[str, str], environ: dict[str, Any]) -> Any:
        role, caller = self._require(route.needs, environ, f"{route.method} {route.path}")
        body: Any = _body_of(environ)
        if route.body != "bytes":
            try:
                body = json.loads(body) if body else {}
            except ValueError:
                raise ConfigError("the body is not valid JSON") from None
        query = dict(parse_qsl(environ.get("QUERY_STRING", ""), keep_blank_values=True))
        route.check(query, body)
        return route.run(ApiRequest(self._client_for(environ), self._watcher, role, caller, path, query, body))

    def _require(self, needed: str, environ: dict[str, Any], what: str) -> tuple[str, str]:
        """Return role and name of the visitor. Raises AccessDenied if the role is not sufficient."""
        role = self._role(environ) if callable(self._role) else self._role
        caller = environ.get("geraft.caller") or environ.get("REMOTE_USER") or f"a visitor with the role {role}"
        if ROLES.index(role) < ROLES.index(needed):
            if role:
                audit.warning("%s was not allowed to %s", caller, what)
            raise (AccessDenied if role else Unauthenticated)(NEEDS[role].format(needed))
        if needed == "admin":
            audit.info("%s may %s, and does", caller, what)
        return role, caller

    def _client_for(self, environ: dict[str, Any]) -> Client:
        """Return a client that acts on behalf of the visitor.

        The visitor's access rules apply to its requests, and its changes are logged under the visitor's name.
        """
        who = environ.get("geraft.caller", "")
        return self.client.acting_for(who, environ.get("geraft.client", "")) if who else self.client

    def _accepts_host(self, name: str) -> bool:
        """Whether the page accepts this host name: a configured one, or that of a member."""
        return name in self._hosts or name in names_in({*self._watcher.addresses, *self.client.servers})

    def _stream(self, start_response: StartResponse, last: str) -> Iterator[bytes]:
        """Yield new events as they occur."""
        start_response("200 OK", [("Content-Type", EVENTS.kind), *HEADERS, ("X-Accel-Buffering", "no")])
        return self._event_chunks(int(last) if last.isascii() and last.isdigit() else 0)

    def _event_chunks(self, last_event_number: int) -> Iterator[bytes]:
        watcher = self._watcher
        seen = watcher.next(watcher.newest_if_fresh)
        yield _event("history", {id: list(points)[:-1] for id, points in list(watcher.points.items())})
        if last_event_number > max((event.number for event in list(watcher.events)), default=0):
            last_event_number = 0  # the id is from before a restart of this node
        number = 0
        while not watcher.closed:
            if seen.number > number:
                number = seen.number
                yield _event("status", seen.picture)
            else:
                yield b": nothing new\n\n"
            for event in watcher.events_after(last_event_number):
                last_event_number = event.number
                yield _event(
                    "event", {"at": event.at, "kind": event.kind, "sentence": event.message}, last_event_number
                )
            seen = watcher.next(number, STREAM_SECONDS)

    def _back_up(self, start_response: StartResponse, client: Client, caller: str) -> Iterable[bytes]:
        made = client.backup()
        self._watcher.add_event("plain", f"{made.node_id} was backed up after entry {made.last_index:,}, by {caller}")
        name = f"{made.cluster_id}-{made.last_index}.geraft"
        headers = [("Content-Type", BACKUP.kind), ("Content-Disposition", f'attachment; filename="{name}"'), *HEADERS]
        start_response("200 OK", headers)
        return made.pieces

    def _json(self, start_response: StartResponse, value: Any) -> Iterable[bytes]:
        return _answer(start_response, 200, "application/json", to_json(value).encode() + b"\n")

    def _problem(
        self, start_response: StartResponse, status: int, message: str, *more: tuple[str, str]
    ) -> Iterable[bytes]:
        title = HTTPStatus(status).phrase
        body = to_json({"title": title, "status": status, "detail": message}).encode() + b"\n"
        return _answer(
            start_response, status, "application/problem+json", body, [*EXTRA_HEADERS.get(status, ()), *more]
        )


class Unauthenticated(AccessDenied):
    """The visitor is not authenticated."""


def _answer(
    start_response: StartResponse, status: int, kind: str, body: bytes, more: Iterable[tuple[str, str]] = ()
) -> Iterable[bytes]:
    headers = [("Content-Type", kind), ("Content-Length", str(len(body))), *HEADERS, *more]
    start_response(f"{status} {HTTPStatus(status).phrase}", headers)
    return [body]


def _event(name: str, value: Any, number: int = 0) -> bytes:
    id = f"id: {number}\n" if number else ""
    return f"{id}event: {name}\ndata: {to_json(value)}\n\n".encode()


def to_json(value: Any) -> str:
    """Encode the value for strict parsers: numbers without a form in JSON become text, such as "NaN"."""
    try:
        return json.dumps(value, allow_nan=False)
    except ValueError:
        return json.dumps(finite(value), allow_nan=False)


def _body_of(environ: dict[str, Any]) -> bytes:
    """Read the request body.

    Raises ConfigError if the length is unknown, because the body would otherwise be mistaken for an empty value.
    """
    length = environ.get("CONTENT_LENGTH") or ""
    if length.isdigit():
        return bytes(environ["wsgi.input"].read(int(length)))
    if "HTTP_TRANSFER_ENCODING" not in environ:
        return b""
    if not environ.get("wsgi.input_terminated"):
        raise ConfigError("this server does not accept a chunked body: send it with its Content-Length")
    return bytes(environ["wsgi.input"].read())


def _status_and_message(error: Exception) -> tuple[int, str]:
    """Return the HTTP status and message for an exception.

    The message is meant for operators, so it has more details than the messages of geraft.web.
    """
    if isinstance(error, Unauthenticated):
        return 401, str(error)
    if isinstance(error, AccessDenied):
        return 403, str(error)
    if isinstance(error, Missing):
        return 404, str(error)
    if isinstance(error, ConfigError):
        return 400, str(error)
    if isinstance(error, Unexpected | Failed | Refused | ReadFailed):
        return 409, str(error)
    answer = answer_to(error)
    if answer is not None:
        return answer.status, str(error)
    return (409, str(error)) if isinstance(error, GeraftError) else (500, "internal error: see the log of the server")


def site(cluster: Cluster | Callable[[], Cluster], *, role: Role, hosts: Iterable[str] = ()) -> Site:
    """Return a WSGI application with the page and the API of the cluster, to mount in another one.

        app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/cluster": geraft_web.site(node, role=role_of_visitor)})

    cluster: a node, an opened object or a client. A site that opens its node later passes a function that returns one
    of these. The function is called at the first request.
    role: a function that takes the WSGI environment of a request, and returns the visitor's role: "read", "write",
    "admin", or "" for none. It may also be one role for all visitors. Even the role "read" shows the cluster's data.
    hosts: the host names to accept, in addition to localhost, IP addresses and the names of members.

    The API rejects unknown parameters and fields, so a misspelt `expect` overwrites nothing. Numbers that JSON can't
    represent become the strings "NaN", "Infinity" and "-Infinity". Browsers and curl change names such as ".." in a
    path, so pass such a name as a parameter: `/v1/structure?name=..`. Visitors without a role can't see which groups
    exist.
    """
    if not callable(role) and role not in ROLES:
        raise ConfigError(f"role must be one of {', '.join(ROLES[1:])}, or a function, not {role!r}")
    return Site(cluster, role, (host_name(host.rpartition("://")[2]) for host in hosts))


def page(node: RaftNode) -> Site:
    """Return the page that every node serves on its port. Visitors have the role of their certificate or token.

    It also accepts the name of this machine and those in GERAFT_WEB_HOSTS as host names.
    """
    others = re.split(r"[\s,;'\"]+", os.environ.get("GERAFT_WEB_HOSTS", ""))
    names = (host_name(one.rpartition("://")[2]) for one in (gethostname(), *others) if one)
    return Site(node, lambda environ: environ["geraft.role"], names, lambda: _events_of(node))


def _events_of(node: RaftNode) -> Iterator[tuple[float, str, str]]:
    """Return time, kind and text of the events that this process has logged, without the events of other Raft
    groups."""
    own = f"{node.id} of {node.group}: " if node.group else f"{node.id}: "
    for line in list(recent):
        about, of, group = line.message.partition(":")[0].partition(" of ")
        is_other = group != node.group if of and about.isascii() and " " not in about + group else bool(node.group)
        if not is_other and line.name != audit_name:
            yield line.at, "bad" if line.level >= logging.WARNING else "plain", line.message.removeprefix(own)
