"""Client side of unary RPCs in frames, such as Status and ReadSignals. The server side is unary_server.py.

A connection carries one RPC at a time, and then stays open for the next one. An RPC whose time runs out closes its
connection, so requests do not pile up at a frozen server.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import gevent

from geraft.calls.requests import timeout_in_ms
from geraft.common.time_limits import time_limits
from geraft.errors import GeraftError, OutcomeUnknown, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic
from geraft.transport.clients.call_client_frames import (
    confirm_error,
    connection_error,
    exchange_hello,
    response_limit,
)
from geraft.transport.members.liveness import KeepaliveTimeout, silence_reason
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.frames import FrameConnection, Frames
from geraft.transport.protocol.tls_socket import frame_connection
from geraft.transport.protocol.wire import BadMessage

KEPT_SECONDS = 10.0
"""Time without RPCs after which the client closes a connection. The server's limit is longer, so that the server does
not close a connection while a request is on its way."""


class UnaryRpc(NamedTuple):
    """One RPC of the service geraft.Raft.

    changes_state: if True, the RPC fails with OutcomeUnknown when its connection ends after the request was sent.
    answered: a callback for the encoded answer or the error. It is called once, on the hub, and must not block. After
        FramesUnsupported the request was not sent, and the caller must use gRPC.
    """

    request: pb.UnaryReq
    deadline: float
    changes_state: bool
    answered: Callable[[bytes, GeraftError | None], None]


class UnaryConnections:
    """The connections for unary RPCs to one server. Their state belongs to the hub."""

    def __init__(self, hub: HubThread, dialer: Dialer, address: str, group: str) -> None:
        self.hub = hub
        self.dialer = dialer
        self.address = address
        self.group = group
        self.open: list[_Connection] = []
        self._is_closed = False

    def send(self, rpc: UnaryRpc) -> None:
        """Send the RPC. Safe in any thread; never blocks. Raises the errors of HubThread.post."""
        self.hub.post(self.send_on_hub, rpc)

    def send_on_hub(self, rpc: UnaryRpc) -> None:
        if self._is_closed:
            rpc.answered(b"", self._closed())
        elif (idle := next((each for each in self.open if each.is_reusable), None)) is not None:
            idle.reuse(rpc)
        else:
            self.open.append(_Connection(self, rpc))

    def close(self) -> None:
        """Close all connections, and fail their RPCs. Safe in any thread; never blocks."""
        with suppress(GeraftError):  # otherwise the hub has ended, and the connections with it
            self.hub.post(self._close_on_hub)

    def _close_on_hub(self) -> None:
        self._is_closed = True
        for connection in list(self.open):
            connection.abort(self._closed())

    def _closed(self) -> Unreachable:
        return Unreachable(f"{self.address}: the connection was closed")


class _Connection:
    """One connection, and the greenlet that opens it and reads its answers. All methods run on the hub."""

    _connection: FrameConnection

    def __init__(self, owner: UnaryConnections, rpc: UnaryRpc) -> None:
        self._owner = owner
        self._address = owner.address
        self._credentials = owner.dialer.credentials
        self._rpc: UnaryRpc | None = rpc
        self._is_sent = False
        self._is_reused = False
        self._timer: Any = None
        self._expire_at(rpc.deadline)
        self._greenlet = gevent.spawn(self._run)

    @property
    def is_reusable(self) -> bool:
        """Whether the connection is idle, and has shown the present certificate or token."""
        return self._rpc is None and self._credentials is self._owner.dialer.credentials

    def reuse(self, rpc: UnaryRpc) -> None:
        self._rpc, self._is_reused = rpc, True
        self._expire_at(rpc.deadline)
        self._send()

    def abort(self, error: GeraftError) -> None:
        self._end(error)
        self._greenlet.kill(block=False)

    def _send(self) -> None:
        if (rpc := self._rpc) is not None:
            rpc.request.timeout_ms = timeout_in_ms(rpc.deadline - monotonic())
            self._is_sent = True
            self._connection.outbox.put((pb.ITEM_KIND_UNARY_REQ, rpc.request.SerializeToString()))

    def _expire_at(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.close()
        self._timer = self._owner.hub.hub.loop.timer(max(deadline - monotonic(), 0.0))
        self._timer.start(lambda: self.abort(Unreachable(f"{self._address}: no answer in time")), update=True)

    def _end(self, error: GeraftError, *, may_be_stale: bool = False) -> None:
        """Give up the connection and its RPC. Idempotent.

        may_be_stale: True if the server may have closed the connection before this RPC began, as in a restart.
        """
        if self not in self._owner.open:
            return
        self._owner.open.remove(self)
        self._timer.close()
        rpc, self._rpc = self._rpc, None
        if rpc is None:
            return
        if self._is_sent and rpc.changes_state:
            rpc.answered(b"", OutcomeUnknown(str(error)))
        elif may_be_stale:
            self._owner.send_on_hub(rpc)
        else:
            rpc.answered(b"", error)

    def _run(self) -> None:
        hub, dialer, address = self._owner.hub, self._owner.dialer, self._address
        try:
            with dialer.turn(hub, address, "unary"):
                sock = dialer.connect(hub, address, "", time_limits.client_connect_seconds, shows_identity=True)
            self._connection = frame_connection(hub, sock, dialer.message_bytes_max)
            try:
                self._read_answers(self._exchange_hello())
            finally:
                self._connection.release()
        except Exception as failed:
            error = confirm_error(hub, dialer, address, connection_error(address, failed))
            self._end(error, may_be_stale=self._is_reused)

    def _exchange_hello(self) -> Frames:
        hello = pb.CallerHelloReq(group=self._owner.group, token=self._owner.dialer.token, for_unary=True)
        with response_limit(time_limits.connection_ping_seconds):
            frames, kind, _ = exchange_hello(
                self._connection, self._address, pb.ITEM_KIND_CLUSTER_INFO_REQ, hello.SerializeToString()
            )
        if kind != pb.ITEM_KIND_HELLO_REP:
            raise BadMessage(f"a frame of kind {kind} is not an answer to a hello")
        return frames

    def _read_answers(self, frames: Frames) -> None:
        """Send the first request, and pass on answers until the connection ends with an exception."""
        self._connection.begin()
        self._send()
        silent = Unreachable(f"{self._address}: {silence_reason()}")
        watch = KeepaliveTimeout(self._owner.hub, self._connection, lambda: self.abort(silent))
        try:
            for kind, encoded in frames:
                if kind == pb.ITEM_KIND_UNARY_REP and self._rpc is not None:
                    self._take_answer(self._rpc, wire.parse(pb.UnaryRep.FromString, encoded))
                    encoded = b""  # frees a large answer while the connection is idle
                elif kind == pb.ITEM_KIND_FAILURE:
                    raise self._error_in(wire.parse(pb.Failure.FromString, encoded))
                elif kind != pb.ITEM_KIND_KEEPALIVE_REP:
                    raise BadMessage(f"a frame of kind {kind} is not an answer")
        finally:
            watch.end()

    def _take_answer(self, rpc: UnaryRpc, answer: pb.UnaryRep) -> None:
        self._rpc = None
        self._expire_at(monotonic() + KEPT_SECONDS)
        rpc.answered(answer.message, self._error_in(answer.failure) if answer.HasField("failure") else None)

    def _error_in(self, failure: pb.Failure) -> GeraftError:
        return failures.with_server_address(self._address, failures.error_from_failure(failure))
