"""geraft's own wire protocol, which nodes and Python clients use in place of gRPC for most messages: length-prefixed
messages, called frames, on a socket.

Any thread may write to a connection. One greenlet of the event loop (the hub) reads from it.

Both ends first send PREFACE, which differs from the first bytes of all other protocols. Frames follow. Each frame
consists of a HEAD and the message. The HEAD holds the size of the message and its pb.ItemKind. The thread that has a
message writes it to the socket itself, without waking the hub or another thread. The hub writes only the bytes that did
not fit into the socket's buffer.

A large message can be sent in pieces, if the other end supports that, so that other messages can overtake it. Each
piece is a frame of the message's kind, with the bit PIECE set in its size field. The last piece also has the bit LAST.
Only whole messages may be sent between two pieces.

Large commands and answers are sent in pieces, so that small calls and heartbeats can pass them. Appends are always
sent whole.

The first frame is a hello, and its answer lists the features that the server supports. A message above the size limit
closes the connection before the message is read. An end that waits for answers closes the connection after 1.5 s
without a received byte (members/liveness.py). As long as bytes keep arriving, a large message may take the whole
timeout of its call. A server closes the connection of a caller that reads less than 32 KiB a second for 30 s
(serving/limits.py).
"""

from __future__ import annotations

import errno
from _socket import (
    AF_UNIX,
    IPPROTO_TCP,
    SHUT_RDWR,
    TCP_NODELAY,
    socket,
)
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from struct import Struct
from typing import Any, NamedTuple

import gevent

from geraft.common.forks import register_private_descriptor, unregister_private_descriptor
from geraft.common.platform import MSG_NOSIGNAL, TCP_NOTSENT_LOWAT, close_when_silent
from geraft.core.entries import Pieces
from geraft.errors import GeraftError, NodeFull
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.limits import BudgetShare

PREFACE = b"\xabgeraft\n"
HEAD = Struct("<IB")
PIECE, LAST = 1 << 31, 1 << 30
"""Flag bits in the size field of a frame: PIECE marks a piece of a large message, and LAST marks its last piece.

The lower bits hold the piece's size. A whole message is smaller than PIECE bytes, so its size field never has that bit.
"""
RECEIVED_BYTES_MAX = 128 * 1024
"""Limit for one read from a socket; other greenlets of the hub run before the next read."""
FRAMES_AT_A_TIME = 64
"""Number of frames that the reader delivers before it yields to other greenlets."""
JOINED_BYTES_MAX = 16 * 1024
"""Size up to which a message is copied into one buffer together with its frame header. A larger message is written
without a copy."""
PIECES_AT_A_TIME = 64
"""Maximum number of buffers written with one system call. The system allows up to 1024."""
PIECE_BYTES_MAX = RECEIVED_BYTES_MAX - HEAD.size
"""Size of one piece of a large message. Other messages have to wait for at most one piece."""
UNSENT_BYTES_MAX = 256 * 1024
"""Limit for unsent bytes in the system's send buffer of a connection that carries large messages. Once bytes are in
that buffer, no other message can overtake them."""
UNHEARD_SECONDS = 35
"""Time after which the operating system closes a connection whose other end accepts no data.

The other end's machine or network may be down, or its process may be suspended. The operating system can't distinguish
these cases, so this time is longer than limits.UNTAKEN_SECONDS, the limit for a caller that does not read its answers.
"""
PROBED_SECONDS = 5
"""Idle time after which the operating system sends TCP keep-alive probes, so that it also detects a dead connection
that carries no data."""
PATIENCE_STEP_SECONDS = 0.02
CLOSE_GRACE_SECONDS = 1.0
"""Time that the other end gets to read the final error message and close the connection, before this end closes it."""
READ, WRITE = 1, 2

Frames = Iterator[tuple[int, bytes]]
"""Messages from a connection, each with its kind."""


def frame(kind: int, encoded: bytes) -> bytes:
    return HEAD.pack(len(encoded), kind) + encoded


