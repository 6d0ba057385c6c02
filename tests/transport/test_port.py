"""A node's single port: frames, gRPC and HTTP/1, and what unidentified clients may do there."""

from __future__ import annotations

import http.client
import os
import socket
import struct
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from stat import S_IMODE
from typing import Any

import grpc
import pytest
from grpc_only import GrpcOnlyServer, use_frames
from transport_harness import CLUSTER, CONFIG, Peer, batch, wait_until
from wire_messages import Messages

from geraft.calls.requests import Call, CallKind
from geraft.common import forks
from geraft.common.time_limits import time_limits
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply
from geraft.errors import AddressInUse
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import free_addresses
from geraft.threads.hub import acquire_hub, release_hub
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.clients.call_client_frames import FramedCallStream
from geraft.transport.members import peer_inbound, peer_streams_frames
from geraft.transport.protocol.dialer import Dialer, channel_options
from geraft.transport.protocol.frames import HEAD, PREFACE, frame
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.serving import grpc_server, http_server, listening_sockets, port
from geraft.transport.serving.http_server import HttpServer, _HttpConnection
from geraft.transport.serving.server import RaftServer
from geraft.transport.serving.unix_socket import connect_unix
from geraft.transport.transport import Transport

pytestmark = pytest.mark.slow

MESSAGES = Messages(CLUSTER)
BAD = {
    (kind, name): frame(item_kind, message)
    for kind, item_kind, messages in (
        ("append", pb.ITEM_KIND_APPEND_ENTRY_REQ, MESSAGES.bad_appends()),
        ("heartbeat", pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.bad_heartbeats()),
        ("vote", pb.ITEM_KIND_REQUEST_VOTE_REQ, MESSAGES.bad_votes()),
    )
    for name, message in messages.items()
}


@pytest.fixture(scope="module")
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


def test_a_server_stopped_during_its_start_frees_its_port() -> None:
    """Ctrl-C ends the wait for the start, not the start itself. The next server needs the port."""
    hub, (address,) = acquire_hub(), free_addresses(1)
    try:
        server = RaftServer(list, mode_for(hub), address, CONFIG, 10, hub=hub)
        server.stop()
        server.start()
        socket.create_server(split_address(address)).close()
    finally:
        release_hub(hub)


@pytest.mark.linux
@pytest.mark.parametrize("has_own_port", [True, False])
def test_a_stopped_server_ends_the_threads_of_its_handlers(has_own_port: bool) -> None:
    method = grpc.unary_unary_rpc_method_handler(lambda request, context: b"%d" % threading.get_native_id())
    handler = grpc.method_handlers_generic_handler("example", {"Thread": method})
    with ExitStack() as stack:
        hub = acquire_hub()
        stack.callback(release_hub, hub)
        kind = RaftServer if has_own_port else GrpcOnlyServer
        server = kind(lambda: [handler], mode_for(hub), "127.0.0.1:0", CONFIG, 10, hub=hub)
        stack.callback(server.stop)
        server.start()
        with grpc.insecure_channel(server.address) as channel:
            thread = Path("/proc/self/task", channel.unary_unary("/example/Thread")(b"", timeout=30).decode())
        assert thread.exists()
    wait_until(lambda: not thread.exists())


class Stranger:
    """A client with a plain socket."""

    def __init__(self, peer: Peer) -> None:
        self.socket = socket.create_connection(split_address(peer.address), 20)
        self._received = b""

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def hello(self, *, appends: bool = False, **changes: str) -> None:
        header = MESSAGES.header(**changes)
        self.send(
            PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, pb.HelloReq(header=header, appends=appends).SerializeToString())
        )

    def read(self, size: int) -> bytes:
        while len(self._received) < size:
            more = self.socket.recv(65536)
            if not more:
                raise EOFError(self._received)
            self._received += more
        taken, self._received = self._received[:size], self._received[size:]
        return taken

    def answer(self) -> tuple[int, bytes]:
        size, kind = HEAD.unpack(self.read(HEAD.size))
        return kind, self.read(size)

    def is_taken(self) -> None:
        assert self.read(len(PREFACE)) == PREFACE
        assert self.answer()[0] == pb.ITEM_KIND_HELLO_REP

    def refused(self) -> str:
        kind, encoded = self.answer()
        failure = pb.Failure.FromString(encoded)
        assert (kind, failure.error) == (pb.ITEM_KIND_FAILURE, "Rejected")
        assert self.ended()
        return str(failure.message)

    def ended(self) -> bool:
        try:
            return self.socket.recv(1) == b""
        except ConnectionError:
            return True

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()


