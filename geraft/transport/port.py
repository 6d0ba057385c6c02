"""The one port of a node: a listener of its hub, which sees by its first bytes what a connection is.

    PREFACE        frames: another member, or a caller (frame_server.py)
    GET, POST ...  HTTP/1: health, readiness and pages (site.py)
    all else       HTTP/2, or nothing that we know: gRPC, whose server is behind us (relay.py), judges it

Where the node has credentials, a connection has to begin with TLS: that is ended here, and what comes out of it looked
at in the same way (gate.py).
"""

from __future__ import annotations

import os
from _socket import AF_UNIX, IPPROTO_TCP, MSG_PEEK, TCP_NODELAY, socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import gevent
from gevent.pool import Group

from geraft.common.forks import keep_from_children, let_children_have
from geraft.common.logs import Logger
from geraft.errors import NodeFull
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.authorization import client_of
from geraft.transport.frames import PREFACE, READ, shut
from geraft.transport.grpc_server import ServerBehind
from geraft.transport.limits import Room
from geraft.transport.relay import PIECE_BYTES_MAX, HiddenSocket, carry, let_go, relay
from geraft.transport.tls_socket import EncryptedSocket, unix_pair
from geraft.transport.tls_terminator import HTTP, OPENING_BYTES, Gate, opening_of
from geraft.transport.unix_socket import listen_beside

log = Logger(__name__)

OWN = True
"""Whether a node's hub has its port, and members speak in frames; else gRPC has it, and carries all."""

FIRST_SECONDS = 5.0
"""For so long a connection may leave open who has made it."""
UNKNOWN_MAX = 256
"""Connections that have not said yet what they are; a further one takes the place of the oldest."""
COMPLAINTS_SECONDS = 10.0
"""What strangers can bring about is logged no more often."""
NO_DESCRIPTOR_SECONDS = 0.1
"""Before the next connection is taken after one for which the process had no descriptor."""

Serve = Callable[[socket, Callable[[], object]], None]
"""Serves a connection whose first byte is still to be read, and closes it at last. Calls what it is given once it knows
who is at the other end. On the hub."""
ServeSite = Callable[[socket, Callable[[], object], EncryptedSocket | None], None]
"""The same for HTTP/1. Also told what the connection came by, if that is TLS."""


