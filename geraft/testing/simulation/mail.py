"""The network of a simulated server, which replaces a node's transport. Most methods can simulate a power failure."""

from __future__ import annotations

from geraft.calls.requests import AdminRequest, Call
from geraft.config import MIB
from geraft.core.entries import EntryId
from geraft.core.messages import PeerMessage
from geraft.core.snapshots import Snapshot
from geraft.errors import NotLeader, OutcomeUnknown
from geraft.runtime.loop.quiescence import QuiescenceTransport
from geraft.runtime.loop.raft_driver import PeerTransport
from geraft.runtime.startup.lifecycle import NodeNetwork
from geraft.testing.simulation.disk import with_flipped_bit
from geraft.testing.simulation.keepalives import KeepAlives
from geraft.testing.simulation.world import Server
from geraft.threads.waiters import fail
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.members.read_questions import OnReadIndex
from geraft.transport.services import SnapshotSink


class SimulatedMail(PeerTransport, QuiescenceTransport, NodeNetwork):
    """The transport of one simulated server.

    keepalives: the cluster's keep-alive streams, or None if the nodes never quiesce.
    """

    command_bytes_max = MIB
    address = ""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._world = server.world
        self.keepalives: KeepAlives | None = None

    def send(self, to: str, message: PeerMessage) -> None:
        self._server.may_lose_power()
        self._world.send(self._server, to, message)

    def set_peers(self, peers: dict[str, str]) -> None:
        self._server.may_lose_power()

    def forward(self, leader_id: str, calls: list[Call]) -> None:
        for call in calls:
            self._world.forward(self._server, leader_id, call)

    def can_ask_read_index(self, leader_id: str) -> bool:
        return self.keepalives is None and leader_id not in ("", self._server.id)  # groups have no frames

    def ask_read_index(self, leader_id: str, term: int, answered: OnReadIndex) -> None:
        self._world.ask_read_index(self._server, leader_id, term, answered)

    def forward_admin_request(self, leader_id: str, admin_request: AdminRequest) -> None:
        fail([admin_request], NotLeader(f"{leader_id} leads, not {self._server.id}"))

    def fetch_snapshot(self, leader_id: str, sink: SnapshotSink) -> None:
        world, server = self._world, self._server
        server.may_lose_power()
        server.later(world.turn_seconds(), self._pull, leader_id, sink)
        if world.injector.is_active and world.faults.crashes and world.rng.random() < 0.8:
            victim = world.servers[world.rng.choice((server.id, server.id, leader_id))]
            world.at(world.rng.uniform(0, 0.05), victim.crash_and_return, victim.life)

    def _pull(self, leader_id: str, sink: SnapshotSink) -> None:
        """Receive the next bytes of a snapshot. If the stream breaks, continue later at the same offset."""
        if sink.ended:
            return
        world, server = self._world, self._server
        leader = world.servers[leader_id]
        reached = world.injector.reaches(server.id, leader_id) and world.injector.reaches(leader_id, server.id)
        if leader.raft is None or not reached:
            world.count("stream of a snapshot broke", sink.offset > 0)
            server.later(world.rng.uniform(0.05, 0.3), self._pull, leader_id, sink)
            return
        read: list[tuple[Snapshot, bytes] | str] = []
        leader.at_once(leader.read_snapshot, sink.last_entry, read)
        if not read or isinstance(read[0], str):
            sink.fail(str(*read) or f"{leader_id} does not answer")
            return
        snapshot, content = read[0]
        if not sink.begin(snapshot):
            sink.fail("another snapshot")
            return
        piece = content[sink.offset :][: world.rng.choice((1, 10, 1000))]
        if piece and world.injector.is_active and world.faults.disks and world.chance.random() < 0.05:
            piece = with_flipped_bit(piece, world.chance)
            server.arrives_damaged = sink
        sink.put(piece)
        if sink.complete:
            sink.finish()
        else:
            server.later(world.snapshot_seconds(), self._pull, leader_id, sink)

    def keepalive_of(self, peer: str) -> ProcessKeepalive | None:
        stream = self.keepalives.stream(self._server.id, peer) if self.keepalives is not None else None
        return stream.near.keepalive if stream is not None else None

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None:
        self._server.may_lose_power()
        assert self.keepalives is not None
        self.keepalives.offer(self._server, peer, term, last_entry, number)

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None:
        self._server.may_lose_power()
        assert self.keepalives is not None
        self.keepalives.answer(self._server, leader_id, number, quiescent)

    def report_unhealthy(self) -> None:
        pass

    def stop(self, timeout_seconds: float) -> None:
        """Leave the network. Calls on their way to the leader fail with OutcomeUnknown."""
        server = self._server
        on_their_way, server.on_their_way = list(server.on_their_way.values()), {}
        fail(on_their_way, OutcomeUnknown(f"{server.id} stopped before the leader's answer came"))
