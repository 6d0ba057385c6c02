"""Messages in frames on a socket of the hub's: one greenlet reads them, any thread writes.

Both ends first send PREFACE, with which no other protocol begins. Then frames follow: the size of a message in bytes
and its pb.ItemKind, as HEAD has them, and the message. It goes into the socket in the thread that has it, without a
turn of the hub or of another thread; only what finds no room there is left to the hub.
"""

from __future__ import annotations

import errno
from _socket import (
    AF_UNIX,
    IPPROTO_TCP,
    MSG_NOSIGNAL,
    SHUT_RDWR,
    SO_KEEPALIVE,
    SOL_SOCKET,
    TCP_KEEPIDLE,
    TCP_KEEPINTVL,
    TCP_NODELAY,
    socket,
)
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from struct import Struct
from typing import Any

import gevent

from geraft.common.forks import keep_from_children, let_children_have
from geraft.errors import GeraftError, NodeFull
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.budget import Share
from geraft.transport.wire import BadMessage

PREFACE = b"\xabgeraft\n"
HEAD = Struct("<IB")
RECEIVED_BYTES_MAX = 128 * 1024
"""Taken from a socket at a time; the other greenlets of the hub have their turn before the next."""
FRAMES_AT_A_TIME = 64
"""Handed in before the others have their turn."""
JOINED_BYTES_MAX = 16 * 1024
"""A message up to this size is copied behind its head; a larger one is written from where it lies."""
PIECES_AT_A_TIME = 64
"""Written with one call of the system's, which takes up to 1024."""
TCP_USER_TIMEOUT = 18
"""As Linux knows it; not every Python has a name for it."""
UNHEARD_MS = 5000
"""After which a connection ends whose other end does not acknowledge what was sent: its machine is gone, or the way."""
PROBED_SECONDS = 5
"""After which the system asks the other end of a silent connection for a sign of life, so that it notices, too."""
PATIENCE_STEP_SECONDS = 0.02
LAST_WORDS_SECONDS = 1.0
"""For so long an end that was told why the connection ends may take to end it."""
READ, WRITE = 1, 2

Frames = Iterator[tuple[int, bytes]]
"""What comes over a connection: messages, each with its kind."""


def frame(kind: int, encoded: bytes) -> bytes:
    return HEAD.pack(len(encoded), kind) + encoded


