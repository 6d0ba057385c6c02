"""TLS on a node's port: handshakes and authentication. A rejected client gets the reason in its own protocol."""

from __future__ import annotations

import ssl
from _socket import AF_UNIX, MSG_PEEK, SHUT_WR, socket

import gevent
from gevent.lock import BoundedSemaphore

from geraft.common.logs import Logger
from geraft.common.platform import MSG_NOSIGNAL
from geraft.errors import AccessDenied
from geraft.names import is_loopback
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.protocol import failures
from geraft.transport.protocol.frames import PREFACE, READ, frame, shut
from geraft.transport.protocol.tls_socket import TlsSocket
from geraft.transport.serving.authorization import CERTIFICATE_REQUIRED, TLS_REQUIRED, TlsAuthorizer

log = Logger(__name__)

TLS_BYTE = b"\x16"
"""First byte of every TLS connection."""
HTTP2_BYTE = b"P"
"""First byte of every HTTP/2 connection."""
UNKNOWN_AUTHORITY = "TLSV1_ALERT_UNKNOWN_CA"
"""OpenSSL's code for the alert that a caller sends when it does not trust this node's certificate authority."""
WARNING_SECONDS = 60.0
"""Minimum interval between two warnings about a machine with another secret, which connects several times a second."""
OUTDATED_SECONDS = 1.0
"""Interval at which open connections are checked for expired certificates."""
HTTP = (b"G", b"H", b"D", b"O", b"PO", b"PU", b"PA")
"""First bytes of GET, HEAD, DELETE, OPTIONS, POST, PUT and PATCH."""
PROTOCOL_BYTES = 2
"""Number of bytes needed to recognise a protocol. One is not enough, because both HTTP/2 (PRI) and HTTP/1 (POST,
PUT) may begin with P."""
AMBIGUOUS = b"P"
AMBIGUOUS_PAUSE_SECONDS = 0.05
"""Interval at which a connection is polled for its second byte. Polling is needed because the unread first byte keeps
the socket readable."""


def wait_for_protocol(hub: HubThread, sock: socket) -> bytes:
    """Wait for the bytes that identify the protocol, and leave them in the socket. The caller sets the time limit.

    Returns the first byte, or two bytes if the first could be HTTP/1 or HTTP/2. Returns b"" if the connection ends
    without data. Raises OSError.
    """
    readable = hub.hub.loop.io(sock.fileno(), READ)
    try:
        while True:
            try:
                begun = sock.recv(PROTOCOL_BYTES, MSG_PEEK)
            except BlockingIOError, InterruptedError:
                hub.hub.wait(readable)
                continue
            if begun != AMBIGUOUS:
                return begun if begun in HTTP else begun[:1]
            gevent.sleep(AMBIGUOUS_PAUSE_SECONDS)
    finally:
        readable.stop()
        readable.close()


INADEQUATE_SECURITY = 12
"""HTTP/2's error code for a connection that does not meet the security requirements."""
EMPTY_SETTINGS = b"\0\0\0\4\0\0\0\0\0"
"""The frame with which a server begins HTTP/2."""
HTTP2_PREFACE_BYTES = 24
FRAME_HEADER_BYTES = 9
"""Size of the header of an HTTP/2 frame. It begins with three bytes for the length and one for the type."""
HEADERS_FRAME = 1
"""Type of the HTTP/2 frame that begins a call."""
BEFORE_CALL_BYTES_MAX = 4096
"""Amount of data after which a rejected HTTP/2 client gets the reason even though it has not begun a call."""


