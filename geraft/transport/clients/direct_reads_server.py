"""Server side of direct reads. The client side is direct_reads.py.

A thread for user code reads each request and runs process_read like a local caller.
"""

from __future__ import annotations

import os
from _socket import socket
from collections.abc import Callable
from functools import partial

from gevent import monkey

from geraft.calls.requests import Consistency
from geraft.common.time_limits import time_limits
from geraft.config import ENVELOPE_BYTES
from geraft.errors import GeraftError, NodeFull, NothingHappened
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, finish
from geraft.transport.clients.direct_reads import IDLE_SECONDS, REQUEST, REQUEST_BYTES_MAX
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.blocking_frames import BlockingFrames
from geraft.transport.protocol.frames import PREFACE, FrameConnection, Frames, frame, shut
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services

CONNECTIONS_MAX = 64
"""Maximum number of direct connections of a node. Each has its own thread. Further processes use their streams of
calls."""

_CONSISTENCIES = tuple(Consistency)


class DirectReadService:
    """Server side of direct reads. It serves only the Unix socket in the node's directory. Callers on that socket
    may read everything."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._count = 0

    def serve(
        self, connection: FrameConnection, frames: Frames, encoded: bytes, identified: Callable[[], object]
    ) -> None:
        """Start a thread that answers the reads of the connection, until the connection ends or the node stops. Runs on
        the hub."""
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
            frames.send(
                PREFACE + frame(pb.ITEM_KIND_HELLO_REP, b""), monotonic() + time_limits.connection_direct_send_seconds
            )
            while True:
                kind, message = frames.receive(REQUEST.size + REQUEST_BYTES_MAX, monotonic() + IDLE_SECONDS)
                if kind != pb.ITEM_KIND_DIRECT_READ_REQ or len(message) < REQUEST.size:
                    return
                frames.send(
                    self._answer(message, message_bytes_max), monotonic() + time_limits.connection_direct_send_seconds
                )
        except OSError, BadMessage:
            pass  # the caller has disconnected, or was idle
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
    """Return a duplicate of the socket, which the serving thread can close at any time."""
    other = socket(fileno=os.dup(sock.fileno()))
    other.setblocking(False)
    return other
