"""Idle RPCs lose their slots, and each kind of RPC has its own limit."""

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
from geraft.runtime.snapshots.snapshot_fetch import FetchFailed, SnapshotFetch
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.threads.waiters import finish
from geraft.transport.members import peer_inbound
from geraft.transport.protocol import wire
from geraft.transport.serving import limits
from geraft.transport.serving.limits import ConcurrencyLimit, ConcurrencySlot

# One limit


def test_a_new_rpc_replaces_the_longest_idle_one() -> None:
    ended: list[str] = []
    limit = ConcurrencyLimit("guests", 3)
    places = {name: limit.acquire(lambda name=name: ended.append(name)) for name in "abc"}
    places["a"].idle_since, places["b"].idle_since, places["c"].idle_since = 3.0, 1.0, None
    limit.acquire(lambda: None).idle_since = None
    assert ended == ["b"] and len(limit) == 3
    limit.acquire(lambda: None).idle_since = None
    assert ended == ["b", "a"]
    with pytest.raises(NodeFull, match="3 guests"):
        limit.acquire(lambda: None)
    places["c"].release()
    limit.acquire(lambda: None)


def test_an_rpc_that_is_being_served_keeps_its_slot() -> None:
    limit = ConcurrencyLimit("guests", 1)
    limit.acquire(lambda: False)
    with pytest.raises(NodeFull):
        limit.acquire(lambda: None)
    assert len(limit) == 1


def test_idle_rpcs_end_after_a_grace_period() -> None:
    ended: list[str] = []
    limit = ConcurrencyLimit("guests", 2, patience_seconds=60.0, grace_seconds=30.0)
    late, served = limit.acquire(lambda: ended.append("late")), limit.acquire(lambda: ended.append("served"))
    served.idle_since = None
    with pytest.raises(NodeFull):  # a new RPC has to wait for others that are new
        limit.acquire(lambda: None)
    late.idle_since = monotonic() - 40.0
    limit.end_idle()
    assert ended == []
    late.idle_since = monotonic() - 61.0
    limit.end_idle()
    assert ended == ["late"]


# A server


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


class Silent:
    """Keeps RPCs open without sending anything."""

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


def test_idle_streams_of_any_kind_block_no_other_caller(node: Peer) -> None:
    server_limits = node.transport.server_limits
    kinds = {
        "/geraft.Raft/SendAppendEntry": server_limits.newcomers,
        "/geraft.Raft/SendHeartbeat": server_limits.newcomers,
        "/geraft.Raft/Call": server_limits.clients,
        "/geraft.Raft/RequestVote": server_limits.votes,
        "/geraft.Raft/RequestApply": server_limits.calls,
        "/geraft.Raft/Status": server_limits.questions,
        "/geraft.Raft/AddServer": server_limits.admin_requests,
        "/geraft.Raft/GetSnapshot": server_limits.snapshots,
        "/geraft.Raft/Backup": server_limits.backups,
        "/grpc.health.v1.Health/Check": server_limits.health,
        "/grpc.health.v1.Health/Watch": server_limits.health,
    }
    for limit in kinds.values():
        limit.slots_max = 3
        limit._grace_seconds = 0.0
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
            assert stub.Status(pb.StatusReq(), timeout=60).id == "n1"
            assert stub.RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=60).message == b"echo w"
            HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=60)
        assert len(node.got(Heartbeat)) == 1


@pytest.mark.slow
def test_idle_rpcs_are_ended_periodically() -> None:
    (address,) = free_addresses(1)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}) as node, Silent(node) as silent:
        for method in ("SendHeartbeat", "Call", "Status"):
            silent.open(f"/geraft.Raft/{method}", 1)
        server_limits = node._runtime.transport.server_limits
        silent_rooms = (server_limits.newcomers, server_limits.clients, server_limits.questions)
        wait_until(lambda: all(len(limit) == 1 for limit in silent_rooms))
        for limit in silent_rooms:
            limit._patience_seconds = 0.001
        wait_until(lambda: silent.ended() == 3)
        wait_until(lambda: not any(len(limit) for limit in silent_rooms))


def test_a_member_has_at_most_one_unused_stream_of_each_kind(node: Peer) -> None:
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
            assert len(node.transport.server_limits.newcomers) == 0


# Clients


def call(message: bytes = b"m") -> Call:
    return Call(CallKind.APPLY, message, deadline=monotonic() + 20)


@pytest.mark.slow
def test_more_clients_than_slots_take_turns_without_losing_writes(node: Peer, open_stream: OpenStream) -> None:
    node.transport.server_limits.clients.slots_max = 2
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
                except NodeFull, ProposalDropped:
                    pass  # it was certainly not executed
        stream.close()

    clients = [threading.Thread(target=write, args=(client,)) for client in range(5)]
    for client in clients:
        client.start()
    for client in clients:
        client.join(60)
    assert len(written) == 100
    assert sorted(each.message for each in node.calls) == sorted(written)  # each was submitted once


def test_a_node_with_only_busy_clients_refuses_at_once(node: Peer, open_stream: OpenStream) -> None:
    node.transport.server_limits.clients.slots_max = 1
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


# Unread replies and endless requests


def test_a_peer_that_does_not_read_replies_is_disconnected(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_inbound, "REPLIES_WAITING_MAX", 20)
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


def test_endless_requests_leave_slots_for_others(node: Peer) -> None:
    node.transport.server_limits.calls._turns.slots_max = 2  # type: ignore[union-attr]
    with Silent(node) as silent, grpc.insecure_channel(node.address) as channel:
        silent.open("/geraft.Raft/RequestApply", 3)
        wait_until(lambda: len(node.transport.server_limits.calls) == 3)
        assert RaftStub(channel).RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=60).message == b"echo w"


def test_only_slow_requests_arrive_in_parallel(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1.0
    monkeypatch.setattr(limits, "monotonic", lambda: now)
    ended: list[ConcurrencySlot] = []
    limit = ConcurrencyLimit("requests", 4, grace_seconds=0.5, new_max=2)

    def take() -> ConcurrencySlot:
        return limit.acquire(lambda: ended.append(place))

    place = take()
    take()
    with pytest.raises(NodeFull):
        take()
    now = 1.6
    take()
    take()
    with pytest.raises(NodeFull):
        take()
    assert not ended and len(limit) == 4
    now = 2.2
    take()
    assert ended == [place]


def test_a_snapshot_must_have_the_size_in_its_record() -> None:
    fetch = SnapshotFetch("n1", EntryId(1, 5))
    record = Snapshot(last_entry=EntryId(1, 5), size_bytes=10, checksum=0, configuration=MEMBERS, configuration_index=1)
    assert fetch.begin(record)
    fetch.put(bytes(6))
    fetch.put(bytes(6))
    assert fetch.ended and not fetch.complete and fetch.offset == 6
    with pytest.raises(FetchFailed, match="more than the 10 bytes"):
        fetch.save(lambda chunks, index: [None for _ in chunks] and None)