class TlsTerminator:
    """Terminates the TLS connections of one port.

    authorizer: the authorizer with which the identity of each connection is registered when it is relayed to gRPC.
    """

    def __init__(self, hub: HubThread, tls: Tls, authorizer: TlsAuthorizer) -> None:
        self._hub = hub
        self._tls = tls
        self.authorizer = authorizer
        self._open: set[TlsSocket] = set()
        self._handshake_limiter = HandshakeLimiter()
        self._warned_at: dict[str, float] = {}  # by the host of the caller

    @property
    def accepts_plaintext(self) -> bool:
        """Whether connections without TLS are served."""
        return self.authorizer.accepts_plaintext

    def begins_tls(self, first: bytes) -> bool:
        return first == TLS_BYTE

    def encrypted(self, sock: socket) -> TlsSocket:
        """Return the connection as a TlsSocket, without doing the handshake yet."""
        return TlsSocket(sock, self._tls.credentials, dialled=False)

    def accept_tls(self, sock: TlsSocket) -> bytes:
        """Do the handshake and authenticate the other end. Raises OSError.

        Returns the first decrypted bytes, which stay in the socket, or b"" if the connection ended or was rejected.
        """
        sock.remote_host = "the Unix socket" if sock.family == AF_UNIX else sock.getpeername()[0]
        self._handshake_limiter.wait_for_turn(sock.remote_host)
        try:
            sock.shake_hands(self._hub)
        except ssl.SSLError as error:
            if self._tls.is_from_secret and error.reason == UNKNOWN_AUTHORITY:
                self._warn_of_other_secret(sock.remote_host)
            shut(sock, SHUT_WR)  # the TLS alert had the reason
            self._wait_for_close(sock)
            raise
        self._handshake_limiter.took(sock.handshake_seconds)
        first = wait_for_protocol(self._hub, sock)
        try:
            sock.identify()
        except AccessDenied as error:
            self._reject(sock, first, str(error))
            return b""
        tokens = self._tls.credentials.tokens
        if sock.identity is None and not tokens and first not in (b"", PREFACE[:1], *HTTP):
            self._reject(sock, first, CERTIFICATE_REQUIRED)
            return b""
        self._open.add(sock)
        return first

    def _warn_of_other_secret(self, host: str) -> None:
        now = monotonic()
        self._warned_at = {each: at for each, at in self._warned_at.items() if now - at < WARNING_SECONDS}
        if host not in self._warned_at and len(self._warned_at) < ADDRESSES_MAX:
            self._warned_at[host] = now
            log.warning("a caller at %s does not trust this node: the secrets differ, or it has none", host)

    def admit_plaintext(self, sock: socket, first: bytes) -> bool:
        """Return whether to serve a connection without TLS. If it is rejected, send the reason to the client.

        Health and readiness checks from the same machine are always served.
        """
        if self.accepts_plaintext or (first in HTTP and is_same_machine(sock)):
            return True
        self._reject(sock, first, TLS_REQUIRED)
        return False

    def ended(self, sock: socket) -> None:
        """Clean up after a connection. Idempotent."""
        if isinstance(sock, TlsSocket):
            self._open.discard(sock)
            self.authorizer.ended(sock)
            if sock.remote_host:
                self._handshake_limiter.left(sock.remote_host, monotonic() - sock.began_at)
                sock.remote_host = ""

    def run(self) -> None:
        """Close connections whose certificate or token has expired, or whose authority is not trusted any more."""
        while True:
            gevent.sleep(OUTDATED_SECONDS)
            credentials = self._tls.credentials
            for sock in [each for each in self._open if each.is_expired(credentials) or self.authorizer.is_late(each)]:
                log.info(
                    "closing the connection of %s: its credentials are not valid any more",
                    sock.identity or "a client with a token",
                )
                self._open.discard(sock)
                shut(sock)

    def _reject(self, sock: socket, first: bytes, reason: str) -> None:
        """Send the reason in the connection's protocol, and wait until the other end has received it. Raises
        OSError."""
        if first == HTTP2_BYTE:
            # gRPC 1.71 reports the reason only to calls that have begun. If the reason arrives earlier, gRPC discards
            # the connection and connects again without a pause, until the call's timeout.
            sock.send(EMPTY_SETTINGS, MSG_NOSIGNAL)
            self._wait_for_call(sock)
        sock.send(rejection(first, reason), MSG_NOSIGNAL)
        # An HTTP/2 connection stays open until the client or the port's time limit ends it. If gRPC 1.71 sees the end
        # of the connection while a further call begins, that call reports only "Transport closed".
        if first != HTTP2_BYTE:
            shut(sock, SHUT_WR)
        self._wait_for_close(sock)

    def _wait_for_call(self, sock: socket) -> None:
        """Read an HTTP/2 connection until its first call begins or the client closes it. The caller sets the time
        limit. Raises OSError."""
        received = b""
        start = HTTP2_PREFACE_BYTES  # of the next frame
        readable = self._hub.hub.loop.io(sock.fileno(), READ)
        try:
            while start < BEFORE_CALL_BYTES_MAX:
                if len(received) >= start + FRAME_HEADER_BYTES:
                    if received[start + 3] == HEADERS_FRAME:
                        return
                    start += FRAME_HEADER_BYTES + int.from_bytes(received[start : start + 3], "big")
                    continue
                try:
                    data = sock.recv(BEFORE_CALL_BYTES_MAX)
                except BlockingIOError, InterruptedError:
                    self._hub.hub.wait(readable)
                    continue
                if not data:
                    return
                received += data
        finally:
            readable.stop()
            readable.close()

    def _wait_for_close(self, sock: socket) -> None:
        """Wait for the other end to close the connection. The caller sets the time limit. Raises OSError.

        If this end closed the connection at once, the operating system would discard the last message.
        """
        readable = self._hub.hub.loop.io(sock.fileno(), READ)
        try:
            while True:
                try:
                    if not socket.recv(sock, 64 * 1024):  # without TLS, as the handshake may have failed
                        return
                except BlockingIOError, InterruptedError:
                    self._hub.hub.wait(readable)
        finally:
            readable.stop()
            readable.close()