@pytest.fixture
def stranger(node: Peer) -> Iterator[Stranger]:
    node.delivered.clear()
    with Stranger(node) as stranger:
        yield stranger
    # Afterwards the node has received nothing invalid, and still accepts valid messages over every protocol.
    assert node.delivered == []
    with Stranger(node) as member:
        member.hello()
        member.is_taken()
        member.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        assert member.answer()[0] == pb.ITEM_KIND_HEARTBEAT_REP
    with grpc.insecure_channel(node.address) as channel:
        assert RaftStub(channel).Status(pb.StatusReq(), timeout=60).id == "n1"


# Frames


@pytest.mark.parametrize("case", BAD, ids=" with ".join)
def test_an_invalid_message_ends_its_connection(stranger: Stranger, case: tuple[str, str]) -> None:
    stranger.hello()
    stranger.is_taken()
    stranger.send(BAD[case])
    assert stranger.refused()


@pytest.mark.parametrize(
    "kind", [0, 99, pb.ITEM_KIND_APPEND_ENTRY_REP, pb.ITEM_KIND_NOT_HEARD, pb.ITEM_KIND_HELLO_REQ, pb.ITEM_KIND_FAILURE]
)
def test_a_frame_that_is_not_a_request_ends_its_connection(stranger: Stranger, kind: int) -> None:
    stranger.hello()
    stranger.is_taken()
    stranger.send(frame(kind, MESSAGES.append()))
    assert f"kind {int(kind)} is not a request" in stranger.refused()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"cluster_id": "c2"}, "belongs to cluster c1"),
        ({"receiver": "n9"}, "this is node n1, not n9"),
        ({"sender": ""}, ""),
    ],
)
def test_a_hello_for_another_node_is_rejected(stranger: Stranger, changes: dict[str, str], expected: str) -> None:
    stranger.hello(**changes)
    assert stranger.read(len(PREFACE)) == PREFACE
    assert expected in stranger.refused()


HELLOS = {
    "another kind": frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()),
    "no protobuf": frame(pb.ITEM_KIND_HELLO_REQ, b"\xff\xff"),
    "no header": frame(pb.ITEM_KIND_HELLO_REQ, b""),
    "too large": struct.pack("<IB", 5000, pb.ITEM_KIND_HELLO_REQ),
    "absurdly large": b"\xff" * 50,
}


@pytest.mark.parametrize("case", HELLOS)
def test_a_connection_without_a_hello_is_rejected(stranger: Stranger, case: str) -> None:
    stranger.send(PREFACE + HELLOS[case])
    assert stranger.read(len(PREFACE)) == PREFACE
    assert stranger.refused()


def test_rule_16_a_connection_carries_messages_of_one_sender(node: Peer) -> None:
    with Stranger(node) as stranger:
        stranger.hello()
        stranger.is_taken()
        stranger.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        assert stranger.answer()[0] == pb.ITEM_KIND_HEARTBEAT_REP
        stranger.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat(header=MESSAGES.header(sender="n3"))))
        assert "messages of only one sender" in stranger.refused()


@pytest.mark.parametrize("after", [b"", PREFACE[:3], PREFACE, PREFACE + frame(12, bytes(90))[:40]])
def test_a_connection_that_breaks_off_leaves_nothing_behind(stranger: Stranger, after: bytes) -> None:
    stranger.send(after)
    stranger.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.parametrize("message", [b"\xab" + bytes(100), b"\x16\x03\x01" + bytes(100), b"nonsense\r\n\r\n"])
def test_connections_with_garbage_are_closed(stranger: Stranger, message: bytes) -> None:
    stranger.send(message)
    while not stranger.ended():
        pass  # gRPC sends its own first frames before it closes


# Idle connections


@pytest.mark.real_limits(connection_first_bytes_seconds=3600.0)
def test_unidentified_connections_block_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "UNKNOWN_MAX", 5)
    with Peer("n1") as node, ExitStack() as stack:
        silent = [stack.enter_context(Stranger(node)) for _ in range(12)]
        member = stack.enter_context(Stranger(node))
        member.hello()
        member.is_taken()
        assert all(each.ended() for each in silent[:7])


