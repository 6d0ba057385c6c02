"""HTTP/1 on a node's port: health, readiness, and the pages of plugins.

GET /health         200 while the node takes part in its cluster, else 503
GET /ready          200 while it is also ready (docs/operations/monitoring.md), in every group if there are several
GET /ready/GROUP    the same for one group
any other path      answered by the plugins' WSGI application, which runs in a thread of its own
"""

from __future__ import annotations

import errno
from _socket import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from io import BytesIO
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import gevent.socket
from gevent.lock import BoundedSemaphore

from geraft.common.forks import unregister_private_descriptor
from geraft.common.logs import Logger
from geraft.common.private_names import find_private
from geraft.errors import AccessDenied, NodeFull
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish
from geraft.transport.protocol.frames import shut
from geraft.transport.serving.authorization import TLS_REQUIRED, Authorizer, client_for_key_rules, token_in
from geraft.transport.serving.health import OVERALL, HealthService
from geraft.transport.serving.limits import BUDGET_EXHAUSTED, BudgetShare, ConcurrencyLimit, ConcurrencySlot
from geraft.transport.serving.local_users import other_user_refused

if TYPE_CHECKING:
    from geraft.security.identity import TlsIdentity
    from geraft.transport.protocol.tls_socket import TlsSocket

log = Logger(__name__)

WsgiApplication = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]
CHUNK_SECONDS = 900.0
"""Longest time that an application may take for one chunk of its response."""
SMALL_BYTES = 16 * 1024
"""Size up to which a chunk of a response needs no reservation in the memory budget."""
SEND_BYTES = 256 * 1024
"""Size of the parts in which a chunk of a response is written to the connection."""
ROOM_SECONDS = 30.0
"""Longest time that a started response waits for memory for its next chunk."""
LOOK_SECONDS = 0.05
SENT_SECONDS = 900.0
"""Longest time that an application waits for a chunk to be sent. Normally the hub times out much earlier and wakes the
application."""


class RunBlocking(Protocol):
    """Callable that schedules a function on a thread where it may block, like Services.run_blocking."""

    def __call__(self, run: Callable[[], None], *, name: str) -> None: ...


class _Chunk(NamedTuple):
    """A chunk of a response.

    taken: a waiter that is finished when the chunk was sent.
    data: the bytes; None marks the end of the response.
    """

    data: bytes | None
    taken: Waiter
    failed: bool = False


class _Disconnected(Exception):
    """The client has disconnected."""


class _NoRoom(Exception):
    """The memory budget has no room for the response."""

    is_final = False


class _NeverRoom(_NoRoom):
    """A chunk of the response is larger than the whole memory budget."""

    is_final = True