def is_same_machine(sock: socket) -> bool:
    """Whether the other end is on the same machine."""
    there, here = sock.getpeername()[0], sock.getsockname()[0]
    return there == here or is_loopback(there.removeprefix("::ffff:"))


def rejection(first: bytes, reason: str) -> bytes:
    """Encode the reason for a rejection as a final message, in the protocol that the connection's first bytes
    indicate."""
    encoded = reason.encode()
    if first == PREFACE[:1]:
        failure = failures.failure_from_error(AccessDenied(reason))
        return PREFACE + frame(pb.ITEM_KIND_FAILURE, failure.SerializeToString())
    if first in HTTP:
        head = b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(encoded)
        return head if first == b"H" else head + encoded  # a response to HEAD has no body
    # HTTP/2: a GOAWAY frame which says that no call was processed.
    goodbye = bytes(4) + INADEQUATE_SECURITY.to_bytes(4, "big") + encoded
    return len(goodbye).to_bytes(3, "big") + b"\7\0\0\0\0\0" + goodbye


HANDSHAKE_PAUSE = 12.0
"""Delay for the next handshake from an address after a short-lived connection, as a multiple of a handshake's CPU
time.

A whole connection costs about three times the CPU time of its handshake. With this factor, one address uses about a
quarter of the CPU time, and three quarters remain for other clients.
"""
LASTING_SECONDS = 1.0
LINE_SECONDS = 1.0
"""Maximum delay of a handshake. The delay is limited because well-behaved clients may share an address with a client
that reconnects constantly."""
BURST_SECONDS = 0.1
"""Credit that an idle address builds up. Its handshakes are delayed only after their accumulated pauses exceed this
time."""
ADDRESSES_MAX = 1000


class HandshakeLimiter:
    """Slows down clients that connect and disconnect repeatedly, so that most of the CPU time remains for other
    clients. Runs on the hub.

    A handshake takes longer than hundreds of calls. The client's identity is unknown before the handshake, so clients
    are distinguished by address: each short-lived connection delays the next one from the same address. Long-lived
    connections cause no delay, so that all clients can reconnect at once after a restart.
    """

    def __init__(self) -> None:
        self._handshake_seconds = 0.0  # moving average
        self._lines: dict[str, _HandshakeQueue] = {}

    def wait_for_turn(self, address: str) -> None:
        """Block the calling greenlet until the next handshake with this address may begin."""
        line = self._lines.get(address)
        if line is not None:
            with line:
                seconds = line.free_at - monotonic()
                if seconds > 0:
                    gevent.sleep(seconds)

    def took(self, seconds: float) -> None:
        """Note the CPU time of a handshake."""
        self._handshake_seconds += (seconds - self._handshake_seconds) / 16

    def left(self, address: str, after_seconds: float) -> None:
        """Note that a connection from this address ended, and how long it lasted."""
        if after_seconds > LASTING_SECONDS:
            return
        now = monotonic()
        if len(self._lines) > ADDRESSES_MAX:
            self._lines = {each: line for each, line in self._lines.items() if line.free_at > now or line.locked()}
        line = self._lines.setdefault(address, _HandshakeQueue())
        free_at = max(line.free_at, now - BURST_SECONDS) + HANDSHAKE_PAUSE * self._handshake_seconds
        line.free_at = min(free_at, now + LINE_SECONDS)


class _HandshakeQueue(BoundedSemaphore):
    """Serializes the handshakes of the connections from one address."""

    def __init__(self) -> None:
        super().__init__(1)
        self.free_at = 0.0
