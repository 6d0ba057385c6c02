"""Which RPCs there are, and the gRPC server that listens for them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from geraft.common.logs import Logger
from geraft.config import Config
from geraft.errors import AccessDenied, UnknownGroup
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.transport import failures
from geraft.transport import grpc_server as listening
from geraft.transport.admin import AdminRpcs
from geraft.transport.authorization import Access, ProvenAccess, client_of
from geraft.transport.call_server import CallStreams
from geraft.transport.feed_rpcs import FeedRpcs
from geraft.transport.groups import group_of, unknown_group
from geraft.transport.grpc_mode import GrpcMode
from geraft.transport.grpc_server import START_SECONDS, ServerBehind
from geraft.transport.health import HEALTH_SERVICE, Reflection
from geraft.transport.inbound import Inbound
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import Room, Rooms
from geraft.transport.peer_inbound import MemberRpcs, MemberStreams
from geraft.transport.port import Port, Serve, ServeSite
from geraft.transport.rpcs import Context, OpenStreams, guarded
from geraft.transport.services import Services
from geraft.transport.snapshots import SnapshotRpcs
from geraft.transport.tls_terminator import Gate
from geraft.transport.unary_calls import CallRpcs

log = Logger(__name__)

SERVICE = "geraft.Raft"

END_SECONDS = 1.0
"""What those may take to end who are still connected when nothing is served any more."""
REFUSALS_MAX = 256
"""RPCs that are being refused at a time; beyond that gRPC itself answers RESOURCE_EXHAUSTED."""


class _Guarded(grpc.GenericRpcHandler):
    """What is inside, for calls of one group; those that name another would be answered from the wrong state."""

    def __init__(self, inner: grpc.GenericRpcHandler, group: str, refusal: Callable[[str], UnknownGroup]) -> None:
        self._inner = inner
        self._group = group
        self._refusal = refusal

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        found = self._inner.service(handler_call_details)
        if found is None:
            return None
        named = group_of(handler_call_details.invocation_metadata)
        if not named or named == self._group:
            return found

        def refuse(requests: Any, context: Context) -> Any:
            failures.abort(context, self._refusal(named))

        return grpc.stream_stream_rpc_method_handler(refuse)  # which serves every shape, as no message is read


class RaftHandlers:
    """The service geraft.Raft over one node. Bytes from the wire are checked here; the node sees no wrong one.

    group: whose node it is, where groups have names; calls that name another are refused. services_of: the node of each
    group of the process, or UnknownGroup; for calls that name their group inside a Call stream. By default this node
    is alone. rooms, access: of the server.
    """

    def __init__(
        self,
        services: Services,
        mode: GrpcMode,
        config: Config,
        group: str = "",
        services_of: Callable[[str], Services] | None = None,
        rooms: Rooms | None = None,
        access: Access | None = None,
    ) -> None:
        self._rooms = rooms = rooms or Rooms(config)
        access = access or Access()
        self.services = services
        self._group = group
        self._services_of_others = services_of
        self._streams = OpenStreams(mode)
        self.inbound = Inbound(services)
        self.members = MemberStreams(services, self.inbound, rooms.newcomers)
        self._member_rpcs = MemberRpcs(services, self.inbound, self.members, mode, config, self._streams, access)
        self._snapshots = SnapshotRpcs(services, rooms, self._streams, access)
        self.calls = CallStreams(self._services_of, mode, config.message_bytes_max, rooms, access)
        self._unary_calls = CallRpcs(services, config.message_bytes_max, rooms, access)
        self._admin = AdminRpcs(services, rooms, access)
        self._feeds = FeedRpcs(services, int(config.message_bytes_max), access)

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """What a gRPC server is given to serve us. Messages pass as bytes: the handlers decode them, and say what is
        wrong with those that are no messages. All calls that name another group than ours are refused here."""
        return _Guarded(self._every_method(), self._group, self._no_such_group)

    def _every_method(self) -> grpc.GenericRpcHandler:
        rooms, stream = self._rooms, grpc.stream_stream_rpc_method_handler
        members, snapshots, calls = self._member_rpcs, self._snapshots, self._unary_calls

        def unary(room: Room, handler: Callable[[Any, Context], bytes], take: Any = None) -> Any:
            taken = guarded(take) if take is not None else None
            return room.unary(guarded(handler), take=taken, owner_of=self._owner_of)

        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "SendAppendEntry": stream(members.send_append_entry),
                "SendHeartbeat": stream(members.send_heartbeat),
                "RequestVote": unary(rooms.votes, members.request_vote),
                "TimeoutNow": unary(rooms.votes, members.timeout_now),
                "GetSnapshot": stream(snapshots.get_snapshot),
                "Backup": stream(snapshots.backup),
                "TakeSnapshot": unary(rooms.admin_requests, snapshots.take_snapshot),
                "Call": stream(self.calls.serve),
                "RequestApply": unary(rooms.calls, calls.request_apply, calls.take_apply),
                "RequestCommit": unary(rooms.calls, calls.request_commit, calls.take_commit),
                "OpenSession": unary(rooms.calls, calls.open_session),
                "CloseSession": unary(rooms.calls, calls.close_session),
                "ReadFeed": unary(rooms.feeds, self._feeds.read_feed),
                "ReadSignals": unary(rooms.signals, self._feeds.read_signals),
                **{method: unary(room, handler) for method, (room, handler) in self._admin.methods().items()},
            },
        )

    def _owner_of(self, context: Context) -> str:
        try:
            return client_of(self.calls.access.caller(context))
        except AccessDenied:  # whose connection has ended since it was let in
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
        """Callers' streams that are open."""
        return len(self.calls.open)

    def tune(self, config: Config) -> None:
        """Go by another config from now on. Any thread."""
        self._member_rpcs.config = config

    def close(self) -> None:
        """End every open stream. Any thread."""
        self.calls.open.close()
        self._streams.close()


