"""Admin requests over the wire: valid ones arrive unchanged, invalid ones are rejected."""

from __future__ import annotations

import grpc
import pytest
from transport_harness import MEMBERS, Peer, wait_until

from geraft.calls.requests import AdminRequest, MembershipRequest, TransferRequest
from geraft.core.membership import (
    AddServer,
    DemoteServer,
    Member,
    MembershipChange,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.errors import CatchUpFailed, GeraftError, MembershipPending, MembershipRefused, NotLeader, OutcomeUnknown
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic
from geraft.threads.waiters import finish
from geraft.transport.clients.admin_requests import encode_admin_request
from geraft.transport.protocol import failures

CHANGES = [
    AddServer(id="n4", address="127.0.0.1:4"),
    AddServer(id="n4", address="[::1]:4", store_id="s4", learner=True),
    RemoveServer(id="n2"),
    PromoteServer(id="n2"),
    DemoteServer(id="n2"),
    ReplaceMembers(voters=(Member("n1", ""), Member("n4", "127.0.0.1:4")), learners=(Member("n5", "127.0.0.1:5"),)),
]


def forwarded(leader: Peer, follower: Peer, admin_request: AdminRequest) -> object:
    """The leader's result for an admin request that a follower forwards."""
    follower.transport.set_peers({leader.node_id: leader.address})
    follower.transport.forward_admin_request(leader.node_id, admin_request)
    return admin_request.result(60, lambda: AssertionError("no answer"))


def ask(peer: Peer, method: str, record: object) -> bytes:
    """Send a request. Raises the peer's error."""
    with grpc.insecure_channel(peer.address) as channel:
        try:
            call = channel.unary_unary(f"/geraft.Raft/{method}")
            return bytes(call(record.SerializeToString(), timeout=60))  # type: ignore[attr-defined]
        except grpc.RpcError as error:
            raise failures.error_from_rpc(error, peer.address) from None


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: type(change).__name__)
def test_a_membership_change_arrives_unchanged_and_returns_the_members(change: MembershipChange) -> None:
    with Peer("n1") as leader, Peer("n2") as follower:
        sent = MembershipRequest(change, monotonic() + 60)
        assert forwarded(leader, follower, sent) == MEMBERS
        (admin_request,) = leader.admin_requests
        assert isinstance(admin_request, MembershipRequest)
        assert (admin_request.change, admin_request.forwarded) == (change, True)
        assert sent.deadline - 10 < admin_request.deadline <= monotonic() + 60


def test_a_leadership_transfer_arrives_unchanged() -> None:
    with Peer("n1") as leader, Peer("n2") as follower:
        assert forwarded(leader, follower, TransferRequest("n2", monotonic() + 60, forwarded=False)) is None
        (admin_request,) = leader.admin_requests
        assert isinstance(admin_request, TransferRequest)
        assert (admin_request.target, admin_request.forwarded) == ("n2", True)


@pytest.mark.parametrize("kind", [MembershipRefused, MembershipPending, CatchUpFailed, OutcomeUnknown])
def test_the_leaders_error_is_returned(kind: type[GeraftError]) -> None:
    with Peer("n1") as leader, Peer("n2") as follower:
        leader.call_error = kind("the reason")
        with pytest.raises(kind, match="the reason"):
            forwarded(leader, follower, MembershipRequest(CHANGES[0], monotonic() + 60))


@pytest.mark.slow
def test_a_request_to_a_former_leader_waits_for_the_next_leader() -> None:
    with Peer("n1") as leader, Peer("n2") as follower:
        leader.call_error = NotLeader("ask n3")
        admin_request = MembershipRequest(CHANGES[0], monotonic() + 60)
        follower.transport.set_peers({"n1": leader.address})
        follower.transport.forward_admin_request("n1", admin_request)
        wait_until(lambda: follower.admin_requests_resubmitted == [admin_request])
        assert not admin_request.wait(0.01)


def test_a_removed_leader_still_answers_the_request_that_removed_it() -> None:
    """The admin request that it answers removes it."""
    with Peer("n1") as leader, Peer("n2") as follower:
        leader.answer_calls = False
        admin_request = MembershipRequest(RemoveServer(id="n1"), monotonic() + 60)
        follower.transport.set_peers({"n1": leader.address})
        follower.transport.forward_admin_request("n1", admin_request)
        while not leader.admin_requests:
            assert not admin_request.wait(0.01)
        follower.transport.set_peers({})
        assert not admin_request.wait(0.3)
        finish(leader.admin_requests, [MEMBERS])
        assert admin_request.result(20, lambda: AssertionError("no answer")) == MEMBERS


@pytest.mark.parametrize(
    ("method", "record"),
    [
        ("AddServer", pb.AddServerReq(address="127.0.0.1:4")),
        ("AddServer", pb.AddServerReq(id="n 4", address="127.0.0.1:4")),
        ("AddServer", pb.AddServerReq(id="n4", address="nowhere")),
        ("AddServer", pb.AddServerReq(id="n4", address="127.0.0.1:0")),
        ("AddServer", pb.AddServerReq(id="n4", address="127.0.0.1:4", store_id="s" * 2000)),
        ("RemoveServer", pb.RemoveServerReq()),
        ("ChangeMembership", pb.ChangeMembershipReq()),
        ("ChangeMembership", pb.ChangeMembershipReq(promote="n2", demote="n3")),
        ("ChangeMembership", pb.ChangeMembershipReq(voters=[pb.Member(id="", address="127.0.0.1:4")])),
        ("ChangeMembership", pb.ChangeMembershipReq(voters=[pb.Member(id="n1", address="127.0.0.1")])),
        ("TransferLeadership", pb.TransferLeadershipReq(target="n" * 2000)),
    ],
)
def test_invalid_admin_requests_are_rejected(method: str, record: object) -> None:
    with Peer("n1") as peer:
        with pytest.raises(GeraftError):
            ask(peer, method, record)
        assert not peer.admin_requests
        assert ask(peer, "RequestClusterInfo", pb.ClusterInfoReq()), "it lives on"


def test_invalid_protobuf_is_rejected() -> None:
    class Garbage:
        def SerializeToString(self) -> bytes:
            return b"\xff\xff\xff"

    with Peer("n1") as peer:
        for method in ("AddServer", "RemoveServer", "ChangeMembership", "TransferLeadership"):
            with pytest.raises(GeraftError):
                ask(peer, method, Garbage())


def test_a_server_of_another_cluster_cannot_be_added() -> None:
    with Peer("n1") as peer:
        admin_request = MembershipRequest(CHANGES[1], monotonic() + 60)
        with pytest.raises(MembershipRefused, match="holds the state of cluster other"):
            ask(peer, *encode_admin_request(admin_request, forwarded=False, cluster_id="other"))
        assert ask(peer, *encode_admin_request(admin_request, forwarded=False, cluster_id=peer.cluster_id))
