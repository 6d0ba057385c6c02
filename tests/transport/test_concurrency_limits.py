"""Silence holds no place, and no kind of RPC takes the places of another."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_health.v1.health_pb2_grpc import HealthStub
from transport_harness import MEMBERS, OpenStream, Peer, wait_until

from geraft import MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.calls.requests import Call, CallKind
from geraft.core.entries import EntryId
from geraft.core.messages import Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply
from geraft.core.snapshots import Snapshot
from geraft.errors import NodeFull, ProposalDropped
from geraft.kv import KeyValueApp
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.runtime.snapshot_fetch import FetchFailed, SnapshotFetch
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.threads.waiters import finish
from geraft.transport import limits as places
from geraft.transport import peer_inbound as accepted
from geraft.transport import wire
from geraft.transport.limits import Place, Room

# One room


def test_a_newcomer_takes_the_place_of_who_has_been_silent_longest() -> None:
    ended: list[str] = []
    room = Room("guests", 3)
    places = {name: room.take(lambda name=name: ended.append(name)) for name in "abc"}
    places["a"].silent_since, places["b"].silent_since, places["c"].silent_since = 3.0, 1.0, None
    room.take(lambda: None).silent_since = None
    assert ended == ["b"] and len(room) == 3
    room.take(lambda: None).silent_since = None
    assert ended == ["b", "a"]
    with pytest.raises(NodeFull, match="3 guests"):
        room.take(lambda: None)
    places["c"].leave()
    room.take(lambda: None)


def test_who_is_served_after_all_keeps_its_place() -> None:
    room = Room("guests", 1)
    room.take(lambda: False)
    with pytest.raises(NodeFull):
        room.take(lambda: None)
    assert len(room) == 1


def test_silence_ends_after_a_while_and_is_borne_for_a_moment() -> None:
    ended: list[str] = []
    room = Room("guests", 2, patience_seconds=60.0, grace_seconds=30.0)
    late, served = room.take(lambda: ended.append("late")), room.take(lambda: ended.append("served"))
    served.silent_since = None
    with pytest.raises(NodeFull):  # who comes must bear with who has just come
        room.take(lambda: None)
    late.silent_since = monotonic() - 40.0
    room.end_silent()
    assert ended == []
    late.silent_since = monotonic() - 61.0
    room.end_silent()
    assert ended == ["late"]


# A server


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


class Silent:
    """Holds RPCs open over which it says nothing."""

    def __init__(self, peer: Peer | RaftNode) -> None:
        self.channel = grpc.insecure_channel(peer.address, [("grpc.use_local_subchannel_pool", 1)])
        self._ended = threading.Event()
        self.rpcs: list[Any] = []

    def open(self, method: str, count: int) -> None:
        def nothing() -> Iterator[bytes]:
            self._ended.wait()
            yield from ()

        self.rpcs += [self.channel.stream_stream(method)(nothing()) for _ in range(count)]

    def ended(self) -> int:
        return sum(not rpc.is_active() for rpc in self.rpcs)

    def __enter__(self) -> Silent:
        return self

    def __exit__(self, *_: Any) -> None:
        self._ended.set()
        self.channel.close()


def test_silent_streams_of_any_kind_keep_nobody_out(node: Peer) -> None:
    rooms = node.transport.rooms
    kinds = {
        "/geraft.Raft/SendAppendEntry": rooms.newcomers,
        "/geraft.Raft/SendHeartbeat": rooms.newcomers,
        "/geraft.Raft/Call": rooms.clients,
        "/geraft.Raft/RequestVote": rooms.votes,
        "/geraft.Raft/RequestApply": rooms.calls,
        "/geraft.Raft/Status": rooms.questions,
        "/geraft.Raft/AddServer": rooms.admin_requests,
        "/geraft.Raft/GetSnapshot": rooms.snapshots,
        "/geraft.Raft/Backup": rooms.backups,
        "/grpc.health.v1.Health/Check": rooms.health,
        "/grpc.health.v1.Health/Watch": rooms.health,
    }
    for room in kinds.values():
        room.places_max = 3
        room._grace_seconds = 0.0
    with Silent(node) as silent, Peer("n2") as member:
        for method in kinds:
            silent.open(method, 5)
        wait_until(lambda: silent.ended() >= 5 * len(kinds) - 3 * len(set(kinds.values())) - 2)
        member.transport.set_peers({"n1": node.address})
        member.transport.send("n1", member.heartbeat(7))
        wait_until(lambda: member.got(HeartbeatReply))
        vote = RequestVote(sender="n2", sender_store="store-n2", term=2, last_entry=EntryId(0, 0), pre_vote=True)
        member.transport.send("n1", vote)
        wait_until(lambda: member.got(RequestVoteReply))
        with grpc.insecure_channel(node.address) as channel:
            stub = RaftStub(channel)
            assert stub.Status(pb.StatusReq(), timeout=10).id == "n1"
            assert stub.RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=10).message == b"echo w"
            HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10)
        assert len(node.got(Heartbeat)) == 1


@pytest.mark.slow
def test_silence_ends_by_itself() -> None:
    (address,) = free_addresses(1)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}) as node, Silent(node) as silent:
        for method in ("SendHeartbeat", "Call", "Status"):
            silent.open(f"/geraft.Raft/{method}", 1)
        rooms = node._runtime.transport.rooms
        silent_rooms = (rooms.newcomers, rooms.clients, rooms.questions)
        wait_until(lambda: all(len(room) == 1 for room in silent_rooms))
        for room in silent_rooms:
            room._patience_seconds = 0.001
        wait_until(lambda: silent.ended() == 3)
        wait_until(lambda: not any(len(room) for room in silent_rooms))


def test_a_member_has_one_silent_stream_of_a_kind(node: Peer) -> None:
    with Peer("n2") as member:
        member.transport.set_peers({"n1": node.address})
        header = member.transport._links["n1"].header()
        with grpc.insecure_channel(node.address) as channel:
            opened = [
                channel.stream_stream("/geraft.Raft/SendHeartbeat")(
                    iter(threading.Event().wait, None), metadata=(("geraft-header-bin", header),)
                )
                for _ in range(6)
            ]
            wait_until(lambda: sum(rpc.is_active() for rpc in opened) == 1)
            assert len(node.transport.rooms.newcomers) == 0


# Clients


def call(message: bytes = b"m") -> Call:
    return Call(CallKind.APPLY, message, deadline=monotonic() + 20)


@pytest.mark.slow
def test_more_clients_than_places_take_turns_and_no_write_is_lost_or_unknown(
    node: Peer, open_stream: OpenStream
) -> None:
    node.transport.rooms.clients.places_max = 2
    written: list[bytes] = []

    def write(client: int) -> None:
        stream = open_stream(node)
        for number in range(20):
            while True:
                message = b"%d.%d" % (client, number)
                waiting = call(message)
                if stream.broken:
                    stream = open_stream(node)
                stream.submit([waiting])
                try:
                    assert waiting.result(20.0, lambda: AssertionError("no answer")) == b"echo " + message
                    written.append(message)
                    break
                except (NodeFull, ProposalDropped):
                    pass  # it surely did not happen
        stream.close()

    clients = [threading.Thread(target=write, args=(client,)) for client in range(5)]
    for client in clients:
        client.start()
    for client in clients:
        client.join(60)
    assert len(written) == 100
    assert sorted(each.message for each in node.calls) == sorted(written)  # each was handed in once


def test_a_node_whose_clients_are_all_busy_says_so_at_once(node: Peer, open_stream: OpenStream) -> None:
    node.transport.rooms.clients.places_max = 1
    node.answer_calls = False
    waits, late = call(), call()
    busy = open_stream(node)
    busy.submit([waits])
    wait_until(lambda: node.calls)
    refused = open_stream(node)
    refused.submit([late])
    with pytest.raises(NodeFull, match="client_streams_max"):
        late.result(20.0, lambda: AssertionError("no answer"))
    finish(node.calls, [b"now"])
    assert waits.result(20.0, lambda: AssertionError("no answer")) == b"now"
    busy.close()
    refused.close()


# What is sent and not read, or never ends


def test_a_peer_that_does_not_read_its_replies_is_cut_off(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepted, "REPLIES_WAITING_MAX", 20)
    with Peer("n2") as member, grpc.insecure_channel(node.address) as channel:
        member.transport.set_peers({"n1": node.address})
        ended = threading.Event()

        def heartbeats() -> Iterator[bytes]:
            yield wire.encode(member.heartbeat(1), "c1", "n1")
            ended.wait()

        deaf = channel.stream_stream("/geraft.Raft/SendHeartbeat")(heartbeats())
        wait_until(lambda: node.got(Heartbeat))
        streams = node.transport.handlers.inbound._replies[Heartbeat]
        assert streams
        reply = HeartbeatReply(sender="n1", sender_store="store-n1", term=1, round=1)
        wait_until(lambda: [node.transport.send("n2", reply) for _ in range(1000)] and not streams)
        ended.set()
        deaf.cancel()


def test_requests_that_never_end_leave_room_for_others(node: Peer) -> None:
    node.transport.rooms.calls._turns.places_max = 2  # type: ignore[union-attr]
    with Silent(node) as silent, grpc.insecure_channel(node.address) as channel:
        silent.open("/geraft.Raft/RequestApply", 3)
        wait_until(lambda: len(node.transport.rooms.calls) == 3)
        assert RaftStub(channel).RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=15).message == b"echo w"


def test_few_requests_arrive_at_a_time_unless_they_are_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1.0
    monkeypatch.setattr(places, "monotonic", lambda: now)
    ended: list[Place] = []
    room = Room("requests", 4, grace_seconds=0.5, new_max=2)

    def take() -> Place:
        return room.take(lambda: ended.append(place))

    place = take()
    take()
    with pytest.raises(NodeFull):
        take()
    now = 1.6
    take()
    take()
    with pytest.raises(NodeFull):
        take()
    assert not ended and len(room) == 4
    now = 2.2
    take()
    assert ended == [place]


def test_a_snapshot_ends_where_its_record_says() -> None:
    fetch = SnapshotFetch("n1", EntryId(1, 5))
    record = Snapshot(last_entry=EntryId(1, 5), size_bytes=10, checksum=0, configuration=MEMBERS, configuration_index=1)
    assert fetch.begin(record)
    fetch.put(bytes(6))
    fetch.put(bytes(6))
    assert fetch.ended and not fetch.complete and fetch.offset == 6
    with pytest.raises(FetchFailed, match="more than the 10 bytes"):
        fetch.save(lambda chunks, index: [None for _ in chunks] and None)