class FrameOutbox:
    """What leaves on one connection, also before there is one. put and close are for any thread; nothing blocks.

    An item is a pb.ItemKind and an encoded message.
    """

    def __init__(self, hub: HubThread) -> None:
        self._hub = hub
        self._lock = native_lock()  # of what follows; never held while something is sent
        self._pieces: deque[bytes | memoryview] = deque()
        self.waiting_bytes = 0
        self.closed = False
        self._socket: socket | None = None
        self._writing = False  # somebody sends just now
        self._full = True  # the hub will say when there is room; before there is a connection, there is none
        self._let_go = False
        self._room: Any = None
        self.drained: Callable[[], object] | None = None
        """Told each time when all has left. In any thread; must not block."""

    @property
    def waiting_count(self) -> int:
        """How much waits, in pieces: a large message has two."""
        return len(self._pieces)

    def put(self, item: tuple[int, bytes], size_bytes: int = 0) -> None:
        """Send it after what waits, or drop it after close()."""
        kind, encoded = item
        head = HEAD.pack(len(encoded), kind)
        with self._lock:
            if self.closed:
                return
            if len(encoded) <= JOINED_BYTES_MAX:
                self._pieces.append(head + encoded)
            else:
                self._pieces.extend((head, encoded))
            self.waiting_bytes += len(head) + len(encoded)
            if self._writing or self._full:
                return  # who sends, or waits for room, takes it along
            self._writing = True
        self._write()

    def begin(self, sock: socket) -> None:
        """Send by this socket from now on, what waits first. On the hub."""
        self._room = self._hub.hub.loop.io(sock.fileno(), WRITE)
        with self._lock:
            self._socket = sock
            if self.closed:
                shut(sock)
                return
            self._full = False
            self._writing = True
        self._write()

    def _write(self) -> None:
        """Send until nothing waits, or there is no room. By who has set _writing."""
        sock = self._socket
        assert sock is not None
        while True:
            with self._lock:
                if self.closed or not self._pieces:
                    self._writing = False
                    if self._let_go:
                        sock.close()
                    break
                pieces = list(islice(self._pieces, PIECES_AT_A_TIME))
            try:
                sent = sock.sendmsg(pieces, (), MSG_NOSIGNAL)
            except (BlockingIOError, InterruptedError):
                self._leave_to_hub(sock)
                return
            except OSError:
                self.close()
                continue
            with self._lock:
                self._forget(sent)
        if self.drained is not None:
            self.drained()

    def _leave_to_hub(self, sock: socket) -> None:
        """There is no room: the hub goes on once there is."""
        with self._lock:
            self._writing = False
            self._full = True
            if self._let_go:
                sock.close()
                return
        try:
            self._hub.post(self._wait_for_room)
        except GeraftError:
            self.close()  # the hub has ended, and nobody reads any more either

    def _forget(self, sent: int) -> None:
        """So many bytes have left."""
        if self.closed:
            return  # and all the rest was dropped
        pieces = self._pieces
        self.waiting_bytes -= sent
        while sent:
            size = len(pieces[0])
            if size > sent:
                pieces[0] = memoryview(pieces[0])[sent:]
                return
            pieces.popleft()
            sent -= size

    def _wait_for_room(self) -> None:
        if not self._let_go:
            self._room.start(self._has_room)

    def _has_room(self) -> None:
        self._room.stop()
        with self._lock:
            self._full = False
            self._writing = True
        self._write()

    def close(self) -> None:
        """End the connection at once, and drop what waits. Again is no error."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
            self._pieces.clear()
            self.waiting_bytes = 0
            if self._socket is not None and not self._let_go:
                shut(self._socket)  # which its reader sees

    def close_soon(self) -> None:
        """Close once the other end has had time to hear what was said last, and to do it first. Any thread."""
        try:
            self._hub.post(gevent.spawn_later, LAST_WORDS_SECONDS, self.close)
        except GeraftError:
            self.close()

    def let_go(self) -> None:
        """Close, and give the socket back; if somebody sends just now, he does it. On the hub."""
        self.close()
        if self._room is not None:
            self._room.stop()
            self._room.close()
        with self._lock:
            if self._socket is not None and not self._let_go and not self._writing:
                self._socket.close()
            self._let_go = True


class FrameReader(ABC):
    """Finds the messages in what comes.

    bytes_max: of a message that may come. share: of what half messages may take in memory, if there is a bound on that.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.share: Share | None = None
        self.patience_seconds = 0.0
        """For so long a large message may wait for a share of the memory."""
        self._received = b""

    @abstractmethod
    def receive(self, size: int) -> bytes:
        """What has come, up to so many bytes and at least one. Blocks until there is any. Raises OSError at the end."""

    def preface(self) -> bytes:
        """The first bytes that come, as many as a preface has. Raises OSError."""
        while len(self._received) < len(PREFACE):
            self._received += self.receive(RECEIVED_BYTES_MAX)
        preface, self._received = self._received[: len(PREFACE)], self._received[len(PREFACE) :]
        return preface

    def frames(self) -> Frames:
        """All messages after the preface, each with its kind; once. Raises OSError at their end, and BadMessage for one
        that is too large."""
        data, self._received = self._received, b""
        taken = 0
        while True:
            at = 0
            while len(data) - at >= HEAD.size:
                size, kind = HEAD.unpack_from(data, at)
                if size > self.bytes_max:
                    raise BadMessage(
                        f"a message of {size} bytes came, and {self.bytes_max} are taken at most (message_bytes_max"
                        " must be the same on all nodes)"
                    )
                begin = at + HEAD.size
                at = begin + size
                if at <= len(data):
                    message = data[begin:at]
                else:
                    message = self._rest_of(data[begin:], size)
                    data, at = b"", 0
                taken += 1
                if taken % FRAMES_AT_A_TIME == 0:
                    gevent.sleep(1e-6)  # after sleep(0) the loop may not look at the others' sockets
                yield kind, message
            data = data[at:] + self.receive(RECEIVED_BYTES_MAX)

    def _rest_of(self, begun: bytes, size: int) -> bytes:
        """The whole of a message that has begun. It takes memory as it comes, not as it was announced."""
        whole, share, held_bytes = bytearray(begun), self.share, 0
        try:
            while len(whole) < size:
                more = self.receive(min(size - len(whole), RECEIVED_BYTES_MAX))
                if share is not None:
                    self._wait_for_share(share, len(more))
                    held_bytes += len(more)
                whole += more
            return bytes(whole)
        finally:
            if share is not None:
                share.give(held_bytes)

    def _wait_for_share(self, share: Share, size_bytes: int) -> None:
        """Raises NodeFull if others take all there is for too long."""
        until = monotonic() + self.patience_seconds
        while not share.take(size_bytes):
            if monotonic() >= until:
                raise NodeFull("too many large messages arrive at the same time: send it again")
            gevent.sleep(PATIENCE_STEP_SECONDS)


