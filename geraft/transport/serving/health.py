"""The standard health service (grpc.health.v1) and the reflection service.

In an unpatched process each Watch stream and each reflection stream occupies a thread, so their numbers are limited. At
most WATCHES_MAX callers may watch the health of a node over gRPC.

The health status is also served over HTTP (http_server.py). In a RaftHost, /ready covers all groups and /ready/GROUP
covers one, like the services geraft.Raft and geraft.Raft/GROUP.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from grpc_health.v1 import health_pb2 as pb
from grpc_reflection.v1alpha import reflection_pb2

from geraft.common.no_ops import return_false
from geraft.threads.native import native_rlock
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.outboxes import Outbox
from geraft.transport.serving.limits import ConcurrencyLimit

OVERALL = ""
"""The health service's name for the whole server."""
HEALTH_SERVICE = "grpc.health.v1.Health"
REFLECTION_SERVICE = "grpc.reflection.v1alpha.ServerReflection"

NOT_RUNNING = "the node is starting or stopping"
GROUP_IS_DOWN = "the node of a group has failed or has not started yet"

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
        self._lock = native_rlock()
        self._statuses: dict[str, Any] = {OVERALL: NOT_SERVING}
        self._watches: dict[Outbox, str] = {}
        self._ended = False
        self.probes: dict[str, Callable[[], str]] = {}
        """By service name: a function that returns why the service is not healthy at this moment, or "".

        A check calls it, because the status that Watch streams get may be one tick old.
        """
        self.reads: dict[str, Callable[[], str]] = {}
        """By service name: a function that blocks for a current read, and returns why it has failed, or ""."""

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

    def check(self, service: str) -> tuple[bool | None, str]:
        """Answer a probe like `serves` and `reason_of`. A healthy service must also pass its read, which may block."""
        serves = self.serves(service)
        if not serves:
            return serves, self.reason_of(service)
        failure = self.reads[service]() if service in self.reads else ""
        return not failure, failure

    def serves(self, service: str) -> bool | None:
        """Whether the service is healthy; None if it is unknown."""
        status, probe = self._statuses.get(service), self.probes.get(service)
        if status is None:
            return None
        return status == SERVING if probe is None or self._ended else not probe()

    def reason_of(self, service: str) -> str:
        """Return why the service is not healthy; "" if it is, or if no reason is known."""
        probe = self.probes.get(service)
        return probe() if probe is not None else ""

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
        serves, _ = self.check(request.service)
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


class HostHealth(HealthService):
    """The HealthService of a RaftHost, with a service for each group and one for the readiness of the host.

    The host is ready if it runs and all expected groups are ready. A declared group stays expected after its node
    has failed, and is not ready then. Any other group is expected only while it has a node.

    ready_service: the name of the service for the readiness of the host.
    """

    def __init__(self, mode: GrpcMode, limit: ConcurrencyLimit, ready_service: str) -> None:
        super().__init__(mode, limit)
        self._ready_service = ready_service
        self._declared: set[str] = set()
        self._expected: set[str] = set()
        self._removed: set[str] = set()
        self.probes[ready_service] = self._not_ready_reason
        self.update({})

    def declare(self, groups: Iterable[str]) -> None:
        """Make the readiness of the host depend on these groups, also while they have no node."""
        names = list(groups)
        self._declared = {f"{self._ready_service}/{group}" for group in names}
        self.expect(names)

    def expect(self, groups: Iterable[str]) -> None:
        """Make the readiness of the host depend again on those of the groups that were declared."""
        services = self._declared.intersection(f"{self._ready_service}/{group}" for group in groups)
        with self._lock:
            self._expected.update(services)
            self.update({service: False for service in services if service not in self.probes})

    def release(self, group: str) -> None:
        """Make the readiness of the host independent of the group. The group's service ends with its node."""
        service = f"{self._ready_service}/{group}"
        with self._lock:
            self._expected.discard(service)
            self.update({} if service in self.probes else {service: None})

    def update_group(self, service: str, *, is_ready: bool, is_removed: bool) -> None:
        """Set the health of a group's node. The host does not wait for a node that was removed from its cluster."""
        with self._lock:
            if service not in self.probes:
                return  # the node has ended
            if service not in self._statuses:  # a new node of an undeclared group
                self._expected.add(service)
            if is_removed:
                self._removed.add(service)
            else:
                self._removed.discard(service)
            self.update({service: is_ready})

    def detach(self, service: str) -> None:
        """Remove the probe of a node that has ended, and its service unless the group is still expected."""
        with self._lock:
            self._removed.discard(service)
            if service not in self._declared:
                self._expected.discard(service)
            self.update({service: False if service in self._expected else None})
            self.probes.pop(service, None)

    def update(self, changes: Mapping[str, bool | None]) -> None:
        with self._lock:
            super().update(changes)
            is_ready = all(self._statuses.get(service) == SERVING for service in self._required_services())
            super().update({self._ready_service: is_ready})

    def reason_of(self, service: str) -> str:
        if service in self._expected and service not in self.probes:
            return GROUP_IS_DOWN
        return super().reason_of(service)

    def _required_services(self) -> list[str]:
        with self._lock:
            return [OVERALL, *(self._expected - self._removed)]

    def _not_ready_reason(self) -> str:
        for service in self._required_services():
            if self.serves(service) is False:
                return self.reason_of(service) or NOT_RUNNING
        return ""


class NodeHealth:
    """Health of one node within the HealthService of its server. Safe in any thread.

    The node's Raft service is healthy when the node is ready. If the node is the only user of the server, this class
    also sets the health of the whole server.
    """

    def __init__(self, health: HealthService, service: str) -> None:
        self._health = health
        self._service = service
        self._running = False
        self._not_ready_reason = "no leader is known"
        self.probe: Callable[[], str] = self._last_reason
        """Returns the present reason why writes can't succeed, in any thread; by default the one that was set last."""
        self.is_removed: Callable[[], bool] = return_false
        """Returns whether the node was removed from its cluster, in any thread."""
        health.probes[service] = lambda: self.probe() if self._running else NOT_RUNNING
        self._update()

    def _last_reason(self) -> str:
        return self._not_ready_reason

    def require_read(self, read: Callable[[], str]) -> None:
        """Let probes succeed only if this function, which may block, returns no failure."""
        self._health.reads[self._service] = read

    def set_running(self, running: bool) -> None:
        """Set whether the node takes part in its cluster. A node sets False when it begins to stop."""
        self._running = running
        self._update()

    def set_not_ready_reason(self, reason: str) -> None:
        """Set the reason why writes can't succeed; "" if they can. Unauthenticated callers can read the reason."""
        self._not_ready_reason = reason
        self._update()

    def end(self) -> None:
        """Detach the node from the health of its host. Without a host, end the whole HealthService."""
        if isinstance(self._health, HostHealth):
            self._health.detach(self._service)
        else:
            self._health.end()

    def _update(self) -> None:
        is_ready = self._running and not self._not_ready_reason
        if isinstance(self._health, HostHealth):
            self._health.update_group(self._service, is_ready=is_ready, is_removed=self.is_removed())
        else:
            self._health.update({OVERALL: self._running, self._service: is_ready})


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
