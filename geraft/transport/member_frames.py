"""What members open to a node's port itself: a connection with frames for appends, and one for all else."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from geraft.config import Config
from geraft.errors import NodeStopped
from geraft.pb import geraft_pb2 as pb
from geraft.transport import wire
from geraft.transport.authorization import check_sender
from geraft.transport.budget import Budget, Share
from geraft.transport.frames import FrameConnection, Frames
from geraft.transport.grpc_mode import GrpcMode
from geraft.transport.inbound import check_heard
from geraft.transport.peer_inbound import AcceptedStream, MemberStreams
from geraft.transport.services import Services
from geraft.transport.wire import BadMessage

STRANGERS_MESSAGES = 4
"""As many of the largest messages may be half here from all peers together that no configuration names."""


class FramedStream(AcceptedStream):
    """The same over a connection of its own, for messages of several kinds."""

    def _item(self, kind: int, encoded: bytes) -> Any:
        return kind, encoded


class MemberFrames:
    """Serves those connections, each by a greenlet of the hub. ended: told there of whose connection has ended."""

    def __init__(
        self,
        services: Services,
        members: MemberStreams,
        mode: GrpcMode,
        config: Config,
        ended: Callable[[str], object] = str,
    ) -> None:
        self._ended = ended
        self._services = services
        self._members = members
        self._mode = mode
        self._bytes_max = int(config.message_bytes_max)
        self._strangers = Budget(STRANGERS_MESSAGES * self._bytes_max)
        self._open: set[FramedStream] = set()
        self._closed = False

    def serve(
        self,
        connection: FrameConnection,
        frames: Frames,
        hello: bytes,
        known: Callable[[], object],
    ) -> None:
        """Read what comes until it ends, which raises. hello: what it has begun with."""
        stream = self._enter(connection, hello)
        try:
            known()
            share: Share | None = self._strangers.share()
            connection.share = share
            connection.bytes_max = self._bytes_max
            connection.take_up(self._bytes_max)
            for kind, encoded in frames:
                if kind in wire.REQUEST_KINDS:
                    self._members.hear(stream, kind, encoded)
                elif kind == pb.ITEM_KIND_KEEPALIVE_REQ:
                    stream.put(pb.ITEM_KIND_KEEPALIVE_REP, b"")
                else:
                    raise BadMessage(f"a frame of kind {kind} is no request")
                if share is not None and stream.place is None:
                    share = connection.share = None
        finally:
            self._open.discard(stream)
            self._members.leave(stream)
            if not self._closed:
                self._ended(stream.opener)

    def _enter(self, connection: FrameConnection, encoded: bytes) -> FramedStream:
        """The stream of a peer that we hear. Raises one of failures.EXPECTED."""
        hello = wire.parse(pb.HelloReq.FromString, encoded)
        header = wire.header_of(hello)
        check_sender(header.sender, connection.proven_member)
        check_heard(header, self._services)
        if self._closed:
            raise NodeStopped(f"node {self._services.node_id} is stopping")
        outbox = connection.outbox
        carried = pb.ITEM_KIND_APPEND_ENTRY_REQ if hello.appends else pb.ITEM_KIND_HEARTBEAT_REQ
        stream = FramedStream(outbox, self._mode, outbox.close, header.sender, carried)
        stream.proven_member = connection.proven_member
        self._members.enter(stream)
        self._open.add(stream)
        return stream

    def is_connected(self, member: str) -> bool:
        """Whether it has one open."""
        return any(stream.opener == member for stream in self._open)

    def close(self) -> None:
        """End every connection, and take no more. Any thread."""
        self._closed = True
        for stream in list(self._open):
            stream.close()