class WsgiResponse:
    """The response to one request, which the hub iterates over.

    The application and the hub alternate: the application produces one chunk, then waits until the hub has sent it. So
    at most one chunk of each response is in memory. The server's memory budget limits all responses together. If the
    budget has no room for the first chunk, the client gets status 503. The response ends when the client disconnects.
    """

    def __init__(
        self,
        application: WsgiApplication,
        environ: dict[str, Any],
        start_response: Callable[..., object],
        run_blocking: RunBlocking,
        slot: ConcurrencySlot,
        share: BudgetShare,
        request_bytes: int,
        on_first_chunk: Callable[[], object],
    ) -> None:
        """Begin the response. Call this in a greenlet of the hub.

        slot: the connection's concurrency slot, which counts as idle again when the response ends.
        share: the response's share of the memory budget.
        request_bytes: the memory that the request occupies in the share. It stays reserved until the response ends.
        on_first_chunk: a function that is called once, when the first chunk exists or the client has disconnected.
        """
        self._application = application
        self._environ = environ
        self._start_response = start_response
        self._slot = slot
        self._share = share
        self._request_bytes = request_bytes
        self._on_first_chunk: Callable[[], object] | None = on_first_chunk
        self._has_begun = False  # written by the application's thread
        self._head: tuple[str, list[tuple[str, str]]] | None = None
        self._wanted = Waiter()
        self._gone = False
        run_blocking(self._run, name="geraft page")

    # On the hub

    def __iter__(self) -> Iterator[bytes]:
        begun = False
        while True:
            piece: _Chunk = self._wanted.result(CHUNK_SECONDS, _cut_off)
            self._call_on_first_chunk()
            if not begun:
                begun = True
                status, headers = self._head or ("500 Internal Server Error", [])
                self._start_response(status, headers)
            if piece.data is not None:
                for start in range(0, len(piece.data), SEND_BYTES):
                    yield piece.data[start : start + SEND_BYTES]
            self._take(piece)
            if piece.failed:
                raise _cut_off()
            if piece.data is None:
                return

    def close(self) -> None:
        """End the response; the client receives no more of it. Idempotent."""
        self._gone = True
        self._call_on_first_chunk()
        self._slot.idle_since = monotonic()
        request_bytes, self._request_bytes = self._request_bytes, 0
        self._share.release(request_bytes)
        if self._wanted.value is not None:  # a chunk that was not sent yet
            self._take(self._wanted.value)

    def _call_on_first_chunk(self) -> None:
        if self._on_first_chunk is not None:
            self._on_first_chunk()
            self._on_first_chunk = None

    def _take(self, piece: _Chunk) -> None:
        self._wanted = Waiter()  # before waking the application, which may produce the next chunk at once
        finish([piece.taken], [None])

    # In the application's thread

    def _run(self) -> None:
        answer: Any = ()
        failed = False
        no_room: _NoRoom | None = None
        try:
            answer = self._application(self._environ, self._start)
            for data in answer:
                if data:
                    self._send_chunk(data)
        except _Disconnected:
            pass
        except _NoRoom as error:
            no_room = error.with_traceback(None)  # The traceback refers to the response.
            log.warning("no response to %s: %s", self._environ["PATH_INFO"], error)
        except Exception:
            log.exception("%s %s failed", self._environ["REQUEST_METHOD"], self._environ["PATH_INFO"])
            failed = self._head is not None
        try:
            getattr(answer, "close", lambda: None)()
        except Exception:
            log.exception("the response to %s did not end cleanly", self._environ["PATH_INFO"])
        with suppress(_Disconnected):
            if no_room is not None and self._has_begun:
                failed = True
            elif no_room is not None:
                answer = data = None  # frees the memory before the refusal is sent
                self._refuse(no_room)
            self._send_chunk(None, failed=failed)

    def _refuse(self, reason: _NoRoom) -> None:
        """Respond with an error because there is no memory for the real response.

        A request other than GET and HEAD gets status 504 instead of 503, because it may already have changed something.
        """
        only_reads = self._environ["REQUEST_METHOD"] in ("GET", "HEAD")
        status = "503 Service Unavailable" if only_reads else "504 Gateway Timeout"
        may_retry = only_reads and not reason.is_final
        if only_reads and reason.is_final:
            status = "500 Internal Server Error"
        message = f"{reason}\n".encode()
        headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(message)))]
        self._head = status, [*headers, ("Retry-After", "1")] if may_retry else headers
        self._send_chunk(message)

    def _start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], None]:
        self._head = status, headers
        return self._send_chunk

    def _send_chunk(self, data: bytes | None, *, failed: bool = False) -> None:
        if self._gone:
            raise _Disconnected
        held_bytes = self._hold(len(data)) if data is not None and len(data) > SMALL_BYTES else 0
        try:
            self._has_begun = True
            piece = _Chunk(data, Waiter(), failed)
            finish([self._wanted], [piece])
            if not self._gone:  # otherwise the hub may have missed the chunk
                piece.taken.wait(SENT_SECONDS)
        finally:
            self._share.release(held_bytes)

    def _hold(self, size_bytes: int) -> int:
        """Reserve memory for a chunk. A response that has started waits up to ROOM_SECONDS for memory.

        Raises _NoRoom and _Disconnected.
        """
        if size_bytes > (limit := self._share.reservation_bytes_max(0)):
            raise _NeverRoom(
                f"the request was served, but its response has a part of {size_bytes} bytes, more than the {limit} that"
                " waiting_bytes_max of the node allows"
            )
        until = monotonic() + (ROOM_SECONDS if self._has_begun else 0.0)
        while not self._share.reserve(size_bytes):
            if monotonic() >= until:
                raise _NoRoom(BUDGET_EXHAUSTED)
            Waiter().wait(LOOK_SECONDS)
            if self._gone:
                raise _Disconnected
        return size_bytes


def _cut_off() -> ConnectionResetError:
    """Close the connection without terminating the response, so that the client can see that it is incomplete."""
    return ConnectionResetError(errno.ECONNRESET, "the response is incomplete")


READY = "/ready"
REQUESTS_MAX = 16
"""Maximum number of HTTP requests that are being received at a time. A further request evicts the oldest one.

The number is limited because each request may have some megabytes of headers.
"""
PAGE_CONNECTIONS_MAX = 64
"""Maximum number of connections that request pages. A further connection evicts an idle one."""
PRODUCED_MAX = 6
TURN_SECONDS = 10.0
"""Longest time that a request waits before the application may start to produce its response.

At most PRODUCED_MAX responses are produced at a time, because each may be large.
"""
BODY_BYTES_MAX = 8 * 1024 * 1024
BODY_SECONDS = 30.0
"""Time limit for receiving the body of a request for a page. BODY_BYTES_MAX limits the size of the body."""
PART_BYTES = 64 * 1024
IDLE_SECONDS = 60.0
"""Time without any progress after which a connection is closed."""