class FrameOutbox:
    """Messages to be sent on one connection. Messages can be queued before the connection exists.

    An item is a pb.ItemKind and an encoded message. Any thread may call `put` and `close`; they never block.
    """

    def __init__(self, hub: HubThread) -> None:
        self._hub = hub
        self._lock = native_lock()  # protects the fields below; never held while writing to the socket
        self._pieces: deque[bytes | memoryview] = deque()
        self._large: deque[tuple[int, memoryview]] = deque()  # unsent rest of each message that others may overtake
        self.splits_large = False
        """Whether all large messages are sent in pieces, so that later messages can overtake them. Set this only if the
        other end supports pieces."""
        self.waiting_bytes = 0
        self.sent_bytes = 0
        self.closed = False
        self._socket: socket | None = None
        self._writing = False  # a thread is writing to the socket
        self._full = True  # the hub waits for room in the socket, or there is no connection yet
        self._is_released = False
        self._writable: Any = None
        self.drained: Callable[[], object] | None = None
        """Called each time the queue has been sent completely. Called in any thread; must not block."""

    @property
    def waiting_count(self) -> int:
        """Number of queued buffers; a large message has several."""
        return len(self._pieces) + len(self._large)

    def put(self, item: tuple[int, bytes | Pieces], size_bytes: int = 0) -> None:
        """Queue the message and send it if the socket has room. Dropped after close()."""
        kind, encoded = item
        head = HEAD.pack(len(encoded), kind)
        with self._lock:
            if self.closed:
                return
            if isinstance(encoded, Pieces):
                self._pieces.extend((head, *encoded.buffers))
            elif len(encoded) <= JOINED_BYTES_MAX:
                self._pieces.append(head + encoded)
            elif self.splits_large and len(encoded) > PIECE_BYTES_MAX:
                self._large.append((kind, memoryview(encoded)))
                self.waiting_bytes -= len(head)  # counted for each piece
            else:
                self._pieces.extend((head, encoded))
            self.waiting_bytes += len(head) + len(encoded)
            if self._writing or self._full:
                return  # the writing thread, or the hub once there is room, sends it as well
            self._writing = True
        self._write()

    def put_low_priority(self, item: tuple[int, bytes]) -> None:
        """Queue a message like `put`, but let later messages of normal priority overtake it.

        The other end must support pieces.
        """
        kind, encoded = item
        with self._lock:
            if self.closed:
                return
            self._large.append((kind, memoryview(encoded)))
            self.waiting_bytes += len(encoded)
            if self._writing or self._full:
                return
            self._writing = True
        self._write()

    def _take_piece(self) -> None:
        """Queue the next piece of a large message. The caller holds the lock."""
        kind, rest = self._large.popleft()
        piece, rest = rest[:PIECE_BYTES_MAX], rest[PIECE_BYTES_MAX:]
        if rest:
            self._large.appendleft((kind, rest))
        head = HEAD.pack(len(piece) | (PIECE if rest else PIECE | LAST), kind)
        self._pieces.extend((head, piece))
        self.waiting_bytes += len(head)

    def begin(self, sock: socket) -> None:
        """Use this socket from now on, and send what is queued. Runs on the hub."""
        self._writable = self._hub.hub.loop.io(sock.fileno(), WRITE)
        with self._lock:
            self._socket = sock
            if self.closed:
                shut(sock)
                return
            self._full = False
            self._writing = True
        self._write()

    def _write(self) -> None:
        """Write until the queue is empty or the socket's buffer is full. Only the thread that has set _writing may
        call this."""
        sock = self._socket
        assert sock is not None
        sent = 0
        while True:
            with self._lock:
                if sent:
                    self._forget(sent)
                if not self._pieces and self._large:
                    self._take_piece()
                if self.closed or not self._pieces:
                    self._writing = False
                    if self._is_released:
                        sock.close()
                    break
                first = self._pieces[0]
                pieces = list(islice(self._pieces, PIECES_AT_A_TIME)) if len(self._pieces) > 1 else None
            try:
                sent = sock.send(first, MSG_NOSIGNAL) if pieces is None else sock.sendmsg(pieces, (), MSG_NOSIGNAL)
            except BlockingIOError, InterruptedError:
                self._continue_on_hub(sock)
                return
            except OSError:
                sent = 0
                self.close()
        if self.drained is not None:
            self.drained()

    def _continue_on_hub(self, sock: socket) -> None:
        """Let the hub continue writing once the full socket has room again."""
        with self._lock:
            self._writing = False
            self._full = True
            if self._is_released:
                sock.close()
                return
        try:
            self._hub.post(self._wait_for_room)
        except GeraftError:
            self.close()  # the hub has ended, and the reader with it

    def _forget(self, sent: int) -> None:
        """Remove the first `sent` bytes from the queue, after they were written. The caller holds the lock."""
        if self.closed:
            return  # close() has emptied the queue
        pieces = self._pieces
        self.waiting_bytes -= sent
        self.sent_bytes += sent
        while sent:
            size = len(pieces[0])
            if size > sent:
                pieces[0] = memoryview(pieces[0])[sent:]
                return
            pieces.popleft()
            sent -= size

    def _wait_for_room(self) -> None:
        if not self._is_released:
            self._writable.start(self._has_room)

    def _has_room(self) -> None:
        self._writable.stop()
        with self._lock:
            self._full = False
            self._writing = True
        self._write()

    def close(self) -> None:
        """Close the connection at once and drop all queued messages. Idempotent."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
            self._pieces.clear()
            self._large.clear()
            self.waiting_bytes = 0
            if self._socket is not None and not self._is_released:
                shut(self._socket)  # the reader notices that

    def close_soon(self) -> None:
        """Close the connection after a grace period, in which the other end can read the last message and close
        first. Safe in any thread."""
        try:
            self._hub.post(gevent.spawn_later, CLOSE_GRACE_SECONDS, self.close)
        except GeraftError:
            self.close()

    def release(self) -> None:
        """Close the connection and the socket's descriptor. If a thread is writing to the socket, that thread closes
        the descriptor. Runs on the hub."""
        self.close()
        if self._writable is not None:
            self._writable.stop()
            self._writable.close()
        with self._lock:
            if self._socket is not None and not self._is_released and not self._writing:
                self._socket.close()
            self._is_released = True


class LargeMessages(NamedTuple):
    """Allows messages of one pb.ItemKind to exceed the reader's usual size limit, up to bytes_max.

    share: the share of the memory budget for these messages.
    """

    kind: int
    bytes_max: int
    share: BudgetShare


class FrameReader(ABC):
    """Decodes frames from received bytes.

    bytes_max: size of the largest message that may arrive.
    share: share of the memory budget for incomplete messages; None for no limit.
    large: allows larger messages of one kind; None by default.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.share: BudgetShare | None = None
        self.large: LargeMessages | None = None
        self.patience_seconds = 0.0
        """Longest time that a large message waits for memory."""
        self.has_received = True
        """Flag that is set whenever bytes arrive, even in the middle of a large message. It shows that the sender is
        alive."""
        self.arriving: Callable[[int], object] | None = None
        """Called repeatedly while a large message arrives, with the number of new bytes."""
        self.takes_pieces = False
        """Whether messages may arrive in pieces."""
        self._parts = bytearray()  # of the incomplete message; objects for small pieces would take more than the share
        self._received = b""

    @abstractmethod
    def receive(self, size: int) -> bytes:
        """Block until data has arrived, and return between 1 and `size` bytes. Raises OSError when the connection
        has ended."""

    def preface(self) -> bytes:
        """Read and return the first len(PREFACE) bytes of the connection. Raises OSError."""
        while len(self._received) < len(PREFACE):
            self._received += self.receive(RECEIVED_BYTES_MAX)
        preface, self._received = self._received[: len(PREFACE)], self._received[len(PREFACE) :]
        return preface

    def frames(self) -> Frames:
        """Iterate over all messages after the preface. Call this only once.

        Raises OSError when the connection has ended, and BadMessage for a message that is too large.
        """
        data, self._received = self._received, b""
        taken = 0
        try:
            while True:
                at = 0
                while len(data) - at >= HEAD.size:
                    size, kind = HEAD.unpack_from(data, at)
                    begin = at + HEAD.size
                    if size <= self.bytes_max:
                        share = self.share
                    elif size & PIECE and self.takes_pieces:
                        is_last, end = size & LAST, begin + size % LAST
                        self._take_piece(data[begin:end], size % LAST)
                        data, at = (data, end) if end <= len(data) else (b"", 0)
                        if is_last:
                            yield kind, self._joined()
                        continue
                    else:
                        share = self._share_for_large(size, kind)
                    at = begin + size
                    if at <= len(data):
                        message = data[begin:at]
                    else:
                        message = self._rest_of(data[begin:], size, share)
                        data, at = b"", 0
                    taken += 1
                    if taken % FRAMES_AT_A_TIME == 0:
                        gevent.sleep(1e-6)  # after sleep(0) the event loop may skip the other sockets
                    yield kind, message
                    message = b""  # frees a large message while the connection waits for the next one
                data = data[at:] + self.receive(RECEIVED_BYTES_MAX)
                self.has_received = True
        finally:
            self._joined()

    def _share_for_large(self, size: int, kind: int) -> BudgetShare:
        """Return the memory share for a message above the usual size limit. Raises BadMessage unless `large` allows
        it."""
        large = self.large
        if large is None or kind != large.kind or size > large.bytes_max:
            raise self._too_large(size)
        return large.share

    def _too_large(self, size: int) -> BadMessage:
        return BadMessage(
            f"a message of {size} bytes came, and {self.bytes_max} are taken at most: set message_bytes_max to"
            f" {size} or more on all nodes"
        )

    def _rest_of(self, begun: bytes, size: int, share: BudgetShare | None) -> bytes:
        """Receive the rest of a message. Memory is reserved as the bytes arrive, not for the announced size."""
        whole, held_bytes = bytearray(begun), 0
        try:
            while len(whole) < size:
                more = self._more(size - len(whole), share)
                held_bytes += len(more)
                whole += more
            return bytes(whole)
        finally:
            if share is not None:
                share.release(held_bytes)

    def _more(self, size: int, share: BudgetShare | None) -> bytes:
        """Receive up to `size` further bytes of the message, reserve memory for them, and return them."""
        more = self.receive(min(size, RECEIVED_BYTES_MAX))
        self.has_received = True
        if self.arriving is not None:
            self.arriving(len(more))
        if share is not None:
            self._wait_for_share(share, len(more))
        return more

    def _take_piece(self, begun: bytes, size: int) -> None:
        """Receive a piece of this size. `begun` is the part that has already arrived."""
        if len(self._parts) + size > self.bytes_max:
            raise self._too_large(len(self._parts) + size)
        if self.arriving is not None:
            self.arriving(len(begun))
        if self.share is not None:
            self._wait_for_share(self.share, len(begun))
        self._parts += begun
        left = size - len(begun)
        while left:
            more = self._more(left, self.share)
            self._parts += more
            left -= len(more)

    def _joined(self) -> bytes:
        """Join the pieces of a complete message and release their memory."""
        parts, self._parts = self._parts, bytearray()
        if self.share is not None:
            self.share.release(len(parts))
        return bytes(parts)

    def _wait_for_share(self, share: BudgetShare, size_bytes: int) -> None:
        """Reserve memory in the share, waiting up to patience_seconds for it. Raises NodeFull after that time."""
        until = monotonic() + self.patience_seconds
        while not share.reserve(size_bytes):
            if monotonic() >= until:
                raise NodeFull("too many large messages are arriving at the same time: send the message again")
            gevent.sleep(PATIENCE_STEP_SECONDS)
            if self.arriving is not None:
                self.arriving(0)


