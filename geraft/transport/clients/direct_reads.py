"""Direct reads: a process reads from the node of its directory with one request and one answer on a Unix socket.

The caller reads the answer itself, and one thread of the node reads the request (direct_reads_server.py). So a read
wakes one thread at each end, and no hub of geraft.

A process has one direct connection, for one read at a time. It is only a shortcut: while the connection is in use, and
whenever the node does not answer over it, the caller uses its stream of calls (call_client.py), which batches reads.

A node declines a read that needs another thread, more than one round trip to other members, or a wait of more than 0.1
s. A query that exceeds its time limit runs twice, because the caller repeats it over the stream. If the
second run does not end within the caller's timeout, the caller uses the answer of the first run.
"""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from struct import Struct

from geraft import tracing
from geraft.calls.requests import Consistency
from geraft.common.time_limits import time_limits
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.blocking_frames import BlockingFrames, NoFrame, interrupts_caller
from geraft.transport.protocol.frames import HEAD, PREFACE, frame
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.unix_socket import connect_unix

REQUEST = Struct("<BQ")
"""Head of a request: consistency and min_index. The app's request follows it."""
REQUEST_BYTES_MAX = 64 * 1024
"""Size limit for a direct read. A larger request is sent over the stream of calls."""
IDLE_SECONDS = 60.0
"""Time without a request after which a node closes a direct connection. A caller reconnects after half of this time."""
PAUSE_SECONDS = 2.0
"""Time for which callers use the stream of calls instead of direct reads.

The pause begins when a direct connection fails, or when the node declines that kind of read.
"""
CHECK_SECONDS = 1.0
"""Interval at which a caller checks that the socket in the node's directory is still the one it is connected to."""


class LateRead:
    """A direct read that the node has not answered in time. Either the node is frozen, or the query is slow on every
    node.

    The caller repeats the read over its stream of calls. If the repeated read times out, the caller uses this object to
    check whether the first answer has arrived meanwhile.
    """

    def __init__(self, frames: BlockingFrames, message_bytes_max: int) -> None:
        self._frames = frames
        self._message_bytes_max = message_bytes_max

    def answer(self) -> bytes | None:
        """Return the app's answer if it has arrived. Does not wait for it."""
        try:
            kind, answer = self._frames.receive(self._message_bytes_max, monotonic())
        except (OSError, BadMessage) as error:
            if interrupts_caller(error):
                raise
            return None
        return answer if kind == pb.ITEM_KIND_DIRECT_READ_REP else None

    def close(self) -> None:
        self._frames.close()


class DirectReads:
    """Client side of direct reads, shared by the threads and greenlets of one process.

    path: the path of the socket in the node's directory.
    """

    def __init__(self, path: str, message_bytes_max: int) -> None:
        self._path = path
        self._message_bytes_max = message_bytes_max
        self._idle: list[_DirectConnection] = []
        """A list that holds the connection while no caller uses it.

        An interrupted caller does not put the connection back, because the answer to its request may still arrive
        there.
        """
        self._open: weakref.WeakSet[_DirectConnection] = weakref.WeakSet()
        """A weak set that holds the connection, both while it is idle and while a caller uses it."""
        self._paused_until = dict.fromkeys(Consistency, 0.0)
        self._is_closed = False

    def read(
        self, request: bytes, consistency: Consistency, min_index: int, timeout_seconds: float
    ) -> bytes | LateRead | None:
        """Return the app's answer. Any other result (None or a LateRead) means that the caller has to use its stream.

        Raises the errors of process_read.
        """
        now = monotonic()
        if now < self._paused_until[consistency] or len(request) > REQUEST_BYTES_MAX:
            return None
        try:
            connection = self._idle.pop()
        except IndexError:
            if self._open or self._is_closed:
                return None
            connection = _DirectConnection()
            self._open.add(connection)
        head = HEAD.pack(REQUEST.size + len(request), pb.ITEM_KIND_DIRECT_READ_REQ)
        encoded = head + REQUEST.pack(consistency, min_index) + request
        deadline = now + min(timeout_seconds / 2, time_limits.client_direct_answer_seconds)
        if (tracer := tracing.tracer) is None or not tracer.on:
            return self._ask(connection, encoded, consistency, deadline)
        with tracer.follow("read"):
            return self._ask(connection, encoded, consistency, deadline)

    def _ask(
        self, connection: _DirectConnection, encoded: bytes, consistency: Consistency, deadline: float
    ) -> bytes | LateRead | None:
        """Send the request and return the same results as `read`. Keeps the connection only if the whole answer has
        arrived."""
        is_complete, late = False, None
        try:
            frames = connection.frames if monotonic() < connection.valid_until else self._renew(connection, deadline)
            frames.send(encoded, deadline)
            kind, answer = frames.receive(self._message_bytes_max, deadline)
            failure = wire.parse(pb.Failure.FromString, answer) if kind == pb.ITEM_KIND_FAILURE else None
            is_complete = True
        except (OSError, BadMessage) as error:
            if interrupts_caller(error):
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

    def _renew(self, connection: _DirectConnection, deadline: float) -> BlockingFrames:
        """Connect, unless the connection is still good. Raises OSError and BadMessage."""
        now = monotonic()
        found = os.stat(self._path)
        file = found.st_dev, found.st_ino, found.st_ctime_ns
        if file != connection.file or now > connection.valid_until + IDLE_SECONDS / 2:
            connection.close()
            frames = connection.frames = BlockingFrames(connect_unix(self._path), keeps_hub=True)
            connection.file = file
            hello = pb.CallerHelloReq(message_bytes_max=self._message_bytes_max).SerializeToString()
            deadline = min(deadline, now + time_limits.client_direct_hello_seconds)
            frames.send(PREFACE + frame(pb.ITEM_KIND_DIRECT_HELLO_REQ, hello), deadline)
            if frames.receive(self._message_bytes_max, deadline, PREFACE)[0] != pb.ITEM_KIND_HELLO_REP:
                raise BadMessage("the node has too many direct connections, or its release does not support them")
        connection.valid_until = now + CHECK_SECONDS
        return connection.frames

    def close(self) -> None:
        """Close the connection, at once or after the read that is under way. Later reads return None."""
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().close()


class _DirectConnection:
    """A caller's connection for direct reads.

    file: the identity of the socket file that the connection was opened to; None before it is connected.
    valid_until: the time at which the connection and the socket file must be checked again.
    """

    frames: BlockingFrames

    def __init__(self) -> None:
        self.file: tuple[int, int, int] | None = None
        self.valid_until = 0.0

    def close(self) -> None:
        if self.file is not None:
            self.frames.close()
