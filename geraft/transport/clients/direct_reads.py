"""Direct reads: a process reads from the node of its directory with one request and one answer on a Unix socket.

The caller reads the answer itself, and one thread of the node reads the request (direct_reads_server.py). So a read
wakes one thread at each end, and no hub of geraft.

A process has one direct connection, for one read at a time. It is only a shortcut: while the connection is in use, and
whenever the node does not answer over it, the caller uses its stream of calls (call_client.py), which batches reads.

A node declines a read that needs another thread, more than one round trip to other members, or a wait of more than 0.1
s. Once the query runs, the caller waits for it as long as the node shows signs of life.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from struct import Struct

from geraft import tracing
from geraft.calls.requests import Consistency
from geraft.common.no_ops import return_false
from geraft.common.time_limits import time_limits
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.blocking_frames import BlockingFrames, NoFrame, interrupts_caller
from geraft.transport.protocol.frames import HEAD, PREFACE, READ, frame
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


IsAlive = Callable[[float], bool]
"""Function that asks the node for a sign of life, and returns whether one has arrived by the given deadline."""


def wait_while_alive(wait: Callable[[float], bool], is_alive: IsAlive, silence_seconds: float, until: float) -> bool:
    """Wait for an answer until `until`, or until the node has been silent for silence_seconds. Return whether it came.

    wait: a function that waits for at most the given seconds, and returns whether the answer is there.
    """
    while (now := monotonic()) < until:
        if wait(min(silence_seconds / 4, until - now)):
            return True
        now = monotonic()
        silent_at = min(now + silence_seconds * 3 / 4, until)
        if now >= until or not is_alive(silent_at):
            return wait(silent_at - monotonic())
    return wait(0.0)


class LateRead:
    """A direct read whose node has shown no sign of life. Either the node is frozen, or the query holds the interpreter
    lock.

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
    is_alive: tells a slow query from a frozen or stuck node. It gets the read's consistency, followed by the
    argument of IsAlive.
    """

    def __init__(
        self,
        path: str,
        message_bytes_max: int,
        is_alive: Callable[[Consistency, float], bool] = return_false,
    ) -> None:
        self._is_alive = is_alive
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
        if (tracer := tracing.tracer) is None or not tracer.on:
            return self._ask(connection, encoded, consistency, timeout_seconds)
        with tracer.follow("read"):
            return self._ask(connection, encoded, consistency, timeout_seconds)

    def _ask(
        self, connection: _DirectConnection, encoded: bytes, consistency: Consistency, timeout_seconds: float
    ) -> bytes | LateRead | None:
        """Send the request and return the same results as `read`. Keeps the connection only if the whole answer has
        arrived."""
        is_complete, late = False, None
        now = monotonic()
        silence_seconds = min(timeout_seconds / 2, time_limits.client_direct_answer_seconds)
        deadline = now + silence_seconds
        try:
            frames = connection.frames if now < connection.valid_until else self._renew(connection, deadline)
            frames.send(encoded, deadline)
            first_seconds = silence_seconds / 8  # nearly all answers arrive within this plain wait
            is_alive = partial(self._is_alive, consistency)
            frames.patience = is_alive, silence_seconds - first_seconds, now + timeout_seconds
            kind, answer = frames.receive(self._message_bytes_max, now + first_seconds)
            failure = wire.parse(pb.Failure.FromString, answer) if kind == pb.ITEM_KIND_FAILURE else None
            is_complete = True
        except (OSError, BadMessage) as error:
            if interrupts_caller(error):
                raise
            self._paused_until = dict.fromkeys(Consistency, monotonic() + PAUSE_SECONDS)
            if isinstance(error, NoFrame):
                connection.frames.patience = None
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

    def _renew(self, connection: _DirectConnection, deadline: float) -> _PatientFrames:
        """Connect, unless the connection is still good. Raises OSError and BadMessage."""
        now = monotonic()
        found = os.stat(self._path)
        file = found.st_dev, found.st_ino, found.st_ctime_ns
        if file != connection.file or now > connection.valid_until + IDLE_SECONDS / 2:
            connection.close()
            frames = connection.frames = _PatientFrames(connect_unix(self._path), keeps_hub=True)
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


class _PatientFrames(BlockingFrames):
    """Frames whose waits continue after their deadline while the node shows signs of life."""

    patience: tuple[IsAlive, float, float] | None = None
    """The last three arguments of wait_while_alive for the present read; None for no further wait."""

    def _wait(self, event: int, deadline: float, timed_out: type[OSError] = OSError) -> None:
        try:
            BlockingFrames._wait(self, event, deadline, NoFrame)
        except NoFrame as late:
            patience = self.patience if event == READ else None
            if patience is None or not wait_while_alive(partial(self._is_ready, event), *patience):
                raise timed_out(*late.args) from None

    def _is_ready(self, event: int, seconds: float) -> bool:
        try:
            super()._wait(event, monotonic() + seconds, NoFrame)
        except NoFrame:
            return False
        return True


class _DirectConnection:
    """A caller's connection for direct reads.

    file: the identity of the socket file that the connection was opened to; None before it is connected.
    valid_until: the time at which the connection and the socket file must be checked again.
    """

    frames: _PatientFrames

    def __init__(self) -> None:
        self.file: tuple[int, int, int] | None = None
        self.valid_until = 0.0

    def close(self) -> None:
        if self.file is not None:
            self.frames.close()
