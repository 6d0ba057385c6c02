"""Invalid messages: each RPC rejects them with an explanation, and the node never sees them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from transport_harness import CLUSTER, Peer
from wire_messages import Messages

from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.transport.protocol.failures import FAILURE_KEY

PATH = "/geraft.Raft/"


@pytest.fixture(scope="module")
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


@pytest.fixture
def channel(node: Peer) -> Iterator[grpc.Channel]:
    node.delivered.clear()
    with grpc.insecure_channel(node.address) as channel:
        yield channel
        # Afterwards the node has received nothing invalid, and still accepts valid messages.
        assert node.delivered == []
        reply = RaftStub(channel).RequestVote(MESSAGES.vote_record(), timeout=60)
        assert reply.granted and reply.header.receiver == "n2"


MESSAGES = Messages(CLUSTER)
header, append, heartbeat = MESSAGES.header, MESSAGES.append, MESSAGES.heartbeat
BAD_APPENDS, BAD_HEARTBEATS, BAD_VOTES = MESSAGES.bad_appends(), MESSAGES.bad_heartbeats(), MESSAGES.bad_votes()


def refused(error: Any, status: grpc.StatusCode, kind: str = "Rejected") -> str:
    """Text of the rejection, after a check of its status and failure."""
    assert error.code() is status, error
    [failure] = [pb.Failure.FromString(value) for key, value in error.trailing_metadata() if key == FAILURE_KEY]
    assert failure.error == kind
    assert failure.message
    return str(failure.message)


def stream_error(channel: grpc.Channel, method: str, requests: list[bytes], **options: Any) -> Any:
    with pytest.raises(grpc.RpcError) as caught:
        list(channel.stream_stream(PATH + method)(iter(requests), timeout=20, **options))
    return caught.value


@pytest.mark.parametrize("case", BAD_APPENDS)
def test_an_invalid_append_ends_its_stream(channel: grpc.Channel, case: str) -> None:
    refused(stream_error(channel, "SendAppendEntry", [BAD_APPENDS[case]]), grpc.StatusCode.INVALID_ARGUMENT)


@pytest.mark.parametrize("case", BAD_HEARTBEATS)
def test_an_invalid_heartbeat_ends_its_stream(channel: grpc.Channel, case: str) -> None:
    refused(stream_error(channel, "SendHeartbeat", [BAD_HEARTBEATS[case]]), grpc.StatusCode.INVALID_ARGUMENT)


@pytest.mark.parametrize("case", BAD_VOTES)
def test_an_invalid_vote_request_is_rejected(channel: grpc.Channel, case: str) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PATH + "RequestVote")(BAD_VOTES[case], timeout=20)
    refused(caught.value, grpc.StatusCode.INVALID_ARGUMENT)


@pytest.mark.parametrize("method", ["SendAppendEntry", "SendHeartbeat"])
def test_an_empty_stream_is_rejected(channel: grpc.Channel, method: str) -> None:
    message = refused(stream_error(channel, method, []), grpc.StatusCode.INVALID_ARGUMENT)
    assert "without a message" in message


@pytest.mark.parametrize(
    ("changes", "expected"),
    [({"cluster_id": "c2"}, "belongs to cluster c1"), ({"receiver": "n9"}, "this is node n1, not n9")],
)
def test_a_message_for_another_node_is_rejected(channel: grpc.Channel, changes: Any, expected: str) -> None:
    error = stream_error(channel, "SendAppendEntry", [append(header=header(**changes))])
    assert expected in refused(error, grpc.StatusCode.FAILED_PRECONDITION)
    error = stream_error(channel, "SendHeartbeat", [heartbeat(header=header(**changes))])
    assert expected in refused(error, grpc.StatusCode.FAILED_PRECONDITION)
    with pytest.raises(grpc.RpcError) as caught:
        RaftStub(channel).TimeoutNow(pb.TimeoutNowReq(header=header(**changes)), timeout=20)
    assert expected in refused(caught.value, grpc.StatusCode.FAILED_PRECONDITION)


@pytest.mark.parametrize("method", ["SendAppendEntry", "SendHeartbeat"])
def test_rule_16_a_stream_carries_messages_of_one_sender(method: str) -> None:
    make = append if method == "SendAppendEntry" else heartbeat
    with Peer("n1") as node, grpc.insecure_channel(node.address) as channel:
        error = stream_error(channel, method, [make(), make(header=header(sender="n3"))])
        assert "messages of only one sender" in refused(error, grpc.StatusCode.INVALID_ARGUMENT)
        assert [message.sender for message in node.delivered] == ["n2"]


def test_a_stream_for_another_node_is_rejected_when_it_opens(channel: grpc.Channel) -> None:
    accept_tls = header(cluster_id="c2").SerializeToString()
    error = stream_error(channel, "SendAppendEntry", [], metadata=(("geraft-header-bin", accept_tls),))
    assert "belongs to cluster" in refused(error, grpc.StatusCode.FAILED_PRECONDITION)
    error = stream_error(channel, "SendAppendEntry", [], metadata=(("geraft-header-bin", b"\xff"),))
    refused(error, grpc.StatusCode.INVALID_ARGUMENT)


def test_unary_calls_with_invalid_messages_are_rejected(channel: grpc.Channel) -> None:
    for method in ("RequestApply", "RequestCommit", "RequestClusterInfo", "Status", "TimeoutNow"):
        with pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary(PATH + method)(b"\xff\xff", timeout=20)
        refused(caught.value, grpc.StatusCode.INVALID_ARGUMENT)
    unknown = pb.ApplyReq(consistency=9).SerializeToString()  # type: ignore[arg-type]
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PATH + "RequestApply")(unknown, timeout=20)
    assert "unknown consistency" in refused(caught.value, grpc.StatusCode.INVALID_ARGUMENT)


def test_an_unknown_method_is_unimplemented(channel: grpc.Channel) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(PATH + "NoSuchThing")(b"", timeout=20)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_an_invalid_message_ends_the_stream_and_an_unknown_kind_only_the_call(channel: grpc.Channel) -> None:
    refused(stream_error(channel, "Call", [b"\xff"]), grpc.StatusCode.INVALID_ARGUMENT)
    calls = pb.CallReq()
    calls.calls.add(number=1, kind=77, message=b"a")  # type: ignore[arg-type]
    calls.calls.add(number=2, kind=pb.CALL_KIND_READ, consistency=77, message=b"b")  # type: ignore[arg-type]
    calls.calls.add(number=3, kind=pb.CALL_KIND_APPLY, message=b"c")
    answers = {}
    for record in RaftStub(channel).Call(iter([calls]), timeout=20):
        answers.update({answer.number: answer for answer in record.answers})
    assert answers[1].failure.error == answers[2].failure.error == "Rejected"
    assert answers[3].message == b"echo c"
