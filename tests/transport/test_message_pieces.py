"""Large messages over a slow connection arrive, and small ones overtake them."""

from __future__ import annotations

import random
import socket
import subprocess
import sys
import threading
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from grpc_only import use_frames
from test_frames import End, Pieces, connected, cut, taken
from transport_harness import MESSAGE_BYTES_MAX, Peer, Process, batch, wait_until

from geraft import Client
from geraft.calls.requests import Call, CallKind
from geraft.common.time_limits import time_limits
from geraft.core.messages import AppendEntries
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.threads.native import monotonic
from geraft.transport.clients import call_client_frames, call_server_frames
from geraft.transport.clients.call_client import CallStream
from geraft.transport.clients.call_client_frames import FramedCallStream
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.frames import HEAD, LAST, PIECE, PREFACE, UNHEARD_SECONDS, frame
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.limits import UNTAKEN_SECONDS, MemoryBudget

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
LARGE_BYTES = 4 * MIB


def piece(kind: int, content: bytes, *, is_last: bool = False) -> bytes:
    return HEAD.pack(len(content) | PIECE | (LAST if is_last else 0), kind) + content


# Receiving


def test_pieces_are_joined_from_any_split_of_the_bytes() -> None:
    chance = random.Random(3)
    for _ in range(200):
        large = [chance.randbytes(chance.choice((0, 1, 700))) for _ in range(4)]
        sent = frame(1, b"before") + piece(2, large[0]) + frame(2, b"between") + piece(2, large[1])
        sent += piece(2, large[2]) + piece(2, large[3], is_last=True) + frame(3, b"behind")
        reader = Pieces(cut(sent, chance))
        reader.takes_pieces = True
        reader.share = (budget := MemoryBudget(10_000)).share()
        assert taken(reader) == [(1, b"before"), (2, b"between"), (2, b"".join(large)), (3, b"behind")]
        assert budget.held_bytes == 0


@pytest.mark.parametrize("split", [HEAD.size, 300, HEAD.size + 600])
def test_every_byte_of_a_piece_counts_as_progress_wherever_a_read_ends(split: int) -> None:
    sent = [piece(1, bytes(600)), piece(1, bytes(600), is_last=True)]
    reader, sizes = Pieces([part for each in sent for part in (each[:split], each[split:])]), list[int]()
    reader.takes_pieces, reader.arriving = True, sizes.append
    assert taken(reader) == [(1, bytes(1200))]
    assert sum(sizes) == 1200


def test_pieces_are_rejected_when_too_large_or_unsupported() -> None:
    reader = Pieces([piece(1, bytes(600)), piece(1, bytes(600))], bytes_max=1000)
    reader.takes_pieces = True
    reader.share = (budget := MemoryBudget(10_000)).share()
    with pytest.raises(BadMessage, match="message_bytes_max to 1200"):
        next(reader.frames())
    assert budget.held_bytes == 0
    with pytest.raises(BadMessage):
        next(Pieces([piece(1, b"a", is_last=True)]).frames())


def peak_bytes_for_many_small_pieces() -> int:
    """The sender ends, or stops, before the message is whole."""
    reader = Pieces([piece(1, b"ab") * 100] * 100, bytes_max=20_000)
    reader.takes_pieces = True
    tracemalloc.start()
    with pytest.raises(OSError):
        next(reader.frames())
    return tracemalloc.get_traced_memory()[1]


def test_many_small_pieces_take_no_more_memory_than_is_reserved() -> None:
    """A new process measures, because tracemalloc also counts the threads that earlier tests have left."""
    code = (
        f"import sys; sys.path[:] = {sys.path!r}\nfrom {__name__} import *\nprint(peak_bytes_for_many_small_pieces())"
    )
    assert int(subprocess.check_output([sys.executable, "-c", code], timeout=300)) < 100_000


# Sending


@pytest.fixture
def hub() -> Iterator[HubThread]:
    hub = acquire_hub()
    yield hub
    release_hub(hub)


def test_small_messages_overtake_only_low_priority_ones(hub: HubThread) -> None:
    mine, other = connected()
    ours = End(hub, mine)
    ours.connection.limit_send_buffer()
    ours.outbox.put((1, bytes(LARGE_BYTES)))  # the socket has no room for the rest
    ours.outbox.put_low_priority((2, bytes(LARGE_BYTES)))
    ours.outbox.put_low_priority((3, b"aside as well"))
    ours.outbox.put((4, b"small"))
    theirs = End(hub, other, takes_pieces=True)
    wait_until(lambda: len(theirs.got) == 4)
    assert [(kind, len(message)) for kind, message in theirs.got] == [
        (1, LARGE_BYTES),
        (4, 5),
        (2, LARGE_BYTES),
        (3, 13),
    ]
    assert (ours.outbox.waiting_bytes, ours.outbox.waiting_count) == (0, 0)
    ours.outbox.close()
    assert ours.ended.wait(60) and theirs.ended.wait(60)


