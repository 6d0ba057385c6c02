"""One port for everything: members with frames, gRPC, and HTTP/1; and what strangers may do there."""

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
from transport_harness import CLUSTER, CONFIG, Peer, batch, wait_until
from wire_messages import Messages

from geraft.calls.requests import Call, CallKind
from geraft.common import forks
from geraft.core.entries import EntryId
from geraft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, RequestVote, RequestVoteReply
from geraft.errors import AddressInUse
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import free_addresses
from geraft.threads.hub import acquire_hub, release_hub
from geraft.threads.native import monotonic
from geraft.transport import dialer as channels
from geraft.transport import grpc_server as listening
from geraft.transport import peer_inbound as accepted
from geraft.transport import peer_streams_frames as framed_streams
from geraft.transport import port, site
from geraft.transport.call_client_frames import FramedCalls
from geraft.transport.dialer import Dialer
from geraft.transport.frames import HEAD, PREFACE, frame
from geraft.transport.grpc_mode import mode_for, sleep
from geraft.transport.server import RaftServer
from geraft.transport.site import Site, _Connection
from geraft.transport.transport import Transport
from geraft.transport.unix_socket import connect_beside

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
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(port, "OWN", True)
        with Peer("n1") as peer:
            yield peer


def test_a_server_that_was_stopped_before_it_had_started_leaves_its_port_free() -> None:
    """As by Ctrl-C, which ends the wait for the start and not the start itself. The next one needs the port."""
    hub, (address,) = acquire_hub(), free_addresses(1)
    try:
        server = RaftServer(list, mode_for(hub), address, CONFIG, 10, hub=hub)
        server.stop()
        server.start()
        socket.create_server(split_address(address)).close()
    finally:
        release_hub(hub)


class Stranger:
    """Somebody with a socket."""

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
    # The node lives, heard nothing of what was wrong, and still hears what is right, by every way.
    assert node.delivered == []
    with Stranger(node) as member:
        member.hello()
        member.is_taken()
        member.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        assert member.answer()[0] == pb.ITEM_KIND_HEARTBEAT_REP
    with grpc.insecure_channel(node.address) as channel:
        assert RaftStub(channel).Status(pb.StatusReq(), timeout=10).id == "n1"


# Frames


@pytest.mark.parametrize("case", BAD, ids=" with ".join)
def test_a_message_that_no_member_could_send_ends_its_connection(stranger: Stranger, case: tuple[str, str]) -> None:
    stranger.hello()
    stranger.is_taken()
    stranger.send(BAD[case])
    assert stranger.refused()


@pytest.mark.parametrize(
    "kind", [0, 99, pb.ITEM_KIND_APPEND_ENTRY_REP, pb.ITEM_KIND_NOT_HEARD, pb.ITEM_KIND_HELLO_REQ, pb.ITEM_KIND_FAILURE]
)
def test_what_is_no_request_ends_its_connection(stranger: Stranger, kind: int) -> None:
    stranger.hello()
    stranger.is_taken()
    stranger.send(frame(kind, MESSAGES.append()))
    assert f"kind {int(kind)} is no request" in stranger.refused()


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"cluster_id": "c2"}, "belongs to cluster c1"),
        ({"receiver": "n9"}, "this is node n1, not n9"),
        ({"sender": ""}, ""),
    ],
)
def test_a_hello_for_someone_else_is_refused(stranger: Stranger, changes: dict[str, str], sentence: str) -> None:
    stranger.hello(**changes)
    assert stranger.read(len(PREFACE)) == PREFACE
    assert sentence in stranger.refused()


HELLOS = {
    "another kind": frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()),
    "no protobuf": frame(pb.ITEM_KIND_HELLO_REQ, b"\xff\xff"),
    "no header": frame(pb.ITEM_KIND_HELLO_REQ, b""),
    "too large": struct.pack("<IB", 5000, pb.ITEM_KIND_HELLO_REQ),
    "absurdly large": b"\xff" * 50,
}


@pytest.mark.parametrize("case", HELLOS)
def test_what_is_no_hello_is_refused(stranger: Stranger, case: str) -> None:
    stranger.send(PREFACE + HELLOS[case])
    assert stranger.read(len(PREFACE)) == PREFACE
    assert stranger.refused()


def test_rule_16_a_connection_carries_the_messages_of_one_sender(node: Peer) -> None:
    with Stranger(node) as stranger:
        stranger.hello()
        stranger.is_taken()
        stranger.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        assert stranger.answer()[0] == pb.ITEM_KIND_HEARTBEAT_REP
        stranger.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat(header=MESSAGES.header(sender="n3"))))
        assert "the messages of one sender" in stranger.refused()


