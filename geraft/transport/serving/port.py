"""The single port of a node. A listener on the node's hub recognises each connection's protocol by its first bytes:

    PREFACE        frames, from another member or a caller
    GET, POST ...  HTTP/1: health, readiness and pages (http_server.py)
    anything else  relayed to the gRPC server behind the port (grpc_server.py), which rejects what is not HTTP/2

If the node has a certificate, connections begin with TLS. It is terminated here (tls_terminator.py), and the bytes
inside are recognised in the same way. Otherwise the port serves only some users of the machine (local_users.py).

Frames carry the messages of members and the requests of Python clients. gRPC serves snapshots, backups, other tools
and languages, and members without frames. The port relays gRPC connections unchanged. Processes of the same machine
and user may connect to a socket in the node's directory instead (unix_socket.py), for frames and for gRPC.
"""

from __future__ import annotations

import os
from _socket import AF_UNIX, IPPROTO_TCP, SHUT_WR, TCP_NODELAY, socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from secrets import token_urlsafe
from typing import Any

import gevent
from gevent.pool import Group

from geraft.common.forks import register_private_descriptor, unregister_private_descriptor
from geraft.common.logs import Logger
from geraft.common.platform import MSG_NOSIGNAL, PrivateSocket, close_when_silent
from geraft.common.time_limits import time_limits
from geraft.errors import NodeFull
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.protocol import failures
from geraft.transport.protocol.frames import (
    PREFACE,
    PROBED_SECONDS,
    READ,
    UNHEARD_SECONDS,
    WRITE,
    FrameConnection,
    Frames,
    shut,
)
from geraft.transport.protocol.tls_socket import TlsSocket, frame_connection, unix_pair
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.grpc_server import LazyGrpcServer
from geraft.transport.serving.limits import ConcurrencyLimit, client_for_quotas
from geraft.transport.serving.local_users import LocalUsers, other_user_refused
from geraft.transport.serving.tls_terminator import HTTP, TlsTerminator, wait_for_protocol
from geraft.transport.serving.unix_socket import listen_unix

log = Logger(__name__)

UNKNOWN_MAX = 256
"""Maximum number of connections that are not identified yet. A further connection evicts the oldest one."""
LOG_SECONDS = 10.0
"""Shortest interval between log lines that unauthenticated peers can cause."""
NO_DESCRIPTOR_SECONDS = 0.1
"""Pause in accepting connections after the process has run out of file descriptors."""

ServeConnection = Callable[[socket, Callable[[], object]], None]
"""Function that serves a connection from its first byte, and closes it at the end. It calls its second argument once
the other end is identified. Runs on the hub."""
ServeHttp = Callable[[socket, Callable[[], object], TlsSocket | None, bool], None]
"""Function that serves an HTTP/1 connection, like ServeConnection. If the client uses TLS, the socket carries the
decrypted data, and the third argument is the client's TLS connection; otherwise it is None. The fourth argument
is False if the client may only check health and readiness."""


