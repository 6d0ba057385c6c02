"""Direct reads: a process reads from the node of its directory with one request and one answer on a Unix socket.

The caller reads the answer itself. In the node's process a thread for user code reads the request and runs process_read
like a local caller. So a read wakes one thread at each end, and no hub of geraft.

A process has one direct connection, for one read at a time. It is only a shortcut: while the connection is in use, and
whenever the node does not answer over it, the caller uses its stream of calls (call_client.py), which batches reads.
"""

from __future__ import annotations

import errno
import os
import select
import weakref
from _socket import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from struct import Struct
from traceback import walk_tb
from typing import Any

import gevent
from gevent import monkey

from geraft import tracing
from geraft.calls.requests import Consistency
from geraft.common.forks import register_private_descriptor, unregister_private_descriptor
from geraft.common.platform import MSG_NOSIGNAL
from geraft.config import ENVELOPE_BYTES
from geraft.errors import GeraftError, NodeFull, NothingHappened
from geraft.pb import geraft_pb2 as pb
from geraft.threads.backends import forward_interrupt
from geraft.threads.native import existing_hub, monotonic
from geraft.threads.signal_handlers import passed_signal_handler
from geraft.threads.waiters import Waiter, finish
from geraft.transport import failures, wire
from geraft.transport.frames import HEAD, PREFACE, READ, RECEIVED_BYTES_MAX, WRITE, FrameConnection, Frames, frame, shut
from geraft.transport.services import Services
from geraft.transport.unix_socket import connect_unix
from geraft.transport.wire import BadMessage

REQUEST = Struct("<BQ")
"""Consistency and min_index, before the app's request."""
REQUEST_BYTES_MAX = 64 * 1024
"""A larger request uses the stream."""
CONNECTIONS_MAX = 64
"""Direct connections of a node, each of which has a thread. Further processes use their streams."""
IDLE_SECONDS = 60.0
"""A node closes a connection without a request for this long. A caller replaces it after half of this time."""
HELLO_SECONDS = 0.25
ANSWER_SECONDS = 1.0
"""Limits for the first answer of a node, and for that to a read. A read also keeps half of its time for the stream."""
PAUSE_SECONDS = 2.0
"""Callers use the stream for this long after a connection has failed, or the node has declined that kind of read."""
CHECK_SECONDS = 1.0
"""Interval at which a caller checks that the directory still has the socket that it is connected to."""

_CONSISTENCIES = tuple(Consistency)
_POLLED = {READ: select.POLLIN, WRITE: select.POLLOUT}
_new_poll = monkey.get_original("select", "poll")


class NoFrame(OSError):
    """No byte of the next frame has arrived by the deadline, so the frame can still be received later."""


class BlockingFrames:
    """One end of a connection on which the two ends send a frame in turn. Blocks only the calling thread or greenlet.

    All methods raise OSError, also at their deadline. keeps_hub: whether a waiting greenlet keeps its hub running.
    """

    def __init__(self, sock: socket, *, keeps_hub: bool) -> None:
        self._socket = sock
        self._descriptor = sock.fileno()
        self._keeps_hub = keeps_hub
        self._poll = _new_poll()
        register_private_descriptor(self._descriptor)

    def send(self, data: bytes, deadline: float) -> None:
        rest: bytes | memoryview = data
        while True:
            try:
                sent = self._socket.send(rest, MSG_NOSIGNAL)
            except BlockingIOError:
                self._wait(WRITE, deadline)
                continue
            if sent == len(rest):
                return
            rest = memoryview(rest)[sent:]

    def receive(self, bytes_max: int, deadline: float, preface: bytes = b"") -> tuple[int, bytes]:
        """Return the kind and the message of the next frame, which follows the preface. Raises BadMessage."""
        data = self._receive_some(deadline, OSError if preface else NoFrame)
        begin = len(preface) + HEAD.size
        while len(data) < begin:
            data += self._receive_some(deadline)
        size, kind = HEAD.unpack_from(data, len(preface))
        if size > bytes_max or not data.startswith(preface):
            raise BadMessage(f"expected a frame of at most {bytes_max} bytes")
        message = data[begin:]
        if len(message) < size:
            whole = bytearray(message)
            while len(whole) < size:
                whole += self._receive_some(deadline)
            message = bytes(whole)
        if len(message) > size:
            raise BadMessage("a second frame was sent before the first was answered")
        return kind, message

    def _receive_some(self, deadline: float, timed_out: type[OSError] = OSError) -> bytes:
        while True:
            self._wait(READ, deadline, timed_out)
            try:
                data = self._socket.recv(RECEIVED_BYTES_MAX)
            except BlockingIOError:
                continue
            if not data:
                raise OSError(errno.ECONNRESET, "the peer ended the connection")
            return data

    def _wait(self, event: int, deadline: float, timed_out: type[OSError] = OSError) -> None:
        seconds = max(deadline - monotonic(), 0.0)
        hub: Any = existing_hub()
        if hub is None or hub is gevent.getcurrent():
            self._poll.register(self._descriptor, _POLLED[event])
            if self._poll.poll(seconds * 1000):
                return
        else:
            watcher = hub.loop.io(self._descriptor, event, ref=self._keeps_hub)
            try:
                with gevent.Timeout(seconds, False, ref=False):  # type: ignore[arg-type]  # False: ends silently
                    _wait_in_hub(hub, watcher)
                    return
            finally:
                watcher.close()
        raise timed_out(errno.ETIMEDOUT, "the peer did not respond in time")

    def close(self) -> None:
        """Close the descriptor. Idempotent; not while another thread uses the connection."""
        if self._socket.fileno() >= 0:
            unregister_private_descriptor(self._descriptor)
            self._socket.close()

    __del__ = close  # a signal handler may interrupt the owner anywhere


