"""A transport with a minimal node that records everything and answers every append and heartbeat."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import gevent
from grpc_only import GrpcOnlyServer

from geraft.calls.requests import INDEX_KINDS, AdminRequest, Call, CallKind, TransferRequest
from geraft.config import Config
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.membership import Configuration, Member, PeerRefusal
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
)
from geraft.errors import GeraftError
from geraft.pb import geraft_pb2 as pb
from geraft.security.tls import Tls
from geraft.testing import cluster
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.threads.waiters import fail, finish
from geraft.transport.clients.call_client import CallStream, GrpcCallStream
from geraft.transport.clients.call_client_frames import FramedCallStream
from geraft.transport.members.keepalive import QuiesceNote
from geraft.transport.members.member_support import MemberSupport
from geraft.transport.members.multiplexer import Multiplexer
from geraft.transport.protocol.dialer import Dialer, LazyChannel, channel_options
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.serving.server import RaftServer
from geraft.transport.transport import Transport

CONFIG = Config(election_timeout_seconds=60.0)  # the limit for the answer to a vote request
CLUSTER = "c1"
MEMBERS = Configuration(voters=(Member("n1", "127.0.0.1:1", "s1"),), learners=(Member("n2", "127.0.0.1:2"),))


MESSAGE_BYTES_MAX = 256 * 1024 * 1024

OpenStream = Callable[["Peer"], CallStream]
"""Opens a stream for callers' calls. The fixture in conftest.py provides one for each carrier."""


def open_framed(peer: Peer) -> CallStream:
    return FramedCallStream(peer.hub, Dialer(MESSAGE_BYTES_MAX), peer.address, peer.node_id)


def open_over_grpc(peer: Peer) -> CallStream:
    channel = LazyChannel(peer.address, channel_options(MESSAGE_BYTES_MAX))
    return GrpcCallStream(channel, mode_for(peer.hub), peer.node_id)


