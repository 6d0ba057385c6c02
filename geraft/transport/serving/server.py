"""The gRPC service of a node, and the servers that offer it: RaftServer on a port of its own, HostedServer on a gRPC
server of the host application."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from geraft.common.logs import Logger
from geraft.common.platform import can_find_users_of_peers
from geraft.config import Config
from geraft.errors import AccessDenied, GeraftError, NodeStopped, UnknownGroup
from geraft.names import is_loopback, split_address
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import native_lock
from geraft.transport.clients.admin import AdminRpcs
from geraft.transport.clients.call_server import CallService, UnaryCallRpcs
from geraft.transport.clients.feed_rpcs import FeedRpcs
from geraft.transport.clients.unary_server import UnaryMethods
from geraft.transport.members.peer_inbound import InboundStreamRegistry, PeerInbox, PeerRpcs
from geraft.transport.members.snapshots import SnapshotRpcs
from geraft.transport.protocol import failures
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.groups import group_in_metadata, unknown_group
from geraft.transport.protocol.grpc_mode import GrpcMode
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import STORE_KEY, Context, OpenStreams, store_refusal, with_failure_status
from geraft.transport.protocol.unary_call import UnaryCall
from geraft.transport.services import Services
from geraft.transport.serving import grpc_server
from geraft.transport.serving.authorization import Authorizer, TlsAuthorizer
from geraft.transport.serving.grpc_server import START_SECONDS, LazyGrpcServer
from geraft.transport.serving.health import HEALTH_SERVICE, ReflectionService
from geraft.transport.serving.limits import ConcurrencyLimit, ServerLimits, client_for_quotas
from geraft.transport.serving.listening_sockets import bind, exposed_without_tls
from geraft.transport.serving.local_users import HealthOnly, LocalUsers
from geraft.transport.serving.port import Port, ServeConnection, ServeHttp
from geraft.transport.serving.tls_terminator import TlsTerminator

log = Logger(__name__)

SERVICE = "geraft.Raft"

END_SECONDS = 1.0
"""Time for remaining connections to close after the servers have stopped."""
REFUSALS_MAX = 256
"""Number of RPCs above the concurrency limits that gRPC still passes to the handlers, so that they can reject them
with an error of geraft. gRPC itself answers any further RPC with RESOURCE_EXHAUSTED."""


class _NodeHandler(grpc.GenericRpcHandler):
    """Restricts handlers to the RPCs that are meant for one node. Other RPCs would be answered from the wrong state.

    refusal: a function that takes the metadata of an RPC and returns the error to reject it with, or None if the RPC is
    meant for the node.
    """

    def __init__(self, inner: grpc.GenericRpcHandler, refusal: Callable[[Any], GeraftError | None]) -> None:
        self._inner = inner
        self._refusal = refusal

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        found = self._inner.service(handler_call_details)
        if found is None:
            return None
        refusal = self._refusal(handler_call_details.invocation_metadata)
        if refusal is None:
            return found

        def refuse(requests: Any, context: Context) -> Any:
            failures.abort(context, refusal)

        return grpc.stream_stream_rpc_method_handler(refuse)  # this type fits every RPC, as no message is read


class RaftHandlers:
    """The service geraft.Raft for one node. It validates all messages before they reach the node.

    group: name of the node's group. RPCs for another group are rejected.
    services_of: a function that returns the node of any group in the process, or raises UnknownGroup. It is used when a
        call in a Call stream specifies its own group. By default only this node is available.
    server_limits, authorizer: the limits and the authorization of the server.
    """

    def __init__(
        self,
        services: Services,
        mode: GrpcMode,
        config: Config,
        group: str = "",
        services_of: Callable[[str], Services] | None = None,
        server_limits: ServerLimits | None = None,
        authorizer: Authorizer | None = None,
    ) -> None:
        self._server_limits = server_limits = server_limits or ServerLimits(config)
        authorizer = authorizer or Authorizer()
        self.services = services
        self._group = group
        self._services_of_others = services_of
        self._streams = OpenStreams(mode)
        self.inbound = PeerInbox(services)
        self.members = InboundStreamRegistry(services, self.inbound, server_limits.newcomers)
        self._member_rpcs = PeerRpcs(services, self.inbound, self.members, mode, config, self._streams, authorizer)
        self._snapshots = SnapshotRpcs(services, server_limits, self._streams, authorizer)
        self.calls = CallService(self._services_of, mode, config.message_bytes_max, server_limits, authorizer)
        self._unary_calls = UnaryCallRpcs(services, config.message_bytes_max, server_limits, authorizer)
        self._admin = AdminRpcs(services, server_limits, authorizer)
        self._feeds = FeedRpcs(services, int(config.message_bytes_max), authorizer)

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the handlers for a gRPC server. RPCs for another group or another store are rejected.

        gRPC passes messages as bytes. The handlers decode them, so that they can explain why a message is invalid.
        """
        return _NodeHandler(self._every_method(), self._refusal)

    def _refusal(self, metadata: Any) -> GeraftError | None:
        group = group_in_metadata(metadata)
        if group not in ("", self._group):
            return self._no_such_group(group)
        return store_refusal(dict(metadata or ()).get(STORE_KEY, b""), self.services)

    def unary_methods(self) -> UnaryMethods:
        """Return the unary RPCs that are served in frames as well as over gRPC."""
        return {
            "TakeSnapshot": (self._server_limits.admin_requests, self._snapshots.take_snapshot),
            "ReadFeed": (self._server_limits.feeds, self._feeds.read_feed),
            "ReadSignals": (self._server_limits.signals, self._feeds.read_signals),
            **self._admin.methods(),
        }

    def _every_method(self) -> grpc.GenericRpcHandler:
        server_limits, stream = self._server_limits, grpc.stream_stream_rpc_method_handler
        members, snapshots, calls = self._member_rpcs, self._snapshots, self._unary_calls

        def unary(limit: ConcurrencyLimit, handler: Callable[[Any, Context], bytes], take: Any = None) -> Any:
            taken = with_failure_status(take) if take is not None else None
            return limit.unary(with_failure_status(handler), take=taken, owner_of=self._owner_of)

        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "SendAppendEntry": stream(members.send_append_entry),
                "SendHeartbeat": stream(members.send_heartbeat),
                "RequestVote": unary(server_limits.votes, members.request_vote),
                "TimeoutNow": unary(server_limits.votes, members.timeout_now),
                "GetSnapshot": stream(snapshots.get_snapshot),
                "Backup": stream(snapshots.backup),
                "Call": stream(self.calls.serve),
                "RequestApply": unary(server_limits.calls, calls.request_apply, calls.take_apply),
                "RequestCommit": unary(server_limits.calls, calls.request_commit, calls.take_commit),
                "OpenSession": unary(server_limits.calls, calls.open_session),
                "CloseSession": unary(server_limits.calls, calls.close_session),
                **{method: unary(limit, handler) for method, (limit, handler) in self.unary_methods().items()},
            },
        )

    def _owner_of(self, context: Context) -> str:
        try:
            return client_for_quotas(self.calls.authorizer.caller(context))
        except AccessDenied:  # the connection ended after the role check
            return ""

    def _no_such_group(self, group: str) -> UnknownGroup:
        return unknown_group(group, f"node {self.services.node_id}", (self._group,) if self._group else ())

    def _services_of(self, group: str) -> Services:
        if group in ("", self._group):
            return self.services
        if self._services_of_others is None:
            raise self._no_such_group(group)
        return self._services_of_others(group)

    @property
    def sessions(self) -> int:
        """Number of callers' open streams."""
        return len(self.calls.open)

    def tune(self, config: Config) -> None:
        """Apply another config. Safe in any thread."""
        self._member_rpcs.config = config

    def close(self) -> None:
        """End all open streams. Safe in any thread."""
        self.calls.open.close()
        self._streams.close()