# Calls


class NarrowWay:
    """A proxy that forwards only as many bytes as the test allows, both directions together.

    rate: bytes per second for each connection and direction.
    """

    def __init__(self, to: str, rate: float = float("inf")) -> None:
        self._rate = rate
        self._to = to.rpartition(":")
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._changed = threading.Condition()
        self._allowed: float = float("inf")
        self.passed_bytes = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def let_through(self, size_bytes: float) -> None:
        """Set the rate from now on."""
        with self._changed:
            self._allowed = self.passed_bytes + size_bytes
            self._changed.notify_all()

    @contextmanager
    def let_through_slowly(self) -> Iterator[None]:
        """Let through 256 KiB every 0.1 s."""
        ended = threading.Event()

        def run() -> None:
            while not ended.is_set():
                self.let_through(MIB / 4)
                ended.wait(0.1)

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                caller, _ = self._listener.accept()
                server = socket.create_connection((self._to[0], int(self._to[2])))
                for each in (caller, server):
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
                for ends in ((caller, server), (server, caller)):
                    threading.Thread(target=self._carry, args=ends, daemon=True).start()

    def _carry(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(32 * 1024):
                with self._changed:
                    self._changed.wait_for(lambda: self.passed_bytes < self._allowed)
                    self.passed_bytes += len(data)
                target.sendall(data)
                time.sleep(len(data) / self._rate)
        for each in (source, target):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.let_through(float("inf"))
        self._listener.close()


@contextmanager
def over_a_narrow_way(node: Peer) -> Iterator[tuple[CallStream, NarrowWay]]:
    with (
        closing(NarrowWay(node.address)) as way,
        closing(FramedCallStream(node.hub, Dialer(MESSAGE_BYTES_MAX), way.address, "n1")) as stream,
    ):
        assert result(submitted(stream, b"first")) == b"echo first"
        yield stream, way


def submitted(stream: CallStream, message: bytes, kind: CallKind = CallKind.APPLY) -> Call:
    call = Call(kind, message, deadline=monotonic() + 60)
    stream.submit([call])
    return call


def result(call: Call) -> bytes:
    answer: bytes = call.result(60, TimeoutError)
    return answer


def test_small_calls_overtake_large_commands_and_answers() -> None:
    with Peer("n1") as node, over_a_narrow_way(node) as (stream, way):
        way.let_through(MIB)
        begun = way.passed_bytes
        large = submitted(stream, bytes(LARGE_BYTES))
        wait_until(lambda: way.passed_bytes >= begun + MIB / 2)
        small = submitted(stream, b"small")
        way.let_through(LARGE_BYTES / 2)
        assert result(small) == b"echo small"
        assert not large.done and len(node.calls) == 2
        way.let_through(LARGE_BYTES)  # the answer has the same size
        wait_until(lambda: len(node.calls) == 3)
        small = submitted(stream, b"small")
        with way.let_through_slowly():  # the large answer may have used up what was let through
            assert result(small) == b"echo small"
        assert not large.done
        way.let_through(float("inf"))
        assert len(result(large)) == LARGE_BYTES + len(b"echo ")


def test_a_slowly_arriving_large_command_keeps_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_server_frames, "ARRIVING_SECONDS", 60.0)
    with Peer("n1") as node, over_a_narrow_way(node) as (stream, way):
        way.let_through(MIB)
        large = submitted(stream, bytes(LARGE_BYTES))
        (place,) = node.transport.server_limits.clients._slots
        wait_until(lambda: way.passed_bytes > MIB)
        place.idle_since = before = monotonic() - 5.0
        way.let_through(MIB)
        wait_until(lambda: (place.idle_since or 0) > before + 4.0)
        assert place.end() is False
        way.let_through(float("inf"))
        assert len(result(large)) == LARGE_BYTES + len(b"echo ")


