"""The standard health service (grpc.health.v1) and the reflection service.

In an unpatched process each Watch stream and each reflection stream occupies a thread, so their numbers are limited. At
most WATCHES_MAX callers may watch the health of a node over gRPC.

The health status is also served over HTTP (http_server.py). In a RaftHost, /ready covers all groups and /ready/GROUP
covers one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from grpc_health.v1 import health_pb2 as pb
from grpc_reflection.v1alpha import reflection_pb2

from geraft.threads.native import native_lock
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox
from geraft.transport.serving.limits import ConcurrencyLimit

OVERALL = ""
"""The health service's name for the whole server."""
HEALTH_SERVICE = "grpc.health.v1.Health"
REFLECTION_SERVICE = "grpc.reflection.v1alpha.ServerReflection"

NOT_RUNNING = "the node is starting or stopping"

WATCHES_MAX = 64
"""Maximum number of concurrent Watch streams."""

SERVING = pb.HealthCheckResponse.SERVING
NOT_SERVING = pb.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = pb.HealthCheckResponse.SERVICE_UNKNOWN


class HealthService:
    """Health status of each service of one server, and of the server as a whole (OVERALL). Safe in any thread."""

    def __init__(self, mode: GrpcMode, limit: ConcurrencyLimit) -> None:
        """Create the service, in which the whole server starts as NOT_SERVING.

        limit: the concurrency limit for health checks.
        """
        self._mode = mode
        self._limit = limit
        self._lock = native_lock()
        self._statuses: dict[str, Any] = {OVERALL: NOT_SERVING}
        self._watches: dict[Outbox, str] = {}
        self._ended = False
        self.probes: dict[str, Callable[[], str]] = {}
        """By service name: a function that returns why the service is not healthy at this moment, or "".

        A check calls it, because the status that Watch streams get may be one tick old.
        """

    def update(self, changes: Mapping[str, bool | None]) -> None:
        """Set the health of services. None removes a service."""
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
        """Whether the service is healthy; None if it is unknown."""
        status, probe = self._statuses.get(service), self.probes.get(service)
        if status is None:
            return None
        return status == SERVING if probe is None or self._ended else not probe()

    @property
    def serves_all(self) -> bool:
        """Whether all services are healthy."""
        return all(self.serves(service) is not False for service in list(self._statuses))

    def end(self) -> None:
        """Set all services to NOT_SERVING, and end every Watch stream after that."""
        self.update(dict.fromkeys(list(self._statuses), False))
        with self._lock:
            self._ended = True
            watches = list(self._watches)
        for outbox in watches:
            outbox.close()

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """gRPC handlers of the health service."""
        check = self._limit.unary(
            self._check, pb.HealthCheckRequest.FromString, pb.HealthCheckResponse.SerializeToString
        )
        watch = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=pb.HealthCheckRequest.FromString,
            response_serializer=pb.HealthCheckResponse.SerializeToString,
        )
        return [grpc.method_handlers_generic_handler(HEALTH_SERVICE, {"Check": check, "Watch": watch})]

    def _check(self, request: pb.HealthCheckRequest, context: grpc.ServicerContext) -> pb.HealthCheckResponse:
        serves = self.serves(request.service)
        if serves is None:
            services = ", ".join(repr(service) for service in self._statuses)
            context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service: this server has {services}")
        return pb.HealthCheckResponse(status=SERVING if serves else NOT_SERVING)

    def _watch(
        self, requests: Iterator[pb.HealthCheckRequest], context: grpc.ServicerContext
    ) -> Iterator[pb.HealthCheckResponse]:
        slot = self._limit.enter(context)  # until the watched service is known
        try:
            request = self._limit.read(slot, requests, context)
        finally:
            slot.release()
        outbox = self._mode.outbox()
        with self._lock:
            full = len(self._watches) >= WATCHES_MAX
            if not full:
                self._watches[outbox] = request.service
                outbox.put(self._statuses.get(request.service, SERVICE_UNKNOWN))
        if full:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"{WATCHES_MAX} callers watch already: use Check")
        try:
            if self._ended or not context.add_callback(outbox.close):  # the caller has disconnected or soon will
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
    """Health of one node within the HealthService of its server. Safe in any thread.

    The node's Raft service is healthy when the node is ready. If the node is the only user of the server, this class
    also sets the health of the whole server.
    """

    def __init__(self, health: HealthService, service: str, *, alone: bool) -> None:
        self._health = health
        self._service = service
        self._alone = alone
        self._running = False
        self._not_ready_reason = "no leader is known"
        self.probe: Callable[[], str] = lambda: self._not_ready_reason
        """Returns the present reason why writes can't succeed, in any thread; by default the one that was set last."""
        health.probes[service] = lambda: self.probe() if self._running else NOT_RUNNING
        self._update()

    def set_running(self, running: bool) -> None:
        """Set whether the node takes part in its cluster. A node sets False when it begins to stop."""
        self._running = running
        self._update()

    def set_not_ready_reason(self, reason: str) -> None:
        """Set the reason why writes can't succeed; "" if they can. Unauthenticated callers can read the reason."""
        self._not_ready_reason = reason
        self._update()

    def end(self) -> None:
        """Remove the node's service from the HealthService. If the node is its only user, end the whole
        HealthService instead."""
        if self._alone:
            self._health.end()
        else:
            self._health.update({self._service: None})
            self._health.probes.pop(self._service, None)

    def _update(self) -> None:
        overall = {OVERALL: self._running} if self._alone else {}
        self._health.update({**overall, self._service: self._running and not self._not_ready_reason})


class ReflectionService:
    """Lists services and messages for tools such as grpcurl."""

    def __init__(self, services: Sequence[str], streams_max: int) -> None:
        self._services = (*services, REFLECTION_SERVICE)
        self._limit = ConcurrencyLimit("reflection streams (reflection_streams_max)", streams_max)
        self._servicer: Any = None

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """gRPC handlers of the reflection service."""
        info = grpc.stream_stream_rpc_method_handler(
            self._info,
            request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
            response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
        )
        return [grpc.method_handlers_generic_handler(REFLECTION_SERVICE, {"ServerReflectionInfo": info})]

    def _info(self, requests: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Any]:
        slot = self._limit.enter(context)  # until another stream needs it
        try:
            if self._servicer is None:
                # Imported here, as it loads asyncio, which few nodes need.
                from grpc_reflection.v1alpha.reflection import ReflectionServicer

                self._servicer = ReflectionServicer(self._services)
            yield from self._servicer.ServerReflectionInfo(requests, context)
        finally:
            slot.release()
