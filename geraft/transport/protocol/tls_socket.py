"""A TLS socket for the hub: one greenlet reads and any thread writes, as on a plain socket.

The handshake authenticates the other end for the whole connection.
"""

from __future__ import annotations

import ssl
import time
from _socket import AF_UNIX, MSG_PEEK, SHUT_RD, SOCK_STREAM, socket, socketpair
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from geraft.common.platform import MSG_NOSIGNAL
from geraft.errors import AccessDenied
from geraft.security.identity import InvalidIdentity, TlsIdentity, identity_from_certificate
from geraft.security.tls import TlsCredentials, expiry_of
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.protocol.frames import READ, WRITE, FrameConnection, FrameOutbox
from geraft.transport.serving.authorization import check_cluster

RECORD_BYTES = 17 * 1024
"""Upper bound for the size of one TLS record."""
ALL_BYTES = 128 * 1024
"""Read size that is large enough to return all decrypted data that is available."""
RECEIVED_BYTES_MAX = ALL_BYTES - RECORD_BYTES
"""Size limit for one read from the underlying socket. Together with an incomplete TLS record from an earlier read,
the data still fits into ALL_BYTES."""
SENT_BYTES_MAX = 128 * 1024
"""Limit for the data that is encrypted at a time; large enough to send a value of 64 KiB at once. The encrypted data
waits in this object if the system's buffer is full."""


class TlsSocket(socket):
    """A connected socket with TLS.

    If the send buffer is full, the caller must send the same bytes again until they are accepted, like on a plain
    non-blocking socket.

    identity: the identity in the other end's certificate; None without one. Set by `identify`.
    """

    def __init__(self, sock: socket, credentials: TlsCredentials, *, dialled: bool) -> None:
        """Wrap a connected socket, without doing the handshake yet.

        sock: the socket, which this object owns from now on.
        dialled: True if this process opened the connection, False if it accepted the connection.
        """
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self._credentials = credentials
        self._dialled = dialled
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = credentials.dialling if dialled else credentials.listening
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not dialled)
        self._lock = native_lock()  # OpenSSL allows one call at a time
        self._unsent: bytes | memoryview = b""
        self._encrypted_bytes = 0  # plaintext bytes that are in _unsent or were sent before
        self._peeked = b""
        self.has_more = False
        """Whether decrypted data may be buffered here. The event loop's watchers do not fire for such data."""
        self.began_at = monotonic()
        self.remote_host = ""
        """Address of the host that opened the connection."""
        self.handshake_seconds = 0.0
        """CPU time of the handshake."""
        self.identity: TlsIdentity | None = None
        self._root = b""  # DER of the authority at the root of the other end's certificate
        self._expires_at = float("inf")

    # Authentication

    def shake_hands(self, hub: HubThread) -> None:
        """Do the TLS handshake. Call this in a greenlet of the hub. Raises OSError, including ssl.SSLError."""
        readable, limit = hub.hub.loop.io(self.fileno(), READ), hub.hub.loop.io(self.fileno(), WRITE)
        try:
            while True:
                began = time.thread_time()
                try:
                    self._tls.do_handshake()
                    done = True
                except ssl.SSLWantReadError:
                    done = False
                except ssl.SSLError:
                    with suppress(OSError):
                        self._is_flushed()  # sends the TLS alert with the reason
                    raise
                finally:
                    self.handshake_seconds += time.thread_time() - began
                while not self._is_flushed():
                    hub.hub.wait(limit)
                if done:
                    self.has_more = True
                    return
                hub.hub.wait(readable)
                with suppress(BlockingIOError, InterruptedError):
                    self._take_in()
        finally:
            for watcher in (readable, limit):
                watcher.stop()
                watcher.close()

    def identify(self, *, of_our_cluster: bool = True) -> None:
        """Read the identity from the other end's certificate, if there is one.

        Raises AccessDenied if the certificate is valid but has no acceptable identity.

        of_our_cluster: if True, require that the identity belongs to this process's cluster. Clients pass False,
        because the server compares the clusters.
        """
        certificate = self._tls.getpeercert()
        if not certificate:
            return
        try:
            identity = identity_from_certificate(certificate)
        except InvalidIdentity as error:
            raise AccessDenied(str(error)) from None
        if of_our_cluster:
            check_cluster(identity, self._credentials.identity)
        chain = _chain_of(self._tls)
        root = chain[-1]
        if identity.is_member and not self._credentials.may_name_members(chain):
            raise AccessDenied(f"the authority for clients may not issue certificates for {identity}")
        self.identity, self._root, self._expires_at = identity, root, expiry_of(certificate)

    @property
    def proven_member(self) -> str:
        """Id of the member at the other end; "" if it is no member."""
        identity = self.identity
        return identity.name if identity is not None and identity.is_member else ""

    def is_expired(self, credentials: TlsCredentials) -> bool:
        """Whether the other end's certificate has expired, or its authority is not trusted any more."""
        return self.identity is not None and (self._expires_at < time.time() or self._root not in credentials.roots)

    # Interface of a socket

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """Return up to `size` decrypted bytes; b"" at the end of the connection.

        Raises BlockingIOError if there is no data. With MSG_PEEK it also raises BlockingIOError if fewer than `size`
        bytes are buffered from an earlier peek and no more have arrived.
        """
        with self._lock:
            if flags & MSG_PEEK:
                if len(self._peeked) < size:
                    self._peeked += self._decrypted(ALL_BYTES)
                self.has_more = True
                return self._peeked[:size]
            if self._peeked:
                data, self._peeked = self._peeked[:size], self._peeked[size:]
                self.has_more = bool(self._peeked)
                return data
            return self._decrypted(size)

    def _decrypted(self, size: int) -> bytes:
        pieces: list[bytes] = []
        if not self.has_more:
            self._take_in()
        while True:
            try:
                while size and (piece := self._tls.read(size)):
                    pieces.append(piece)
                    size -= len(piece)
                    if not self._incoming.pending and not self._tls.pending():
                        self.has_more = False  # saves a failing read
                        return b"".join(pieces)
                self.has_more = not size  # the limit for reads ensures that nothing remains undecrypted
                return b"".join(pieces)  # without pieces the other end has closed the connection
            except ssl.SSLWantReadError:
                self.has_more = False
                if self._outgoing.pending:
                    self._is_flushed()  # the other end may have requested new keys
                if pieces:
                    return b"".join(pieces)
            except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                return b"".join(pieces)
            self._take_in()

    def _take_in(self) -> None:
        received = super().recv(RECEIVED_BYTES_MAX)
        if received:
            self._incoming.write(received)
        else:
            self._incoming.write_eof()

    def send(self, data: Any, flags: int = 0, /) -> int:
        return self.sendmsg((data,))

    def sendmsg(self, buffers: Any, ancdata: Any = (), flags: int = 0, address: Any = None, /) -> int:
        """Encrypt and send data, and return the number of plaintext bytes accepted. Raises BlockingIOError if the
        send buffer is full."""
        with self._lock:
            if not self._encrypted_bytes:
                self._encrypted_bytes = self._encrypt(buffers)
            if not self._is_flushed():
                raise BlockingIOError
            taken, self._encrypted_bytes = self._encrypted_bytes, 0
            return taken

    def _encrypt(self, pieces: Sequence[bytes | memoryview]) -> int:
        data = pieces[0]
        if len(pieces) > 1 or len(data) > SENT_BYTES_MAX:
            some, size = [], 0
            for piece in pieces:
                some.append(memoryview(piece)[: SENT_BYTES_MAX - size])
                size += len(some[-1])
                if size == SENT_BYTES_MAX:
                    break
            data = b"".join(some)
        taken = self._tls.write(data)
        while taken < len(data):
            taken += self._tls.write(memoryview(data)[taken:])
        return taken

    def _is_flushed(self) -> bool:
        """Send the pending encrypted data. Returns whether the operating system accepted all of it."""
        unsent: bytes | memoryview = self._unsent or self._outgoing.read()
        while unsent:
            try:
                sent = super().send(unsent, MSG_NOSIGNAL)
            except BlockingIOError, InterruptedError:
                self._unsent = unsent
                return False
            unsent = memoryview(unsent)[sent:] if sent < len(unsent) else self._outgoing.read()
        self._unsent = b""
        return True

    def shutdown(self, how: int, /) -> None:
        if how != SHUT_RD:
            with self._lock, suppress(OSError):
                if not self._encrypted_bytes:
                    try:
                        self._tls.unwrap()
                    finally:
                        self._is_flushed()
        super().shutdown(how)


