"""What waits for others is bounded in bytes, shared fairly, and let go of when they are gone."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest
from transport_harness import CONFIG, Peer, wait_until

from geraft import MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.config import MIB
from geraft.errors import AnswerLost, ProposalDropped
from geraft.kv import KeyValueApp
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport import call_server
from geraft.transport.budget import CALL_BYTES, Budget
from geraft.transport.failures import error_from_failure

# The budget


def test_who_takes_all_it_can_get_leaves_as_much_for_others() -> None:
    budget = Budget(1000)
    first, second, third = budget.share(), budget.share(), budget.share()
    for share, held in ((first, 500), (second, 250), (third, 130)):
        while share.take(10):
            pass
        assert share.held_bytes == held
    first.give(500)
    assert second.take(100)
    second.give(350)
    third.give(130)
    assert budget.held_bytes == 0


# A server


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        peer.transport.rooms.budget.bytes_max = MIB
        yield peer


class Caller:
    """A Call stream of somebody who reads an answer only when told to."""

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


def test_calls_that_nobody_answers_are_bounded_and_others_are_served(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.rooms.budget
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
    assert budget.held_bytes > 0  # the node has them still
    fail(held, ProposalDropped("nobody wants it"))
    wait_until(lambda: budget.held_bytes == 0)


def test_answers_that_nobody_takes_are_bounded_and_told_for_what_they_are(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.rooms.budget
    with caller_of(node) as lazy:
        lazy.send(100, b"w")
        lazy.send(100, b"r", pb.CALL_KIND_READ)
        wait_until(lambda: len(node.calls) == 200)
        for call in list(node.calls):
            finish([call], [bytes(50_000)])
        assert budget.held_bytes <= MIB // 2 + 50_000
        answers = lazy.answers(200)
        told = {answer.number: answer for answer in answers}
        assert len(told) == 200 and any(answer.message for answer in answers)
        errors = [(number, type(error_from_failure(a.failure))) for number, a in told.items() if a.HasField("failure")]
        assert errors
        assert all(kind is (AnswerLost if number <= 100 else ProposalDropped) for number, kind in errors)
        wait_until(lambda: budget.held_bytes == 0)


def test_a_small_answer_is_given_however_much_waits(node: Peer) -> None:
    node.answer_calls = False
    small = bytes(CALL_BYTES)
    with caller_of(node) as caller, grpc.insecure_channel(node.address) as channel:
        taken = MIB // 2 // (9000 + CALL_BYTES)
        caller.send(taken, bytes(9000))
        wait_until(lambda: len(node.calls) == taken)
        finish(list(node.calls), [small] * taken)
        assert {answer.message for answer in caller.answers(taken)} == {small}
        budget = node.transport.rooms.budget
        wait_until(lambda: budget.held_bytes == 0)

        all_there_is = bytes(MIB // 2 - CALL_BYTES)
        unary = RaftStub(channel).RequestApply.future(pb.ApplyReq(message=all_there_is, mutation=True), timeout=60)
        wait_until(lambda: len(node.calls) > taken)
        finish([node.calls[-1]], [small])
        assert unary.result().message == small
        wait_until(lambda: budget.held_bytes == 0)


@pytest.mark.slow
def test_refusals_that_nobody_takes_do_not_pile_up(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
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
        assert len(refused) < 7000  # what fits into gRPC's window and the sockets
        assert len(deaf.answers(7000)) >= 7000


def test_unary_calls_are_within_the_budget(node: Peer) -> None:
    node.answer_calls = False
    budget = node.transport.rooms.budget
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


def test_a_caller_that_vanishes_after_its_last_call_is_missed(node: Peer) -> None:
    node.answer_calls = False
    with caller_of(node) as caller:
        caller.send(1, b"w")
        caller.send(0, b"")  # no more calls will come, but the answer is awaited
        wait_until(lambda: node.calls)
        assert node.calls[0].caller is not None and not node.calls[0].caller.gone
    wait_until(lambda: node.calls[0].caller and node.calls[0].caller.gone)
    wait_until(lambda: len(node.transport.rooms.clients) == 0)


def test_the_size_of_the_budget_is_a_setting() -> None:
    with Peer("n1") as peer:
        assert peer.transport.rooms.budget.bytes_max == CONFIG.waiting_bytes_max


def test_calls_that_wait_for_a_leader_end_with_their_callers() -> None:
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
