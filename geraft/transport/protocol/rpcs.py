"""Common parts of all RPCs: errors, deadlines, open streams, and the metadata that both ends exchange before the first
message."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from geraft.common.logs import Logger
from geraft.config import MESSAGE_BYTES_MOST
from geraft.errors import NodeStopped, WrongCluster
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import native_lock
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox, SendQueue
from geraft.transport.protocol.wire import BadMessage

log = Logger(__name__)


if TYPE_CHECKING:
    Context = grpc.ServicerContext
else:
    Context = Any


def with_failure_status[T](handler: Callable[[Any, Context], T]) -> Callable[[Any, Context], T]:
    """Turn every exception of the handler into a gRPC status and a pb.Failure."""

    def serve(request: Any, context: Context) -> T:
        try:
            return handler(request, context)
        except Exception as error:
            if not isinstance(error, failures.EXPECTED):
                log.exception("an RPC failed")
            failures.abort(context, error)
            raise

    return serve


def limited_by_deadline(context: Context, seconds: float) -> float:
    """The given time, or what remains of the RPC's deadline if that is less."""
    remaining = context.time_remaining()  # None without a deadline, although the type stubs exclude it
    return min(seconds, float(remaining)) if remaining is not None else seconds


class OpenStreams:
    """The set of streams that a server is serving, each represented by its outbox. Safe in any thread."""

    def __init__(self, mode: GrpcMode) -> None:
        self._mode = mode
        self._lock = native_lock()
        self._open: set[SendQueue] = set()
        self._closed = False

    def __len__(self) -> int:
        return len(self._open)

    @contextmanager
    def opened(self, context: Context) -> Iterator[Outbox]:
        """Create the outbox of a stream, and keep it registered within the context. Items that remain at the end are
        dropped."""
        outbox = self._mode.outbox()
        try:
            self.add(outbox)
        except NodeStopped as stopping:
            failures.abort(context, stopping)
        try:
            yield outbox
        finally:
            outbox.close()
            self.discard(outbox)

    def add(self, outbox: SendQueue) -> None:
        """Register a stream. Raises NodeStopped."""
        with self._lock:
            if self._closed:
                raise NodeStopped("the node is stopping")
            self._open.add(outbox)

    def discard(self, outbox: SendQueue) -> None:
        with self._lock:
            self._open.discard(outbox)

    def close(self) -> None:
        """End all streams and accept no more."""
        with self._lock:
            self._closed = True
            outboxes = list(self._open)
        for outbox in outboxes:
            outbox.close()


HEADER_KEY = "geraft-header-bin"
"""Metadata key for the pb.Header with which a member opens a stream. With it, the server can reject the member
before the first message."""
UP_KEY = "geraft-node-bin"
"""Metadata key that a server sends when it accepts a stream, and omits when it rejects one. The value is the id of
the server's node, or "-" if the server has several nodes."""
BYTES_KEY = "geraft-message-bytes-max"
"""Metadata key with which each end announces the largest message that it accepts. A larger message would end the stream
for all callers that share it."""
STORE_KEY = "geraft-store-bin"
"""Metadata key that identifies the node that an RPC is meant for, by the node's store_name.

The server must compare the value with its own store_name, because a gRPC channel reconnects automatically, perhaps to a
different node.
"""


def store_name(cluster_id: str, store_id: str) -> bytes:
    """The value of STORE_KEY for a node; empty if its store is unknown."""
    return f"{cluster_id} {store_id}".encode() if store_id else b""


def store_metadata(store: bytes) -> tuple[tuple[str, bytes], ...]:
    """Return metadata that restricts an RPC to the node with this store_name. An empty name gives no restriction."""
    return ((STORE_KEY, store),) if store else ()


def store_refusal(store: bytes, node: wire.MessageSender) -> WrongCluster | None:
    """Return the error for a request that is meant for another store; None if the store_name is empty or matches the
    node."""
    if store in (b"", store_name(node.cluster_id, node.store_id)):
        return None
    return WrongCluster(
        f"node {node.node_id} of cluster {node.cluster_id} has taken the address of the node that this request is for"
    )


def opening_header(context: grpc.ServicerContext) -> pb.Header | None:
    """Header with which a member opened the stream; None if the caller is no member or sent none. Raises BadMessage."""
    for key, value in context.invocation_metadata() or ():
        if key == HEADER_KEY:
            try:
                header = pb.Header.FromString(value)  # type: ignore[arg-type]  # keys in -bin carry bytes
            except DecodeError:
                raise BadMessage("the header in the metadata is invalid") from None
            wire.check_header(header)
            return header
    return None


def accept_stream(context: grpc.ServicerContext, node_id: str, message_bytes_max: int) -> None:
    """Accept a stream.

    node_id: id of the node that serves the stream; "" if there are several nodes.
    message_bytes_max: size of the largest message that may arrive.
    """
    context.send_initial_metadata(((UP_KEY, node_id.encode() or b"-"), (BYTES_KEY, str(message_bytes_max))))


def wait_until_accepted(rpc: Any) -> int:
    """Block until the server has accepted the stream.

    Returns the size of the largest message that the server accepts, or 0 if the stream failed.
    """
    metadata = rpc.initial_metadata() or ()
    return announced_bytes_max(metadata) if any(key == UP_KEY for key, _ in metadata) else 0


def announced_bytes_max(metadata: Iterable[tuple[str, str | bytes]]) -> int:
    """Return the largest message size that the other end accepts, or the highest possible limit if it announced
    none."""
    for key, value in metadata:
        if key == BYTES_KEY and str(value).isdecimal():
            return int(value)
    return MESSAGE_BYTES_MOST