@pytest.mark.parametrize("after", [b"", PREFACE[:3], PREFACE, PREFACE + frame(12, bytes(90))[:40]])
def test_who_breaks_off_in_the_middle_is_forgotten(stranger: Stranger, after: bytes) -> None:
    stranger.send(after)
    stranger.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.parametrize("said", [b"\xab" + bytes(100), b"\x16\x03\x01" + bytes(100), b"nonsense\r\n\r\n"])
def test_garbage_is_ended(stranger: Stranger, said: bytes) -> None:
    stranger.send(said)
    while not stranger.ended():
        pass  # gRPC says its part before it hangs up


# Silence


@pytest.mark.slow
def test_silence_ends_and_a_crowd_of_silent_ones_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "OWN", True)
    monkeypatch.setattr(port, "UNKNOWN_MAX", 5)
    monkeypatch.setattr(port, "FIRST_SECONDS", 2.0)
    with Peer("n1") as node:
        began = time.monotonic()
        silent = [Stranger(node) for _ in range(12)]
        half = Stranger(node)
        half.send(PREFACE + b"\x10")
        with Stranger(node) as member:
            member.hello()
            member.is_taken()
            assert sum(each.ended() for each in silent[:7]) == 7  # they gave way at once
            assert time.monotonic() - began < 2.0 or pytest.skip("the machine is too busy to tell")
            assert half.ended() and all(each.ended() for each in silent[7:])
            member.send(frame(pb.ITEM_KIND_KEEPALIVE_REQ, b""))
            assert member.answer() == (pb.ITEM_KIND_KEEPALIVE_REP, b"")  # who is known may be silent
        for each in (*silent, half):
            each.socket.close()


# Who leads


def ask_for_cluster(stranger: Stranger, group: str = "") -> tuple[int, bytes]:
    stranger.send(PREFACE + frame(pb.ITEM_KIND_CLUSTER_INFO_REQ, pb.CallerHelloReq(group=group).SerializeToString()))
    assert stranger.read(len(PREFACE)) == PREFACE
    return stranger.answer()


def test_who_leads_is_told_over_a_connection_for_that_alone(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "FIRST_SECONDS", 0.5)
    with Stranger(node) as caller:
        kind, encoded = ask_for_cluster(caller)
        assert (kind, pb.ClusterInfoRep.FromString(encoded).cluster_id) == (pb.ITEM_KIND_CLUSTER_INFO_REP, CLUSTER)
        assert caller.ended(), "who then stays is a stranger, and cut off as one"
    with Stranger(node) as caller:
        kind, encoded = ask_for_cluster(caller, "another")
        assert (kind, pb.Failure.FromString(encoded).error) == (pb.ITEM_KIND_FAILURE, "UnknownGroup")


# HTTP


def test_health_and_readiness_are_told_over_http(node: Peer) -> None:
    def ask(path: str, method: str = "GET") -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read()

    health = node.transport.health
    assert (ask("/health")[0], ask("/ready")[0]) == (503, 503)
    health.set_running(True)
    assert (ask("/health")[0], ask("/ready")[0]) == (200, 503)
    health.set_leader_known(True)
    assert (ask("/health"), ask("/ready"), ask("/ready", "HEAD")) == ((200, b"yes\n"), (200, b"yes\n"), (200, b""))


def visited(node: Peer, method: str = "GET", path: str = "/page", body: bytes = b"") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(*split_address(node.address), timeout=20)
    connection.request(method, path, body)
    return connection.getresponse()


def test_a_page_may_block_on_a_thread_of_its_own_while_the_hub_goes_on(node: Peer) -> None:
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


def test_who_comes_without_tls_from_another_machine_may_only_look() -> None:
    class Connected:
        def __init__(self, here: str) -> None:
            self.here = here

        def getsockname(self) -> tuple[str, int]:
            return self.here, 7001

    def role_at(here: str) -> str:
        made: Any = Site(None)  # type: ignore[arg-type]  # nobody asks for health
        return _Connection(made, Connected(here), lambda: None, None)._who("")[0]

    assert [role_at(here) for here in ("127.0.0.1", "::1", "::ffff:127.0.0.2")] == ["admin"] * 3
    assert [role_at(here) for here in ("10.0.0.5", "fe80::1", "::ffff:10.0.0.5")] == ["read"] * 3


def test_a_page_that_fails_harms_nobody(node: Peer, capfd: pytest.CaptureFixture[str]) -> None:
    def fails_at_once(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        raise RuntimeError("at once")

    def fails_later(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [])
        yield b"begun"
        raise RuntimeError("later")

    node.page = fails_at_once
    assert visited(node).status == 500
    node.page = fails_later
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):  # what was cut off does not look whole
        visited(node).read()
    assert visited(node, path="/health").status in (200, 503)
    assert "Traceback" not in capfd.readouterr().err  # it is logged, and nothing else has failed