def _wait_in_hub(hub: Any, watcher: Any) -> None:
    """Wait for the watcher. A function of its own, so that a traceback shows an exception that was thrown into it."""
    hub.wait(watcher)


def _interrupts_caller(error: Exception) -> bool:
    """Whether the error comes from the caller's program (gevent.Timeout, kill, a signal), and not from the socket."""
    if isinstance(error, TimeoutError) and error.errno is None:
        return True
    if any(frame.f_code is _wait_in_hub.__code__ for frame, _ in walk_tb(error.__traceback__)):
        return True
    # The caller may read while it handles an earlier exception of a signal handler.
    return passed_signal_handler(error) and not passed_signal_handler(error.__context__)


class LateRead:
    """A read that the node has not answered in time. The node may be frozen, or the query may be slow everywhere.

    The caller repeats the read over its stream. If too little time is left for that, this answer may have arrived.
    """

    def __init__(self, frames: BlockingFrames, message_bytes_max: int) -> None:
        self._frames = frames
        self._message_bytes_max = message_bytes_max

    def answer(self) -> bytes | None:
        """Return the app's answer if it has arrived. Does not wait for it."""
        try:
            kind, answer = self._frames.receive(self._message_bytes_max, monotonic())
        except (OSError, BadMessage) as error:
            if _interrupts_caller(error):
                raise
            return None
        return answer if kind == pb.ITEM_KIND_DIRECT_READ_REP else None

    def close(self) -> None:
        self._frames.close()


class DirectReads:
    """The caller's end, for the threads and greenlets of one process. path: of the socket in the node's directory."""

    def __init__(self, path: str, message_bytes_max: int) -> None:
        self._path = path
        self._message_bytes_max = message_bytes_max
        self._idle: list[_Connection] = []
        """The connection, unless a caller uses it. An interrupted caller drops it, as an answer may follow."""
        self._open: weakref.WeakSet[_Connection] = weakref.WeakSet()
        """The connection, also while a caller uses it."""
        self._paused_until = dict.fromkeys(Consistency, 0.0)
        self._is_closed = False

    def read(
        self, request: bytes, consistency: Consistency, min_index: int, timeout_seconds: float
    ) -> bytes | LateRead | None:
        """Return the app's answer, or else the caller has to use its stream. Raises the errors of process_read."""
        now = monotonic()
        if now < self._paused_until[consistency] or len(request) > REQUEST_BYTES_MAX:
            return None
        try:
            connection = self._idle.pop()
        except IndexError:
            if self._open or self._is_closed:
                return None
            connection = _Connection()
            self._open.add(connection)
        head = HEAD.pack(REQUEST.size + len(request), pb.ITEM_KIND_DIRECT_READ_REQ)
        encoded = head + REQUEST.pack(consistency, min_index) + request
        deadline = now + min(timeout_seconds / 2, ANSWER_SECONDS)
        if (tracer := tracing.tracer) is None or not tracer.on:
            return self._ask(connection, encoded, consistency, deadline)
        with tracer.follow("read"):
            return self._ask(connection, encoded, consistency, deadline)

    def _ask(
        self, connection: _Connection, encoded: bytes, consistency: Consistency, deadline: float
    ) -> bytes | LateRead | None:
        """Send the request, and return as `read`. Keeps the connection only if the whole answer has arrived."""
        is_complete, late = False, None
        try:
            frames = connection.frames if monotonic() < connection.valid_until else self._renew(connection, deadline)
            frames.send(encoded, deadline)
            kind, answer = frames.receive(self._message_bytes_max, deadline)
            failure = wire.parse(pb.Failure.FromString, answer) if kind == pb.ITEM_KIND_FAILURE else None
            is_complete = True
        except (OSError, BadMessage) as error:
            if _interrupts_caller(error):
                raise
            self._paused_until = dict.fromkeys(Consistency, monotonic() + PAUSE_SECONDS)
            if isinstance(error, NoFrame):
                late = LateRead(connection.frames, self._message_bytes_max)
            return late
        finally:
            if is_complete:
                self._idle.append(connection)
                if self._is_closed:
                    self.close()
            else:
                self._open.discard(connection)
                if late is None:
                    connection.close()
        if kind == pb.ITEM_KIND_DIRECT_READ_REP:
            return answer
        if failure is not None:
            raise failures.error_from_failure(failure)
        self._paused_until[consistency] = monotonic() + PAUSE_SECONDS
        return None

    def _renew(self, connection: _Connection, deadline: float) -> BlockingFrames:
        """Connect, unless the connection is still good. Raises OSError and BadMessage."""
        now = monotonic()
        found = os.stat(self._path)
        file = found.st_dev, found.st_ino, found.st_ctime_ns
        if file != connection.file or now > connection.valid_until + IDLE_SECONDS / 2:
            connection.close()
            frames = connection.frames = BlockingFrames(connect_unix(self._path), keeps_hub=True)
            connection.file = file
            hello = pb.CallerHelloReq(message_bytes_max=self._message_bytes_max).SerializeToString()
            deadline = min(deadline, now + HELLO_SECONDS)
            frames.send(PREFACE + frame(pb.ITEM_KIND_DIRECT_HELLO_REQ, hello), deadline)
            if frames.receive(self._message_bytes_max, deadline, PREFACE)[0] != pb.ITEM_KIND_HELLO_REP:
                raise BadMessage("the node has too many direct connections, or its release has none")
        connection.valid_until = now + CHECK_SECONDS
        return connection.frames

    def close(self) -> None:
        """Close the connection, at once or after the read that is under way. Later reads return None."""
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().close()


