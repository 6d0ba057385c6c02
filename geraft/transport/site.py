"""HTTP/1 on a node's port: health and readiness for whoever speaks no gRPC, and the pages of plugins.

GET /health         200 while the node takes part, else 503
GET /ready          200 while a leader is known too, for every group where there are several
GET /ready/GROUP    the same for one of them
anything else       what `visit` answers, on a thread of its own
"""

from __future__ import annotations

from _socket import socket
from collections.abc import Callable, Iterable
from functools import cache
from io import BytesIO
from typing import TYPE_CHECKING, Any

import gevent.socket

from geraft.common.forks import let_children_have
from geraft.errors import AccessDenied, NodeFull
from geraft.transport.authorization import NO_TLS, Access, limited_client, token_in
from geraft.transport.frames import shut
from geraft.transport.health import OVERALL, Health
from geraft.transport.limits import Place, Room
from geraft.transport.visits import RunBeside, Visit, Wsgi

if TYPE_CHECKING:
    from geraft.transport.tls_socket import EncryptedSocket

READY = "/ready"
REQUESTS_MAX = 16
"""Requests that arrive at a time, each with some megabytes of headers at worst; a further one takes the place of the
oldest."""
VISITORS_MAX = 64
"""Connections over which pages are asked for; a further one takes the place of one that asks for nothing just now."""
BODY_BYTES_MAX = 8 * 1024 * 1024
BODY_SECONDS = 30.0
"""What a request to a page may carry, and how long that may take to arrive."""
IDLE_SECONDS = 60.0
"""For so long a connection is kept over which nothing moves, though it is waited for."""


class Site:
    """What serves HTTP/1 on a connection. On the hub, so nothing of it may block.

    access: who may what. visit: a WSGI application, which may block; run_beside: runs it. Without them there are no
    pages. It is told in the environment who asks: geraft.role (read, write, admin, or "" for a stranger);
    geraft.caller, in words; and geraft.client, the name by which rules for keys know him, "" if none can hold for him.
    """

    def __init__(
        self,
        health: Health,
        access: Access | None = None,
        visit: Wsgi | None = None,
        run_beside: RunBeside | None = None,
    ) -> None:
        self._health = health
        self._access = access or Access()
        self._visit = visit
        self._run_beside = run_beside
        self._room = Room("requests over HTTP", REQUESTS_MAX)
        self._visitors = Room("visitors of pages", VISITORS_MAX)

    def serve(self, sock: socket, known: Callable[[], object], encrypted: EncryptedSocket | None = None) -> None:
        """Answer one request within the time that a stranger has, or a visitor of pages as long as he stays."""
        from gevent.pywsgi import WSGIServer

        let_children_have(sock.fileno())
        connection = gevent.socket.socket(fileno=sock.detach())
        connection.settimeout(IDLE_SECONDS)
        asked = _Connection(self, connection, known, encrypted)
        named = {"SERVER_NAME": "geraft", "SERVER_PORT": "0", "wsgi.url_scheme": "https" if encrypted else "http"}
        server = WSGIServer(("127.0.0.1", 0), asked, log=None, error_log=None, environ=named)
        try:
            _handler()(connection, connection.getpeername(), server).handle()
        finally:
            asked.place.leave()

    def is_well(self, path: str) -> bool | None:
        """What is said to who asks for health; None if the path asks for something else."""
        if path == "/health":
            return self._health.serves(OVERALL)
        if path == READY:
            return self._health.serves_all
        if path.startswith(READY + "/"):
            return self._health.serves(f"geraft.Raft{path.removeprefix(READY)}")
        return None


class _Connection:
    """The WSGI application for one connection."""

    def __init__(self, site: Site, sock: Any, known: Callable[[], object], encrypted: EncryptedSocket | None) -> None:
        self._site = site
        self._socket = sock
        self._known = known
        self._encrypted = encrypted
        self._is_visitor = False
        self.place: Place = site._room.take(lambda: shut(sock))

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
        is_well = self._site.is_well(environ["PATH_INFO"].rstrip("/"))
        if is_well is None:
            if self._encrypted is None and not self._site._access.takes_plain:
                return _said(start_response, "403 Forbidden", NO_TLS)
            if self._site._visit is not None and self._site._run_beside is not None:
                return self._visited(environ, start_response, self._site._visit, self._site._run_beside)
            return _said(
                start_response, "404 Not Found", "there are /health and /ready; the package geraft-web adds a page"
            )
        return _said(start_response, *(("200 OK", "yes") if is_well else ("503 Service Unavailable", "no")))

    def _visited(
        self, environ: dict[str, Any], start_response: Callable[..., object], visit: Wsgi, run_beside: RunBeside
    ) -> Iterable[bytes]:
        """Have a page answer, which takes as long as it takes."""
        if not self._is_visitor:
            try:
                place = self._site._visitors.take(lambda: shut(self._socket))
            except NodeFull as full:
                return _said(start_response, "503 Service Unavailable", str(full))
            self.place.leave()
            self.place, self._is_visitor = place, True
            self._known()
        read = environ["wsgi.input"].read
        body = gevent.with_timeout(BODY_SECONDS, read, BODY_BYTES_MAX + 1, timeout_value=None)
        if body is None:
            return _said(start_response, "408 Request Timeout", f"a request may take {BODY_SECONDS:g} s to arrive")
        if len(body) > BODY_BYTES_MAX:
            return _said(start_response, "413 Content Too Large", f"a request may have {BODY_BYTES_MAX} bytes")
        try:
            role, caller, client = self._who(environ.get("HTTP_AUTHORIZATION", ""))
        except AccessDenied as error:
            return _said(start_response, "401 Unauthorized", str(error), ("WWW-Authenticate", "Bearer"))
        told = {"wsgi.input": BytesIO(body), "CONTENT_LENGTH": str(len(body)), "wsgi.multithread": True}
        self.place.silent_since = None
        return Visit(
            visit,
            {**environ, **told, "geraft.role": role, "geraft.caller": caller, "geraft.client": client},
            start_response,
            run_beside,
            self.place,
        )

    def _who(self, authorization: str) -> tuple[str, str, str]:
        """Role, caller and client, as Site tells. Raises AccessDenied for a token that is worth nothing."""
        if self._encrypted is None:
            # Where nobody proves who he is, other machines may look, but change nothing.
            here = self._socket.getsockname()[0]
            is_local = here == "::1" or here.startswith(("127.", "::ffff:127."))
            if is_local:
                return "admin", "somebody on this machine", ""
            return "read", "somebody without a certificate", ""
        token = token_in(authorization)
        if self._encrypted.identity is None and not token:
            return "", "a stranger", ""
        identity = self._site._access.identity_of(self._encrypted, token)
        return "admin" if identity.is_member else identity.role.word, str(identity), limited_client(identity)


@cache
def _handler() -> Any:
    """What speaks HTTP. Loaded here and not above, as most nodes are never asked."""
    from gevent.pywsgi import WSGIHandler

    class Handler(WSGIHandler):
        """Tells nobody of visitors who do not take what they asked for."""

        ignored_socket_errors: Any = (*WSGIHandler.ignored_socket_errors, "timed out")

    return Handler


def _said(
    start_response: Callable[..., object], status: str, sentence: str, *headers: tuple[str, str]
) -> Iterable[bytes]:
    said = f"{sentence}\n".encode()
    start_response(
        status,
        [
            ("Content-Type", "text/plain; charset=utf-8"),
            ("Content-Length", str(len(said))),
            ("Connection", "close"),
            *headers,
        ],
    )
    return [said]
