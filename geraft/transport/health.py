"""The standard health service (grpc.health.v1) and the reflection service of a node's gRPC server.

Watch streams hold a thread each in native mode, as reflection streams do, so both are bounded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from grpc_health.v1 import health_pb2 as pb
from grpc_reflection.v1alpha import reflection_pb2

from geraft.threads.native import native_lock
from geraft.transport.grpc_mode import GrpcMode, Outbox
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import Room

OVERALL = ""
"""What the health service calls the server as a whole."""
HEALTH_SERVICE = "grpc.health.v1.Health"
REFLECTION_SERVICE = "grpc.reflection.v1alpha.ServerReflection"

WATCHES_MAX = 64
"""Streams at a time that watch."""

SERVING = pb.HealthCheckResponse.SERVING
NOT_SERVING = pb.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = pb.HealthCheckResponse.SERVICE_UNKNOWN


class Health:
    """Which services of a server serve: those that were told of, and OVERALL. Any thread."""

    def __init__(self, mode: GrpcMode, room: Room) -> None:
        """room: of checks."""
        self._mode = mode
        self._room = room
        self._lock = native_lock()
        self._statuses: dict[str, Any] = {OVERALL: NOT_SERVING}
        self._watches: dict[Outbox, str] = {}
        self._ended = False

    def tell(self, changes: Mapping[str, bool | None]) -> None:
        """Whether each of these services serves; None: there is no such service any more."""
        with self._lock:
            if self._ended:
                return
            changed: dict[str, Any] = {}
            for service, serving in changes.items():
                status = SERVICE_UNKNOWN if serving is None else SERVING if serving else NOT_SERVING
                if status != self._statuses.get(service, SERVICE_UNKNOWN):
                    changed[service] = status
                if serving is None:
                    self._statuses.pop(service, None)
                else:
                    self._statuses[service] = status
            for outbox, service in self._watches.items():
                if service in changed:
                    outbox.put(changed[service])

    def serves(self, service: str) -> bool | None:
        """Whether that service serves; None if there is none."""
        status = self._statuses.get(service)
        return None if status is None else status == SERVING

    @property
    def serves_all(self) -> bool:
        """Whether every service serves."""
        return all(status == SERVING for status in list(self._statuses.values()))

    def end(self) -> None:
        """Nothing is served any more; every Watch stream ends once it has said so."""
        self.tell(dict.fromkeys(list(self._statuses), False))
        with self._lock:
            self._ended = True
            watches = list(self._watches)
        for outbox in watches:
            outbox.close()

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """What a gRPC server is given to serve health."""
        check = self._room.unary(
            self._check, pb.HealthCheckRequest.FromString, pb.HealthCheckResponse.SerializeToString
        )
        watch = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=pb.HealthCheckRequest.FromString,
            response_serializer=pb.HealthCheckResponse.SerializeToString,
        )
        return [grpc.method_handlers_generic_handler(HEALTH_SERVICE, {"Check": check, "Watch": watch})]

    def _check(self, request: pb.HealthCheckRequest, context: grpc.ServicerContext) -> pb.HealthCheckResponse:
        status = self._statuses.get(request.service)
        if status is None:
            services = ", ".join(repr(service) for service in self._statuses)
            context.abort(grpc.StatusCode.NOT_FOUND, f"health is known of {services}")
        return pb.HealthCheckResponse(status=status)

    def _watch(
        self, requests: Iterator[pb.HealthCheckRequest], context: grpc.ServicerContext
    ) -> Iterator[pb.HealthCheckResponse]:
        place = self._room.enter(context)  # until we know what is to be watched
        try:
            request = self._room.read(place, requests, context)
        finally:
            place.leave()
        outbox = self._mode.outbox()
        with self._lock:
            full = len(self._watches) >= WATCHES_MAX
            if not full:
                self._watches[outbox] = request.service
                outbox.put(self._statuses.get(request.service, SERVICE_UNKNOWN))
        if full:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"{WATCHES_MAX} callers watch already: use Check")
        try:
            if self._ended or not context.add_callback(outbox.close):  # the caller is gone, or soon will be
                outbox.close()
            last: Any = None
            for status in outbox:
                while (newer := outbox.take_more()) is not None:
                    status = newer
                if status != last:
                    yield pb.HealthCheckResponse(status=status)
                last = status
        finally:
            with self._lock:
                self._watches.pop(outbox, None)


class NodeHealth:
    """The health of one node, as its server's Health tells it. Any thread.

    Of its Raft service, for calls that need a leader, and, if the server is the node's alone, of the server as a whole.
    """

    def __init__(self, health: Health, service: str, *, alone: bool) -> None:
        self._health = health
        self._service = service
        self._alone = alone
        self._running = False
        self._leader_known = False
        self._tell()

    def set_running(self, running: bool) -> None:
        """The node takes part, or begins to stop."""
        self._running = running
        self._tell()

    def set_leader_known(self, known: bool) -> None:
        self._leader_known = known
        self._tell()

    def end(self) -> None:
        """The node serves nothing any more."""
        if self._alone:
            self._health.end()
        else:
            self._health.tell({self._service: None})

    def _tell(self) -> None:
        overall = {OVERALL: self._running} if self._alone else {}
        self._health.tell({**overall, self._service: self._running and self._leader_known})


class Reflection:
    """Tells callers such as grpcurl which services and messages there are."""

    def __init__(self, services: Sequence[str], streams_max: int) -> None:
        self._services = (*services, REFLECTION_SERVICE)
        self._room = Room("reflection streams (reflection_streams_max)", streams_max)
        self._servicer: Any = None

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """What a gRPC server is given to serve reflection."""
        info = grpc.stream_stream_rpc_method_handler(
            self._info,
            request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
            response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
        )
        return [grpc.method_handlers_generic_handler(REFLECTION_SERVICE, {"ServerReflectionInfo": info})]

    def _info(self, requests: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Any]:
        place = self._room.enter(context)  # until others need it
        try:
            if self._servicer is None:
                # Here and not above: it brings asyncio with it, which a node that nobody asks need not load.
                from grpc_reflection.v1alpha.reflection import ReflectionServicer

                self._servicer = ReflectionServicer(self._services)
            yield from self._servicer.ServerReflectionInfo(requests, context)
        finally:
            place.leave()