class RaftServer:
    """A server with its own port. It serves the given handlers, and reflection if the config enables it.

    hub: the hub that owns the port and relays gRPC connections.
    frames, http: servers for the other protocols of the port.
    tls, authorizer: credentials and authorization; None for a server without TLS.
    """

    def __init__(
        self,
        handlers: Callable[[], Sequence[grpc.GenericRpcHandler]],
        mode: GrpcMode,
        listen: str,
        config: Config,
        rpcs_max: int,
        *,
        hub: HubThread,
        frames: ServeConnection | None = None,
        http: ServeHttp | None = None,
        tls: Tls | None = None,
        authorizer: Authorizer | None = None,
        insecure: bool = False,
    ) -> None:
        """Create the server without binding its port yet.

        rpcs_max: the maximum number of RPCs that the handlers serve at a time.
        insecure: if True, a server without TLS serves all users, and may listen at an address that other machines can
            reach.
        """
        self._hub = hub
        self._terminator = (
            TlsTerminator(hub, tls, authorizer) if tls and isinstance(authorizer, TlsAuthorizer) else None
        )
        self._authorizer = authorizer or Authorizer()
        self._insecure = insecure
        self._frames = frames
        self._http = http
        self._port: Port | None = None
        self._rpcs_max = rpcs_max + config.reflection_streams_max + REFUSALS_MAX
        self._handlers = handlers
        self._mode = mode
        self._executor = mode.executor(self._rpcs_max)
        self._listen = listen
        self._config = config
        self._behind: list[LazyGrpcServer] = []
        self._stopped = False
        self.address = ""
        """Address with the actual port; set by `start`."""
        self.owner = 0
        """Id of a user that is served besides the process's own. Set it before `start`."""

    def start(self) -> None:
        """Bind the port and serve. Port 0 picks a free one. Raises AddressInUse, or ConfigError if this machine does
        not have the address."""
        self._mode.call(self._start, timeout_seconds=START_SECONDS)

    def _served(self) -> list[grpc.GenericRpcHandler]:
        handlers = [*self._handlers()]
        if self._config.reflection_streams_max:
            handlers += ReflectionService((SERVICE, HEALTH_SERVICE), self._config.reflection_streams_max).handlers()
        return [self._authorizer.guard(each) for each in handlers]

    def _start(self) -> None:
        mode, executor, config, rpcs_max = self._mode, self._executor, self._config, self._rpcs_max
        listeners, address, exposed = bind(self._listen)
        try:
            if exposed and (self._terminator is None or self._terminator.accepts_plaintext):
                if self._terminator is None and not self._insecure:
                    raise exposed_without_tls(address)
                log.warning("%s is open without TLS: other machines can take all its data, and the cluster", address)
            new_server = partial(LazyGrpcServer, mode=mode, executor=executor, config=config, rpcs_max=rpcs_max)
            behind, users = new_server(self._served), None
            if self._terminator is None and not self._insecure and can_find_users_of_peers(listeners[0]):
                users = LocalUsers(self.owner, new_server(lambda: [HealthOnly(each) for each in self._served()]))
            self._behind = [behind] if users is None else [behind, users.health_server]
        except BaseException:
            for listener in listeners:
                listener.close()
            raise
        port = self._port = Port(
            self._hub, listeners, behind, grpc_server.relayed_max(), self._frames, self._http, self._terminator, users
        )
        self.address = address
        if not self._stopped:
            self._hub.call(port.begin, timeout_seconds=START_SECONDS)
        elif self._port is port:  # the thread that waited for this start was interrupted and called stop() too early
            self._port, self._behind = None, []
            for listener in listeners:
                listener.close()

    def listen_unix(self, path: str, serve: ServeConnection) -> None:
        """Also listen on a Unix socket at this path, for processes of the same user. Call this after `start`. Raises
        OSError."""
        if self._port is not None:
            self._hub.call(self._port.listen_unix, path, serve, timeout_seconds=START_SECONDS)

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        """Accept no more RPCs, and give the running RPCs grace_seconds to finish. Returns within timeout_seconds."""
        self._stopped = True  # before anything else, for a start in progress
        behind, self._behind = self._behind, []
        port, self._port = self._port, None
        try:
            if port is not None:
                self._hub.call(port.close, timeout_seconds=timeout_seconds)
        finally:
            for server in behind:
                server.stop(grace_seconds, timeout_seconds)
            self._executor.shutdown(wait=False)  # gRPC leaves that to the executor's owner
            if port is not None:
                self._hub.call(port.end, END_SECONDS, timeout_seconds=timeout_seconds)