def test_a_request_to_a_page_arrives_in_time_or_not_at_all(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site, "BODY_SECONDS", 0.2)
    monkeypatch.setattr(site, "BODY_BYTES_MAX", 10)
    with Stranger(node) as stranger:
        stranger.send(b"POST /page HTTP/1.1\r\nHost: n1\r\nContent-Length: 5\r\n\r\nhal")
        assert b" 408 " in stranger.read(20)
    assert visited(node, "POST", body=b"x" * 11).status == 413


def test_a_page_ends_when_its_visitor_leaves(node: Peer) -> None:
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


def test_a_request_without_end_is_ended(node: Peer) -> None:
    with Stranger(node) as stranger:
        stranger.send(b"GET /health HTTP/1.1\r\n")
        line = b"X: " + b"x" * 5000 + b"\r\n"
        with pytest.raises(OSError):
            while True:
                stranger.send(line)


# gRPC behind


def test_grpc_starts_once_with_the_first_who_speak_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members and clients of geraft's speak in frames, so most nodes do without all of its threads."""
    monkeypatch.setattr(port, "OWN", True)
    started: list[object] = []
    grpc_server = listening._grpc_server
    monkeypatch.setattr(listening, "_grpc_server", lambda *args: started.append(1) or grpc_server(*args))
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


def test_a_node_that_stops_while_grpc_starts_leaves_nothing_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "OWN", True)
    starting, go_on, ended = threading.Event(), threading.Event(), threading.Event()
    grpc_server = listening._grpc_server

    def slowly(*args: Any) -> grpc.Server:
        starting.set()
        go_on.wait(20)
        server = grpc_server(*args)
        stop = server.stop
        monkeypatch.setattr(server, "stop", lambda grace: (ended.set(), stop(grace))[1])
        return server

    monkeypatch.setattr(listening, "_grpc_server", slowly)
    with Peer("n1") as node, Stranger(node) as caller:
        caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert starting.wait(20)
        node.transport.stop()
        go_on.set()
        assert ended.wait(20)
        assert caller.ended()


def test_a_caller_is_let_go_if_grpc_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "OWN", True)
    with Peer("n1") as node:
        kept = set(forks._kept)
        with monkeypatch.context() as busy, Stranger(node) as caller:
            busy.setattr(listening, "DESCRIPTORS_LEAST", 1_000_000)  # gRPC would end the process
            caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert caller.ended()
        wait_until(lambda: forks._kept == kept)  # what is opened under its number may be for children
        monkeypatch.setattr(tempfile, "mkdtemp", lambda **_: (_ for _ in ()).throw(OSError("no room")))
        with Stranger(node) as caller:
            caller.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert caller.ended()
        monkeypatch.undo()
        monkeypatch.setattr(port, "OWN", True)
        with grpc.insecure_channel(node.address) as channel:  # the next one tries again
            assert RaftStub(channel).RequestClusterInfo(pb.ClusterInfoReq()).cluster_id == CLUSTER


def test_nobody_else_can_reach_the_server_behind_and_nothing_of_it_stays(node: Peer) -> None:
    server: Any = node.transport._server
    name = server._behind.way().name
    assert name in Path("/proc/net/unix").read_text()
    with socket.socket(socket.AF_UNIX) as neighbour, pytest.raises(OSError):
        neighbour.connect(name)
    assert not list(Path(tempfile.gettempdir()).glob("geraft-*/grpc"))


def test_large_answers_wait_for_a_slow_reader_and_others_go_on(node: Peer) -> None:
    with grpc.insecure_channel(node.address, channels.channel_options(16 * 1024 * 1024)) as channel:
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