class Port:
    """Accepts connections and passes each to the server for its protocol.

    listeners: listening sockets, owned by the port from now on.
    relayed_max: maximum number of connections relayed to gRPC.
    frames, http: the servers for frames and for HTTP/1. Connections of a protocol without a server are closed.
    terminator: the object that terminates TLS; None for a node without a certificate.
    users: the users that are served; None for all.
    """

    def __init__(
        self,
        hub: HubThread,
        listeners: Sequence[socket],
        grpc_server: LazyGrpcServer,
        relayed_max: int,
        frames: ServeConnection | None,
        http: ServeHttp | None,
        terminator: TlsTerminator | None = None,
        users: LocalUsers | None = None,
    ) -> None:
        self._hub = hub
        self._listeners = listeners
        self._grpc_server = grpc_server
        self._relayed = ConcurrencyLimit(
            "relayed connections (a quarter of the process's file descriptors)", relayed_max
        )
        self._unknown = ConcurrencyLimit("unidentified connections", UNKNOWN_MAX)
        self._frames = frames
        self._http = http
        self._terminator = terminator
        self._users = users
        self._logged_at = -LOG_SECONDS
        self._unix_path = ""
        self._serve_unix: ServeConnection | None = None
        self._listening = Group()
        self._connections = Group()
        for listener in listeners:
            register_private_descriptor(listener.fileno())

    def begin(self) -> None:
        """Start to accept connections. Runs on the hub."""
        for listener in self._listeners:
            self._listening.spawn(self._accept, listener)
        if self._terminator is not None:
            self._listening.spawn(self._terminator.run)

    def listen_unix(self, path: str, serve: ServeConnection) -> None:
        """Also listen on a Unix socket at this path, for processes of the same user. That socket accepts frames,
        which go to `serve`, and gRPC.

        Runs on the hub. Raises OSError.
        """
        listener = listen_unix(path)
        register_private_descriptor(listener.fileno())
        self._listeners = (*self._listeners, listener)
        self._unix_path, self._serve_unix = path, serve
        self._listening.spawn(self._accept, listener)

    def _accept(self, listener: Any) -> None:
        readable = self._hub.hub.loop.io(listener.fileno(), READ)
        try:
            while True:
                self._hub.hub.wait(readable)
                try:
                    descriptor, _ = listener._accept()
                except BlockingIOError, InterruptedError, ConnectionError:
                    continue  # the connection was closed before it was accepted
                except OSError as error:
                    self._log_rarely("a connection could not be accepted", error)
                    gevent.sleep(NO_DESCRIPTOR_SECONDS)
                    continue
                self._connections.spawn(self._serve, socket(fileno=descriptor))
        finally:
            readable.stop()
            readable.close()

    def _log_rarely(self, what: str, error: Exception) -> None:
        now = monotonic()
        if now - self._logged_at > LOG_SECONDS:
            self._logged_at = now
            log.warning("%s: %s", what, error)

    def _serve(self, sock: socket) -> None:
        """Recognise the protocol of a connection and have it served until it ends."""
        descriptor = sock.fileno()
        register_private_descriptor(descriptor)
        timeout = gevent.Timeout.start_new(time_limits.connection_first_bytes_seconds)
        slot = self._unknown.acquire(lambda: shut(sock))

        def identified() -> None:
            timeout.close()
            slot.release()

        handed_on = False
        is_unix = sock.family == AF_UNIX
        terminator = self._terminator
        try:
            sock.setblocking(False)
            if not is_unix:
                sock.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            is_admitted = is_unix or self._users is None or self._users.admits(sock)
            first = wait_for_protocol(self._hub, sock)
            if is_unix and first in (PREFACE[:1], *HTTP):
                terminator = None  # frames need no TLS there, and HTTP is not served
            if terminator is not None:
                if terminator.begins_tls(first):
                    sock = terminator.encrypted(sock)
                    first = terminator.accept_tls(sock)
                elif first and not terminator.admit_plaintext(sock, first):
                    return
            serve = self._server_for(first, is_unix) if is_admitted else self._server_for_other_user(first)
            if serve is not None:
                handed_on = True
                serve(sock, identified)
        except gevent.Timeout as raised:
            if raised is not timeout:
                raise
        except OSError:
            pass  # the connection has ended
        except Exception:
            log.exception("a connection could not be served")
        finally:
            identified()
            if terminator is not None:
                terminator.ended(sock)
            if not handed_on:
                unregister_private_descriptor(descriptor)
                sock.close()

    def _server_for(self, first: bytes, is_unix: bool) -> ServeConnection | None:
        if first == PREFACE[:1]:
            return self._serve_unix if is_unix else self._frames
        if first in HTTP:
            return None if is_unix else self._serve_http
        return self._relay if first else None

    def _server_for_other_user(self, first: bytes) -> ServeConnection | None:
        assert self._users is not None
        if first == PREFACE[:1]:
            return FrameRouter(self._hub, dict.fromkeys(pb.ItemKind.values(), self._refuse_hello)).serve
        if first in HTTP:
            return partial(self._serve_http, is_admitted=False)
        return partial(self._relay, server=self._users.health_server) if first else None

    def _refuse_hello(self, *hello: object) -> None:
        error = other_user_refused()
        self._log_rarely("a process of another user was rejected", error)
        raise error

    def _relay(self, sock: socket, identified: Callable[[], object], server: LazyGrpcServer | None = None) -> None:
        """Relay the connection to a gRPC server, which closes connections that are idle or do not speak HTTP/2.

        server: by default the one that has all services of the node.
        """
        identified()
        try:
            server_socket = (server or self._grpc_server).server_socket()
        except BaseException as error:  # also when the node stops
            close_socket(sock)
            if not isinstance(error, Exception):
                raise
            self._log_rarely("a connection was rejected, as gRPC can't start", error)
            return
        try:
            identity = sock.identity if isinstance(sock, TlsSocket) else None
            slot = self._relayed.acquire(lambda: False, client_for_quotas(identity))
            slot.idle_since = None
            try:
                if self._terminator is None:
                    relay(self._hub, sock, server_socket, self._connections)
                else:
                    self._relay_identified(sock, server_socket, self._terminator)
            finally:
                slot.release()
        except NodeFull as full:
            self._log_rarely("a connection was rejected", full)
            close_socket(sock)

    def _relay_identified(self, sock: socket, server_socket: PrivateSocket, terminator: TlsTerminator) -> None:
        """Relay a connection so that the gRPC server can look up its identity."""
        caller = sock if isinstance(sock, TlsSocket) else None
        begun = caller.recv(PIECE_BYTES_MAX) if caller is not None else b""
        with terminator.authorizer.registered(caller) as name:
            relay(self._hub, sock, server_socket, self._connections, name, begun)

    def _serve_http(self, sock: socket, identified: Callable[[], object], is_admitted: bool = True) -> None:
        """Serve HTTP/1. gevent's HTTP server can't use a TlsSocket, so the decrypted data of a TLS connection is
        relayed to it through a socket pair."""
        if self._http is None or not isinstance(sock, TlsSocket):
            return self._http(sock, identified, None, is_admitted) if self._http is not None else close_socket(sock)
        ours, theirs = unix_pair()
        for end in (ours, theirs):
            register_private_descriptor(end.fileno())
        self._connections.spawn(self._http, theirs, identified, sock, is_admitted)
        carry(self._hub, sock, ours, self._connections, sock.recv(PIECE_BYTES_MAX))

    def close(self) -> None:
        """Stop listening; open connections continue. Idempotent. Runs on the hub."""
        self._listening.kill()
        for listener in self._listeners:
            unregister_private_descriptor(listener.fileno())
            listener.close()
        self._listeners = ()
        if self._unix_path:
            with suppress(OSError):
                os.unlink(self._unix_path)

    def end(self, timeout_seconds: float) -> None:
        """End the connections that are still open. Call this after close(), once the gRPC server has stopped. Runs
        on the hub."""
        self._connections.kill(timeout=timeout_seconds)
        self._grpc_server.close()
        if self._users is not None:
            self._users.health_server.close()