PROBE_BYTES = 5 * 1024 * 1024
"""A message size that a gRPC server with default options rejects."""
PROBE_SECONDS = 60.0
"""Longest wait for the host application to start its server."""
WORKERS_MIN = 24
"""Minimum number of server threads for a cluster of three. Each peer occupies two threads, and each client stream
one."""


class HostedHandler(grpc.GenericRpcHandler):
    """Routes RPCs on the host application's gRPC server to the node.

    The handler is added to that server before the server starts. The node may start and stop at any later time.
    """

    def __init__(self, server: grpc.Server) -> None:
        self._server = server
        self._lock = native_lock()
        self._inner: tuple[grpc.GenericRpcHandler, ...] = ()
        _warn_if_too_few_workers(server)
        server.add_generic_rpc_handlers((self,))

    def open(self, *inner: grpc.GenericRpcHandler) -> None:
        self._inner = inner

    def close(self) -> None:
        self._inner = ()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method: Any = handler_call_details.method
        for handler in self._inner:
            found = handler.service(handler_call_details)
            if found is not None:
                return found
        if not self._inner and method.startswith(f"/{SERVICE}/"):
            return grpc.stream_stream_rpc_method_handler(_not_running)
        return None


def _not_running(requests: Any, context: grpc.ServicerContext) -> Any:
    failures.abort(context, NodeStopped("no node runs on this server"))