def test_port_0_is_the_same_at_every_address_of_a_name_and_taken_ports_are_told(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(port, "OWN", True)
    with Peer("n1", "localhost:0") as node:
        _, number = split_address(node.address)
        assert number
        for *_, where in socket.getaddrinfo("localhost", number, type=socket.SOCK_STREAM):
            socket.create_connection(where[:2]).close()
        other = Peer("n2", node.address, start=False)
        with pytest.raises(AddressInUse):
            other.transport.start()
        other.stop()


def test_all_addresses_are_those_of_both_families() -> None:
    sockets, address, exposed = listening.bind("0.0.0.0:0")
    try:
        assert exposed
        _, number = split_address(address)
        for host in ("127.0.0.1", *(["::1"] if socket.has_dualstack_ipv6() else [])):
            socket.create_connection((host, number)).close()
    finally:
        for each in sockets:
            each.close()


@pytest.mark.slow
def test_a_member_that_does_not_read_its_replies_is_cut_off(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepted, "REPLIES_WAITING_MAX", 20)
    with Stranger(node) as deaf:
        deaf.hello()
        deaf.is_taken()
        deaf.send(frame(pb.ITEM_KIND_HEARTBEAT_REQ, MESSAGES.heartbeat()))
        streams = node.transport.handlers.inbound._replies[Heartbeat]
        wait_until(lambda: streams)
        reply = HeartbeatReply(sender="n1", sender_store="store-n1", term=1, round=1)
        wait_until(lambda: [node.transport.send("n2", reply) for _ in range(10_000)] and not streams)


# Members of another release


def test_a_member_that_takes_no_frames_is_met_over_grpc_until_it_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(framed_streams, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(framed_streams, "UNSURE_SECONDS", 0.5)
    monkeypatch.setattr(framed_streams, "VOTE_SECONDS", 20.0)  # to find out may take a busy machine so long
    monkeypatch.setattr(port, "OWN", False)
    vote = RequestVote(sender="n1", sender_store="store-n1", term=7, last_entry=EntryId(0, 0))
    with Peer("n2") as earlier, Peer("n1") as n1:
        monkeypatch.setattr(port, "OWN", True)
        address = earlier.address
        n1.transport.set_peers({"n2": address})
        n1.transport.send("n2", vote)  # once: it must not be lost while we find out
        wait_until(lambda: n1.got(RequestVoteReply))
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected", "n2", "grpc"))
        earlier.transport.stop()
        with Peer("n2", address) as later:
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("connected", "n2", "frames"))
            n1.transport.send("n2", vote)
            wait_until(lambda: later.got(RequestVote))


def test_who_was_sure_to_take_no_frames_may_take_them_once_it_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if gRPC has reached it again before anybody wished to send."""
    monkeypatch.setattr(framed_streams, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(framed_streams, "UNSURE_SECONDS", 0.5)
    monkeypatch.setattr(port, "OWN", False)
    with Peer("n2") as earlier, Peer("n1") as n1:
        monkeypatch.setattr(port, "OWN", True)
        address = earlier.address
        n1.transport.set_peers({"n2": address})
        connection: Any = n1.transport._links["n2"]._connection
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or connection._sure)
        n1.events.clear()
        monkeypatch.setattr(framed_streams, "GRPC_SECONDS", 60.0)  # for so long nothing but gRPC is tried
        earlier.transport.stop()
        with Peer("n2", address) as later:
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("connected", "n2", "grpc"))
            monkeypatch.setattr(framed_streams, "GRPC_SECONDS", 0.1)
            wait_until(lambda: n1.transport.send("n2", n1.heartbeat(3)) or n1.has_event("connected", "n2", "frames"))
            wait_until(lambda: n1.transport.send("n2", n1.append(batch())) or later.got(AppendEntries))


def test_who_hangs_up_on_every_hello_is_met_over_grpc_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """Something between us and the member may judge what it does not know, or the member may have been down."""
    monkeypatch.setattr(framed_streams, "GRPC_SECONDS", 0.1)
    monkeypatch.setattr(framed_streams, "UNSURE_SECONDS", 0.5)
    monkeypatch.setattr(port, "OWN", True)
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


def test_other_processes_of_our_user_come_by_a_socket_in_the_directory(tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 50)  # longer than the name of a socket may be
    directory.mkdir()
    path = str(directory / "log.sock")
    with Peer("n1") as node:
        node.transport.listen_beside(path)
        node.transport.listen_beside(path)  # as whoever runs the node next, after a kill
        assert S_IMODE(os.stat(path).st_mode) == 0o600
        dialer = Dialer(1024 * 1024)
        dialer.beside = lambda address: path
        with closing(FramedCalls(node.hub, dialer, "127.0.0.1:1", "n1")) as stream:
            mine = Call(CallKind.APPLY, b"m", deadline=monotonic() + 20)
            stream.submit([mine])
            assert mine.result(20.0, lambda: AssertionError("no answer")) == b"echo m"
        with closing(connect_beside(path)) as member:  # which has to prove itself at the port
            member.setblocking(True)
            hello = pb.HelloReq(header=pb.Header(cluster_id="c1", sender="n2", receiver="n1"))
            member.send(PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, hello.SerializeToString()))
            assert b"begins with a hello" in member.recv(1000)
    assert not os.path.exists(path)


def test_the_port_is_free_for_the_next_node_though_something_else_does_not_end_in_time(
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
    """What is left of a member that was halted when one of its two connections had come up: a port that takes more."""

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


@pytest.mark.slow
def test_a_process_that_is_stopped_while_it_connects_is_noticed() -> None:
    with closing(Halted()) as halted, Peer("n1") as n1:
        n1.transport.set_peers({"n2": halted.address})
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(1)) or n1.has_event("connected", "n2"))
        wait_until(lambda: n1.transport.send("n2", n1.heartbeat(2)) or n1.has_event("disconnected", "n2"))