HELLO_BYTES_MAX = 4096
"""Size limit for a hello, which consists of a few names."""

ServeFrames = Callable[[FrameConnection, Frames, bytes, Callable[[], object]], None]
"""Function that serves a connection in frames until it ends; it may raise. Its arguments are the connection, its
frames, the encoded hello, and a function to call once the other end is identified."""


class FrameRouter:
    """Passes a connection in frames to the server for its kind of hello.

    servers: the server for each pb.ItemKind of a hello.
    """

    def __init__(self, hub: HubThread, servers: Mapping[int, ServeFrames]) -> None:
        self._hub = hub
        self._servers = servers

    def serve(self, sock: socket, identified: Callable[[], object]) -> None:
        """Serve the connection until it ends.

        identified: a function to call once the other end is identified.
        """
        self.receive(frame_connection(self._hub, sock, HELLO_BYTES_MAX), identified)

    def receive(self, connection: FrameConnection, identified: Callable[[], object]) -> None:
        try:
            if connection.preface() != PREFACE:
                return
            frames = connection.frames()
            kind, hello = next(frames)
            serve = self._servers.get(kind)
            if serve is None:
                raise BadMessage(f"a connection begins with a hello, not with a frame of kind {kind}")
            serve(connection, frames, hello, identified)
        except OSError:
            pass  # the other end has disconnected
        except Exception as error:
            if not isinstance(error, failures.EXPECTED):
                log.exception("a message in frames could not be processed")
            connection.send_last(pb.ITEM_KIND_FAILURE, failures.failure_of_handler(error).SerializeToString())
        finally:
            connection.release()


