"""Hostile requests of clients with and without a certificate do not change or stop a real cluster."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from node_stories import Nodes

from geraft import Client, RaftNode
from geraft.core.entries import EntryBatch, EntryKind
from geraft.kv import commands
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import encode_batch
from geraft.security.tls import Tls
from geraft.service import run_in_grpc
from geraft.testing.certificates import Certificates
from geraft.transport.protocol.dialer import Dialer, LazyChannel
from geraft.transport.serving.authorization import RPC_ROLES

sys.path.append(str(Path(__file__).parent.parent / "transport"))
from wire_messages import Messages

pytestmark = pytest.mark.slow

HOSTILE = 3000
AT_A_TIME = 50


@pytest.fixture(scope="module")
def nodes(certificates: Certificates) -> Iterator[Nodes]:
    nodes = Nodes()
    for id in nodes.members:
        nodes.make(id, tls=certificates.tls(id)).start()
    try:
        for number in range(20):
            nodes.leader().apply(commands.put(f"secret{number}", b"s3cr3t"), 60.0)
        yield nodes
    finally:
        nodes.stop()


def ask(channel: LazyChannel, sent: list[tuple[str, bytes]]) -> list[tuple[str, str]]:
    """Send one message to each RPC, several at a time, and return the codes and details."""

    def call() -> list[tuple[str, str]]:
        made: Any = channel.get()
        ends = []
        for some in [sent[at : at + AT_A_TIME] for at in range(0, len(sent), AT_A_TIME)]:
            open = [made.stream_stream(method)(iter([message]), timeout=60) for method, message in some]
            ends += [_end_of(rpc) for rpc in open]
        return ends

    return run_in_grpc(call)


def _end_of(rpc: Any) -> tuple[str, str]:
    try:
        for _ in rpc:
            rpc.cancel()
            return "OK", ""
        return "OK", ""
    except grpc.RpcError as error:
        return error.code().name, str(error.details())  # type: ignore[attr-defined]


def state_of(nodes: Nodes, admin: Client) -> tuple[Any, ...]:
    """Return the state that a hostile message could change."""
    leader = nodes.leader()
    members = {member.id: member.address for member in leader.cluster_info().members}
    pairs = commands.decode_pairs(admin.read(commands.list_pairs()))
    settings = [admin.get_config(address) for address in nodes.members.values()]
    return leader.status().term, members, pairs, settings, [node.running for node in nodes.nodes.values()]


def forged(nodes: Nodes, victim: RaftNode) -> dict[str, bytes]:
    """Return forged messages: entries in the name of the leader, and others that could take over a cluster."""
    leader, status = nodes.leader(), victim.status()
    messages = Messages(status.cluster_id)
    names = {"sender": leader.id, "receiver": victim.id, "term": status.term}
    header = messages.header(**names, sender_store=leader._runtime.parts.identity.store_id)
    entry = EntryBatch(
        term=status.term,
        first_index=status.last_log_index + 1,
        kind=EntryKind.COMMAND,
        commands=(commands.put("secret1", b"forged"),),
    )
    last = pb.EntryId(term=status.term, index=status.last_log_index)
    append = messages.append(
        header=header, prev=last, batches=[encode_batch(entry)], commit_index=status.last_log_index + 1
    )
    evil = pb.Member(id="evil", address="127.0.0.1:1")
    return {
        "SendAppendEntry": append,
        "SendHeartbeat": messages.heartbeat(header=header),
        "RequestVote": messages.vote(header=messages.header(**{**names, "term": status.term + 1}), forced=True),
        "TimeoutNow": pb.TimeoutNowReq(header=header).SerializeToString(),
        "GetSnapshot": pb.GetSnapshotReq(header=header, last_entry=last).SerializeToString(),
        "Backup": b"",
        "TuneConfig": pb.TuneConfigReq(changes={"storage_stall_seconds": 0.5}).SerializeToString(),
        "AddServer": pb.AddServerReq(id="evil", address="127.0.0.1:1", learner=True).SerializeToString(),
        "ChangeMembership": pb.ChangeMembershipReq(voters=[evil]).SerializeToString(),
        "SetAccess": pb.SetAccessReq(rule=pb.AccessRule(client="write", write=[""])).SerializeToString(),
    }


def test_client_can_not_pose_as_leader_or_take_over_the_cluster(certificates: Certificates, nodes: Nodes) -> None:
    with Client(nodes.members.values(), 60.0, tls=certificates.client("admin")) as admin:
        before = state_of(nodes, admin)
        for tls, code in ((Tls(certificates.client("write")), "PERMISSION_DENIED"), (None, "UNAVAILABLE")):
            for id, address in nodes.members.items():
                sent = forged(nodes, nodes[id])
                channel = Dialer(2**20, tls=tls).channel(address)
                ends = ask(channel, [(f"/geraft.Raft/{method}", message) for method, message in sent.items()])
                run_in_grpc(channel.close)
                assert {end for end, _ in ends} == {code}, dict(zip(sent, ends, strict=True))
        assert state_of(nodes, admin) == before


def test_client_with_read_role_can_not_change_or_stop_the_cluster(certificates: Certificates, nodes: Nodes) -> None:
    rng = random.Random(7)
    leader, (follower, _) = nodes.roles()
    write = pb.CallItem(number=1, kind=pb.CALL_KIND_APPLY, message=commands.delete("secret1"))
    good = [
        *forged(nodes, follower).values(),
        pb.ApplyReq(message=commands.delete("secret1"), mutation=True).SerializeToString(),
        pb.ApplyReq(message=commands.list_pairs()).SerializeToString(),
        pb.CallReq(calls=[write, pb.CallItem(number=2, kind=pb.CALL_KIND_RECORD_ACT)]).SerializeToString(),
        b"\xff" * 100,
    ]
    with Client(nodes.members.values(), 60.0, tls=certificates.client("admin")) as admin:
        before = state_of(nodes, admin)
        for node in (leader, follower):
            sent = []
            for _ in range(HOSTILE // 2):
                message = bytearray(rng.choice(good))
                for _ in range(rng.choice((0, 1, 3)) if message else 0):
                    message[rng.randrange(len(message))] = rng.randrange(256)
                sent.append((rng.choice(list(RPC_ROLES)), bytes(message)))
            channel = Dialer(2**20, tls=Tls(certificates.client("read"))).channel(node.address)
            assert len(ask(channel, sent)) == HOSTILE // 2
            run_in_grpc(channel.close)
        assert state_of(nodes, admin) == before
        admin.apply(commands.put("after", b"all"))