@pytest.mark.real_limits(connection_first_bytes_seconds=0.5)
def test_only_unidentified_connections_expire(node: Peer) -> None:
    with ExitStack() as stack:

        def identified() -> Stranger | None:
            """Return None if the limit has expired before the hello arrived."""
            member = stack.enter_context(Stranger(node))
            with suppress(EOFError, ConnectionError):
                member.hello()
                member.is_taken()
                return member
            return None

        while (member := identified()) is None:
            pass
        silent, half = (stack.enter_context(Stranger(node)) for _ in range(2))
        half.send(PREFACE + b"\x10")
        assert silent.ended() and half.ended()
        member.send(frame(pb.ITEM_KIND_KEEPALIVE_REQ, b""))
        assert member.answer() == (pb.ITEM_KIND_KEEPALIVE_REP, b"")


# Who leads


def ask_for_cluster(stranger: Stranger, group: str = "") -> tuple[int, bytes]:
    stranger.send(PREFACE + frame(pb.ITEM_KIND_CLUSTER_INFO_REQ, pb.CallerHelloReq(group=group).SerializeToString()))
    assert stranger.read(len(PREFACE)) == PREFACE
    return stranger.answer()


def test_a_separate_connection_can_ask_who_leads(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    with Stranger(node) as caller:
        kind, encoded = ask_for_cluster(caller)
        assert (kind, pb.ClusterInfoRep.FromString(encoded).cluster_id) == (pb.ITEM_KIND_CLUSTER_INFO_REP, CLUSTER)
    with Stranger(node) as caller:
        kind, encoded = ask_for_cluster(caller, "another")
        assert (kind, pb.Failure.FromString(encoded).error) == (pb.ITEM_KIND_FAILURE, "UnknownGroup")
    monkeypatch.setattr(time_limits, "connection_first_bytes_seconds", 0.5)
    with Stranger(node) as caller:
        with suppress(EOFError, ConnectionError):  # the limit may expire before the answer
            ask_for_cluster(caller)
        assert caller.ended(), "the question does not identify the connection"


# HTTP


def test_health_and_readiness_over_http(node: Peer) -> None:
    def ask(path: str, method: str = "GET") -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read()

    health = node.transport.health
    assert (ask("/health")[0], ask("/ready")[0]) == (503, 503)
    health.set_running(True)
    assert (ask("/health")[0], ask("/ready")[0]) == (200, 503)
    assert ask("/ready") == (503, b"no: no leader is known\n")
    health.set_not_ready_reason("")
    assert (ask("/health"), ask("/ready"), ask("/ready", "HEAD")) == ((200, b"yes\n"), (200, b"yes\n"), (200, b""))


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "PATCH"])
def test_http_request_whose_first_byte_comes_alone_is_answered(stranger: Stranger, method: str) -> None:
    request = f"{method} /nothing HTTP/1.1\r\nContent-Length: 0\r\n\r\n".encode()
    stranger.send(request[:1])
    time.sleep(0.1)  # the port reads the first byte by itself
    stranger.send(request[1:])
    assert stranger.read(9) == b"HTTP/1.1 "


def test_wait_for_the_second_byte_ends(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "connection_first_bytes_seconds", 0.2)
    with Stranger(node) as stranger:
        stranger.send(b"P")
        assert stranger.ended()


def visited(node: Peer, method: str = "GET", path: str = "/page", body: bytes = b"") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
    connection.request(method, path, body)
    return connection.getresponse()


