"""Stubs of a user's service over a channel that follows the leader. The tests also run in a patched process."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import gevent
import grpc
import pytest
from gevent import monkey

from geraft import Client, Config, MemoryStorage, RaftNode, make_raft_service, raft_server_options, to_raft_app
from geraft.kv import KeyValueApp
from geraft.service import grpc_executor, run_in_grpc
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.waiters import sleep

QUICK = Config(heartbeat_interval_seconds=0.05, election_timeout_seconds=0.5)


class Host:
    """A node, and a service example.Host beside it, whose methods return the server on which they run."""

    def __init__(self, id: str, voters: dict[str, str]) -> None:
        self.id = id.encode()
        self.refuses = False
        self.go_on = False
        self.ended: list[str] = []
        self.server: grpc.Server = run_in_grpc(lambda: grpc.server(grpc_executor(), options=raft_server_options()))
        self.node: RaftNode = make_raft_service(
            self.server,
            to_raft_app(KeyValueApp()),
            MemoryStorage(),
            id=id,
            address=voters[id],
            bootstrap=voters,
            config=QUICK,
        )
        methods = {
            "Ask": grpc.unary_unary_rpc_method_handler(self.ask),
            "Slow": grpc.unary_unary_rpc_method_handler(self.slow),
            "Join": grpc.stream_unary_rpc_method_handler(self.join),
            "Watch": grpc.unary_stream_rpc_method_handler(self.watch),
            "Talk": grpc.stream_stream_rpc_method_handler(self.talk),
        }
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Host", methods)])
        assert run_in_grpc(self.server.add_insecure_port, voters[id])
        run_in_grpc(self.server.start)

    def ask(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        if self.refuses:
            context.abort(grpc.StatusCode.UNAVAILABLE, "not me")
        return self.id + b" " + request

    def join(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        return self.id + b" " + b"".join(requests)

    def watch(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        context.add_callback(lambda: self.ended.append("watch"))
        while context.is_active():
            yield self.id
            gevent.sleep(0.02)

    def slow(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        while not self.go_on:
            sleep(0.01)
        return request

    def talk(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        for request in requests:
            yield self.id + b" " + request

    def stop(self) -> None:
        self.node.stop()
        run_in_grpc(lambda: self.server.stop(0.2).wait(60))


class HostCluster:
    """Three real nodes, each within a gRPC server of the user."""

    def __init__(self, stack: ExitStack) -> None:
        self.voters = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
        self.hosts = {id: Host(id, self.voters) for id in self.voters}
        for host in self.hosts.values():
            host.node.start()
            stack.callback(host.stop)

    @property
    def leader(self) -> str:
        return next(iter(self.hosts.values())).node.wait_for_leader(30)

    def move(self) -> str:
        """Transfer leadership to another node, and return its id."""
        old = self.leader

        def moved() -> bool:
            if self.hosts[old].node.status().role == "leader":
                self.hosts[old].node.transfer_leadership(timeout_seconds=30)
            return all(host.node.wait_for_leader(30) != old for host in self.hosts.values())

        wait_until("all know the new leader", moved, 60)
        return self.leader


@pytest.fixture(scope="module")
def cluster() -> Iterator[HostCluster]:
    with ExitStack() as stack:
        cluster = HostCluster(stack)
        for host in cluster.hosts.values():
            host.node.wait_for_leader(30)
        yield cluster


@pytest.fixture
def client(cluster: HostCluster) -> Iterator[Client]:
    with Client(cluster.voters.values()) as client:
        yield client


def code_of(call: Any) -> grpc.StatusCode:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    code: grpc.StatusCode = caught.value.code()  # type: ignore[attr-defined]
    return code


@pytest.mark.slow
def test_all_kinds_of_channel_calls_follow_the_leader(
    cluster: HostCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.client.poller.POLL_SECONDS", 0.05)
    channel = client.channel()
    ask = channel.unary_unary("/example.Host/Ask")
    for turn in range(3):
        leader = (cluster.move() if turn else cluster.leader).encode()
        wait_until("calls have followed", lambda leader=leader: ask(b"x", timeout=20) == leader + b" x")
        assert ask.future(b"y", timeout=20).result() == leader + b" y"
        answer, call = ask.with_call(b"z", timeout=20)
        assert (answer, call.code()) == (leader + b" z", grpc.StatusCode.OK)
        assert channel.stream_unary("/example.Host/Join")(iter([b"a", b"b"]), timeout=20) == leader + b" ab"
        talk = channel.stream_stream("/example.Host/Talk")(iter([b"a", b"b"]), timeout=20)
        assert list(talk) == [leader + b" a", leader + b" b"]


def test_idle_client_looks_for_the_leader_before_a_channel_call(
    cluster: HostCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.client.poller.POLL_SECONDS", 0.01)
    monkeypatch.setattr("geraft.client.poller.POLL_IDLE_SECONDS", 0.0)
    ask = client.channel().unary_unary("/example.Host/Ask")
    for _ in range(3):
        assert ask(b"", timeout=20) == cluster.leader.encode() + b" "
        wait_until("the client is idle", lambda: not client._gateway.poller.is_running)
        cluster.move()


def test_unavailable_server_is_not_called_again_before_a_leader_check(
    cluster: HostCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("geraft.client.poller.POLL_SECONDS", 60.0)
    ask = client.channel().unary_unary("/example.Host/Ask")
    old = cluster.hosts[cluster.leader]
    assert ask(b"", timeout=20) == old.id + b" "
    old.refuses = True
    try:
        new = cluster.move().encode()
        assert code_of(lambda: ask(b"", timeout=20)) is grpc.StatusCode.UNAVAILABLE
        assert ask(b"", timeout=20) == new + b" "
    finally:
        old.refuses = False


@pytest.mark.slow
def test_channel_call_does_not_wait_for_a_dead_leader() -> None:
    with ExitStack() as stack:
        cluster = HostCluster(stack)
        client = stack.enter_context(Client(cluster.voters.values()))
        ask = client.channel().unary_unary("/example.Host/Ask")
        old = cluster.leader
        assert ask(b"", timeout=20) == old.encode() + b" "
        cluster.hosts.pop(old).stop()
        assert ask(b"", timeout=20, wait_for_ready=True) == cluster.leader.encode() + b" "


class Signed(grpc.UnaryUnaryClientInterceptor):  # type: ignore[type-arg]
    def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: str) -> Any:
        return continuation(client_call_details, "signed " + request)


def test_channel_supports_interceptors_and_stub_options(cluster: HostCluster, client: Client) -> None:
    channel = grpc.intercept_channel(client.channel(), Signed())
    ask = channel.unary_unary(
        "/example.Host/Ask", request_serializer=str.encode, response_deserializer=bytes.decode, _registered_method=True
    )
    assert ask("x", timeout=20) == f"{cluster.leader} signed x"
    cluster.hosts[cluster.leader].refuses = True
    try:
        assert code_of(lambda: ask("x", timeout=20)) is grpc.StatusCode.UNAVAILABLE
    finally:
        cluster.hosts[cluster.leader].refuses = False


def test_stream_requests_run_in_the_callers_hub_and_interrupted_reads_lose_nothing(
    cluster: HostCluster, client: Client
) -> None:
    if not monkey.is_module_patched("threading"):
        pytest.skip("gRPC has a hub of its own in patched processes only")
    hubs = []

    def requests() -> Iterator[bytes]:
        for number in range(3):
            gevent.sleep(0.05)
            hubs.append(gevent.get_hub())
            yield b"%d" % number

    talk = client.channel().stream_stream("/example.Host/Talk")(requests(), timeout=20)
    answers = []
    while len(answers) < 3:
        with gevent.Timeout(0.02, False):
            answers.append(next(talk))
    assert answers == [cluster.leader.encode() + b" %d" % number for number in range(3)]
    assert hubs == [gevent.get_hub()] * 3
    assert talk.code() is grpc.StatusCode.OK


def test_garbage_collected_stream_is_cancelled(cluster: HostCluster, client: Client) -> None:
    ended = cluster.hosts[cluster.leader].ended
    ended.clear()
    for _ in client.channel().unary_stream("/example.Host/Watch")(b""):
        break
    gc.collect()
    wait_until("the server knows that nobody listens", lambda: ended)


def test_channel_call_blocks_only_its_greenlet(cluster: HostCluster, client: Client) -> None:
    slow = client.channel().unary_unary("/example.Host/Slow")
    call = gevent.spawn(slow, b"x", timeout=20)
    for _ in range(30):
        gevent.sleep(0.01)
    assert not call.ready()
    for host in cluster.hosts.values():
        host.go_on = True
    assert call.get(timeout=20) == b"x"


def test_closing_a_channel_ends_its_streams_but_not_the_client(cluster: HostCluster, client: Client) -> None:
    with client.channel() as channel:
        updates = channel.unary_stream("/example.Host/Watch")(b"")
        assert next(updates) == next(updates) == cluster.leader.encode()
    assert code_of(lambda: list(updates)) is grpc.StatusCode.CANCELLED
    assert code_of(lambda: channel.unary_unary("/example.Host/Ask")(b"")) is grpc.StatusCode.CANCELLED
    other = client.channel().unary_unary("/example.Host/Ask")
    assert other(b"", timeout=20) == cluster.leader.encode() + b" "
    client.close()
    assert code_of(lambda: other(b"")) is grpc.StatusCode.CANCELLED


@pytest.mark.slow
def test_channel_call_without_leader_fails_soon_unless_wait_for_ready() -> None:
    with Client(free_addresses(1)) as client:
        ask = client.channel().unary_unary("/example.Host/Ask")
        assert code_of(lambda: ask(b"")) is grpc.StatusCode.UNAVAILABLE
        watch = client.channel().unary_stream("/example.Host/Watch")(b"")
        assert code_of(lambda: next(watch)) is grpc.StatusCode.UNAVAILABLE
        start = time.monotonic()
        assert code_of(lambda: ask(b"", timeout=0.3, wait_for_ready=True)) is grpc.StatusCode.DEADLINE_EXCEEDED
        assert time.monotonic() - start > 0.2