class _Connection:
    """A caller's connection. file: identifies the socket in the directory. valid_until: time of the next check."""

    frames: BlockingFrames

    def __init__(self) -> None:
        self.file: tuple[int, int, int] | None = None
        self.valid_until = 0.0

    def close(self) -> None:
        if self.file is not None:
            self.frames.close()


class DirectReadService:
    """The node's end. Only for the socket in its directory, whose callers may read everything."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._count = 0

    def serve(
        self, connection: FrameConnection, frames: Frames, encoded: bytes, identified: Callable[[], object]
    ) -> None:
        """Have a thread answer the reads of the connection, until that or the node ends. On the hub."""
        hello = wire.parse(pb.CallerHelloReq.FromString, encoded)
        if self._count >= CONNECTIONS_MAX:
            raise NodeFull(f"the node has {CONNECTIONS_MAX} direct connections")
        identified()
        ended = Waiter()
        # In a patched process the thread is a greenlet of the user hub, which may end while the connection is open.
        own = BlockingFrames(_duplicate(connection.socket), keeps_hub=not monkey.is_module_patched("threading"))
        answer_all = partial(self._answer_all, own, hello.message_bytes_max, ended)
        self._count += 1
        try:
            self._services.run_blocking(answer_all, name="geraft direct reads")
            ended.wait(None)
        finally:
            self._count -= 1
            shut(connection.socket)  # ends the thread if the node stops

    def _answer_all(self, frames: BlockingFrames, message_bytes_max: int, ended: Waiter) -> None:
        try:
            frames.send(PREFACE + frame(pb.ITEM_KIND_HELLO_REP, b""), monotonic() + HELLO_SECONDS)
            while True:
                kind, message = frames.receive(REQUEST.size + REQUEST_BYTES_MAX, monotonic() + IDLE_SECONDS)
                if kind != pb.ITEM_KIND_DIRECT_READ_REQ or len(message) < REQUEST.size:
                    return
                frames.send(self._answer(message, message_bytes_max), monotonic() + ANSWER_SECONDS)
        except (OSError, BadMessage):
            pass  # the caller has disconnected, or was idle
        except KeyboardInterrupt as error:
            forward_interrupt(error)
        finally:
            frames.close()
            finish([ended], [None])

    def _answer(self, message: bytes, message_bytes_max: int) -> bytes:
        """Return the frame that answers a request."""
        number, min_index = REQUEST.unpack_from(message)
        answer = None
        try:
            if number < len(_CONSISTENCIES):
                answer = self._services.read_directly(message[REQUEST.size :], _CONSISTENCIES[number], min_index)
        except NothingHappened:
            pass  # another member may answer
        except GeraftError as error:
            return frame(pb.ITEM_KIND_FAILURE, failures.failure_from_error(error).SerializeToString())
        if answer is None or len(answer) > message_bytes_max - ENVELOPE_BYTES:
            return frame(pb.ITEM_KIND_DIRECT_READ_DECLINED, b"")
        return frame(pb.ITEM_KIND_DIRECT_READ_REP, answer)


def _duplicate(sock: socket) -> socket:
    """Return a second descriptor of the connection, which its thread can close at any time."""
    other = socket(fileno=os.dup(sock.fileno()))
    other.setblocking(False)
    return other