def test_a_blocking_page_does_not_block_the_hub(node: Peer) -> None:
    asked: dict[str, Any] = {}
    go_on = threading.Event()

    def page(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
        asked.update(environ, body=environ["wsgi.input"].read())
        start_response("200 OK", [("Content-Type", "text/plain")])
        yield b"first "
        assert go_on.wait(20)
        yield b"second"

    node.page = page
    for method in ("POST", "PUT", "PATCH", "DELETE", "OPTIONS", "GET"):
        go_on.clear()
        answer = visited(node, method, "/page?x=1", b"a body")
        assert answer.read(6) == b"first "
        assert visited(node, path="/health").status in (200, 503)  # meanwhile
        go_on.set()
        assert answer.read() == b"second"
        assert (asked["REQUEST_METHOD"], asked["QUERY_STRING"], asked["body"]) == (method, "x=1", b"a body")
        assert (asked["geraft.role"], asked["geraft.caller"]) == ("admin", "somebody on this machine")


def test_unauthenticated_users_on_other_machines_may_only_read() -> None:
    class Connected:
        def __init__(self, here: str) -> None:
            self.here = here

        def getsockname(self) -> tuple[str, int]:
            return self.here, 7001

    def role_at(here: str) -> str:
        made: Any = HttpServer(None)  # type: ignore[arg-type]  # nobody asks for health
        return _HttpConnection(made, Connected(here), lambda: None, None, True)._describe_caller(None)[0]

    assert [role_at(here) for here in ("127.0.0.1", "::1", "::ffff:127.0.0.2")] == ["admin"] * 3
    assert [role_at(here) for here in ("10.0.0.5", "fe80::1", "::ffff:10.0.0.5")] == ["read"] * 3


def test_a_failing_page_affects_no_other_request(node: Peer, capfd: pytest.CaptureFixture[str]) -> None:
    def fails_at_once(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        raise RuntimeError("at once")

    def fails_later(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [])
        yield b"begun"
        raise RuntimeError("later")

    node.page = fails_at_once
    assert visited(node).status == 500
    node.page = fails_later
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):  # an interrupted response must not look complete
        visited(node).read()
    assert visited(node, path="/health").status in (200, 503)
    assert "Traceback" not in capfd.readouterr().err  # the failure is logged, and nothing else has failed


def test_a_request_to_a_page_must_arrive_in_time(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "BODY_SECONDS", 0.2)
    monkeypatch.setattr(http_server, "BODY_BYTES_MAX", 10)
    with Stranger(node) as stranger:
        stranger.send(b"POST /page HTTP/1.1\r\nHost: n1\r\nContent-Length: 5\r\n\r\nhal")
        assert b" 408 " in stranger.read(20)
    assert visited(node, "POST", body=b"x" * 11).status == 413


def test_a_page_ends_when_its_client_disconnects(node: Peer) -> None:
    ended = threading.Event()

    def page(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [])
        try:
            while True:
                yield b"x" * 100_000
        finally:
            ended.set()

    node.page = page
    answer = visited(node)
    assert answer.read(10) == b"x" * 10
    answer.close()
    assert ended.wait(20)


def test_an_endless_request_is_ended(node: Peer) -> None:
    with Stranger(node) as stranger:
        stranger.send(b"GET /health HTTP/1.1\r\n")
        line = b"X: " + b"x" * 5000 + b"\r\n"
        with pytest.raises(OSError):
            while True:
                stranger.send(line)


# The gRPC server behind the port


def test_grpc_starts_once_with_the_first_grpc_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members and geraft's clients use frames, so most nodes need no gRPC threads."""
    started: list[object] = []
    make_server = grpc_server._grpc_server
    monkeypatch.setattr(grpc_server, "_grpc_server", lambda *args: started.append(1) or make_server(*args))
    with Peer("n1") as node:
        with Stranger(node) as member:
            member.hello()
            member.is_taken()
        assert not started
        with ThreadPoolExecutor(8) as callers, ExitStack() as open_channels:
            channels = [open_channels.enter_context(grpc.insecure_channel(node.address)) for _ in range(8)]
            calls = [callers.submit(RaftStub(each).RequestClusterInfo, pb.ClusterInfoReq()) for each in channels]
            assert [call.result(30).cluster_id for call in calls] == [CLUSTER] * 8
        assert started == [1]


def test_stopping_a_node_while_grpc_starts_leaves_no_server(monkeypatch: pytest.MonkeyPatch) -> None:
    starting, go_on, ended = threading.Event(), threading.Event(), threading.Event()
    make_server = grpc_server._grpc_server

    def slowly(*args: Any) -> grpc.Server:
        starting.set()
        go_on.wait(20)
        server = make_server(*args)
        stop = server.stop
        monkeypatch.setattr(server, "stop", lambda grace: (ended.set(), stop(grace))[1])
        return server

    monkeypatch.setattr(grpc_server, "_grpc_server", slowly)
    with Peer("n1") as node, Stranger(node) as caller:
        caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert starting.wait(20)
        node.transport.stop()
        go_on.set()
        assert ended.wait(20)
        assert caller.ended()


def test_a_connection_is_closed_if_grpc_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    with Peer("n1") as node:
        kept = set(forks._private_descriptors)
        with monkeypatch.context() as busy, Stranger(node) as caller:
            busy.setattr(grpc_server, "DESCRIPTORS_LEAST", 1_000_000)  # otherwise gRPC would abort the process
            caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert caller.ended()
        wait_until(
            lambda: forks._private_descriptors == kept
        )  # children may inherit a file opened under the same number
        monkeypatch.setattr(tempfile, "mkdtemp", lambda **_: (_ for _ in ()).throw(OSError("no room")))
        with Stranger(node) as caller:
            caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert caller.ended()
        monkeypatch.undo()
        with grpc.insecure_channel(node.address) as channel:  # the next connection tries again
            assert RaftStub(channel).RequestClusterInfo(pb.ClusterInfoReq()).cluster_id == CLUSTER


@pytest.mark.linux
def test_the_grpc_server_behind_the_port_is_private_and_leaves_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with Peer("n1") as node:
        server: Any = node.transport._server
        name = server._behind[0].server_socket().name
        assert name in Path("/proc/net/unix").read_text()
        with socket.socket(socket.AF_UNIX) as neighbour, pytest.raises(OSError):
            neighbour.connect(name)
        assert not list(tmp_path.iterdir())


@pytest.mark.linux
def test_a_caller_may_use_one_local_address_for_two_nodes() -> None:
    """The system may choose it, as such connections differ in the remote address."""
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)
    with Peer("n1") as n1:
        _, number = split_address(n1.address)
        with Peer("n2", f"127.0.0.2:{number}"), ExitStack() as callers:
            ours = 0
            for host in ("127.0.0.1", "127.0.0.2"):
                caller = callers.enter_context(closing(socket.socket()))
                caller.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                caller.settimeout(30)
                caller.bind(("127.0.0.1", ours))
                ours = caller.getsockname()[1]
                caller.connect((host, number))
                caller.sendall(preface)
                assert caller.recv(9), f"{host} hung up"