def _warn_if_too_few_workers(server: Any) -> None:
    """Log a warning if the executor seems too small. gRPC does not reveal its executor, so this relies on private
    attributes."""
    pool = getattr(getattr(server, "_state", None), "thread_pool", None)
    workers = getattr(pool, "_max_workers", None)
    if isinstance(workers, int) and workers < WORKERS_MIN:
        log.warning(
            "the server's executor has %d threads: each peer holds two of them and each caller's stream one, so make it"
            " larger, or take geraft.service.grpc_executor()",
            workers,
        )


class HostedServer:
    """Adapts a gRPC server of the host application to the interface of RaftServer. The application starts and stops
    that server."""

    def __init__(
        self,
        hosted_handler: HostedHandler,
        handlers: Sequence[grpc.GenericRpcHandler],
        mode: GrpcMode,
        listen: str,
        config: Config,
        tls: Tls | None = None,
    ) -> None:
        self._tls = tls
        self._hosted_handler = hosted_handler
        self._handlers = handlers
        self._mode = mode
        self._config = config
        self._stopped = False
        self.address = listen
        """Address at which the host application's server can be reached."""

    def start(self) -> None:
        """Accept RPCs as soon as the host application's server runs."""
        host, _ = split_address(self.address)
        if self._tls is None and not is_loopback(host):
            log.warning(
                "the gRPC server at %s takes calls to its node without TLS: other machines can take all its data, and"
                " the cluster",
                self.address,
            )
        self._hosted_handler.open(*self._handlers)
        self._mode.spawn(self._probe, name="geraft server probe")

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        """Accept no more RPCs; the server and its other services continue."""
        self._stopped = True
        self._hosted_handler.close()

    def _probe(self) -> None:
        """Send a large message to the server, and log an error if it is rejected.

        This detects a server that was created without raft_server_options(), before the first large command fails.
        """
        channel = Dialer.of(self._config, tls=self._tls).channel(self.address)
        padding = b"\xfa\x07" + _varint(PROBE_BYTES) + bytes(PROBE_BYTES)  # a field that none of geraft's messages has
        try:
            UnaryCall(channel, "Status", padding, timeout_seconds=PROBE_SECONDS, wait_for_ready=True).wait()
        except grpc.RpcError as error:
            status: Any = error
            if status.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and not self._stopped:
                log.error(
                    "the gRPC server at %s takes no message of %d bytes (%s), so entries may never reach this node:"
                    " make it with options=geraft.raft_server_options()",
                    self.address,
                    PROBE_BYTES,
                    status.details(),
                )
        except Exception as error:  # the probe is optional
            log.debug("the server at %s could not be probed: %s", self.address, error)
        finally:
            self._mode.enter(channel.close, name="geraft server probe")


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