class RaftServer:
    """A gRPC server for these handlers, and for reflection if the config says so. It does not end them.

    hub: which has the port and hands on to gRPC what is gRPC's; without it gRPC itself listens there. frames, site: who
    takes what else may come to such a port. tls: who may come, and access: what he may; neither for anybody and all.
    """

    def __init__(
        self,
        handlers: Callable[[], Sequence[grpc.GenericRpcHandler]],
        mode: GrpcMode,
        listen: str,
        config: Config,
        rpcs_max: int,
        *,
        hub: HubThread | None = None,
        frames: Serve | None = None,
        site: ServeSite | None = None,
        tls: Tls | None = None,
        access: Access | None = None,
        insecure: bool = False,
    ) -> None:
        """insecure: whether other machines may reach it without TLS. rpcs_max: that the handlers serve at a time."""
        self._hub = hub
        self._gate = Gate(hub, tls, access) if hub and tls and isinstance(access, ProvenAccess) else None
        self._access = access or Access()
        self._insecure = insecure
        self._frames = frames
        self._site = site
        self._port: Port | None = None
        self._rpcs_max = rpcs_max + config.reflection_streams_max + REFUSALS_MAX
        self._handlers = handlers
        self._mode = mode
        self._listen = listen
        self._config = config
        self._server: grpc.Server | None = None
        self._behind: ServerBehind | None = None
        self._stopped = False
        self.address = ""
        """Where it listens; known once started."""

    def start(self) -> None:
        """Bind and serve. Port 0 picks one. Raises AddressInUse, or ConfigError if it is no address of this machine."""
        self._mode.call(self._start, timeout_seconds=START_SECONDS)

    def _served(self) -> list[grpc.GenericRpcHandler]:
        handlers = [*self._handlers()]
        if self._config.reflection_streams_max:
            handlers += Reflection((SERVICE, HEALTH_SERVICE), self._config.reflection_streams_max).handlers()
        return [self._access.guarding(each) for each in handlers]

    def _start(self) -> None:
        mode, config, rpcs_max = self._mode, self._config, self._rpcs_max
        if self._hub is None:
            executor = mode.executor(rpcs_max)
            server, self.address = listening.listen(self._listen, self._served(), executor, config, rpcs_max)
            server.start()
            self._server = server
            return
        listeners, address, exposed = listening.bind(self._listen)
        try:
            if exposed and (self._gate is None or self._gate.lets_all_in):
                if self._gate is None and not self._insecure:
                    raise listening.exposed_without_tls(address)
                log.warning("%s is open without TLS: other machines can take all its data, and the cluster", address)
            behind = self._behind = ServerBehind(self._served, mode, config, rpcs_max)
        except BaseException:
            for listener in listeners:
                listener.close()
            raise
        port = self._port = Port(
            self._hub, listeners, behind, listening.relayed_max(), self._frames, self._site, self._gate
        )
        self.address = address
        if not self._stopped:
            self._hub.call(port.begin, timeout_seconds=START_SECONDS)
        elif self._port is port:  # whoever waited for us was interrupted, and stopped us when there was nothing to stop
            self._port = self._behind = None
            for listener in listeners:
                listener.close()

    def listen_beside(self, path: str, serve: Serve) -> None:
        """Take callers of our own user at that path, too, once started. Raises OSError."""
        if self._port is not None and self._hub is not None:
            self._hub.call(self._port.listen_beside, path, serve, timeout_seconds=START_SECONDS)

    def stop(self, grace_seconds: float = 0.5, timeout_seconds: float = 5.0) -> None:
        """Take no more RPCs, and give those under way grace_seconds to end. Ends within timeout_seconds."""
        self._stopped = True  # first, for a start that is still under way
        server, self._server = self._server, None
        behind, self._behind = self._behind, None
        port, self._port = self._port, None
        try:
            if port is not None and self._hub is not None:
                self._hub.call(port.close, timeout_seconds=timeout_seconds)
        finally:
            if behind is not None:
                behind.stop(grace_seconds, timeout_seconds)
            if server is not None:
                listening.stop_server(server, self._mode, grace_seconds, timeout_seconds)
            if port is not None and self._hub is not None:
                self._hub.call(port.end, END_SECONDS, timeout_seconds=timeout_seconds)
