"""A socket of the hub's with TLS on it, ended in Python: one greenlet reads, any thread writes, as on one without.

The handshake says who is at the other end, and that stands for all that comes later.
"""

from __future__ import annotations

import ssl
import time
from _socket import AF_UNIX, MSG_NOSIGNAL, MSG_PEEK, SHUT_RD, SOCK_STREAM, socket, socketpair
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from geraft.errors import AccessDenied
from geraft.security.identity import Identity, Unnamed, identity_of
from geraft.security.tls import Credentials, expiry_of
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.authorization import check_cluster
from geraft.transport.frames import READ, WRITE, FrameConnection, FrameOutbox

RECORD_BYTES = 17 * 1024
"""What one record of TLS takes at most, with all that is around it."""
ALL_BYTES = 128 * 1024
"""Who asks for so many gets all that has come."""
RECEIVED_BYTES_MAX = ALL_BYTES - RECORD_BYTES
"""Taken from the system at a time: as a record may have begun before."""
SENT_BYTES_MAX = 128 * 1024
"""Encrypted at a time: a value of 64 KiB goes out at once. It waits in our hands if the system has no room for it."""


class EncryptedSocket(socket):
    """A connected socket over which TLS goes. What was begun must be sent again: as with any socket that has no room,
    the same bytes are offered until they are taken.

    identity: whom the certificate of the other end names; None if it has shown none. Known after identify.
    """

    def __init__(self, sock: socket, credentials: Credentials, *, dialled: bool) -> None:
        """sock: is ours from now on."""
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self._credentials = credentials
        self._dialled = dialled
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = credentials.dialling if dialled else credentials.listening
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not dialled)
        self._lock = native_lock()  # OpenSSL takes one at a time
        self._unsent: bytes | memoryview = b""
        self._encrypted_bytes = 0  # of the caller's, that are in _unsent or left before
        self._peeked = b""
        self.has_more = False
        """Whether there may be something to read that no watcher tells of."""
        self.began_at = monotonic()
        self.came_from = ""
        """The host that has dialled us."""
        self.greeting_seconds = 0.0
        """What it took of the CPU to agree on keys."""
        self.identity: Identity | None = None
        self._root = b""  # the authority by which we believe the certificate, in DER
        self._expires_at = float("inf")

    # Who is there

    def shake_hands(self, hub: HubThread) -> None:
        """Agree on keys. In a greenlet of the hub. Raises OSError, of which ssl.SSLError is one."""
        news, room = hub.hub.loop.io(self.fileno(), READ), hub.hub.loop.io(self.fileno(), WRITE)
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
                        self._is_flushed()  # it is told why
                    raise
                finally:
                    self.greeting_seconds += time.thread_time() - began
                while not self._is_flushed():
                    hub.hub.wait(room)
                if done:
                    self.has_more = True
                    return
                hub.hub.wait(news)
                with suppress(BlockingIOError, InterruptedError):
                    self._take_in()
        finally:
            for watcher in (news, room):
                watcher.stop()
                watcher.close()

    def identify(self, *, of_our_cluster: bool = True) -> None:
        """Learn whom the certificate names, if there is one. Raises AccessDenied for one that is valid, and that names
        nobody who belongs here. of_our_cluster: False for clients, who leave that question to the member."""
        certificate = self._tls.getpeercert()
        if not certificate:
            return
        try:
            identity = identity_of(certificate)
        except Unnamed as error:
            raise AccessDenied(str(error)) from None
        if of_our_cluster:
            check_cluster(identity, self._credentials.identity)
        chain = _chain_of(self._tls)
        root = chain[-1]
        if identity.is_member and not self._credentials.may_name_members(chain):
            raise AccessDenied(f"the authority for clients can make no certificate for {identity}")
        self.identity, self._root, self._expires_at = identity, root, expiry_of(certificate)

    @property
    def proven_member(self) -> str:
        """The id of the member at the other end; "" if it is none."""
        identity = self.identity
        return identity.name if identity is not None and identity.is_member else ""

    def is_outdated(self, credentials: Credentials) -> bool:
        """Whether the certificate has ended, or the authority is one that we do not believe any more."""
        return self.identity is not None and (self._expires_at < time.time() or self._root not in credentials.roots)

    # As a socket

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """What has come, up to so many bytes; b"" at the end. Raises BlockingIOError if nothing has."""
        with self._lock:
            if flags & MSG_PEEK:
                self._peeked = self._peeked or self._decrypted(ALL_BYTES)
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
                        self.has_more = False  # which costs less than to be told so
                        return b"".join(pieces)
                self.has_more = not size  # else all of it is out, as what is taken in at a time is no more than that
                return b"".join(pieces)  # nothing: the other end has said goodbye
            except ssl.SSLWantReadError:
                self.has_more = False
                if self._outgoing.pending:
                    self._is_flushed()  # new keys were asked for
                if pieces:
                    return b"".join(pieces)
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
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
        """How many bytes were taken. Raises BlockingIOError if the system has no room for them."""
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
        """Send what is encrypted; whether the system took all of it."""
        unsent: bytes | memoryview = self._unsent or self._outgoing.read()
        while unsent:
            try:
                sent = super().send(unsent, MSG_NOSIGNAL)
            except (BlockingIOError, InterruptedError):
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


class EncryptedFrames(FrameConnection):
    """A FrameConnection over TLS."""

    def __init__(
        self, hub: HubThread, sock: EncryptedSocket, bytes_max: int, outbox: FrameOutbox | None = None
    ) -> None:
        super().__init__(hub, sock, bytes_max, outbox)
        self._encrypted = self.caller = sock
        self.proven_member = sock.proven_member

    def receive(self, size: int) -> bytes:
        if self._encrypted.has_more:
            try:
                data = self._encrypted.recv(size)
            except (BlockingIOError, InterruptedError):
                return super().receive(size)
            if data:
                return data
        return super().receive(size)


def frames_over(hub: HubThread, sock: socket, bytes_max: int, outbox: FrameOutbox | None = None) -> FrameConnection:
    """The FrameConnection for a socket, encrypted or not."""
    if isinstance(sock, EncryptedSocket):
        return EncryptedFrames(hub, sock, bytes_max, outbox)
    return FrameConnection(hub, sock, bytes_max, outbox)


def unix_pair() -> tuple[socket, socket]:
    """Both ends of a connection within the process, which do not block."""
    pair = socketpair(AF_UNIX, SOCK_STREAM)
    for end in pair:
        end.setblocking(False)
    return pair


def _chain_of(tls: Any) -> list[bytes]:
    """The verified chain up to the authority that we believe, in DER."""
    if hasattr(tls, "get_verified_chain"):  # from Python 3.13 on
        return list(tls.get_verified_chain())
    return [ssl.PEM_cert_to_DER_cert(each.public_bytes()) for each in tls._sslobj.get_verified_chain()]
