"""Nodes without frames, as on the gRPC server of a user: gRPC listens on their port, and carries all messages."""

from __future__ import annotations

from typing import Any

import pytest

from geraft.names import join_address, split_address
from geraft.threads.hub import HubThread
from geraft.transport import transport
from geraft.transport.members.peer_streams import GrpcPeerConnection, PeerConnectionOwner
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.serving import grpc_server
from geraft.transport.serving.listening_sockets import check_address_free
from geraft.transport.serving.server import RaftServer


class GrpcOnlyServer(RaftServer):
    """A server whose port belongs to gRPC itself. It has no frames, no HTTP/1, no TLS and no Unix socket."""

    _server: Any = None

    def _start(self) -> None:
        check_address_free(self._listen)
        self._server = grpc_server._grpc_server(self._served(), self._executor, self._config, self._rpcs_max)
        self.address = join_address(split_address(self._listen)[0], self._server.add_insecure_port(self._listen))
        self._server.start()

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        server, self._server = self._server, None
        if server is not None:
            grpc_server.stop_server(server, self._mode, grace_seconds, timeout_seconds)
        super().stop(grace_seconds, timeout_seconds)


def _connect_over_grpc(link: PeerConnectionOwner, mode: GrpcMode, hub: HubThread, *rest: Any) -> GrpcPeerConnection:
    return GrpcPeerConnection(link, mode, *rest)


_PARTS_WITH_FRAMES = (transport.RaftServer, transport.FramedPeerConnection)


def use_frames(monkeypatch: pytest.MonkeyPatch, has_frames: bool) -> None:
    """Choose the protocol of the servers, and of the connections to members, that this process creates from now on."""
    server, connection = _PARTS_WITH_FRAMES if has_frames else (GrpcOnlyServer, _connect_over_grpc)
    monkeypatch.setattr(transport, "RaftServer", server)
    monkeypatch.setattr(transport, "FramedPeerConnection", connection)
