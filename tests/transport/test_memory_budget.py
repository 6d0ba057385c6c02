"""The memory budget: waiting data is limited, divided fairly, and released when a caller disconnects."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest
from transport_harness import CONFIG, Peer, wait_until

from geraft import LogTime, MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.config import MIB
from geraft.errors import AnswerLost, ProposalDropped
from geraft.feeds.items import FeedItem, FeedPage, FeedRequest
from geraft.kv import KeyValueApp
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport.clients import call_server
from geraft.transport.clients.feed_rpcs import PAGE_BYTES_MAX
from geraft.transport.protocol.failures import error_from_failure
from geraft.transport.serving.limits import CALL_BYTES, MemoryBudget

# The budget


def test_a_greedy_share_leaves_as_much_memory_for_others() -> None:
    budget = MemoryBudget(1000)
    first, second, third = budget.share(), budget.share(), budget.share()
    for share, held in ((first, 500), (second, 250), (third, 130)):
        while share.reserve(10):
            pass
        assert share.held_bytes == held
    first.release(500)
    assert second.reserve(100)
    second.release(350)
    third.release(130)
    assert budget.held_bytes == 0


# A server


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        peer.transport.server_limits.budget.bytes_max = MIB
        yield peer


class Caller:
    """A Call stream that reads an answer only on demand."""

    def __init__(self, peer: Peer | RaftNode) -> None:
        self.channel = grpc.insecure_channel(peer.address, [("grpc.use_local_subchannel_pool", 1)])
        self._sent = 0
        self._requests: list[bytes] = []
        self._news = threading.Condition()
        self.rpc: Any = self.channel.stream_stream("/geraft.Raft/Call")(self._generate(), timeout=60)

    def _generate(self) -> Iterator[bytes]:
        while True:
            with self._news:
                while not self._requests:
                    self._news.wait()
                request = self._requests.pop(0)
            if not request:
                return
            yield request

    def send(self, count: int, message: bytes, kind: int = pb.CALL_KIND_APPLY) -> None:
        request = pb.CallReq()
        for number in range(self._sent + 1, self._sent + count + 1):
            item = request.calls.add(number=number, message=message, timeout_ms=2**32 - 1, wait_for_leader=True)
            item.kind = kind  # type: ignore[assignment]
        self._sent += count
        with self._news:
            self._requests.append(request.SerializeToString())
            self._news.notify()

    def answers(self, count: int) -> list[pb.CallAnswer]:
        got: list[pb.CallAnswer] = []
        while len(got) < count:
            got += pb.CallRep.FromString(next(self.rpc)).answers
        return got


@contextmanager
def caller_of(peer: Peer | RaftNode) -> Iterator[Caller]:
    caller = Caller(peer)
    yield caller
    caller.send(0, b"")
    caller.rpc.cancel()
    caller.channel.close()


def test_unanswered_calls_are_limited_and_other_callers_are_served(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.server_limits.budget
    with caller_of(node) as greedy:
        greedy.send(1000, bytes(9000))
        refused = greedy.answers(1000 - MIB // 2 // (9000 + CALL_BYTES))
        assert {type(error_from_failure(answer.failure)) for answer in refused} == {ProposalDropped}
        assert budget.held_bytes <= MIB // 2
        with caller_of(node) as modest:
            node.answer_calls = True
            modest.send(1, b"mine")
            assert modest.answers(1)[0].message == b"echo mine"
        assert all(call.deadline - monotonic() <= call_server.TIMEOUT_SECONDS_MAX for call in node.calls)
    held = [call for call in node.calls if not call.value]
    wait_until(lambda: all(call.caller is not None and call.caller.gone for call in held))
    assert budget.held_bytes > 0  # the node still has them
    fail(held, ProposalDropped("nobody wants it"))
    wait_until(lambda: budget.held_bytes == 0)


def test_unread_answers_are_limited_and_replaced_by_clear_errors(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.server_limits.budget
    with caller_of(node) as lazy:
        lazy.send(100, b"w")
        lazy.send(100, b"r", pb.CALL_KIND_READ)
        wait_until(lambda: len(node.calls) == 200)
        for call in list(node.calls):
            finish([call], [bytes(50_000)])
        assert budget.held_bytes <= MIB // 2 + 50_000
        answers = lazy.answers(200)
        reported = {answer.number: answer for answer in answers}
        assert len(reported) == 200 and any(answer.message for answer in answers)
        errors = [
            (number, type(error_from_failure(a.failure))) for number, a in reported.items() if a.HasField("failure")
        ]
        assert errors
        assert all(kind is (AnswerLost if number <= 100 else ProposalDropped) for number, kind in errors)
        wait_until(lambda: budget.held_bytes == 0)


def test_small_answers_are_sent_even_without_free_memory(node: Peer) -> None:
    node.answer_calls = False
    small = bytes(CALL_BYTES)
    with caller_of(node) as caller, grpc.insecure_channel(node.address) as channel:
        taken = MIB // 2 // (9000 + CALL_BYTES)
        caller.send(taken, bytes(9000))
        wait_until(lambda: len(node.calls) == taken)
        finish(list(node.calls), [small] * taken)
        assert {answer.message for answer in caller.answers(taken)} == {small}
        budget = node.transport.server_limits.budget
        wait_until(lambda: budget.held_bytes == 0)

        all_there_is = bytes(MIB // 2 - CALL_BYTES)
        request = pb.ApplyReq(message=all_there_is, mutation=True, timeout_ms=60_000)
        unary = RaftStub(channel).RequestApply.future(request, timeout=60)
        wait_until(lambda: len(node.calls) > taken)
        finish([node.calls[-1]], [small])
        assert unary.result().message == small
        wait_until(lambda: budget.held_bytes == 0)


@pytest.mark.slow
def test_unread_refusals_do_not_accumulate(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_server, "UNANSWERED_MAX", 0)
    refused: list[int] = []

    def refuse(number: int, error: BaseException) -> pb.CallAnswer:
        refused.append(number)
        return pb.CallAnswer(number=number, failure=pb.Failure(error="ProposalDropped", message="x" * 5000))

    monkeypatch.setattr(call_server, "_failed", refuse)
    with caller_of(node) as deaf:
        for _ in range(100):
            deaf.send(100, b"w")
        deaf.answers(1)
        threading.Event().wait(0.3)
        assert len(refused) < 7000  # fits into gRPC's window and the sockets
        assert len(deaf.answers(7000)) >= 7000


def test_unary_calls_use_the_memory_budget(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.server_limits.budget
    with grpc.insecure_channel(node.address) as channel:
        apply = RaftStub(channel).RequestApply
        waits = apply.future(pb.ApplyReq(message=bytes(400_000), mutation=True, timeout_ms=2**31 - 1), timeout=60)
        wait_until(lambda: node.calls)
        with pytest.raises(grpc.RpcError) as refused:
            apply(pb.ApplyReq(message=bytes(900_000), mutation=True), timeout=20)
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        (call,) = node.calls
        assert call.deadline - monotonic() < 60
        waits.cancel()
        wait_until(lambda: call.caller is not None and call.caller.gone and budget.held_bytes == 0)
        fail([call], ProposalDropped("nobody wants it"))


def test_a_caller_that_disappears_after_its_last_call_is_noticed(node: Peer) -> None:
    node.answer_calls = False
    with caller_of(node) as caller:
        caller.send(1, b"w")
        caller.send(0, b"")  # no more calls will come, but the caller waits for the answer
        wait_until(lambda: node.calls)
        assert node.calls[0].caller is not None and not node.calls[0].caller.gone
    wait_until(lambda: node.calls[0].caller and node.calls[0].caller.gone)
    wait_until(lambda: len(node.transport.server_limits.clients) == 0)


class Visitor:
    """A client that requests a page and reads the response only on demand."""

    def __init__(self, node: Peer, method: str = "GET", body: bytes = b"") -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self._socket.settimeout(20)
        self._socket.connect(split_address(node.address))
        head = f"{method} /page HTTP/1.1\r\nHost: n1\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        self._socket.sendall(head.encode() + body)
        self.status = int(self._read(12)[9:])

    def _read(self, count: int) -> bytes:
        return self._socket.recv(count, socket.MSG_WAITALL)

    def read_all(self) -> int:
        """Read the remaining bytes."""
        count = 0
        while part := self._socket.recv(65536):
            count += len(part)
        return count

    def leave(self) -> None:
        self._socket.close()


@pytest.fixture
def visitors() -> Iterator[Callable[..., Visitor]]:
    made: list[Visitor] = []

    def visit(*given: Any) -> Visitor:
        made.append(Visitor(*given))
        return made[-1]

    yield visit
    for visitor in made:
        visitor.leave()


def test_unread_pages_are_limited_and_small_ones_are_served(node: Peer, visitors: Callable[..., Visitor]) -> None:
    size_bytes = 10 * MIB  # more than the system buffers for a sender
    budget = node.transport.server_limits.budget
    budget.bytes_max = 4 * size_bytes
    node.page = page_of(size_bytes)
    held = [visitors(node) for _ in range(4)]
    assert [visitor.status for visitor in held] == [200] * 4
    assert budget.held_bytes == 4 * size_bytes
    assert [visitors(node).status for _ in range(3)] == [503] * 3
    assert visitors(node, "POST").status == 504, "what was asked may have happened"
    node.page = page_of(1000)
    assert visitors(node).status == 200
    assert held[0].read_all() > size_bytes
    for visitor in held[1:]:
        visitor.leave()
    wait_until(lambda: not budget.held_bytes)


def test_page_larger_than_the_budget_gets_a_final_status(node: Peer, visitors: Callable[..., Visitor]) -> None:
    node.page = page_of(MIB + 1)
    assert visitors(node).status == 500
    assert visitors(node, "POST").status == 504, "what was asked may have happened"


def page_of(size_bytes: int) -> Any:
    def page(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        start_response("200 OK", [("Content-Length", str(size_bytes))])
        return [bytes(size_bytes)]

    return page


def test_a_started_response_waits_for_memory(node: Peer, visitors: Callable[..., Visitor]) -> None:
    budget = node.transport.server_limits.budget
    piece_bytes = 100_000
    budget.bytes_max = 2 * piece_bytes
    may_go_on = threading.Event()

    def page(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [("Content-Length", str(2 * piece_bytes))])
        yield bytes(piece_bytes)
        assert may_go_on.wait(60)
        yield bytes(piece_bytes)

    node.page = page
    visitor = visitors(node)
    wait_until(lambda: not budget.held_bytes)
    other = budget.share()
    assert other.reserve(piece_bytes)
    may_go_on.set()
    threading.Timer(0.2, other.release, (piece_bytes,)).start()
    assert visitor.read_all() > 2 * piece_bytes


def test_requests_to_pages_use_the_budget_while_they_are_processed(
    node: Peer, visitors: Callable[..., Visitor]
) -> None:
    budget = node.transport.server_limits.budget
    held: list[int] = []

    def page(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        held.append(budget.held_bytes)
        start_response("200 OK", [])
        return [b"done"]

    node.page = page
    assert visitors(node, "POST", bytes(300_000)).status == 200
    assert held == [300_000]
    wait_until(lambda: not budget.held_bytes)
    assert visitors(node, "POST", bytes(600_000)).status == 503
    wait_until(lambda: not budget.held_bytes)


def test_feed_pages_use_the_budget_until_they_are_received(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    budget = node.transport.server_limits.budget
    asks: list[FeedRequest] = []

    def read_feed(ask: FeedRequest) -> FeedPage:
        asks.append(ask)
        return FeedPage([FeedItem(1, 1, LogTime(), bytes(400_000), None)], 1)

    monkeypatch.setattr(node, "read_feed", read_feed, raising=False)
    asked = pb.ReadFeedReq(bytes_max=2**31)
    with grpc.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        read = channel.unary_unary("/geraft.Raft/ReadFeed", pb.ReadFeedReq.SerializeToString, pb.ReadFeedRep.FromString)
        assert read(asked, timeout=60).upto == 1
        assert asks[-1].bytes_max == PAGE_BYTES_MAX
        wait_until(lambda: not budget.held_bytes)
        other = budget.share()
        assert other.reserve(700_000)
        with pytest.raises(grpc.RpcError, match="waiting_bytes_max"):
            read(asked, timeout=60)
        other.release(700_000)


def test_the_budget_follows_waiting_bytes_max() -> None:
    with Peer("n1") as peer:
        assert peer.transport.server_limits.budget.bytes_max == CONFIG.waiting_bytes_max


def test_calls_waiting_for_a_leader_end_when_their_caller_disconnects() -> None:
    first, second = free_addresses(2)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": first, "n2": second}) as alone:
        with caller_of(alone) as caller, grpc.insecure_channel(alone.address) as channel:
            caller.send(100, b"w")
            wait_until(lambda: alone.status().calls_parked == 100)
            request = pb.ApplyReq(message=b"w", mutation=True, wait_for_leader=True, timeout_ms=2**31 - 1)
            unary = RaftStub(channel).RequestApply.future(request, timeout=60)
            wait_until(lambda: alone.status().calls_parked == 101)
            unary.cancel()
            wait_until(lambda: alone.status().calls_parked == 100)
        wait_until(lambda: alone.status().calls_parked == 0)
