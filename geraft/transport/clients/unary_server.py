"""Server side of unary RPCs in frames. The client side is unary_client.py.

The handlers, their concurrency limits and the checks of role, group and store are those of the gRPC service. A
connection carries one RPC at a time, so a long wait or a large answer delays no other RPC.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, cast

import gevent
from gevent.event import Event

from geraft.common.logs import Logger
from geraft.errors import AccessDenied, GeraftError, Rejected, Unreachable
from geraft.names import abridged
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, run_and_answer, sleep
from geraft.transport.clients.call_server import CallService
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.frames import FrameConnection, FrameOutbox, Frames
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.rpcs import STORE_KEY, Context, store_refusal
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.authorization import TLS_REQUIRED
from geraft.transport.serving.limits import (
    REQUEST_SECONDS,
    SLOWEST_BYTES,
    UNTAKEN_SECONDS,
    ConcurrencyLimit,
    ConcurrencySlot,
    client_for_quotas,
)

log = Logger(__name__)

STOP_POLL_SECONDS = 0.005

UnaryMethods = Mapping[str, tuple[ConcurrencyLimit, Callable[[bytes, Context], bytes]]]
"""The concurrency limit and the handler of each RPC, by the name of its method."""


class FramedContext:
    """The part of grpc.ServicerContext that unary handlers use.

    peer: the name under which the authorizer has registered the caller.
    at_end: closed when the answer was sent or the connection has ended.
    """

    def __init__(self, request: pb.UnaryReq, token: str, peer: str, at_end: ExitStack) -> None:
        self._deadline: float = monotonic() + request.timeout_ms / 1000
        self._metadata: dict[str, str | bytes] = {**request.metadata, "authorization": f"Bearer {token}"}
        self._peer = peer
        self._at_end = at_end

    def time_remaining(self) -> float:
        return max(self._deadline - monotonic(), 0.0)

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return tuple(self._metadata.items())

    def peer(self) -> str:
        return self._peer

    def add_callback(self, callback: Callable[[], object]) -> bool:
        self._at_end.callback(callback)
        return True


class FramedUnaryService:
    """Serves connections for unary RPCs, each in a greenlet of the hub. The handlers run where they may block."""

    def __init__(self, calls: CallService, methods: UnaryMethods, mode: GrpcMode) -> None:
        self._calls = calls
        self._methods = methods
        self._mode = mode
        self._running: set[Any] = set()
        self._is_stopping = False

    def serve(
        self, connection: FrameConnection, frames: Frames, hello: pb.CallerHelloReq, identified: Callable[[], object]
    ) -> None:
        """Answer RPCs until the connection ends. An error that this method raises is reported to the caller."""
        calls, outbox = self._calls, connection.outbox
        if connection.caller is None and not calls.authorizer.accepts_plaintext:
            raise AccessDenied(TLS_REQUIRED)  # also on the Unix socket, because the audit log names the caller
        identity = calls.authorizer.identity_in_frames(connection.caller, hello.token)
        calls.services_of(hello.group)
        owner = client_for_quotas(identity)
        slot = calls.server_limits.unary_connections.acquire(outbox.close, owner)
        sent = Event()
        answering: Any = None
        try:
            identified()
            connection.share, connection.patience_seconds = calls.server_limits.share_for(identity), REQUEST_SECONDS
            connection.bytes_max = calls.message_bytes_max
            connection.accept_hello(calls.message_bytes_max)
            outbox.drained = sent.set  # only the hub writes to this connection
            for kind, encoded in frames:
                if kind == pb.ITEM_KIND_UNARY_REQ:
                    if answering is not None:
                        answering.join()
                    request = wire.parse(pb.UnaryReq.FromString, encoded)
                    slot.idle_since = None
                    answering = gevent.spawn(self._answer, connection, hello, request, slot, sent)
                    self._running.add(answering)
                    answering.rawlink(self._running.discard)
                elif kind != pb.ITEM_KIND_KEEPALIVE_REQ:
                    raise BadMessage(f"a frame of kind {kind} is not a unary request")
                elif not outbox.waiting_count:
                    outbox.put((pb.ITEM_KIND_KEEPALIVE_REP, b""))
        finally:
            self._running.discard(answering)  # a stop need not wait for an answer that has no receiver
            slot.release()
            sent.set()

    def _answer(
        self,
        connection: FrameConnection,
        hello: pb.CallerHelloReq,
        request: pb.UnaryReq,
        slot: ConcurrencySlot,
        sent: Event,
    ) -> None:
        with ExitStack() as at_end:
            try:
                answer = pb.UnaryRep(message=self._run_handler(connection, hello, request, slot.owner, at_end))
            except Exception as error:
                if not isinstance(error, failures.EXPECTED):
                    log.exception("an RPC failed")
                answer = pb.UnaryRep(failure=failures.failure_of_handler(error))
            _send(connection.outbox, answer.SerializeToString(), sent)
        slot.idle_since = monotonic()

    def _run_handler(
        self, connection: FrameConnection, hello: pb.CallerHelloReq, request: pb.UnaryReq, owner: str, at_end: ExitStack
    ) -> bytes:
        """Check the request, and return the answer of its handler. Each handler limits its own waits."""
        if self._is_stopping:
            raise Unreachable("the node is stopping")  # as from a closed port, so that the caller asks another node
        if request.method not in self._methods:
            raise Rejected(f"unknown method {abridged(request.method)}: the caller has a newer release of geraft")
        authorizer = self._calls.authorizer
        peer = at_end.enter_context(authorizer.registered(connection.caller))
        context = cast(Context, FramedContext(request, hello.token, peer, at_end))
        authorizer.check_rpc(f"/geraft.Raft/{request.method}", context)
        if refusal := store_refusal(request.metadata.get(STORE_KEY, b""), self._calls.services_of(hello.group)):
            raise refusal
        limit, handler = self._methods[request.method]
        slot = limit.acquire(lambda: False, owner)
        slot.idle_since = None
        at_end.callback(slot.release)
        waiter = Waiter()
        self._mode.spawn(run_and_answer, waiter, handler, request.message, context, name="geraft rpc")
        answer: bytes = waiter.result(None, GeraftError)
        return answer

    def stop(self, grace_seconds: float) -> None:
        """Reject further RPCs, and wait at most grace_seconds for the answers of the running ones."""
        self._is_stopping = True
        deadline = monotonic() + grace_seconds
        while self._running and monotonic() < deadline:
            sleep(STOP_POLL_SECONDS)


def _send(outbox: FrameOutbox, answer: bytes, sent: Event) -> None:
    """Block until the answer is written to the socket. Close the connection if the caller reads too slowly."""
    sent.clear()
    outbox.put((pb.ITEM_KIND_UNARY_REP, answer))
    while left_bytes := outbox.waiting_bytes:
        if sent.wait(UNTAKEN_SECONDS):
            return
        if left_bytes - outbox.waiting_bytes < UNTAKEN_SECONDS * SLOWEST_BYTES:
            outbox.close()