class Port:
    """Takes connections, and hands each to who speaks its language.

    listeners: bound, and listening already; they are ours from now on. relayed_max: connections to the gRPC server at a
    time. frames, site: who takes those; without it they end. gate: what becomes of TLS, and of what comes without; None
    where there is none.
    """

    def __init__(
        self,
        hub: HubThread,
        listeners: Sequence[socket],
        grpc_server: ServerBehind,
        relayed_max: int,
        frames: Serve | None,
        site: ServeSite | None,
        gate: Gate | None = None,
    ) -> None:
        self._hub = hub
        self._listeners = listeners
        self._grpc_server = grpc_server
        self._relayed = Room("connections of callers (a quarter of the process's file descriptors)", relayed_max)
        self._unknown = Room("connections that have said nothing", UNKNOWN_MAX)
        self._frames = frames
        self._site = site
        self._gate = gate
        self._complained_at = -COMPLAINTS_SECONDS
        self._beside = ""
        self._serve_beside: Serve | None = None
        self._accepting = Group()
        self._meeting = Group()
        for listener in listeners:
            keep_from_children(listener.fileno())

    def begin(self) -> None:
        """Take connections from now on. On the hub."""
        for listener in self._listeners:
            self._accepting.spawn(self._accept, listener)
        if self._gate is not None:
            self._accepting.spawn(self._gate.run)

    def listen_beside(self, path: str, serve: Serve) -> None:
        """Take callers of our own user at that path, too, by frames alone. On the hub. Raises OSError."""
        listener = listen_beside(path)
        keep_from_children(listener.fileno())
        self._listeners = (*self._listeners, listener)
        self._beside, self._serve_beside = path, serve
        self._accepting.spawn(self._accept, listener)

    def _accept(self, listener: Any) -> None:
        news = self._hub.hub.loop.io(listener.fileno(), READ)
        try:
            while True:
                self._hub.hub.wait(news)
                try:
                    descriptor, _ = listener._accept()
                except (BlockingIOError, InterruptedError, ConnectionError):
                    continue  # who has dialled is gone again
                except OSError as error:
                    self._complain("a connection could not be taken", error)
                    gevent.sleep(NO_DESCRIPTOR_SECONDS)
                    continue
                self._meeting.spawn(self._meet, socket(fileno=descriptor))
        finally:
            news.stop()
            news.close()

    def _complain(self, what: str, error: Exception) -> None:
        now = monotonic()
        if now - self._complained_at > COMPLAINTS_SECONDS:
            self._complained_at = now
            log.warning("%s: %s", what, error)

    def _meet(self, sock: socket) -> None:
        """See what it is, and have it served until it ends."""
        descriptor = sock.fileno()
        keep_from_children(descriptor)
        patience = gevent.Timeout.start_new(FIRST_SECONDS)
        place = self._unknown.take(lambda: shut(sock))

        def known() -> None:
            patience.close()
            place.leave()

        handed_on = False
        is_beside = sock.family == AF_UNIX
        gate = None if is_beside else self._gate
        try:
            sock.setblocking(False)
            if not is_beside:
                sock.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            first = self._opening(sock)
            if gate is not None:
                if gate.begins_tls(first):
                    sock = gate.encrypted(sock)
                    first = gate.opening(sock)
                elif first and not gate.takes_plain(sock, first):
                    return
            serve = self._server_of(first, is_beside)
            if serve is not None:
                handed_on = True
                serve(sock, known)
        except gevent.Timeout as raised:
            if raised is not patience:
                raise
        except OSError:
            pass  # it has ended by itself
        except Exception:
            log.exception("a connection could not be served")
        finally:
            known()
            if gate is not None:
                gate.ended(sock)
            if not handed_on:
                let_children_have(descriptor)
                sock.close()

    def _server_of(self, first: bytes, is_beside: bool) -> Serve | None:
        if is_beside:
            return self._serve_beside if first == PREFACE[:1] else None
        if first == PREFACE[:1]:
            return self._frames
        if first in HTTP:
            return self._serve_site
        return self._relay if first else None

    def _opening(self, sock: socket) -> bytes:
        """As opening_of; left where it is, for whom it is meant; b"" if the connection ends without one."""
        news = self._hub.hub.loop.io(sock.fileno(), READ)
        try:
            while True:
                self._hub.hub.wait(news)
                try:
                    return opening_of(sock.recv(OPENING_BYTES, MSG_PEEK))
                except (BlockingIOError, InterruptedError):
                    continue
        finally:
            news.stop()
            news.close()

    def _relay(self, sock: socket, known: Callable[[], object]) -> None:
        """To the gRPC server, which ends by itself what is no HTTP/2, and what is silent for long."""
        known()
        try:
            way = self._grpc_server.way()
        except BaseException as error:  # also of a node that is stopping
            let_go(sock)
            if not isinstance(error, Exception):
                raise
            self._complain("a caller is turned away, as gRPC can't start", error)
            return
        try:
            identity = sock.identity if isinstance(sock, EncryptedSocket) else None
            place = self._relayed.take(lambda: False, client_of(identity))
            place.silent_since = None
            try:
                if self._gate is None:
                    relay(self._hub, sock, way, self._meeting)
                else:
                    self._relay_known(sock, way, self._gate)
            finally:
                place.leave()
        except NodeFull as full:
            self._complain("a caller is turned away", full)
            let_go(sock)

    def _relay_known(self, sock: socket, way: HiddenSocket, gate: Gate) -> None:
        """As relay, of a caller of whom the server behind is to know who he is."""
        caller = sock if isinstance(sock, EncryptedSocket) else None
        begun = caller.recv(PIECE_BYTES_MAX) if caller is not None else b""
        with gate.access.known(caller) as name:
            relay(self._hub, sock, way, self._meeting, name, begun)

    def _serve_site(self, sock: socket, known: Callable[[], object]) -> None:
        """The site wants a socket of gevent's: with TLS it gets one to us."""
        if self._site is None or not isinstance(sock, EncryptedSocket):
            return self._site(sock, known, None) if self._site is not None else let_go(sock)
        ours, theirs = unix_pair()
        for end in (ours, theirs):
            keep_from_children(end.fileno())
        self._meeting.spawn(self._site, theirs, known, sock)
        carry(self._hub, sock, ours, self._meeting, sock.recv(PIECE_BYTES_MAX))

    def close(self) -> None:
        """Listen no more; what is open goes on. On the hub; again is no error."""
        self._accepting.kill()
        for listener in self._listeners:
            let_children_have(listener.fileno())
            listener.close()
        self._listeners = ()
        if self._beside:
            with suppress(OSError):
                os.unlink(self._beside)

    def end(self, timeout_seconds: float) -> None:
        """End all that is still open, after close() and after the server behind has ended. On the hub."""
        self._meeting.kill(timeout=timeout_seconds)
        self._grpc_server.close()