class FrameConnection(FrameReader):
    """A connected socket that carries frames both ways. For one greenlet of the hub, which calls let_go at last.

    outbox: what leaves, once begin was called.
    """

    proven_member: str | None = None
    """The id of the member at the other end, "" if it is none; None where nothing is proven."""
    caller: Any = None
    """The access.Caller at the other end; None where nothing is proven."""

    def __init__(self, hub: HubThread, sock: socket, bytes_max: int, outbox: FrameOutbox | None = None) -> None:
        super().__init__(bytes_max)
        sock.setblocking(False)
        if sock.family != AF_UNIX:  # of which the system knows when the other end is gone
            sock.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            sock.setsockopt(SOL_SOCKET, SO_KEEPALIVE, 1)
            sock.setsockopt(IPPROTO_TCP, TCP_KEEPIDLE, PROBED_SECONDS)
            sock.setsockopt(IPPROTO_TCP, TCP_KEEPINTVL, PROBED_SECONDS)
            sock.setsockopt(IPPROTO_TCP, TCP_USER_TIMEOUT, UNHEARD_MS)
        self.outbox = outbox or FrameOutbox(hub)
        self._hub = hub
        self._socket = sock
        self._descriptor = sock.fileno()
        keep_from_children(self._descriptor)
        self._news = hub.hub.loop.io(self._descriptor, READ)
        self._begun = False

    def say(self, said: bytes) -> None:
        """Send a few bytes before the outbox begins. Raises OSError."""
        if self._socket.send(said, MSG_NOSIGNAL) != len(said):
            raise OSError(errno.EAGAIN, "a new connection has no room for its first bytes")

    def take_up(self, bytes_max: int, *, tells_cluster: bool = False) -> None:
        """Answer a hello: what comes is heard, up to so many bytes a message. Raises OSError.

        tells_cluster: whether we say who leads, when we are asked for it over this connection.
        """
        answer = pb.HelloRep(message_bytes_max=bytes_max, tells_cluster=tells_cluster).SerializeToString()
        self.say(PREFACE + frame(pb.ITEM_KIND_HELLO_REP, answer))
        self.begin()

    def say_last(self, kind: int, encoded: bytes) -> None:
        """Send a short message before the end, if that can be done at once."""
        try:
            if self._begun:
                self.outbox.put((kind, encoded))
            else:
                self.say(PREFACE + frame(kind, encoded))
        except OSError:
            pass  # the other side is gone

    def begin(self) -> None:
        """Let out what the outbox has, and will get."""
        self._begun = True
        self.outbox.begin(self._socket)

    def receive(self, size: int) -> bytes:
        while True:
            self._hub.hub.wait(self._news)
            try:
                data = self._socket.recv(size)
            except (BlockingIOError, InterruptedError):
                continue
            if not data:
                raise OSError(errno.ECONNRESET, "the peer ended the connection")
            return data

    def let_go(self) -> None:
        """End the connection, whatever state it is in."""
        self._news.stop()
        self._news.close()
        let_children_have(self._descriptor)
        self.outbox.let_go()
        if not self._begun:
            self._socket.close()


def shut(sock: Any, how: int = SHUT_RDWR) -> None:
    """End the connection, or one way of it; its descriptor stays. Again is no error."""
    try:
        sock.shutdown(how)
    except OSError:
        pass  # it has ended by itself
