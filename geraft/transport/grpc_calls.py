"""Callers' calls over gRPC: rpc Call. For a server that takes no frames."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from geraft.common.logs import Logger
from geraft.config import ENVELOPE_BYTES
from geraft.errors import GeraftError, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.transport import failures, wire
from geraft.transport.call_client import CallStream
from geraft.transport.dialer import LazyChannel
from geraft.transport.groups import metadata_of
from geraft.transport.grpc_mode import GrpcMode
from geraft.transport.lazy_grpc import grpc
from geraft.transport.opening import BYTES_KEY, wait_until_up
from geraft.transport.wire import BadMessage

log = Logger(__name__)

_CALL = "/geraft.Raft/Call"


class GrpcCalls(CallStream):
    """A CallStream over a channel.

    group: which of the other end's groups is meant by calls that name none. header: metadata with which a member says
    who it is. options: those of a CallStream.
    """

    def __init__(
        self,
        channel: LazyChannel,
        mode: GrpcMode,
        peer: str,
        *,
        group: str = "",
        header: tuple[tuple[str, bytes], ...] = (),
        **options: Any,
    ) -> None:
        self._outbox = mode.outbox()
        super().__init__(peer, self._outbox, **options)
        self._channel = channel
        self._mode = mode
        self._metadata: Any = (*metadata_of(group), *header, (BYTES_KEY, str(channel.message_bytes_max)))
        self._up = mode.outbox()
        """Told once when the stream is up: nothing is taken for sent before."""
        self._rpc: Any = None
        mode.spawn(self._run, name="geraft call stream")

    def close(self) -> None:
        rpc = self._rpc
        if rpc is not None:
            self._mode.enter(rpc.cancel, name="geraft call stream close")
        self._break(Unreachable(f"the connection to {self._peer} was closed"))

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        super()._break(error, taken)
        self._up.close()

    def _run(self) -> None:
        """Read the answers; runs beside, until the stream breaks."""
        error: GeraftError = Unreachable(f"{self._peer} closed the connection")
        taken: int | None = None
        try:
            open_call: Any = self._channel.get().stream_stream(_CALL)
            rpc = self._rpc = open_call(self._requests(), metadata=self._metadata)
            if self._error is not None:  # closed meanwhile
                rpc.cancel()
            if bytes_max := wait_until_up(rpc):
                self._request_bytes_max = min(bytes_max, self._channel.message_bytes_max) - ENVELOPE_BYTES
                self._up.put(True)
            for encoded in rpc:
                self._answered(wire.parse(pb.CallRep.FromString, encoded))
        except grpc.RpcError as failed:
            error = failures.error_from_rpc(failed, self._peer)
            taken = failures.taken_of(failed)
        except BadMessage as bad:
            error = Unreachable(f"{self._peer}: {bad}")
        except Exception as unexpected:
            if not isinstance(unexpected, ValueError):  # which a closed channel raises
                log.exception("the call stream to %s failed", self._peer)
            error = Unreachable(f"{self._peer}: {unexpected}")
        finally:
            self._break(error, taken)

    def _requests(self) -> Iterator[bytes]:
        """What the calls that wait are packed into; runs where gRPC consumes it."""
        if not next(self._up, False):
            return
        for first in self._outbox:
            yield from self._messages(first)
            if self._error is not None:
                return
