"""A node's gRPC: what it serves, and what it has open towards its peers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import gevent

from geraft.calls.requests import AdminRequest, Call, CallKind
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntriesReply, HeartbeatReply, PeerMessage, RequestVoteReply
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.threads.hub import HubThread
from geraft.threads.native import monotonic, native_lock
from geraft.transport import port
from geraft.transport.authorization import access_for
from geraft.transport.call_server_frames import CallerFrames
from geraft.transport.dialer import Dialer
from geraft.transport.frame_server import FrameServer, ServeFrames
from geraft.transport.grpc_mode import mode_for, sleep
from geraft.transport.grpc_streams import GrpcStreams
from geraft.transport.health import Health, NodeHealth
from geraft.transport.hosted import HostedHandler, HostedServer
from geraft.transport.keepalive import KeepAlive
from geraft.transport.lazy_grpc import grpc
from geraft.transport.limits import WATCH_SECONDS, Rooms
from geraft.transport.liveness import Endings
from geraft.transport.member_frames import MemberFrames
from geraft.transport.multiplexer import GroupServer, Multiplexer
from geraft.transport.peer import PeerLink
from geraft.transport.peer_streams import Connection, Link
from geraft.transport.peer_streams_frames import FramedStreams
from geraft.transport.server import SERVICE, RaftHandlers, RaftServer
from geraft.transport.services import Services, SnapshotSink
from geraft.transport.site import Site

log = Logger(__name__)


LINGER_SECONDS = 0.1
"""For so long a node that stops still answers callers, so that they hear "stopped" and turn elsewhere: a write whose
stream ends without an answer would count as unknown."""

GONE_SECONDS = 2.0
"""For so long at most the link to a member that has left stays open for calls that it was forwarded."""


class Transport:
    """Carries messages between this node and its peers, and callers' calls in and on to the leader.

    Messages may be lost, doubled by a sender, or late; between two nodes those of one kind stay in order while a stream
    lives. `send` and `forward` never block and are for any thread; the rest is for one thread at a time.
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
        """dial: for a member's address, the one to reach it by from here, where that is another one. hosted_handler:
        into a server of the host's, which can be reached at `listen`. multiplexer: what we share with the nodes of
        other groups, its server included. Without either there is a server of our own. tls: how all show who they are;
        without it they are believed, and insecure says that other machines may reach the port all the same."""
        self._services = services
        self._config = config
        self._hub = hub
        self._mode = mode_for(hub)
        self._dialer = Dialer.of(config, dial, tls)
        self._links: dict[str, PeerLink] = {}
        self._lock = native_lock()
        self._stopped = False
        self._multiplexer = multiplexer
        services_of = multiplexer.services_of if multiplexer is not None else None
        self.rooms = rooms = multiplexer.rooms if multiplexer is not None else Rooms(config)
        access = multiplexer.access if multiplexer is not None else access_for(tls, hosted=hosted_handler is not None)
        self.handlers = RaftHandlers(services, self._mode, config, services.group, services_of, rooms, access)
        self._frames: MemberFrames | None = None
        self._neighbours: FrameServer | None = None
        self._server: RaftServer | HostedServer | GroupServer
        if multiplexer is not None:
            self.health = NodeHealth(multiplexer.health, f"{SERVICE}/{services.group}", alone=False)
            self._server = multiplexer.group_server(services.group, self.handlers)
            return
        health = Health(self._mode, rooms.health)
        self.health = NodeHealth(health, SERVICE, alone=True)

        def served() -> list[grpc.GenericRpcHandler]:
            return [self.handlers.generic_handler(), *health.handlers()]

        if hosted_handler is None:
            endings = Endings(self._is_connected, self._reached_at, services.peer_gone)
            self._frames = members = MemberFrames(
                services, self.handlers.members, self._mode, config, endings.connection_ended
            )
            callers = CallerFrames(self.handlers.calls)
            for_callers: dict[int, ServeFrames] = {
                pb.ITEM_KIND_CALLER_HELLO_REQ: callers.serve,
                pb.ITEM_KIND_CLUSTER_INFO_REQ: callers.tell_cluster,
            }
            frames = FrameServer(
                hub,
                {pb.ITEM_KIND_HELLO_REQ: members.serve, **for_callers},
            )
            self._neighbours = FrameServer(hub, for_callers)
            self._server = RaftServer(
                served,
                self._mode,
                listen,
                config,
                rooms.places_max,
                hub=hub if port.OWN else None,
                frames=frames.serve,
                site=Site(health, access, services.visit, services.run_beside_app).serve,
                tls=tls,
                access=access,
                insecure=insecure,
            )
        else:
            guarded = [access.guarding(handler) for handler in served()]
            self._server = HostedServer(hosted_handler, guarded, self._mode, listen, config, tls)

    def start(self) -> None:
        """Listen and serve. Raises AddressInUse or ConfigError."""
        self._server.start()

    def listen_beside(self, path: str) -> None:
        """Take callers of our own user at a socket of that path, too, where the port is ours. Once started."""
        if self._neighbours is None or not isinstance(self._server, RaftServer):
            return
        try:
            self._server.listen_beside(path, self._neighbours.serve)
        except OSError as error:
            log.info("processes beside this one reach it by its port, as there is no socket at %s: %s", path, error)

    def watch(self) -> None:
        """End RPCs whose callers keep us waiting for too long, and connections that outlive their certificate; a
        greenlet on the hub, where nobody else does it."""
        while True:
            gevent.sleep(WATCH_SECONDS)
            self.rooms.end_silent()
            self._dialer.end_outdated()

    @property
    def address(self) -> str:
        """host:port that the server listens on; a port 0 has become a real one."""
        return self._server.address

    @property
    def command_bytes_max(self) -> int:
        """The size of a command that can be sent to every member. Any thread."""
        ours = self._config.largest_command_bytes
        return min([ours, *(link.command_bytes_max for link in self._links.values())])

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Whom to talk to, address by id, without ourselves. Never blocks: links open and close beside. Any thread."""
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
        for link in gone:
            if link.up:
                self._services.peer_disconnected(link.peer, "its address changed, or it left the cluster")
            self._mode.spawn(self._close_when_idle, link, name="geraft peer close")

    def tune(self, config: Config) -> None:
        """Go by another config from now on, as far as its fields are tunable. The caller of set_peers only."""
        self._config = config
        self.handlers.tune(config)
        for link in self._links.values():
            link.tune(config)

    def _connect(self, link: Link) -> Connection:
        """Streams of the link's own, or a share of those that lead to the peer's process."""
        if self._multiplexer is None:
            if port.OWN:
                return FramedStreams(link, self._mode, self._hub, self._config, self._dialer)
            return GrpcStreams(link, self._mode, self._config, self._dialer)
        process = self._multiplexer.link_to(self._dialer.reached_at(link.address), link.peer)
        return process.share(self._services.group, link)

    def _is_connected(self, member: str) -> bool:
        """Whether any connection with it stands, of its own or of ours."""
        link, frames = self._links.get(member), self._frames
        return (link is not None and link.stands) or (frames is not None and frames.is_connected(member))

    def _reached_at(self, member: str) -> str:
        link = self._links.get(member)
        return self._dialer.reached_at(link.address) if link is not None else ""

    def _close_when_idle(self, link: PeerLink) -> None:
        """A leader that was removed still answers what it was asked: wait a moment for that."""
        deadline = monotonic() + GONE_SECONDS
        while link.busy and monotonic() < deadline and not self._stopped:
            sleep(0.05)
        link.close()

    def send(self, to: str, message: PeerMessage) -> None:
        """Send, or drop what can't be sent now. Any thread; never blocks."""
        if isinstance(message, AppendEntriesReply | HeartbeatReply | RequestVoteReply):
            self.handlers.inbound.reply(to, message)
            return
        link = self._links.get(to)
        if link is not None:
            link.send(message)

    def forward(self, leader_id: str, calls: Iterable[Call]) -> None:
        """Send calls on to the leader; each is answered, or resubmitted. Any thread; never blocks."""
        calls = list(calls)
        link = self._links.get(leader_id)
        if link is None:
            self._services.resubmit(calls)
            return
        if calls and calls[0].kind is not CallKind.READ_INDEX:  # which is no work
            self.rooms.budget.pass_on()
        link.forward(calls)

    def forward_admin_request(self, leader_id: str, admin_request: AdminRequest) -> None:
        """Let the leader fulfil it; it is answered, or resubmitted. Any thread; never blocks."""
        link = self._links.get(leader_id)
        if link is None:
            self._services.resubmit_admin_request(admin_request)
        else:
            link.forward_admin_request(admin_request)

    def fetch_snapshot(self, leader_id: str, sink: SnapshotSink) -> None:
        """Pull a snapshot from a member into the sink. Any thread; never blocks."""
        link = self._links.get(leader_id)
        if link is None:
            sink.fail(f"{leader_id} is no peer of ours")
            return
        link.fetch_snapshot(sink)

    # Quiescence, where many groups share a process

    def keepalive_of(self, peer: str) -> KeepAlive | None:
        """The keep-alive of the process that the peer lives in; None if there is none just now."""
        link = self._links.get(peer)
        return link.keepalive if link is not None and link.up else None

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None:
        """Ask a follower to quiesce, or with 0 tell it that we are quiescent no more. Any thread; never blocks."""
        link = self._links.get(peer)
        if link is not None:
            link.offer_quiesce(term, last_entry, number)

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None:
        """Any thread; never blocks."""
        self.handlers.inbound.answer_quiesce(leader_id, term, number, quiescent)

    def say_unhealthy(self) -> None:
        """To whoever watches the health service, before anything is let go of. Any thread."""
        self.health.set_running(False)

    def connected_peers(self) -> frozenset[str]:
        """Peers whose replication stream from here is up."""
        return frozenset(peer for peer, link in self._links.items() if link.up)

    def stop(self, timeout_seconds: float = 5.0) -> None:
        """Close everything; always ends within about timeout_seconds."""
        with self._lock:
            self._stopped = True
            links, self._links = self._links, {}
        steps: list[Callable[[], object]] = [
            lambda: self.health.set_running(False),
            lambda: self._mode.call(self._close_links, list(links.values()), timeout_seconds=timeout_seconds / 2),
            lambda: sleep(min(LINGER_SECONDS, timeout_seconds / 4) if self.handlers.sessions else 0.0),
            self.handlers.close,
            self._frames.close if self._frames is not None else lambda: None,
            self.health.end,
            lambda: self._server.stop(min(0.5, timeout_seconds / 4), timeout_seconds / 2),
        ]
        for step in steps:  # whatever became of the one before: above all the port must be free for the next node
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
