"""What a port does about TLS: it ends it, learns who is there, and turns away who does not belong here, saying why."""

from __future__ import annotations

from _socket import MSG_NOSIGNAL, MSG_PEEK, SHUT_WR, socket

import gevent

from geraft.common.logs import Logger
from geraft.errors import AccessDenied
from geraft.names import is_loopback
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport import failures
from geraft.transport.authorization import NO_CERTIFICATE, NO_TLS, ProvenAccess
from geraft.transport.fairness import Newcomers
from geraft.transport.frames import PREFACE, READ, frame, shut
from geraft.transport.tls_socket import EncryptedSocket

log = Logger(__name__)

TLS_BYTE = b"\x16"
"""Every connection over TLS begins with it."""
OUTDATED_SECONDS = 1.0
"""How often it is looked for connections whose certificate has ended."""
HTTP = (b"G", b"H", b"D", b"O", b"PO", b"PU", b"PA")
"""GET, HEAD, DELETE, OPTIONS, POST, PUT and PATCH begin so."""
OPENING_BYTES = 2
"""What is looked at: HTTP/2 begins with PRI."""


def opening_of(begun: bytes) -> bytes:
    """What tells the language of a connection: its first byte, or two where HTTP/1 begins as HTTP/2 does."""
    return begun if begun in HTTP else begun[:1]


INADEQUATE_SECURITY = 12
"""As HTTP/2 calls it."""


class Gate:
    """The TLS of one port. access: is told who is behind each connection that goes to gRPC."""

    def __init__(self, hub: HubThread, tls: Tls, access: ProvenAccess) -> None:
        self._hub = hub
        self._tls = tls
        self.access = access
        self._open: set[EncryptedSocket] = set()
        self._newcomers = Newcomers()

    @property
    def lets_all_in(self) -> bool:
        """Whether connections without TLS are served."""
        return self.access.takes_plain

    def begins_tls(self, first: bytes) -> bool:
        return first == TLS_BYTE

    def encrypted(self, sock: socket) -> EncryptedSocket:
        """The connection, with TLS that is still to be agreed on."""
        return EncryptedSocket(sock, self._tls.credentials, dialled=False)

    def opening(self, sock: EncryptedSocket) -> bytes:
        """Agree on TLS; the opening behind it, left where it is. b"" if the connection has ended, or if it was
        turned away. Raises OSError."""
        sock.came_from = sock.getpeername()[0]
        self._newcomers.wait_for_turn(sock.came_from)
        sock.shake_hands(self._hub)
        self._newcomers.took(sock.greeting_seconds)
        news = self._hub.hub.loop.io(sock.fileno(), READ)
        try:
            while True:
                try:
                    first = opening_of(sock.recv(OPENING_BYTES, MSG_PEEK))
                    break
                except (BlockingIOError, InterruptedError):
                    self._hub.hub.wait(news)
        finally:
            news.stop()
            news.close()
        try:
            sock.identify()
        except AccessDenied as error:
            self._turn_away(sock, first, str(error))
            return b""
        tokens = self._tls.credentials.tokens
        if sock.identity is None and not tokens and first not in (b"", PREFACE[:1], *HTTP):
            self._turn_away(sock, first, NO_CERTIFICATE)
            return b""
        self._open.add(sock)
        return first

    def takes_plain(self, sock: socket, first: bytes) -> bool:
        """Whether a connection without TLS is served; else it is told why not. The site tells a neighbour whether the
        node is well, and no more."""
        if self.lets_all_in or (first in HTTP and is_neighbour(sock)):
            return True
        self._turn_away(sock, first, NO_TLS)
        return False

    def ended(self, sock: socket) -> None:
        """Again is no error."""
        if isinstance(sock, EncryptedSocket):
            self._open.discard(sock)
            self.access.ended(sock)
            if sock.came_from:
                self._newcomers.left(sock.came_from, monotonic() - sock.began_at)
                sock.came_from = ""

    def run(self) -> None:
        """End connections whose certificate has ended meanwhile, or whose authority is believed no more."""
        while True:
            gevent.sleep(OUTDATED_SECONDS)
            credentials = self._tls.credentials
            for sock in [each for each in self._open if each.is_outdated(credentials) or self.access.is_late(each)]:
                log.info("%s is not believed any more: the connection ends", sock.identity or "somebody with a token")
                self._open.discard(sock)
                shut(sock)

    def _turn_away(self, sock: socket, first: bytes, sentence: str) -> None:
        """Say why the connection ends, and wait until the other end has taken that. Raises OSError."""
        sock.send(farewell(first, sentence), MSG_NOSIGNAL)
        shut(sock, SHUT_WR)
        news = self._hub.hub.loop.io(sock.fileno(), READ)
        try:
            while True:
                try:
                    if not sock.recv(64 * 1024):
                        return
                except (BlockingIOError, InterruptedError):
                    self._hub.hub.wait(news)
        finally:
            news.stop()
            news.close()


def is_neighbour(sock: socket) -> bool:
    """Whether who has dialled is on this machine."""
    there, here = sock.getpeername()[0], sock.getsockname()[0]
    return there == here or is_loopback(there.removeprefix("::ffff:"))


def farewell(first: bytes, sentence: str) -> bytes:
    """The sentence in the language that a first byte belongs to, as its speakers expect to hear why it ends."""
    told = sentence.encode()
    if first == PREFACE[:1]:
        failure = failures.failure_from_error(AccessDenied(sentence))
        return PREFACE + frame(pb.ITEM_KIND_FAILURE, failure.SerializeToString())
    if first in HTTP:
        return b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(told), told)
    # HTTP/2: a frame with no settings, as each end must send first, and one that says goodbye.
    goodbye = bytes(4) + INADEQUATE_SECURITY.to_bytes(4, "big") + told
    return b"\0\0\0\4\0\0\0\0\0" + len(goodbye).to_bytes(3, "big") + b"\7\0\0\0\0\0" + goodbye
