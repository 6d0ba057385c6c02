"""A unary gRPC call to a node's service that does not block its sender."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from geraft.common.forks import keep_after_fork
from geraft.errors import GeraftError, Unreachable
from geraft.threads.hub import load_grpc
from geraft.threads.native import monotonic
from geraft.transport.protocol import failures
from geraft.transport.protocol.dialer import LazyChannel
from geraft.transport.protocol.grpc_mode import submit_beside
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.wire import BadMessage

T = TypeVar("T")


class UnaryCall:
    """A call of a method of the service geraft.Raft. The constructor sends the encoded request.

    Create it only where gRPC may be used (see GrpcMode). Raises ValueError if the channel is closed. With
    wait_for_ready the call waits for a connection until its timeout, instead of failing at once.
    """

    def __init__(
        self,
        channel: LazyChannel,
        method: str,
        request: bytes,
        *,
        timeout_seconds: float,
        metadata: Sequence[tuple[str, str | bytes]] = (),
        wait_for_ready: bool | None = None,
    ) -> None:
        deadline = monotonic() + timeout_seconds

        def send(ready: grpc.Channel, seconds: float) -> Any:
            rpc: Any = ready.unary_unary(f"/geraft.Raft/{method}")
            return keep_after_fork(
                rpc.future(request, timeout=seconds, metadata=metadata, wait_for_ready=wait_for_ready)
            )

        def call_after_lookup() -> Any:
            try:
                sent = send(channel.get(timeout_seconds), max(deadline - monotonic(), 0.0))
            except ValueError:  # the channel was closed meanwhile
                raise grpc.FutureCancelledError from None
            return sent.result()

        if channel.needs_lookup:
            load_grpc()  # here, so that its errors reach the sender
            self._future = submit_beside(call_after_lookup, name="geraft question")
        else:
            self._future = send(channel.get(0.0), timeout_seconds)

    def wait(self) -> None:
        """Block until the call has ended. Raises grpc.RpcError and grpc.FutureCancelledError."""
        self._future.result()

    def on_end(
        self, decode: Callable[[bytes], T], on_answer: Callable[[T], object], on_error: Callable[[Exception], object]
    ) -> None:
        """Call either on_answer with the decoded answer or on_error, once and in any thread.

        The error is a grpc.RpcError, a grpc.FutureCancelledError, or the BadMessage that `decode` raised.
        """

        def ended(future: Any) -> None:
            try:
                answer = decode(future.result())
            except (grpc.RpcError, grpc.FutureCancelledError, BadMessage) as error:
                on_error(error)
            else:
                on_answer(answer)

        self._future.add_done_callback(ended)


def error_for_caller(error: Exception, address: str, *, has_secret: bool, changes_state: bool = False) -> GeraftError:
    """Convert an error of `UnaryCall.on_end` into one of geraft's errors.

    has_secret: True if this process uses a cluster secret. A failed handshake may then be reported as a mismatch of
        secrets.
    changes_state: True if the request may change the server's state. If the connection breaks after such a request was
        sent, the result is OutcomeUnknown.
    """
    if isinstance(error, grpc.RpcError):
        sent = changes_state and not failures.never_connected(error)
        return failures.error_from_rpc(error, address, sent=sent, has_secret=has_secret)
    if isinstance(error, BadMessage):
        return Unreachable(f"{address}: the answer is not from a geraft node")
    return Unreachable(f"{address}: the connection was closed")