def test_a_slow_reader_delays_only_its_own_answers(node: Peer) -> None:
    with grpc.insecure_channel(node.address, channel_options(16 * 1024 * 1024)) as channel:
        stub = RaftStub(channel)
        threads = [
            threading.Thread(target=lambda: stub.RequestApply(pb.ApplyReq(message=bytes(4_000_000), mutation=True)))
            for _ in range(4)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        assert stub.RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=20).message == b"echo w"


def test_port_0_picks_one_port_for_every_address_of_a_name() -> None:
    with Peer("n1", "localhost:0") as node:
        _, number = split_address(node.address)
        assert number
        for *_, where in socket.getaddrinfo("localhost", number, type=socket.SOCK_STREAM):
            socket.create_connection(where[:2]).close()
        other = Peer("n2", node.address, start=False)
        with pytest.raises(AddressInUse):
            other.transport.start()
        other.stop()


def test_wildcard_addresses_include_both_families() -> None:
    sockets, address, exposed = listening_sockets.bind("0.0.0.0:0")
    try:
        assert exposed
        _, number = split_address(address)
        for host in ("127.0.0.1", *(["::1"] if socket.has_dualstack_ipv6() else [])):
            socket.create_connection((host, number)).close()
    finally:
        for each in sockets:
            each.close()


def test_a_member_that_does_not_read_replies_is_disconnected(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_inbound, "REPLIES_WAITING_MAX", 20)
    with Stranger(node) as deaf:
        deaf.hello()
        deaf.is_taken()
        deaf.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        streams = node.transport.handlers.inbound._replies[Heartbeat]
        wait_until(lambda: streams)
        reply = HeartbeatReply(sender="n1", sender_store="store-n1", term=1, round=1)
        wait_until(lambda: [node.transport.send("n2", reply) for _ in range(10_000)] and not streams)


# Members of another release


def test_a_member_without_frames_is_reached_over_grpc_until_it_supports_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_streams_frames, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(peer_streams_frames, "UNSURE_SECONDS", 0.5)
    use_frames(monkeypatch, False)
    vote = RequestVote(sender="n1", sender_store="store-n1", term=7, last_entry=EntryId(0, 0))
    with Peer("n2") as earlier, Peer("n1") as n1:
        use_frames(monkeypatch, True)
        address = earlier.address
        n1.transport.set_peers({"n2": address})
        n1.transport.send("n2", vote)  # sent only once, so it must not be lost during the detection
        wait_until(lambda: n1.got(RequestVoteReply))
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected", "n2", "grpc"))
        earlier.transport.stop()
        with Peer("n2", address) as later:
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("connected", "n2", "frames"))
            # That event is about the connection for appends. Votes use the other one, and may be lost until it is up.
            connection: Any = n1.transport._links["n2"]._connection
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(3)) or connection._others.up)
            n1.transport.send("n2", vote)
            wait_until(lambda: later.got(RequestVote))