class HttpServer:
    """Serves HTTP/1 on connections of a node's port. It runs on the hub, so it must not block.

    application: the WSGI application for pages, which may block.
    run_blocking: a function that runs the application outside the hub.

    Without these two arguments no pages are served. Three keys of the application's environ describe the caller:

    geraft.role    read, write or admin; "" for an unauthenticated caller
    geraft.caller  a description of the caller
    geraft.client  the caller's name in the access rules for keys; "" if no rule can apply
    """

    def __init__(
        self,
        health: HealthService,
        authorizer: Authorizer | None = None,
        application: WsgiApplication | None = None,
        run_blocking: RunBlocking | None = None,
    ) -> None:
        self._health = health
        self._authorizer = authorizer or Authorizer()
        self._application = application
        self._run_blocking = run_blocking
        self._limit = ConcurrencyLimit("HTTP requests", REQUESTS_MAX)
        self._page_connections = ConcurrencyLimit("connections to pages", PAGE_CONNECTIONS_MAX)
        self._producing = BoundedSemaphore(PRODUCED_MAX)

    def serve(
        self, sock: socket, identified: Callable[[], object], encrypted: TlsSocket | None, is_admitted: bool
    ) -> None:
        """Serve an HTTP connection. A client that is not admitted gets only health and readiness.

        A client may make any number of requests for pages. Otherwise it may make one request, within the port's time
        limit for unidentified connections.
        """
        from gevent.pywsgi import WSGIServer

        unregister_private_descriptor(sock.fileno())
        connection = gevent.socket.socket(fileno=sock.detach())
        connection.settimeout(IDLE_SECONDS)
        asked = _HttpConnection(self, connection, identified, encrypted, is_admitted)
        named = {"SERVER_NAME": "geraft", "SERVER_PORT": "0", "wsgi.url_scheme": "https" if encrypted else "http"}
        server = WSGIServer(("127.0.0.1", 0), asked, log=None, error_log=None, environ=named)
        try:
            _handler()(connection, connection.getpeername(), server).handle()
        finally:
            asked.slot.release()

    def health_of(self, path: str) -> tuple[bool | None, str]:
        """Return the result of a health or readiness check, or None for any other path, and the reason of a failure."""
        if path == "/health":
            return self._health.check(OVERALL)
        if path == READY or path.startswith(READY + "/"):
            return self._health.check(f"geraft.Raft{path.removeprefix(READY)}")
        return None, ""