PIECE_BYTES_MAX = 64 * 1024
"""Maximum number of bytes that a relay buffers in one direction. It reads no more until the receiver has accepted
them."""


def relay(
    hub: HubThread, outer: socket, server: PrivateSocket, greenlets: Group, known_as: str = "", begun: bytes = b""
) -> None:
    """Relay bytes between a caller and the gRPC server until either end closes, then close both connections.

    greenlets: the gevent Group for the greenlet that relays the answers.
    known_as: the name by which the gRPC server can look up the caller. The default is a random name, because callers'
        addresses are not unique across nodes.
    begun: bytes that were already received from the caller.
    """
    try:
        if outer.family == AF_UNIX:
            caller = "the Unix socket"
        else:
            close_when_silent(outer, PROBED_SECONDS, UNHEARD_SECONDS)  # gRPC's own socket can't detect a lost machine
            caller = "{0[0]} port {0[1]} to port {1[1]}".format(outer.getpeername(), outer.getsockname())
        inner = server.connect(f"{caller} as {known_as or token_urlsafe(16)}")
    except OSError:
        close_socket(outer)
        raise
    register_private_descriptor(inner.fileno())
    carry(hub, outer, inner, greenlets, begun)


def carry(hub: HubThread, outer: socket, inner: socket, greenlets: Group, begun: bytes = b"") -> None:
    """Relay bytes between two sockets until either connection ends, then close both.

    If the peer of `outer` only stops sending, the remaining data from `inner` is still delivered to it.

    begun: bytes that were already received from `outer`.
    """

    def answer() -> None:
        try:
            _pump(hub.hub, inner, outer)
        finally:
            shut(outer)
            shut(inner)

    answers = greenlets.spawn(answer)
    try:
        if not begun or inner.send(begun, MSG_NOSIGNAL) == len(begun):  # a new connection has room for that
            _pump(hub.hub, outer, inner)
        shut(inner, SHUT_WR)
        answers.join()
    finally:
        answers.kill()
        close_socket(outer)
        close_socket(inner)


def close_socket(sock: socket) -> None:
    """Close a socket that was registered with register_private_descriptor, and unregister it."""
    unregister_private_descriptor(sock.fileno())
    sock.close()


def _pump(hub: Any, source: socket, sink: socket) -> None:
    """Copy bytes until either socket ends."""
    readable, limit = hub.loop.io(source.fileno(), READ), hub.loop.io(sink.fileno(), WRITE)
    try:
        while True:
            hub.wait(readable)
            try:
                received = source.recv(PIECE_BYTES_MAX)
            except BlockingIOError, InterruptedError:
                continue
            if not received:
                return
            left = memoryview(received)
            while left:
                try:
                    left = left[sink.send(left, MSG_NOSIGNAL) :]
                except BlockingIOError, InterruptedError:
                    hub.wait(limit)
    except OSError:
        pass  # one of the sockets has ended
    finally:
        for watcher in (readable, limit):
            watcher.stop()
            watcher.close()
