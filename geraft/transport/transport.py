"""The transport of one node: its server, and its links to the other members."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import gevent

from geraft.calls.requests import AdminRequest, Call, CallKind
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.config import Config
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntriesReply, HeartbeatReply, PeerMessage, RequestVoteReply
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.threads.waiters import sleep
from geraft.transport.clients.call_server_frames import FramedCallService
from geraft.transport.clients.direct_reads_server import DirectReadService
from geraft.transport.clients.unary_server import FramedUnaryService
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.members.liveness import PeerExitDetector
from geraft.transport.members.multiplexer import GroupServer, Multiplexer
from geraft.transport.members.peer import PeerLink
from geraft.transport.members.peer_inbound import FramedPeerService
from geraft.transport.members.peer_streams import PeerConnection, PeerConnectionOwner
from geraft.transport.members.peer_streams_frames import FramedPeerConnection
from geraft.transport.members.read_questions import OnReadIndex
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.name_keeper import NameKeeper
from geraft.transport.protocol.resolver import lookup_failure
from geraft.transport.services import Services, SnapshotSink
from geraft.transport.serving.authorization import authorizer_for
from geraft.transport.serving.health import HealthService, NodeHealth
from geraft.transport.serving.http_server import HttpServer
from geraft.transport.serving.limits import WATCH_SECONDS, ServerLimits
from geraft.transport.serving.port import FrameRouter, ServeFrames
from geraft.transport.serving.server import SERVICE, HostedHandler, HostedServer, RaftHandlers, RaftServer

log = Logger(__name__)


LINGER_SECONDS = 0.1
"""Time for which a stopping node keeps answering callers with an error, so that they switch to another node.