class FrameConnection(FrameReader):
    """A connected socket that carries frames in both directions.

    One greenlet of the hub uses it, and must call `release` at the end.

    outbox: the messages to send. Sending starts when `begin` is called.
    """

    proven_member: str | None = None
    """Id of the member at the other end, "" if it is no member; None without authentication."""
    caller: Any = None
    """The authorization.IdentifiedConnection that holds the caller's identity; None without authentication."""

    def __init__(self, hub: HubThread, sock: socket, bytes_max: int, outbox: FrameOutbox | None = None) -> None:
        super().__init__(bytes_max)
        sock.setblocking(False)
        if sock.family != AF_UNIX:  # for a Unix socket the system knows when the other end has closed
            sock.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            close_when_silent(sock, PROBED_SECONDS, UNHEARD_SECONDS)
        self.outbox = outbox or FrameOutbox(hub)
        self._hub = hub
        self._socket = sock
        self._descriptor = sock.fileno()
        register_private_descriptor(self._descriptor)
        self._news = hub.hub.loop.io(self._descriptor, READ)
        self._begun = False

    @property
    def socket(self) -> socket:
        """The underlying socket, for a server that takes the connection over and serves it outside the hub."""
        return self._socket

    def limit_send_buffer(self) -> None:
        """Keep the system's send buffer small, so that small messages soon overtake a large one."""
        with suppress(OSError):  # a Unix socket has a small buffer anyway, and not every system has the option
            self._socket.setsockopt(IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)

    def send_now(self, encoded: bytes) -> None:
        """Send a few bytes directly, before the outbox is started. Raises OSError."""
        if self._socket.send(encoded, MSG_NOSIGNAL) != len(encoded):
            raise OSError(errno.EAGAIN, "the first bytes of a new connection do not fit into its send buffer")

    def accept_hello(self, bytes_max: int) -> None:
        """Accept the connection: answer the hello and start the outbox. Raises OSError.

        bytes_max: size of the largest message that this end accepts.
        """
        answer = pb.HelloRep(  # release 0.8.0 reads the four flags
            message_bytes_max=bytes_max,
            takes_pieces=self.takes_pieces,
            tells_cluster=True,
            takes_timeout_now=True,
            tells_read_index=True,
        )
        self.send_now(PREFACE + frame(pb.ITEM_KIND_HELLO_REP, answer.SerializeToString()))
        self.begin()

    def send_last(self, kind: int, encoded: bytes) -> None:
        """Send a short final message before the connection is closed. Does not wait for room in the socket, and
        ignores errors."""
        try:
            if self._begun:
                self.outbox.put((kind, encoded))
            else:
                self.send_now(PREFACE + frame(kind, encoded))
        except OSError:
            pass  # the other end has disconnected

    def begin(self) -> None:
        """Start to send the messages that are in the outbox, and all that are added later."""
        self._begun = True
        self.outbox.begin(self._socket)

    def receive(self, size: int) -> bytes:
        while True:
            self._hub.hub.wait(self._news)
            try:
                data = self._socket.recv(size)
            except BlockingIOError, InterruptedError:
                continue
            if not data:
                raise OSError(errno.ECONNRESET, "the peer ended the connection")
            return data

    def release(self) -> None:
        """Close the connection in any state."""
        self._news.stop()
        self._news.close()
        unregister_private_descriptor(self._descriptor)
        self.outbox.release()
        if not self._begun:
            self._socket.close()


def shut(sock: Any, how: int = SHUT_RDWR) -> None:
    """Shut the connection down, or one direction of it; the descriptor stays open. Idempotent."""
    try:
        sock.shutdown(how)
    except OSError:
        pass  # it has ended already