def test_frames_are_tried_again_after_a_member_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even if gRPC has reconnected before there was anything to send."""
    monkeypatch.setattr(peer_streams_frames, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(peer_streams_frames, "UNSURE_SECONDS", 0.5)
    use_frames(monkeypatch, False)
    with Peer("n2") as earlier, Peer("n1") as n1:
        use_frames(monkeypatch, True)
        address = earlier.address
        n1.transport.set_peers({"n2": address})
        connection: Any = n1.transport._links["n2"]._connection
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or connection._certainly_grpc)
        n1.events.clear()
        monkeypatch.setattr(peer_streams_frames, "GRPC_SECONDS", 60.0)  # only gRPC is tried for this long
        earlier.transport.stop()
        with Peer("n2", address) as later:
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("connected", "n2", "grpc"))
            monkeypatch.setattr(peer_streams_frames, "GRPC_SECONDS", 0.1)
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(3)) or n1.has_event("connected", "n2", "frames"))
            wait_until(lambda: n1.transport.send("n2", n1.append(batch())) or later.got(AppendEntries))


def test_a_member_that_closes_on_every_hello_is_reached_over_grpc_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy may close connections with an unknown protocol, or the member was down."""
    monkeypatch.setattr(peer_streams_frames, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(peer_streams_frames, "UNSURE_SECONDS", 0.5)
    with Peer("n2") as n2, Peer("n1") as n1:
        served = n2.transport._server._port  # type: ignore[union-attr]
        assert served is not None
        frames, served._frames = served._frames, None
        n1.transport.set_peers({"n2": n2.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected", "n2", "grpc"))
        served._frames = frames
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("connected", "n2", "frames"))
        wait_until(lambda: n1.transport.send("n2", n1.append(batch())) or n2.got(AppendEntries))
        wait_until(lambda: not n1.transport._links["n2"]._connection._grpc.up)  # type: ignore[attr-defined]
        assert n1.transport.connected_peers() == {"n2"}


def test_processes_of_the_same_user_connect_over_the_unix_socket(tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 50)  # longer than the limit for the name of a socket
    directory.mkdir()
    path = str(directory / "log.sock")
    with Peer("n1") as node:
        node.transport.listen_unix(path)
        node.transport.listen_unix(path)  # as the next node in the directory does after a kill
        assert S_IMODE(os.stat(path).st_mode) == 0o600
        dialer = Dialer(1024 * 1024)
        dialer.beside = lambda address: path
        with closing(FramedCallStream(node.hub, dialer, "127.0.0.1:1", "n1")) as stream:
            mine = Call(CallKind.APPLY, b"m", deadline=monotonic() + 20)
            stream.submit([mine])
            assert mine.result(20.0, lambda: AssertionError("no answer")) == b"echo m"
        with closing(connect_unix(path)) as member:  # this one has to authenticate itself at the port
            member.setblocking(True)
            hello = pb.HelloReq(header=pb.Header(cluster_id="c1", sender="n2", receiver="n1"))
            member.send(PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, hello.SerializeToString()))
            assert b"begins with a hello" in member.recv(1000)
    assert not os.path.exists(path)


def test_the_port_becomes_free_even_if_another_step_of_the_stop_hangs(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    peer = Peer("n1")
    address = peer.address
    monkeypatch.setattr(Transport, "_close_links", lambda transport, links: sleep(5.0))
    peer.transport.stop(1.0)
    assert "did not stop in time" in caplog.text
    monkeypatch.undo()
    with Peer("n1", address) as again:
        assert again.address == address
    peer.stop()


class Halted:
    """A member that was stopped after one of its two connections was established: its port still accepts
    connections."""

    def __init__(self) -> None:
        self._server = socket.create_server(("127.0.0.1", 0))
        self._taken: list[socket.socket] = []
        threading.Thread(target=self._take, daemon=True).start()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self._server.getsockname()[1]}"

    def _take(self) -> None:
        with suppress(OSError):
            while True:
                sock, _ = self._server.accept()
                self._taken.append(sock)
                received = b""
                while len(received) < len(PREFACE) + HEAD.size:
                    received += sock.recv(65536)
                hello = pb.HelloReq.FromString(received[len(PREFACE) + HEAD.size :])
                if hello.appends:
                    answer = pb.HelloRep(message_bytes_max=2**24).SerializeToString()
                    sock.sendall(PREFACE + frame(pb.ITEM_KIND_HELLO_REP, answer))

    def close(self) -> None:
        for sock in (self._server, *self._taken):
            sock.close()


@pytest.mark.real_limits("member_hello_seconds")
def test_a_process_stopped_while_connecting_is_noticed() -> None:
    with closing(Halted()) as halted, Peer("n1") as n1:
        n1.transport.set_peers({"n2": halted.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected", "n2"))
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("disconnected", "n2"))
