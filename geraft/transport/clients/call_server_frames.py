"""Server side of calls in frames: writes and reads over one connection, and requests for the current leader. The client
side is call_client_frames.py."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import gevent

from geraft.common.logs import Logger
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.transport.clients.call_server import CallService, InboundCallStream
from geraft.transport.clients.unary_server import FramedUnaryService
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.frames import FrameConnection, FrameOutbox, Frames
from geraft.transport.protocol.rpcs import store_refusal
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.services import Services
from geraft.transport.serving.limits import IDLE_SECONDS, REQUEST_SECONDS, SLOWEST_BYTES, client_for_quotas

log = Logger(__name__)

SIGN_SECONDS = 0.3
"""Interval at which the server sends signs of life to a waiting caller."""
ARRIVING_SECONDS = 1.0
"""Time after the last received bytes of a large request during which its transfer still counts as in progress."""


class AnswerOutbox:
    """An outbox without a sender thread: the thread that puts an answer also sends it.

    If another thread is encoding answers at that moment, that thread sends the new answer too.

    frames: the outbox of the connection.
    session: the InboundCallStream that encodes the answers into messages; set after construction.
    """

    session: InboundCallStream

    def __init__(self, frames: FrameOutbox) -> None:
        self._frames = frames
        self._lock = native_lock()
        self._waiting: deque[Any] = deque()
        self._packing = False
        self.closed = False

    @property
    def waiting_count(self) -> int:
        return len(self._waiting) + self._frames.waiting_count

    @property
    def waiting_bytes(self) -> int:
        return self._frames.waiting_bytes

    def put(self, item: Any, size_bytes: int = 0) -> None:
        with self._lock:
            if self.closed:
                return
            self._waiting.append(item)
            if self._packing:
                return
            self._packing = True
        try:
            self._send()
        except BaseException as error:  # in a patched process also an exception of a signal handler
            self._frames.close()
            if not isinstance(error, Exception):
                raise
            log.exception("an answer could not be sent")

    def _send(self) -> None:
        while True:
            for message in self.session.answers():
                self._frames.put((pb.ITEM_KIND_CALL_REP, message))
            with self._lock:
                if not self._waiting:
                    self._packing = False
                    return

    def close(self) -> None:
        """Close the connection. If this server ends the stream, send the reason first."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
        error = self.session.error
        if error is not None:
            failure = failures.failure_from_error(error)
            if self.session.taken is not None:
                failure.taken = self.session.taken
            last = pb.ITEM_KIND_FAILURE, failure.SerializeToString()
            if self._frames.splits_large:
                self._frames.put_low_priority(last)  # otherwise the reason would overtake large answers
            else:
                self._frames.put(last)
            self._frames.close_soon()
        else:
            self._frames.close()

    def take_more(self) -> Any:
        return self._waiting.popleft() if self._waiting else None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        """Return the next item. StopIteration means that nothing waits now, not that the stream has ended."""
        if not self._waiting:
            raise StopIteration
        return self._waiting.popleft()


class FramedInboundCallStream(InboundCallStream):
    """An InboundCallStream in frames. An answer counts as received once it is completely written to the socket."""

    def __init__(self, frames: FrameOutbox, *args: Any) -> None:
        super().__init__(*args)
        self._frames = frames
        self._untaken_bytes = 0
        self._sign_sent_at = 0.0
        self._arrived_at = -IDLE_SECONDS
        self._seen_bytes = 0  # bytes sent up to the last call of end_if_idle
        frames.drained = self._drained

    def _sent(self, held_bytes: int) -> None:
        with self._lock:
            self._untaken_bytes += held_bytes
        if not self._frames.waiting_count:
            self._drained()

    def _drained(self) -> None:
        with self._lock:
            taken, self._untaken_bytes = self._untaken_bytes, 0
        if taken:
            super()._sent(taken)

    def arriving(self, size_bytes: int) -> None:
        """Record that another size_bytes of a large request have arrived."""
        self._arrived_at = now = monotonic()
        slot = self.slot
        if slot is not None and (since := slot.idle_since) is not None:
            slot.idle_since = min(now, since + size_bytes / SLOWEST_BYTES)
        self.sign_of_life()

    def end_if_idle(self) -> bool:
        now = monotonic()
        sent_bytes = self._frames.sent_bytes
        moved_bytes, self._seen_bytes = sent_bytes - self._seen_bytes, sent_bytes
        if (since := self._sends_since) is not None:
            self._sends_since = min(now, since + moved_bytes / SLOWEST_BYTES)
        slot = self.slot
        is_arriving = now - self._arrived_at < ARRIVING_SECONDS
        if is_arriving and slot is not None and now - (slot.idle_since or now) < IDLE_SECONDS:
            return False
        return super().end_if_idle()

    def _is_connected(self) -> bool:
        self.sign_of_life()
        return super()._is_connected()

    def sign_of_life(self) -> None:
        """Send a keep-alive, unless one was sent recently. The caller closes a connection on which it receives
        nothing."""
        now = monotonic()
        if now - self._sign_sent_at > SIGN_SECONDS and not self._frames.waiting_count:
            self._sign_sent_at = now
            self._frames.put((pb.ITEM_KIND_KEEPALIVE_REP, b""))

    def _yield_to_others(self) -> None:
        gevent.sleep(1e-6)