class TlsFrameConnection(FrameConnection):
    """A FrameConnection over TLS."""

    def __init__(self, hub: HubThread, sock: TlsSocket, bytes_max: int, outbox: FrameOutbox | None = None) -> None:
        super().__init__(hub, sock, bytes_max, outbox)
        self._encrypted = self.caller = sock
        self.proven_member = sock.proven_member

    def receive(self, size: int) -> bytes:
        if self._encrypted.has_more:
            try:
                data = self._encrypted.recv(size)
            except BlockingIOError, InterruptedError:
                return super().receive(size)
            if data:
                return data
        return super().receive(size)


def frame_connection(
    hub: HubThread, sock: socket, bytes_max: int, outbox: FrameOutbox | None = None
) -> FrameConnection:
    """Create the FrameConnection for a socket with or without TLS."""
    if isinstance(sock, TlsSocket):
        return TlsFrameConnection(hub, sock, bytes_max, outbox)
    return FrameConnection(hub, sock, bytes_max, outbox)


def unix_pair() -> tuple[socket, socket]:
    """Both ends of a non-blocking connection within the process."""
    pair = socketpair(AF_UNIX, SOCK_STREAM)
    for end in pair:
        end.setblocking(False)
    return pair


def _chain_of(tls: Any) -> list[bytes]:
    """DER of the verified certificate chain, up to the trusted authority."""
    return list(tls.get_verified_chain())
