"""RequestSender: sends one request to one server, and neither repeats it nor chooses another server."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from geraft.client.binding import CheckedServers, Metadata
from geraft.client.server_connections import ServerConnections
from geraft.errors import (
    GeraftError,
    OutcomeUnknown,
    Unreachable,
    WrongCluster,
)
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, fail, finish
from geraft.transport.clients.call_client_frames import (
    FramesUnsupported,
    OnClusterInfo,
)
from geraft.transport.clients.unary_client import UnaryRpc
from geraft.transport.protocol import wire
from geraft.transport.protocol.unary_call import UnaryCall, error_for_caller


class RequestSender:
    """Sends unary requests, and requests for the leader. Safe in any thread and greenlet.

    Each answer to a request for the leader is checked, and a server of another cluster fails with WrongCluster.
    """

    def __init__(self, connections: ServerConnections, checked: CheckedServers) -> None:
        self._connections = connections
        self._checked = checked

    def who_leads(self, address: str, deadline: float) -> pb.ClusterInfoRep:
        """Ask one server for the leader and the members, and block until it answers.

        Raises Unreachable, WrongCluster and the errors of the server.
        """
        self._connections.check()
        waiter = Waiter()
        remaining = max(deadline - monotonic(), 0.001)
        self._connections.mode.enter(
            self.ask_who_leads, address, remaining, _complete_waiter(waiter), name="geraft question"
        )
        answer: pb.ClusterInfoRep = waiter.result(remaining + 0.1, lambda: Unreachable(f"{address}: no answer in time"))
        return answer

    def ask_who_leads(self, address: str, timeout_seconds: float, answered: OnClusterInfo) -> None:
        """Ask the server for the leader in frames, or over gRPC if it does not support frames.

        Call this only where gRPC may be used. `answered` is called once, in any thread. Its error is WrongCluster for a
        server of another cluster.
        """

        def checked(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            try:
                if answer is not None:
                    self._checked.check(address, answer)
            except WrongCluster as wrong:
                answer = None
                error = wrong
                if (connection := self._connections.by_address.get(address)) is not None:
                    connection.close_streams()  # they may be from before the client was bound to a cluster
            answered(answer, error)

        request = pb.ClusterInfoReq()
        seconds = timeout_seconds + self._connections.dialer.handshake_seconds
        over_grpc = partial(self._send, address, "RequestClusterInfo", request, pb.ClusterInfoRep, seconds, checked)

        def on_cluster_info(answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
            if isinstance(error, FramesUnsupported):
                self._connections.mode.spawn(
                    over_grpc, name="geraft question"
                )  # this runs on the hub, which must not load gRPC
            else:
                checked(answer, error)

        try:
            asked = self._connections.to(address).ask_who_leads(timeout_seconds, on_cluster_info)
        except GeraftError as error:  # closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        if not asked:
            over_grpc()

    def ask(
        self,
        address: str,
        method: str,
        request: Any,
        answer_type: Any,
        deadline: float,
        changes_something: bool,
        metadata: Metadata,
    ) -> Any:
        """Send a unary request, and block until the server answers. See CheckedRequests.ask for the details.

        The request travels in frames, or over gRPC if the server does not support that.
        """
        silence = OutcomeUnknown if changes_something else Unreachable

        def seconds_left() -> float:
            return max(deadline - monotonic(), 0.001)

        def result(waiter: Waiter) -> Any:
            return waiter.result(seconds_left() + 0.1, lambda: silence(f"{address}: no answer in time"))

        binary = {key: value.encode() if isinstance(value, str) else value for key, value in metadata}
        record = pb.UnaryReq(method=method, message=request.SerializeToString(), metadata=binary)
        waiter = Waiter()
        rpc = UnaryRpc(record, deadline, changes_something, _complete_waiter(waiter))
        try:
            if self._connections.to(address).send_unary(rpc):
                return wire.parse_answer(answer_type.FromString, result(waiter))
        except wire.BadMessage as error:
            raise error_for_caller(error, address, has_secret=self._connections.dialer.has_secret) from None
        except FramesUnsupported:
            pass
        waiter = Waiter()
        self._connections.mode.enter(
            self._send,
            address,
            method,
            request,
            answer_type,
            seconds_left(),
            _complete_waiter(waiter),
            changes_something,
            metadata,
            name="geraft question",
        )
        return result(waiter)

    def _send(
        self,
        address: str,
        method: str,
        request: Any,
        answer_type: Any,
        timeout_seconds: float,
        answered: Callable[[Any, GeraftError | None], None],
        changes_something: bool = False,
        metadata: Metadata = (),
    ) -> None:
        """Send a unary request over gRPC without blocking. Call this only where gRPC may be used. `answered` is called
        once, in any thread."""

        def failed(error: Exception) -> None:
            has_secret = self._connections.dialer.has_secret
            answered(None, error_for_caller(error, address, has_secret=has_secret, changes_state=changes_something))

        try:
            call = UnaryCall(
                self._connections.to(address).channel,
                method,
                request.SerializeToString(),
                timeout_seconds=timeout_seconds,
                metadata=(*self._connections.metadata, *metadata),
            )
        except Exception as error:  # a channel that was closed meanwhile
            answered(None, Unreachable(f"{address}: {error}"))
            return
        call.on_end(partial(wire.parse_answer, answer_type.FromString), lambda answer: answered(answer, None), failed)


def _complete_waiter(waiter: Waiter) -> Callable[[Any, GeraftError | None], None]:
    """Return a callback that completes the waiter."""

    def answered(answer: Any, error: GeraftError | None) -> None:
        if error is None:
            finish([waiter], [answer])
        else:
            fail([waiter], error)

    return answered
