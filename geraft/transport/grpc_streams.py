"""What leads to one member over gRPC: for one that takes no frames, and all that is no stream."""

from __future__ import annotations

from functools import partial

from geraft.calls.requests import Call
from geraft.config import Config
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import native_lock
from geraft.transport.call_client import CallStream, Returned
from geraft.transport.dialer import Dialer
from geraft.transport.grpc_calls import GrpcCalls
from geraft.transport.grpc_mode import GrpcMode
from geraft.transport.keepalive import KeepAlive
from geraft.transport.opening import HEADER_KEY
from geraft.transport.peer_streams import Link, PeerStream


class GrpcStreams:
    """A channel to one member, a stream of appends, a stream of heartbeats, and calls for votes."""

    keepalive: KeepAlive | None = None

    def __init__(self, link: Link, mode: GrpcMode, config: Config, dialer: Dialer) -> None:
        self._link = link
        self.mode = mode
        self.peer = link.peer
        self.message_bytes_max = config.message_bytes_max
        self.channel = dialer.channel(link.address, link.peer)
        self.connected, self.disconnected, self.failed = link.connected, link.disconnected, link.failed
        self._lock = native_lock()
        self._calls: CallStream | None = None
        self._appends = PeerStream(
            self,
            "/geraft.Raft/SendAppendEntry",
            partial(link.take_encoded, pb.ITEM_KIND_APPEND_ENTRY_REP),
            bytes_max=2 * config.inflight_bytes_max,
            newest_waits=False,
            reports=True,
            header=link.header,
        )
        self._heartbeats = PeerStream(
            self,
            "/geraft.Raft/SendHeartbeat",
            partial(link.take_encoded, pb.ITEM_KIND_HEARTBEAT_REP),
            bytes_max=config.inflight_bytes_max,
            newest_waits=True,
            reports=False,
            header=link.header,
        )

    @property
    def up(self) -> bool:
        return self._appends.up

    @property
    def stands(self) -> bool:
        return self._appends.up or self._heartbeats.up

    @property
    def unanswered(self) -> int:
        calls = self._calls
        return 0 if calls is None or calls.broken else calls.unanswered

    def put(self, kind: int, encoded: bytes) -> None:
        match kind:
            case pb.ITEM_KIND_APPEND_ENTRY_REQ:
                self._appends.put(encoded, len(encoded))
            case pb.ITEM_KIND_HEARTBEAT_REQ:
                self._heartbeats.put(encoded, len(encoded))
                if not self._appends.up:
                    self._appends.open()  # a leader that lives wants both
            case pb.ITEM_KIND_REQUEST_VOTE_REQ:
                self._link.ask("RequestVote", encoded, pb.ITEM_KIND_REQUEST_VOTE_REP)

    def leave(self) -> None:
        """Open no stream again that breaks, until there is something to send: the member may end them for others."""
        self._appends.leave()
        self._heartbeats.leave()

    def forward(self, calls: list[Call], returned: Returned) -> None:
        with self._lock:
            if self._calls is None or self._calls.broken:
                self._calls = GrpcCalls(
                    self.channel,
                    self.mode,
                    f"{self.peer} ({self._link.address})",
                    forwarded=True,
                    returned=returned,
                    header=((HEADER_KEY, self._link.header()),),
                )
            stream = self._calls
        stream.submit(calls)

    def tune(self, config: Config) -> None:
        self._appends.bytes_max = 2 * config.inflight_bytes_max
        self._heartbeats.bytes_max = config.inflight_bytes_max

    def close(self) -> None:
        self._appends.close()
        self._heartbeats.close()
        with self._lock:
            calls = self._calls
        if calls is not None:
            calls.close()
        self.channel.close()