class Peer:
    """The `Services` of a node without Raft: it acknowledges appends, grants votes and echoes writes at once."""

    def __init__(
        self,
        node_id: str,
        listen: str = "127.0.0.1:0",
        *,
        cluster_id: str = CLUSTER,
        config: Config = CONFIG,
        hub: HubThread | None = None,
        group: str = "",
        multiplexer: Multiplexer | None = None,
        tls: Tls | None = None,
        start: bool = True,
    ) -> None:
        """group, multiplexer: for one of many nodes in a process."""
        self.cluster_id = cluster_id
        self.config = config
        self.node_id = node_id
        self.store_id = f"store-{node_id}"
        self.group = group
        self.notes: list[QuiesceNote] = []
        self.supports: list[MemberSupport] = []
        self.refusals: dict[str, PeerRefusal] = {}
        self.member_ids = {"n1", "n2", "n3"}
        self.answer_calls = True
        self.answer: Callable[[Call], bytes] = lambda call: b"echo " + call.message
        self.answer_votes = True
        self.page: Any = None
        self.call_error: GeraftError | None = None
        self.leader: tuple[str, str] = ("", "")
        self.members: dict[str, str] = {}
        self.delivered: list[PeerMessage] = []
        self.calls: list[Call] = []
        self.resubmitted: list[Call] = []
        self.admin_requests: list[AdminRequest] = []
        self.acts: list[tuple[str, str]] = []
        self.access_rules = None
        self.admin_requests_resubmitted: list[AdminRequest] = []
        self.events: list[tuple[str, ...]] = []
        self.event_times: list[float] = []
        self.on_delivered: Callable[[PeerMessage], None] | None = None
        self._own_hub = hub is None
        self.hub = hub or acquire_hub()
        self.transport = Transport(self, listen, config, self.hub, multiplexer=multiplexer, tls=tls)
        if start:
            self.transport.start()

    @property
    def address(self) -> str:
        return self.transport.address

    def stop(self) -> None:
        self.transport.stop(60.0)
        if self._own_hub:
            release_hub(self.hub)

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *_: Any) -> None:
        self.stop()

    # Services

    is_undecided = leads = False
    birth = ""

    def admit(self, header: pb.Header, contact: object) -> PeerRefusal | None:
        return self.refusals.get(header.sender)

    def store_of(self, id: str) -> str:
        return ""

    recorded_store_of = store_of

    def is_member(self, id: str) -> bool:
        return id in self.member_ids

    def deliver(self, message: PeerMessage) -> None:
        send = self.transport.send
        me = {"sender": self.node_id, "sender_store": self.store_id, "term": message.term}
        if self.on_delivered is None:
            self.delivered.append(message)  # recorded first, so that it exists when the answer arrives
        match message:
            case AppendEntries():
                last = message.batches[-1].last_index if message.batches else message.prev.index
                send(message.sender, AppendEntriesReply(match_index=last, **me))  # type: ignore[arg-type]
            case Heartbeat():
                send(message.sender, HeartbeatReply(round=message.round, **me))  # type: ignore[arg-type]
            case RequestVote():
                if self.answer_votes:
                    send(message.sender, RequestVoteReply(granted=True, pre_vote=message.pre_vote, **me))  # type: ignore[arg-type]
        if self.on_delivered is not None:
            self.on_delivered(message)

    def deliver_note(self, note: QuiesceNote | MemberSupport) -> None:
        if isinstance(note, MemberSupport):
            self.supports.append(note)
        else:
            self.notes.append(note)

    def submit(self, *calls: Call) -> None:
        for call in calls:
            self._answer(call)

    def _answer(self, call: Call) -> None:
        self.calls.append(call)
        if self.call_error is not None:
            fail([call], self.call_error)
        elif self.answer_calls:
            index = len(self.calls)
            answer: bytes | int = index if call.kind in INDEX_KINDS else self.answer(call)
            if call.kind is CallKind.OPEN_SESSION:
                answer = pb.OpenSessionRep(session=index, index=index).SerializeToString()
            finish([call], [answer])

    def resubmit(self, calls: list[Call]) -> None:
        self.resubmitted.extend(calls)

    def submit_admin_request(self, admin_request: AdminRequest) -> None:
        self.admin_requests.append(admin_request)
        if self.call_error is not None:
            fail([admin_request], self.call_error)
        elif self.answer_calls:
            finish([admin_request], [None if isinstance(admin_request, TransferRequest) else MEMBERS])

    def record_admin_act(self, who: str, did: str) -> None:
        self.acts.append((who, did))

    def resubmit_admin_request(self, admin_request: AdminRequest) -> None:
        self.admin_requests_resubmitted.append(admin_request)

    def cluster_info(self) -> pb.ClusterInfoRep:
        info = pb.ClusterInfoRep(cluster_id=self.cluster_id, leader_id=self.leader[0], leader_address=self.leader[1])
        for id, address in self.members.items():
            info.configuration.voters.add(id=id, address=address)
        return info

    def visit(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        pieces: Iterable[bytes] = self.page(environ, start_response)
        return pieces

    def run_blocking(self, run: Callable[[], None], *, name: str) -> None:
        threading.Thread(target=run, name=name).start()

    def measurements(self) -> pb.MeasureRep:
        return pb.MeasureRep(leader_changes=1)

    def status(self, *, makes_read: bool = False) -> pb.StatusRep:
        return pb.StatusRep(id=self.node_id, cluster_id=self.cluster_id, role="follower", address=self.address)

    def _note(self, *event: str) -> None:
        self.events.append(event)
        self.event_times.append(time.monotonic())

    def peer_connected(self, peer: str, carrier: str) -> None:
        self._note("connected", peer, carrier)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        self._note("disconnected", peer, reason)

    def peer_gone(self, peer: str) -> bool:
        self._note("gone", peer)
        return False

    def peer_refused(self, peer: str, message: str, *, passing: bool = False) -> None:
        self._note("refused", peer, message)

    # Messages that tests send

    def append(self, *batches: EntryBatch, prev: EntryId = EntryId(1, 1), term: int = 1) -> AppendEntries:
        return AppendEntries(
            sender=self.node_id, sender_store=self.store_id, term=term, prev=prev, batches=batches, commit_index=0
        )

    def heartbeat(self, round: int) -> Heartbeat:
        return Heartbeat(sender=self.node_id, sender_store=self.store_id, term=1, commit_index=0, round=round)

    def got(self, kind: type) -> list[Any]:
        return [message for message in self.delivered if isinstance(message, kind)]

    def has_event(self, *start: str) -> bool:
        return any(event[: len(start)] == start for event in self.events)


class Process:
    """A process with a node of each group behind one port. The cluster of group a is c-a."""

    def __init__(self, *groups: str, node_id: str = "n1", tls: Tls | None = None) -> None:
        self.hub = acquire_hub()
        mode = mode_for(self.hub)
        self.multiplexer = Multiplexer(self.hub, CONFIG, tls)
        kind = RaftServer if tls is not None else GrpcOnlyServer
        self._server = kind(
            lambda: [self.multiplexer],
            mode,
            "127.0.0.1:0",
            CONFIG,
            self.multiplexer.server_limits.slots_max,
            hub=self.hub,
            tls=tls,
            authorizer=self.multiplexer.authorizer,
        )
        self._server.start()
        self.address = self.multiplexer.address = self._server.address
        self.peers = {
            group: Peer(node_id, cluster_id=f"c-{group}", hub=self.hub, group=group, multiplexer=self.multiplexer)
            for group in groups
        }
        self._beats = self.hub.call(gevent.spawn, self.multiplexer.run, timeout_seconds=60.0)

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: Any) -> None:
        self.hub.call(self._beats.kill, timeout_seconds=60.0)
        for peer in self.peers.values():
            peer.stop()
        mode_for(self.hub).call(self.multiplexer.close, timeout_seconds=60.0)
        self._server.stop()
        release_hub(self.hub)


def batch(first_index: int = 2, count: int = 1, size: int = 100, term: int = 1) -> EntryBatch:
    return EntryBatch(
        term=term, first_index=first_index, kind=EntryKind.COMMAND, commands=tuple(bytes(size) for _ in range(count))
    )


def wait_until(condition: Callable[[], object], what: str = "", timeout_seconds: float = 60.0) -> None:
    cluster.wait_until(what or "the condition", condition, timeout_seconds)


def wait_for(event: threading.Event, timeout_seconds: float = 60.0) -> None:
    assert event.wait(timeout_seconds)