@pytest.mark.parametrize("up", [True, False])
def test_a_large_read_longer_than_an_attempt_is_sent_once(monkeypatch: pytest.MonkeyPatch, up: bool) -> None:
    monkeypatch.setattr(time_limits, "client_attempt_seconds", 0.1)
    with Peer("n1") as node:
        node.answer = lambda call: bytes(10 if up else LARGE_BYTES)
        with closing(NarrowWay(node.address)) as way, Client(way.address, timeout_seconds=60) as client:
            node.leader = "n1", way.address
            node.members = {"n1": way.address}
            client.apply(b"first")
            way.let_through(MIB)
            threading.Timer(0.3, way.let_through, [float("inf")]).start()
            assert len(client.read(bytes(LARGE_BYTES if up else 10))) == (10 if up else LARGE_BYTES)
        assert sum(call.kind is CallKind.READ for call in node.calls) == 1


@pytest.mark.parametrize("of_groups", [True, False])
@pytest.mark.real_limits("connection_ping_seconds", "connection_silence_seconds")
def test_a_large_entry_arrives_over_grpc_although_pings_are_delayed(
    monkeypatch: pytest.MonkeyPatch, of_groups: bool
) -> None:
    use_frames(monkeypatch, False)
    with ExitStack() as ends:
        if of_groups:
            n1, n2 = (ends.enter_context(Process("a", node_id=id)).peers["a"] for id in ("n1", "n2"))
        else:
            n1, n2 = (ends.enter_context(Peer(id)) for id in ("n1", "n2"))
        way = ends.enter_context(closing(NarrowWay(n2.address, rate=0.7 * MIB)))
        n1.transport.set_peers({"n2": way.address})
        sent_at = 0.0

        def arrives() -> bool:
            nonlocal sent_at
            n1.transport.send("n2", n1.heartbeat(1))
            if n1.transport.connected_peers() and monotonic() - sent_at > 15.0:
                sent_at = monotonic()
                n1.transport.send("n2", n1.append(batch(size=4 * MIB)))
            time.sleep(0.05)
            return bool(n2.got(AppendEntries))

        wait_until(arrives)


def test_calls_that_overtook_a_large_one_count_as_sent() -> None:
    """The server reports how many calls it received, but not which."""

    class Stream(CallStream):
        def close(self) -> None: ...

        def _send_low_priority(self, message: bytes) -> None:
            numbers.extend(call.number for call in pb.CallReq.FromString(message).calls)

    numbers: list[int] = []
    returned: list[Call] = []
    waiting = call_client_frames.PendingCalls()
    stream = Stream("n1", waiting, returned=lambda calls, error: returned.extend(calls))
    stream._request_bytes_max, stream._packed_bytes_max = LARGE_BYTES, 100
    calls = [Call(CallKind.APPLY, bytes(size), deadline=monotonic() + 60) for size in (1, 200, 2, 3)]
    for call in calls:
        stream.submit([call])
        list(stream._messages())
    assert numbers == [2]
    stream._break(call_client_frames.Unreachable("it has ended"), taken=2)  # possibly the first and the third
    assert returned == [calls[3]]


@pytest.mark.linux
def test_the_system_timeout_is_longer_than_gerafts(hub: HubThread) -> None:
    """The system does not tell a stopped process from a missing one."""
    mine, other = connected()
    with other:
        ours = End(hub, mine)
        raw = ours.connection._socket
        assert raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 1000 * UNHEARD_SECONDS
        assert UNHEARD_SECONDS > UNTAKEN_SECONDS
        ours.outbox.close()
        assert ours.ended.wait(60)


def test_an_earlier_release_gets_large_messages_in_one_frame() -> None:
    with Peer("n1") as node, socket.create_connection(node.address.split(":")) as caller:
        hello = pb.CallerHelloReq(message_bytes_max=MESSAGE_BYTES_MAX)
        request = pb.CallReq(calls=[pb.CallItem(number=1, kind=pb.CALL_KIND_APPLY, message=bytes(LARGE_BYTES))])
        caller.sendall(PREFACE + frame(pb.ITEM_KIND_CALLER_HELLO_REQ, hello.SerializeToString()))
        caller.sendall(frame(pb.ITEM_KIND_CALL_REQ, request.SerializeToString()))
        received = caller.makefile("rb")
        assert received.read(len(PREFACE)) == PREFACE
        while True:
            size, kind = HEAD.unpack(received.read(HEAD.size))
            assert size < PIECE
            content = received.read(size)
            if kind == pb.ITEM_KIND_CALL_REP:
                break
        assert len(pb.CallRep.FromString(content).answers[0].message) == LARGE_BYTES + len(b"echo ")