class FramedCallService:
    """Serves callers' connections, each in a greenlet of the hub."""

    def __init__(self, calls: CallService, unary: FramedUnaryService) -> None:
        self._unary = unary
        self._calls = calls

    def serve(
        self,
        connection: FrameConnection,
        frames: Frames,
        encoded: bytes,
        identified: Callable[[], object],
    ) -> None:
        """Submit calls until the connection ends. An error that this method raises is reported to the caller."""
        calls = self._calls
        hello = wire.parse(pb.CallerHelloReq.FromString, encoded)
        identity = calls.authorizer.identity_in_frames(connection.caller, hello.token)
        services = calls.services_of(hello.group)
        identified()
        if refusal := store_refusal(hello.store, services):
            raise refusal
        header = hello.header if hello.HasField("header") else None
        if header is not None:
            wire.check_header(header)
        from_member = calls.is_of_member(header, connection.proven_member)
        limit = calls.server_limits.forwarders if from_member else calls.server_limits.clients
        outbox = AnswerOutbox(connection.outbox)
        share = calls.server_limits.share_for(identity)
        # Limit for answers only: requests may be larger than what this server takes.
        bytes_max = hello.message_bytes_max
        session = outbox.session = FramedInboundCallStream(
            connection.outbox,
            lambda group: calls.services_of(group or hello.group),
            outbox,
            bytes_max,
            share,
            connection.outbox.close,
            calls.authorizer,
            identity,
            from_member,
        )
        calls.open.add(outbox)
        try:
            session.slot = slot = limit.acquire(session.end_if_idle, client_for_quotas(identity))
            try:
                connection.share, connection.patience_seconds = share, REQUEST_SECONDS
                connection.bytes_max = calls.message_bytes_max
                connection.takes_pieces = True
                connection.arriving = session.arriving
                if hello.takes_pieces:
                    connection.outbox.splits_large = True
                    connection.limit_send_buffer()
                connection.accept_hello(calls.message_bytes_max)
                session.read(self._requests(connection, frames, services))
            finally:
                slot.release()
            if session.error is not None:
                self._wait_for_close(frames)
        finally:
            calls.open.discard(outbox)
            outbox.close()
            session.end()

    def _wait_for_close(self, frames: Frames) -> None:
        """Read until the caller closes the connection.

        If the server closed the connection first, the operating system would discard the error message that was just
        sent.
        """
        with suppress(OSError, BadMessage, GeraftError):
            for _ in frames:
                pass

    def answer_cluster_info(
        self, connection: FrameConnection, frames: Frames, encoded: bytes, identified: Callable[[], object]
    ) -> None:
        """Answer a request for the leader on a connection that was opened only for this request, or pass on a
        connection for unary RPCs.

        The caller has to close the connection within the time limit for unidentified connections. An error that this
        method raises is reported to the caller.
        """
        hello = wire.parse(pb.CallerHelloReq.FromString, encoded)
        if hello.for_unary:
            self._unary.serve(connection, frames, hello, identified)
            return
        self._calls.authorizer.identity_in_frames(connection.caller, hello.token)  # every role may ask
        connection.send_last(pb.ITEM_KIND_CLUSTER_INFO_REP, _cluster_info(self._calls.services_of(hello.group)))
        self._wait_for_close(frames)

    def _requests(self, connection: FrameConnection, frames: Frames, services: Services) -> Iterator[bytes]:
        try:
            for kind, encoded in frames:
                if kind == pb.ITEM_KIND_CALL_REQ:
                    yield encoded
                    encoded = b""  # frees a large request while the connection waits for the next one
                elif kind == pb.ITEM_KIND_KEEPALIVE_REQ:
                    connection.outbox.put((pb.ITEM_KIND_KEEPALIVE_REP, b""))
                elif kind == pb.ITEM_KIND_CLUSTER_INFO_REQ:
                    connection.outbox.put((pb.ITEM_KIND_CLUSTER_INFO_REP, _cluster_info(services)))
                else:
                    raise BadMessage(f"a frame of kind {kind} is not a call")
        except OSError:
            return  # the caller disconnected


def _cluster_info(services: Services) -> bytes:
    encoded: bytes = services.cluster_info().SerializeToString()
    return encoded
