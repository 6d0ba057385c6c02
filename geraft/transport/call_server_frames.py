"""What callers open to a node's port themselves: calls in frames. The asking end is framed_calls.py."""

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
from geraft.transport import failures, wire
from geraft.transport.authorization import client_of
from geraft.transport.call_server import CallSession, CallStreams
from geraft.transport.frames import FrameConnection, FrameOutbox, Frames
from geraft.transport.limits import REQUEST_SECONDS
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

log = Logger(__name__)

SIGN_SECONDS = 0.3
"""So often a caller hears that we are still there, while he has to wait."""


class AnswerOutbox:
    """Answers that leave in the thread that has them: whoever comes while they are packed leaves his to who does it.

    frames: of the connection. session: packs them, and is set once it is there.
    """

    session: CallSession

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
        except BaseException as error:  # in a patched process also what a signal handler has raised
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
        """Say why the stream ends, if that is our doing, and end the connection."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
        error = self.session.error
        if error is not None:
            failure = failures.failure_from_error(error)
            if self.session.taken is not None:
                failure.taken = self.session.taken
            self._frames.put((pb.ITEM_KIND_FAILURE, failure.SerializeToString()))
            self._frames.close_soon()
        else:
            self._frames.close()

    def take_more(self) -> Any:
        return self._waiting.popleft() if self._waiting else None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        """Ends where nothing waits, not where nothing will come."""
        if not self._waiting:
            raise StopIteration
        return self._waiting.popleft()


class FramedSession(CallSession):
    """One whose answers are taken when the socket has them all."""

    def __init__(self, frames: FrameOutbox, *args: Any) -> None:
        super().__init__(*args)
        self._frames = frames
        self._untaken_bytes = 0
        self._told_at = 0.0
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

    def _is_waited_for(self) -> bool:
        """Tell the caller that we are still there: he would take us for gone."""
        now = monotonic()
        if now - self._told_at > SIGN_SECONDS and not self._frames.waiting_count:
            self._told_at = now
            self._frames.put((pb.ITEM_KIND_KEEPALIVE_REP, b""))
        return super()._is_waited_for()

    def _give_way(self) -> None:
        gevent.sleep(1e-6)


class CallerFrames:
    """Serves those connections, each by a greenlet of the hub."""

    def __init__(self, calls: CallStreams) -> None:
        self._calls = calls

    def serve(
        self,
        connection: FrameConnection,
        frames: Frames,
        encoded: bytes,
        known: Callable[[], object],
    ) -> None:
        """Hand in the calls that come until the connection ends. Raises what the caller is to be told."""
        calls = self._calls
        hello = wire.parse(pb.CallerHelloReq.FromString, encoded)
        identity = calls.access.caller_in_frames(connection.caller, hello.token)
        services = calls.services_of(hello.group)
        known()
        header = hello.header if hello.HasField("header") else None
        if header is not None:
            wire.check_header(header)
        from_member = calls.is_of_member(header, connection.proven_member)
        room = calls.rooms.forwarders if from_member else calls.rooms.clients
        outbox = AnswerOutbox(connection.outbox)
        share = calls.rooms.share_of(identity)
        bytes_max = min(calls.message_bytes_max, hello.message_bytes_max)
        session = outbox.session = FramedSession(
            connection.outbox,
            lambda group: calls.services_of(group or hello.group),
            outbox,
            bytes_max,
            share,
            connection.outbox.close,
            calls.access,
            identity,
        )
        calls.open.add(outbox)
        try:
            session.place = place = room.take(session.end_if_silent, client_of(identity))
            try:
                connection.share, connection.patience_seconds = share, REQUEST_SECONDS
                connection.bytes_max = calls.message_bytes_max
                connection.take_up(calls.message_bytes_max, tells_cluster=True)
                session.read(self._requests(connection, frames, services))
            finally:
                place.leave()
            if session.error is not None:
                self._hear_out(frames)
        finally:
            calls.open.discard(outbox)
            outbox.close()
            session.end()

    def _hear_out(self, frames: Frames) -> None:
        """Take what comes until the caller has heard why we end. The system would drop our last words otherwise."""
        with suppress(OSError, BadMessage, GeraftError):
            for _ in frames:
                pass

    def tell_cluster(
        self, connection: FrameConnection, frames: Frames, encoded: bytes, known: Callable[[], object]
    ) -> None:
        """Say who leads, over a connection for that alone; who then does not end it is a stranger, and cut off as one.

        Raises what the caller is to be told.
        """
        hello = wire.parse(pb.CallerHelloReq.FromString, encoded)
        self._calls.access.caller_in_frames(connection.caller, hello.token)  # whoever may come may ask
        connection.say_last(pb.ITEM_KIND_CLUSTER_INFO_REP, _cluster_info(self._calls.services_of(hello.group)))
        self._hear_out(frames)

    def _requests(self, connection: FrameConnection, frames: Frames, services: Services) -> Iterator[bytes]:
        try:
            for kind, encoded in frames:
                if kind == pb.ITEM_KIND_CALL_REQ:
                    yield encoded
                elif kind == pb.ITEM_KIND_KEEPALIVE_REQ:
                    connection.outbox.put((pb.ITEM_KIND_KEEPALIVE_REP, b""))
                elif kind == pb.ITEM_KIND_CLUSTER_INFO_REQ:
                    connection.outbox.put((pb.ITEM_KIND_CLUSTER_INFO_REP, _cluster_info(services)))
                else:
                    raise BadMessage(f"a frame of kind {kind} is no call")
        except OSError:
            return  # the caller is gone


def _cluster_info(services: Services) -> bytes:
    encoded: bytes = services.cluster_info().SerializeToString()
    return encoded
