"""What both ends of a stream say in its metadata before the first message."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from google.protobuf.message import DecodeError

from geraft.config import MESSAGE_BYTES_MOST
from geraft.pb import geraft_pb2 as pb
from geraft.transport import wire
from geraft.transport.lazy_grpc import grpc
from geraft.transport.wire import BadMessage

HEADER_KEY = "geraft-header-bin"
"""A member opens a stream with it: the pb.Header of what will follow, so that a refusal comes at once."""
UP_KEY = "geraft-node-bin"
"""A server says with it that it takes the stream: the id of the node that does, or "-" if it is for several. A
refused stream has none."""
BYTES_KEY = "geraft-message-bytes-max"
"""Both ends say with it how large a message they take: what is larger would end the stream, and with it what others
wait for."""


def opening_header(context: grpc.ServicerContext) -> pb.Header | None:
    """The header with which a member opened the stream; None if it is no member's, or does not say so.

    Raises BadMessage.
    """
    for key, value in context.invocation_metadata() or ():
        if key == HEADER_KEY:
            try:
                header = pb.Header.FromString(value)  # type: ignore[arg-type]  # keys in -bin carry bytes
            except DecodeError:
                raise BadMessage("the header in the metadata is none") from None
            wire.check_header(header)
            return header
    return None


def say_up(context: grpc.ServicerContext, node_id: str, message_bytes_max: int) -> None:
    """Tell the other end that its stream is taken. node_id: of the node that it belongs to, if it is that of one.
    message_bytes_max: of what may come over it."""
    context.send_initial_metadata(((UP_KEY, node_id.encode() or b"-"), (BYTES_KEY, str(message_bytes_max))))


def wait_until_up(rpc: Any) -> int:
    """Block until the other end has taken the stream: how large a message it takes; 0 if it failed first."""
    metadata = rpc.initial_metadata() or ()
    return told_bytes_max(metadata) if any(key == UP_KEY for key, _ in metadata) else 0


def told_bytes_max(metadata: Iterable[tuple[str, str | bytes]]) -> int:
    """How large a message the other end takes, as it says; if it doesn't, as large as any may be."""
    for key, value in metadata:
        if key == BYTES_KEY and str(value).isdecimal():
            return int(value)
    return MESSAGE_BYTES_MOST
