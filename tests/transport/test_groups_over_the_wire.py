"""Calls reach the group named in their metadata or in a Call stream, and are rejected elsewhere."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest
from group_server import METHODS, GroupServer, open_rpc
from transport_harness import CONFIG, Peer, wait_until

from geraft.calls.requests import Call, CallKind, TransferRequest
from geraft.errors import ConfigError, GeraftError, OutcomeUnknown, UnknownGroup, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import acquire_hub, release_hub
from geraft.threads.native import monotonic
from geraft.transport.clients.call_client import GrpcCallStream
from geraft.transport.clients.seeds import SeedClient
from geraft.transport.protocol import failures
from geraft.transport.protocol.dialer import LazyChannel, channel_options
from geraft.transport.protocol.groups import GROUP_KEY, check_group, group_in_metadata, group_metadata, unknown_group
from geraft.transport.protocol.grpc_mode import mode_for


@pytest.fixture
def server() -> Iterator[GroupServer]:
    with GroupServer("a", "b") as server:
        yield server


def call(message: bytes = b"m", kind: CallKind = CallKind.APPLY, seconds: float = 20.0) -> Call:
    return Call(kind, message, deadline=monotonic() + seconds)


def result(waiting: Call) -> Any:
    return waiting.result(20.0, lambda: AssertionError("the call did not end"))


@contextmanager
def stream_to(server: GroupServer | Peer, group: str, **options: Any) -> Iterator[GrpcCallStream]:
    hub = acquire_hub()
    mode, channel = mode_for(hub), LazyChannel(server.address, channel_options(256 * 1024 * 1024))
    stream = GrpcCallStream(channel, mode, "the server", group=group, **options)
    yield stream
    stream.close()
    mode.call(channel.close)
    release_hub(hub)


# Names


@pytest.mark.parametrize("name", ["", "orders", "a", "A-z_0.9", "x" * 100])
def test_valid_group_names(name: str) -> None:
    check_group(name)
    assert group_in_metadata([("user-agent", "grpc"), *group_metadata(name)]) == name


@pytest.mark.parametrize(
    "name", [" ", "a b", "a/b", "a:b", "größe", "a\n", "\n", "x" * 101, "a,b", ".", "..", None, 7, b"a"], ids=repr
)
def test_invalid_group_names(name: Any) -> None:
    with pytest.raises(ConfigError, match="is not a valid group name"):
        check_group(name)


def test_metadata_without_a_group() -> None:
    assert group_metadata("") == ()
    assert group_metadata("orders") == ((GROUP_KEY, "orders"),)
    for nothing in (None, (), [("other", "orders")], [(GROUP_KEY, "")]):
        assert group_in_metadata(nothing) == ""


def test_the_error_for_an_unknown_group_lists_the_groups() -> None:
    assert str(unknown_group("orders", "127.0.0.1:7001", {"c", "a", "b"})) == (
        "no group 'orders' at 127.0.0.1:7001, which has a, b, c: correct the group's name, or start it there"
    )
    assert "leave the group out" in str(unknown_group("orders", "node n1"))
    assert "name the one that is meant" in str(unknown_group("", "h:1", ["a", "b"]))
    assert len(str(unknown_group("x" * 100_000, "h:1", ["a"]))) < 300
    assert failures.status_from_error(unknown_group("x", "h:1")) is grpc.StatusCode.NOT_FOUND


# Rejected in one place


@pytest.mark.parametrize("name", METHODS)
def test_a_node_without_a_group_rejects_calls_for_a_group(name: str) -> None:
    with Peer("n1") as peer, grpc.insecure_channel(peer.address) as channel:
        rpc = open_rpc(channel, name)
        with pytest.raises(grpc.RpcError) as caught:
            rpc(b"", timeout=60, metadata=group_metadata("orders"))
        failed: Any = caught.value
        assert failed.code() is grpc.StatusCode.NOT_FOUND
        error = failures.error_from_rpc(failed, peer.address)
        assert isinstance(error, UnknownGroup)
        assert str(error) == (
            f"{peer.address}: no group 'orders' at node n1, which has no groups: leave the group out, or ask elsewhere"
        )
        assert not (peer.calls or peer.admin_requests or peer.delivered)


def test_a_call_without_a_group_reaches_the_only_node() -> None:
    with Peer("n1") as peer, grpc.insecure_channel(peer.address) as channel:
        for metadata in (None, (), ((GROUP_KEY, ""),)):
            answer = open_rpc(channel, "Status")(b"", timeout=60, metadata=metadata)
            assert pb.StatusRep.FromString(answer).id == "n1"


def test_calls_reach_the_group_that_they_name(server: GroupServer) -> None:
    with grpc.insecure_channel(server.address) as channel:
        status = open_rpc(channel, "Status")
        for group in ("a", "b"):
            answer = status(b"", timeout=60, metadata=group_metadata(group))
            assert pb.StatusRep.FromString(answer).id == f"n-{group}"
        for group, message in (("c", "which has a, b: correct"), ("", "has several groups (a, b)")):
            with pytest.raises(grpc.RpcError) as caught:
                status(b"", timeout=60, metadata=group_metadata(group))
            error = failures.error_from_rpc(caught.value, server.address)
            assert isinstance(error, UnknownGroup)
            assert message in str(error)
            assert str(error).count(server.address) == 1


# Call streams


def test_calls_of_a_stream_reach_the_group_in_its_metadata(server: GroupServer) -> None:
    with stream_to(server, "b") as stream:
        mine = [call(b"%d" % number) for number in range(3)]
        stream.submit(mine)
        assert [result(each) for each in mine] == [b"echo 0", b"echo 1", b"echo 2"]
    assert server.rpcs == [("Call", "b")]
    assert [len(server.peers[group].calls) for group in "ab"] == [0, 3]


def test_one_stream_carries_the_calls_of_many_groups(server: GroupServer) -> None:
    with stream_to(server, "a") as stream:
        for number in range(50):
            of_stream, of_b, of_a = call(b"s%d" % number), call(b"b%d" % number), call(b"a%d" % number, CallKind.READ)
            stream.submit([of_stream])
            stream.submit([of_b], "b")
            stream.submit([of_a], "a")
            assert result(of_b) == b"echo b%d" % number
            assert result(of_a) == b"echo a%d" % number
            assert result(of_stream) == b"echo s%d" % number
        assert not stream._own_returns, "nothing is kept of calls that are answered"
    assert server.rpcs == [("Call", "a")]
    assert {each.message[:1] for each in server.peers["a"].calls} == {b"s", b"a"}
    assert {each.message[:1] for each in server.peers["b"].calls} == {b"b"}


def test_groups_may_start_and_stop_during_a_stream(server: GroupServer) -> None:
    with stream_to(server, "a") as stream:
        stream.submit([first := call()], "b")
        assert result(first) == b"echo m"
        removed = server.peers["b"]
        server.remove("b")
        stream.submit([gone := call(), beside := call()], "b")
        for each in (gone, beside):
            with pytest.raises(UnknownGroup, match="which has a: correct the group's name"):
                result(each)
        server.add("b")
        stream.submit([again := call()], "b")
        assert result(again) == b"echo m"
        assert len(removed.calls) == len(server.peers["b"].calls) == 1
        assert not stream._own_returns
    assert len(server.rpcs) == 1


def test_unexecuted_calls_are_returned_to_their_submitter(server: GroupServer) -> None:
    back: dict[str, list[tuple[list[Call], GeraftError]]] = {"mine": [], "theirs": []}

    def mine(calls: list[Call], error: GeraftError) -> None:
        back["mine"].append((calls, error))

    def theirs(calls: list[Call], error: GeraftError) -> None:
        back["theirs"].append((calls, error))

    with stream_to(server, "a", returned=mine) as stream:
        # One by one, as the server does not have the group.
        stream.submit(unknown := [call(), call()], "c", theirs)
        wait_until(lambda: sum(len(calls) for calls, _ in back["theirs"]) == 2)
        assert all(isinstance(error, UnknownGroup) for _, error in back["theirs"])
        assert [each for calls, _ in back["theirs"] for each in calls] == unknown
        assert not back["mine"]
        # All at once, as the stream breaks: reads can be repeated elsewhere, but not writes that were sent.
        back["theirs"].clear()
        for peer in server.peers.values():
            peer.answer_calls = False
        reads_a, reads_b = [call(kind=CallKind.READ) for _ in "12"], [call(kind=CallKind.READ) for _ in "123"]
        stream.submit(reads_a)
        stream.submit([*reads_b, write := call()], "b", theirs)
        wait_until(lambda: [len(server.peers[group].calls) for group in "ab"] == [2, 4])
        server.stop()
        with pytest.raises(OutcomeUnknown):
            result(write)
        wait_until(lambda: back["mine"] and back["theirs"])
        for who, reads in (("mine", reads_a), ("theirs", reads_b)):
            ((calls, error),) = back[who]
            assert calls == reads
            assert isinstance(error, Unreachable)
        assert not stream._own_returns
        # Calls submitted afterwards are returned as well.
        stream.submit(late := [call()], "b", theirs)
        assert back["theirs"][1][0] == late


def test_a_stream_to_an_unknown_group_returns_its_calls(server: GroupServer) -> None:
    back: list[GeraftError] = []
    with (
        Peer("n1") as plain,
        stream_to(plain, "a", returned=lambda calls, error: back.append(error)) as stream,
        stream_to(plain, "") as of_none,
    ):
        stream.submit([call()])
        wait_until(lambda: back)
        assert isinstance(back[0], UnknownGroup)
        assert stream.broken
        # In a stream without a group, only the call itself is rejected.
        of_none.submit([other := call()], "a")
        of_none.submit([good := call()])
        with pytest.raises(UnknownGroup, match="no group 'a' at node n1, which has no groups"):
            result(other)
        assert result(good) == b"echo m"
        assert len(plain.calls) == 1


# Seeds


def test_seeds_are_asked_for_the_nodes_own_group(server: GroupServer) -> None:
    hub = acquire_hub()
    with Peer("n1") as plain:
        seeds = SeedClient(hub, CONFIG, {}, "b")
        answers, reasons = seeds.cluster_infos([server.address, plain.address])
        assert [answer.cluster_id for answer in answers] == ["c-b"]
        assert len(reasons) == 1 and f"{plain.address}: no group 'b' at node n1" in str(reasons[0])
        admin_request = TransferRequest("n2", monotonic() + 20, forwarded=False)
        seeds.send_admin_request(server.address, admin_request, "c-b", 20.0)
        assert len(server.peers["b"].admin_requests) == 1 and not server.peers["a"].admin_requests
        with pytest.raises(UnknownGroup):
            SeedClient(hub, CONFIG, {}, "c").send_admin_request(server.address, admin_request, "c-c", 60.0)
    release_hub(hub)