If a stream ended without an answer, the outcome of its writes would be unknown to the caller.
"""


def _addresses_from_log(peers: Mapping[str, str]) -> Mapping[str, str]:
    return peers


class Transport:
    """Carries messages between this node and its peers. Also carries client calls to the node, and from there to the
    leader.

    Messages may be lost, delayed, or duplicated by the sender. Messages of one kind between two nodes stay in order
    while a stream is up.

    Any thread may call `send` and `forward`, which never block. Only one thread at a time may call the other methods,
    unless stated otherwise.
    """

    def __init__(
        self,
        services: Services,
        listen: str,
        config: Config,
        hub: HubThread,
        dial: Mapping[str, str] | None = None,
        hosted_handler: HostedHandler | None = None,
        multiplexer: Multiplexer | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        """Create the transport without starting it.

        dial: a mapping from a member's address to the address that is used to connect to it.
        hosted_handler: the handler that serves the node on a gRPC server of the host application. That server is
            reachable at `listen`.
        multiplexer: the server and links that the node shares with nodes of other groups. Without hosted_handler and
            multiplexer the node gets its own server.
        tls: the node's credentials. Without them callers are not authenticated.
        insecure: if True, other users and other machines may connect without TLS.
        """
        self._services = services
        self._config = config
        self._hub = hub
        self._mode = mode_for(hub)
        self._dialer = Dialer.of(config, dial, tls)
        self._names = NameKeeper(logs_unknown=True)
        self.find: Callable[[Mapping[str, str]], Mapping[str, str]] = _addresses_from_log
        """Function that takes the peers' addresses from the log, by member id, and returns their current addresses.
        The two differ for peers that have moved."""
        self._links: dict[str, PeerLink] = {}
        self._lock = native_lock()
        self._stopped = False
        self._multiplexer = multiplexer
        services_of = multiplexer.services_of if multiplexer is not None else None
        self.server_limits = server_limits = (
            multiplexer.server_limits if multiplexer is not None else ServerLimits(config)
        )
        authorizer = (
            multiplexer.authorizer
            if multiplexer is not None
            else authorizer_for(tls, hosted=hosted_handler is not None)
        )
        self.handlers = RaftHandlers(
            services, self._mode, config, services.group, services_of, server_limits, authorizer
        )
        self._unary = FramedUnaryService(self.handlers.calls, self.handlers.unary_methods(), self._mode)
        self._frames: FramedPeerService | None = None
        self._unix_router: FrameRouter | None = None
        self._server: RaftServer | HostedServer | GroupServer
        if multiplexer is not None:
            self.health = NodeHealth(multiplexer.health, f"{SERVICE}/{services.group}")
            self._server = multiplexer.group_server(services.group, self.handlers)
            return
        health = HealthService(self._mode, server_limits.health)
        self.health = NodeHealth(health, SERVICE)

        def served() -> list[grpc.GenericRpcHandler]:
            return [self.handlers.generic_handler(), *health.handlers()]

        if hosted_handler is None:
            endings = PeerExitDetector(self._is_connected, self._reached_at, services.peer_gone)
            self._frames = members = FramedPeerService(
                services, self.handlers.members, self._mode, config, endings.connection_ended
            )
            callers = FramedCallService(self.handlers.calls, self._unary)
            for_callers: dict[int, ServeFrames] = {
                pb.ITEM_KIND_CALLER_HELLO_REQ: callers.serve,
                pb.ITEM_KIND_CLUSTER_INFO_REQ: callers.answer_cluster_info,
            }
            frames = FrameRouter(
                hub,
                {pb.ITEM_KIND_HELLO_REQ: members.serve, **for_callers},
            )
            self._unix_router = FrameRouter(
                hub, {pb.ITEM_KIND_DIRECT_HELLO_REQ: DirectReadService(services).serve, **for_callers}
            )
            self._server = RaftServer(
                served,
                self._mode,
                listen,
                config,
                server_limits.slots_max,
                hub=hub,
                frames=frames.serve,
                http=HttpServer(health, authorizer, services.visit, services.run_blocking).serve,
                tls=tls,
                authorizer=authorizer,
                insecure=insecure,
            )
        else:
            guarded = [authorizer.guard(handler) for handler in served()]
            self._server = HostedServer(hosted_handler, guarded, self._mode, listen, config, tls)

    def start(self, owner: int = 0) -> None:
        """Listen and serve. Raises AddressInUse or ConfigError.

        owner: the id of the user that owns the node's store. The node's own port serves that user too.
        """
        if isinstance(self._server, RaftServer):
            self._server.owner = owner
        self._server.start()

    def listen_unix(self, path: str) -> None:
        """Also listen on a Unix socket at this path, for processes of the same user. Call this after `start`. Has no
        effect unless the node has its own port."""
        if self._unix_router is None or not isinstance(self._server, RaftServer):
            return
        try:
            self._server.listen_unix(path, self._unix_router.serve)
        except OSError as error:
            log.info("local processes connect over the port, as there can be no socket at %s: %s", path, error)

    def watch(self) -> None:
        """End idle RPCs, and close connections whose certificate has expired.

        Runs as a greenlet on the hub. If there is a multiplexer, the multiplexer does this instead.
        """
        while True:
            gevent.sleep(WATCH_SECONDS)
            self.server_limits.end_idle()
            self._dialer.close_expired()

    @property
    def address(self) -> str:
        """host:port of the server, with the actual port."""
        return self._server.address

    @property
    def command_bytes_max(self) -> int:
        """Largest command that can be sent to every member. Safe in any thread."""
        ours = self._config.largest_command_bytes
        return min([ours, *(link.command_bytes_max for link in self._links.values())])

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Set the other members, as a mapping from member id to address. Links open and close in the background.
        Safe in any thread; never blocks."""
        peers = self.find(peers)
        with self._lock:
            if self._stopped:
                return
            links = dict(self._links)
            gone = [links.pop(peer) for peer in list(links) if peers.get(peer) != links[peer].address]
            for peer, address in peers.items():
                if peer not in links:
                    links[peer] = PeerLink(
                        self._services, self._mode, self._config, peer, address, self._dialer, self._connect
                    )
            self._links = links
            self._names.keep(map(self._dialer.reached_at, peers.values()))
        for link in gone:
            if link.up:
                self._services.peer_disconnected(link.peer, "its address changed, or it left the cluster")
            self._mode.spawn(self._close_when_idle, link, name="geraft peer close")

    def tune(self, config: Config) -> None:
        """Apply the tunable fields of a new config. Call this only from the thread that calls set_peers."""
        self._config = config
        self.handlers.tune(config)
        for link in self._links.values():
            link.tune(config)

    def _connect(self, link: PeerConnectionOwner) -> PeerConnection:
        """Open the connection for a peer link. It has streams of its own, or with a multiplexer uses the shared link
        to the peer's process."""
        if self._multiplexer is None:
            return FramedPeerConnection(link, self._mode, self._hub, self._config, self._dialer)
        process = self._multiplexer.link_to(self._dialer.reached_at(link.address), link.peer)
        return process.connection_for(self._services.group, link)

    def _is_connected(self, member: str) -> bool:
        """Whether any connection from or to the member is open."""
        link, frames = self._links.get(member), self._frames
        return (link is not None and link.any_up) or (frames is not None and frames.is_connected(member))

    def _reached_at(self, member: str) -> str:
        link = self._links.get(member)
        return self._dialer.reached_at(link.address) if link is not None else ""

    def _close_when_idle(self, link: PeerLink) -> None:
        """Close the link after a short delay, in which a removed leader may still answer forwarded calls."""
        deadline = monotonic() + time_limits.member_removed_seconds
        while link.busy and monotonic() < deadline and not self._stopped:
            sleep(0.05)
        link.close()

    def send(self, to: str, message: PeerMessage) -> None:
        """Send a message, or drop it if that is impossible now. Safe in any thread; never blocks."""
        if isinstance(message, AppendEntriesReply | HeartbeatReply | RequestVoteReply):
            self.handlers.inbound.reply(to, message)
            return
        link = self._links.get(to)
        if link is not None:
            link.send(message)

    def forward(self, leader_id: str, calls: Iterable[Call]) -> None:
        """Forward calls to the leader; each is answered or resubmitted. Safe in any thread; never blocks."""
        calls = list(calls)
        link = self._links.get(leader_id)
        if link is None:
            self._services.resubmit(calls)
            return
        if calls and calls[0].kind is not CallKind.READ_INDEX:  # costs next to nothing
            self.server_limits.budget.note_forwarding()
        link.forward(calls)

    def can_ask_read_index(self, leader_id: str) -> bool:
        """Return whether a connection to the leader is up and supports ask_read_index. Safe in any thread; never
        blocks."""
        link = self._links.get(leader_id)
        return link is not None and link.read_questions is not None

    def ask_read_index(self, leader_id: str, term: int, answered: OnReadIndex) -> None:
        """Request the read index from the leader of the term. `answered` is called once. Safe in any thread; never
        blocks."""
        link = self._links.get(leader_id)
        questions = link.read_questions if link is not None else None
        if questions is None:
            answered(None)
        else:
            questions.ask(term, answered)

    def forward_admin_request(self, leader_id: str, admin_request: AdminRequest) -> None:
        """Forward an admin request to the leader; it is answered or resubmitted. Safe in any thread; never blocks."""
        link = self._links.get(leader_id)
        if link is None:
            self._services.resubmit_admin_request(admin_request)
        else:
            link.forward_admin_request(admin_request)

    def keep_connected(self, peer: str) -> bool:
        """Open a connection to the peer if there is none. Safe in any thread; never blocks.

        Returns whether calls can reach the peer now. Also returns True for a leader whose address is not known yet.
        """
        link = self._links.get(peer)
        return link is None or link.keep_connected()

    def is_unresolved(self, peer: str) -> bool:
        """Return whether the lookups of the peer's host name fail at present. Safe in any thread; never blocks."""
        return bool(lookup_failure(self._reached_at(peer)))

    def request_progress(self, leader_id: str, on_answer: Callable[[int, int], None]) -> None:
        """Ask the leader for the indexes of its last applied entry and of its last entry. Safe in any thread; never
        blocks.

        on_answer is called only if that member answers as the leader.
        """

        def take(status: pb.StatusRep) -> None:
            if status.role == "leader":
                on_answer(status.last_applied, status.last_log_index)

        link = self._links.get(leader_id)
        if link is not None:
            link.request_status(take)

    def fetch_snapshot(self, leader_id: str, sink: SnapshotSink) -> None:
        """Fetch a snapshot from a member, and pass its data to `sink`. Safe in any thread; never blocks."""
        link = self._links.get(leader_id)
        if link is None:
            sink.fail(f"{leader_id} is not a peer of this node")
            return
        link.fetch_snapshot(sink)

    # Quiescence, for processes with many groups

    def keepalive_of(self, peer: str) -> ProcessKeepalive | None:
        """Return the tracker of signs of life from the peer's process; None if no stream carries them at present."""
        link = self._links.get(peer)
        return link.keepalive if link is not None and link.up else None

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None:
        """Ask a follower to become quiescent. Safe in any thread; never blocks.

        number: the number of this offer, which the answer repeats. 0 instead reports that this leader is no longer
        quiescent.
        """
        link = self._links.get(peer)
        if link is not None:
            link.offer_quiesce(term, last_entry, number)

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None:
        """Answer a leader's request to become quiescent. Safe in any thread; never blocks."""
        self.handlers.inbound.answer_quiesce(leader_id, term, number, quiescent)

    def report_unhealthy(self) -> None:
        """Report NOT_SERVING to health checks, before anything is closed. Safe in any thread."""
        self.health.set_running(False)

    def connected_peers(self) -> frozenset[str]:
        """Peers to which appends can be sent."""
        return frozenset(peer for peer, link in self._links.items() if link.up)

    def stop(self, timeout_seconds: float = 5.0) -> None:
        """Close everything. Returns within about timeout_seconds."""
        with self._lock:
            self._stopped = True
            self._names.close()
            links, self._links = self._links, {}
        steps: list[Callable[[], object]] = [
            lambda: self.health.set_running(False),
            lambda: self._mode.call(self._close_links, list(links.values()), timeout_seconds=timeout_seconds / 2),
            lambda: sleep(min(LINGER_SECONDS, timeout_seconds / 4) if self.handlers.sessions else 0.0),
            self.handlers.close,
            self._frames.close if self._frames is not None else lambda: None,
            self.health.end,
            lambda: self._unary.stop(min(0.5, timeout_seconds / 4)),
            lambda: self._server.stop(min(0.5, timeout_seconds / 4), timeout_seconds / 2),
        ]
        # Each step runs whatever happened before: above all the port must become free for the next node.
        for step in steps:
            try:
                step()
            except GeraftError as error:
                log.warning("the transport did not stop in time: %s", error)

    def _close_links(self, links: list[PeerLink]) -> None:
        for link in links:
            try:
                link.close()
            except Exception:
                log.exception("the link to %s could not be closed", link.peer)