class _HttpConnection:
    """WSGI application for one connection."""

    def __init__(
        self,
        site: HttpServer,
        sock: Any,
        identified: Callable[[], object],
        encrypted: TlsSocket | None,
        is_admitted: bool,
    ) -> None:
        self._site = site
        self._socket = sock
        self._identified = identified
        self._encrypted = encrypted
        self._is_admitted = is_admitted
        self._has_page_slot = False
        self.slot: ConcurrencySlot = site._limit.acquire(lambda: shut(sock))

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
        path = environ["PATH_INFO"].rstrip("/")
        is_healthy, reason = self._site.health_of(path)
        if is_healthy is None:
            if not self._is_admitted:
                return _text_response(start_response, "403 Forbidden", str(other_user_refused()))
            if self._encrypted is None and not self._site._authorizer.accepts_plaintext:
                return _text_response(start_response, "403 Forbidden", TLS_REQUIRED)
            if self._site._application is not None and self._site._run_blocking is not None:
                return self._respond_with_page(
                    environ, start_response, self._site._application, self._site._run_blocking
                )
            return _text_response(
                start_response, "404 Not Found", "there are /health and /ready; the package geraft-web adds a page"
            )
        if is_healthy:
            return _text_response(start_response, "200 OK", "yes")
        return _text_response(start_response, "503 Service Unavailable", f"no: {reason}" if reason else "no")

    def _respond_with_page(
        self,
        environ: dict[str, Any],
        start_response: Callable[..., object],
        application: WsgiApplication,
        run_blocking: RunBlocking,
    ) -> Iterable[bytes]:
        """Respond to a request for a page."""
        if not self._has_page_slot:
            try:
                slot = self._site._page_connections.acquire(lambda: shut(self._socket))
            except NodeFull as full:
                return _text_response(start_response, "503 Service Unavailable", str(full))
            self.slot.release()
            self.slot, self._has_page_slot = slot, True
            self._identified()
        try:
            identity, refusal = self._identity(environ.get("HTTP_AUTHORIZATION", "")), ""
        except AccessDenied as error:  # reported after the body has arrived, as HTTP requires
            identity, refusal = None, str(error)
        share = self._site._authorizer.share_for(identity)
        late = _BodyRejected("408 Request Timeout", f"a request must arrive within {BODY_SECONDS:g} s")
        body = gevent.with_timeout(BODY_SECONDS, _receive_body, environ["wsgi.input"].read, share, timeout_value=late)
        if isinstance(body, _BodyRejected):
            return _text_response(start_response, body.status, body.message)
        if refusal:
            share.release(len(body))
            return _text_response(start_response, "401 Unauthorized", refusal, ("WWW-Authenticate", "Bearer"))
        role, caller, client = self._describe_caller(identity)
        additions = {"wsgi.input": BytesIO(body), "CONTENT_LENGTH": str(len(body)), "wsgi.multithread": True}
        additions |= {"geraft.role": role, "geraft.caller": caller, "geraft.client": client}
        self.slot.idle_since = None
        making = self._site._producing
        if not making.acquire(timeout=TURN_SECONDS):
            share.release(len(body))
            return _text_response(
                start_response, "503 Service Unavailable", "too many pages are being produced: try again in a moment"
            )
        return WsgiResponse(
            application,
            {**environ, **additions},
            start_response,
            run_blocking,
            self.slot,
            share,
            len(body),
            making.release,
        )

    def _identity(self, authorization: str) -> TlsIdentity | None:
        """Return the caller's identity from its certificate or token; None if it has neither.

        Raises AccessDenied for an invalid token.
        """
        token = token_in(authorization)
        if self._encrypted is None or (self._encrypted.identity is None and not token):
            return None
        return self._site._authorizer.identity_of(self._encrypted, token)

    def _describe_caller(self, identity: TlsIdentity | None) -> tuple[str, str, str]:
        """Return the caller's role, description and client name, for the environ keys that HttpServer documents."""
        if identity is not None:
            return "admin" if identity.is_member else identity.role.word, str(identity), client_for_key_rules(identity)
        if self._encrypted is not None:
            return "", "an unauthenticated client", ""
        # Without authentication, callers on other machines may read but change nothing.
        here = self._socket.getsockname()[0]
        if here == "::1" or here.startswith(("127.", "::ffff:127.")):
            return "admin", "somebody on this machine", ""
        return "read", "somebody without a certificate", ""


@cache
def _handler() -> Any:
    """Return the class of the HTTP handler. It is loaded at its first use, because most nodes never need it."""
    from gevent.pywsgi import WSGIHandler

    find_private("gevent.pywsgi:WSGIHandler._write", "a node's answers to HEAD requests have a body")

    class Handler(WSGIHandler):
        """An HTTP handler that logs no error when a client stops receiving a response."""

        ignored_socket_errors: Any = (*WSGIHandler.ignored_socket_errors, "timed out")

        def finalize_headers(self) -> None:
            super().finalize_headers()
            if self.command == "HEAD":
                self.response_use_chunked = False  # otherwise an end marker would be sent for the missing body

        def _write(self, data: bytes) -> None:
            """Send a part of the body, unless the request is HEAD."""
            if self.command != "HEAD":
                super()._write(data)  # type: ignore[misc]

    return Handler


class _BodyRejected(NamedTuple):
    """The HTTP status and the text of the response to a request whose body was not received."""

    status: str
    message: str


def _receive_body(read: Callable[[int], bytes], share: BudgetShare) -> bytes | _BodyRejected:
    """Receive the body of a request, and return it or the reason for its rejection.

    The size of a returned body stays reserved in `share`.
    """
    parts: list[bytes] = []
    size_bytes = 0
    is_complete = False
    try:
        while part := read(PART_BYTES):
            if size_bytes + len(part) > BODY_BYTES_MAX:
                return _BodyRejected("413 Content Too Large", f"a request may have at most {BODY_BYTES_MAX} bytes")
            if not share.reserve(len(part)):
                return _BodyRejected("503 Service Unavailable", BUDGET_EXHAUSTED)
            size_bytes += len(part)
            parts.append(part)
        is_complete = True
        return b"".join(parts)
    finally:
        if not is_complete:  # also after the timeout
            share.release(size_bytes)


def _text_response(
    start_response: Callable[..., object], status: str, message: str, *headers: tuple[str, str]
) -> Iterable[bytes]:
    encoded = f"{message}\n".encode()
    start_response(
        status,
        [
            ("Content-Type", "text/plain; charset=utf-8"),
            ("Content-Length", str(len(encoded))),
            ("Connection", "close"),
            *headers,
        ],
    )
    return [encoded]
