"""Callers' calls over the wire: unary, streamed, and forwarded between members."""

from __future__ import annotations

import socket
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import gevent
import grpc
import pytest
from group_server import GroupServer
from transport_harness import MESSAGE_BYTES_MAX, OpenStream, Peer, open_framed, wait_until

from geraft import Client, errors
from geraft.calls.requests import Call, CallKind, Consistency, SessionWrite
from geraft.errors import GeraftError, NotLeader, OutcomeUnknown, ProposalDropped, Unreachable
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.pb.geraft_pb2_grpc import RaftStub
from geraft.threads.native import monotonic
from geraft.threads.waiters import finish
from geraft.transport.clients import call_client, call_client_frames, call_server
from geraft.transport.clients.call_client import CallStream, GrpcCallStream
from geraft.transport.clients.call_client_frames import FramedCallStream, PendingCalls
from geraft.transport.clients.call_server import InboundCallStream
from geraft.transport.clients.call_server_frames import AnswerOutbox
from geraft.transport.protocol.dialer import Dialer
from geraft.transport.protocol.failures import FAILURE_KEY, error_from_failure, failure_from_error, status_from_error
from geraft.transport.protocol.frames import PREFACE, FrameOutbox, frame
from geraft.transport.serving.limits import BudgetShare, MemoryBudget

sys.path.append(str(Path(__file__).parent.parent / "client"))
from interruptions import Interrupted, interrupted_at

pytestmark = pytest.mark.slow


@pytest.fixture
def node() -> Iterator[Peer]:
    with Peer("n1") as peer:
        yield peer


def channel_to(peer: Peer) -> grpc.Channel:
    return grpc.insecure_channel(peer.address)


def call(message: bytes = b"m", kind: CallKind = CallKind.APPLY, seconds: float = 20.0) -> Call:
    return Call(kind, message, deadline=monotonic() + seconds)


def result(waiting: Call) -> Any:
    return waiting.result(20.0, lambda: AssertionError("the call did not end"))


# Errors over the wire


@pytest.mark.parametrize(
    "kind", [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, GeraftError)]
)
def test_every_geraft_error_survives_the_wire(kind: type[GeraftError]) -> None:
    there = error_from_failure(failure_from_error(kind("a message")))
    assert type(there) is kind
    assert str(there) == "a message"


def test_not_leader_keeps_the_leaders_address() -> None:
    there = error_from_failure(failure_from_error(NotLeader("no", leader_id="n2", leader_address="h:2")))
    assert isinstance(there, NotLeader)
    assert (there.leader_id, there.leader_address) == ("n2", "h:2")


def test_an_unknown_error_becomes_outcome_unknown() -> None:
    assert isinstance(error_from_failure(pb.Failure(error="FromTheFuture", message="x")), OutcomeUnknown)
    assert isinstance(error_from_failure(pb.Failure(error="Exception", message="x")), OutcomeUnknown)
    assert failure_from_error(KeyError("x")).error == "OutcomeUnknown"

    class Mine(ProposalDropped):
        pass

    assert failure_from_error(Mine("x")).error == "ProposalDropped"


# Unary calls


def test_unary_calls_are_answered(node: Peer) -> None:
    began = monotonic()
    with channel_to(node) as channel:
        stub = RaftStub(channel)
        assert stub.RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=60).message == b"echo w"
        read = pb.ApplyReq(message=b"r", consistency=pb.CONSISTENCY_LEASE, timeout_ms=700, wait_for_leader=True)
        assert stub.RequestApply(read, timeout=60).message == b"echo r"
        assert stub.RequestCommit(pb.CommitReq(message=b"c", forwarded=True), timeout=60).index == 3
        assert stub.RequestClusterInfo(pb.ClusterInfoReq(), timeout=60).cluster_id == "c1"
        assert stub.Status(pb.StatusReq(), timeout=60).id == "n1"
    write, lease, commit = node.calls
    assert (write.kind, lease.kind, commit.kind) == (CallKind.APPLY, CallKind.READ, CallKind.COMMIT)
    assert lease.consistency is Consistency.LEASE and lease.wait_for_leader and not write.wait_for_leader
    assert commit.forwarded and not write.forwarded
    assert began + 0.7 <= lease.deadline <= monotonic() + 0.7
    assert write.deadline >= began + call_server.DEFAULT_TIMEOUT_SECONDS


def test_sessions_over_unary_calls(node: Peer) -> None:
    with channel_to(node) as channel:
        stub = RaftStub(channel)
        assert stub.OpenSession(pb.OpenSessionReq(wait_for_leader=True), timeout=60).session == 1
        write = pb.ApplyReq(message=b"w", mutation=True, session=1, number=7, answered_below=5)
        assert stub.RequestApply(write, timeout=60).message == b"echo w"
        commit = pb.CommitReq(message=b"c", session=1, number=8, answered_below=5, forwarded=True)
        assert stub.RequestCommit(commit, timeout=60).index == 3
        stub.CloseSession(pb.CloseSessionReq(session=1, timeout_ms=700), timeout=60)
        for request in (
            pb.ApplyReq(message=b"w", mutation=True, session=1),  # without a number
            pb.ApplyReq(message=b"r", session=1, number=7),  # a read
        ):
            with pytest.raises(grpc.RpcError, match="needs a sequence number of 1 or more"):
                stub.RequestApply(request, timeout=60)
        with pytest.raises(grpc.RpcError, match="needs the session id"):
            stub.CloseSession(pb.CloseSessionReq(), timeout=60)
    assert [(each.kind, each.session) for each in node.calls] == [
        (CallKind.OPEN_SESSION, SessionWrite(0, 0, 0)),
        (CallKind.APPLY, SessionWrite(1, 7, 5)),
        (CallKind.COMMIT, SessionWrite(1, 8, 5)),
        (CallKind.CLOSE_SESSION, SessionWrite(1, 0, 0)),
    ]
    assert node.calls[0].wait_for_leader and node.calls[2].forwarded


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (NotLeader("n2 is", leader_id="n2", leader_address="h:1"), grpc.StatusCode.FAILED_PRECONDITION),
        (errors.NoLeader("none"), grpc.StatusCode.UNAVAILABLE),
        (ProposalDropped("slow down"), grpc.StatusCode.RESOURCE_EXHAUSTED),
        (OutcomeUnknown("who knows"), grpc.StatusCode.DEADLINE_EXCEEDED),
        (errors.CommandTooLarge("too large"), grpc.StatusCode.INVALID_ARGUMENT),
        (errors.StorageFailed("disk full"), grpc.StatusCode.INTERNAL),
    ],
)
def test_a_failed_unary_call_has_a_grpc_status_and_the_geraft_error(
    node: Peer, error: GeraftError, status: grpc.StatusCode
) -> None:
    node.call_error = error
    with channel_to(node) as channel, pytest.raises(grpc.RpcError) as caught:
        RaftStub(channel).RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=60)
    failed: Any = caught.value
    assert failed.code() is status
    metadata = dict(failed.trailing_metadata())
    there = error_from_failure(pb.Failure.FromString(metadata[FAILURE_KEY]))
    assert (type(there), str(there)) == (type(error), str(error))


@pytest.mark.parametrize("letter", ["a", "\u044f", "\u65e5", "%", "\n", "\ud800"])
def test_a_long_error_text_in_any_script_fits_into_grpc_metadata(node: Peer, letter: str) -> None:
    node.call_error = errors.Refused(letter * 2000)
    with channel_to(node) as channel, pytest.raises(grpc.RpcError) as caught:
        RaftStub(channel).RequestApply(pb.ApplyReq(message=b"w", mutation=True), timeout=60)
    failed: Any = caught.value
    assert failed.code() is status_from_error(node.call_error)
    there = error_from_failure(pb.Failure.FromString(dict(failed.trailing_metadata())[FAILURE_KEY]))
    # gRPC rejects metadata just above 8 KiB only now and then. Its own headers and the names take about 250 bytes.
    assert len(failed.details()) + len(dict(failed.trailing_metadata())[FAILURE_KEY]) + 250 < 8192
    shown = printable(letter * 20)
    assert type(there) is errors.Refused and str(there).startswith(shown)
    assert printable(failed.details()).startswith(shown)


def test_an_unanswered_unary_write_has_an_unknown_outcome(node: Peer) -> None:
    node.answer_calls = False
    with channel_to(node) as channel, pytest.raises(grpc.RpcError) as caught:
        RaftStub(channel).RequestApply(pb.ApplyReq(message=b"w", mutation=True, timeout_ms=100), timeout=60)
    failed: Any = caught.value
    assert failed.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert pb.Failure.FromString(dict(failed.trailing_metadata())[FAILURE_KEY]).error == "OutcomeUnknown"


# Streams of calls


def test_calls_share_a_stream_and_are_answered_in_any_order(node: Peer, open_stream: OpenStream) -> None:
    node.answer_calls = False
    with closing(open_stream(node)) as stream:
        mine = [call(b"%d" % number) for number in range(3)]
        stream.submit(mine)
        wait_until(lambda: len(node.calls) == 3)
        for theirs in reversed(node.calls):
            finish([theirs], [b"to " + theirs.message])
        assert [result(each) for each in mine] == [b"to 0", b"to 1", b"to 2"]


def test_thousands_of_calls_by_many_threads_travel_in_few_messages(node: Peer, open_stream: OpenStream) -> None:
    with closing(open_stream(node)) as stream:
        failures: list[BaseException] = []

        def caller(name: int) -> None:
            try:
                for number in range(100):
                    mine = call(b"%d.%d" % (name, number), CallKind.APPLY if number % 2 else CallKind.READ)
                    stream.submit([mine])
                    assert result(mine) == b"echo %d.%d" % (name, number)
            except BaseException as error:
                failures.append(error)

        threads = [threading.Thread(target=caller, args=(name,)) for name in range(50)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert not failures
        assert len(node.calls) == 5000


def test_a_commit_returns_its_index_and_large_messages_travel_alone(node: Peer, open_stream: OpenStream) -> None:
    with closing(open_stream(node)) as stream:
        commit, large = call(b"c", CallKind.COMMIT), call(bytes(12 * 1024 * 1024))
        stream.submit([commit, large, call(b"after")])
        assert result(commit) == 1
        assert len(result(large)) == 12 * 1024 * 1024 + 5


def test_session_fields_survive_the_stream_and_an_invalid_call_fails_alone(node: Peer, open_stream: OpenStream) -> None:
    def of_session(kind: CallKind, *name: int) -> Call:
        return Call(kind, b"m", deadline=monotonic() + 20, session=SessionWrite(*name))

    with closing(open_stream(node)) as stream:
        good = [
            of_session(CallKind.OPEN_SESSION, 0, 0, 0),
            of_session(CallKind.APPLY, 2**63 - 1, 7, 5),
            of_session(CallKind.COMMIT, 9, 8, 5),
            of_session(CallKind.CLOSE_SESSION, 9, 0, 0),
        ]
        wrong = [
            of_session(CallKind.OPEN_SESSION, 9, 1, 1),
            of_session(CallKind.APPLY, 9, 0, 1),
            of_session(CallKind.READ, 9, 1, 1),
            call(kind=CallKind.CLOSE_SESSION),
        ]
        stream.submit([*wrong, *good, plain := call()])
        assert [result(each) for each in good[1:]] == [b"echo m", 3, 4]
        assert pb.OpenSessionRep.FromString(result(good[0])).session == 1
        assert result(plain) == b"echo m"
        for each in wrong:
            with pytest.raises(errors.Rejected, match="needs a sequence number"):
                result(each)
    assert [each.session for each in node.calls] == [*(each.session for each in good), None]


def test_errors_of_streamed_calls_keep_their_type(node: Peer, open_stream: OpenStream) -> None:
    node.call_error = ProposalDropped("slow down")
    with closing(open_stream(node)) as stream:
        mine = [call(), call()]
        stream.submit(mine)
        for each in mine:
            with pytest.raises(ProposalDropped, match="slow down"):
                result(each)


def test_after_a_broken_stream_writes_are_unknown_and_reads_can_be_repeated(
    node: Peer, open_stream: OpenStream
) -> None:
    node.answer_calls = False
    with closing(open_stream(node)) as stream:
        write, read = call(b"w"), call(b"r", CallKind.READ)
        stream.submit([write, read])
        wait_until(lambda: len(node.calls) == 2)
        node.transport.stop()
        with pytest.raises(OutcomeUnknown, match="may have happened"):
            result(write)
        with pytest.raises(Unreachable):
            result(read)
        wait_until(lambda: stream.broken)
        late = call(b"late")
        stream.submit([late])
        with pytest.raises(Unreachable):
            result(late)


def test_writes_to_an_unreachable_server_were_certainly_not_executed(node: Peer, open_stream: OpenStream) -> None:
    node.transport.stop()
    with closing(open_stream(node)) as stream:
        mine = [call() for _ in range(20)]
        for each in mine:
            stream.submit([each])
        for each in mine:
            with pytest.raises(Unreachable):
                result(each)


def test_closing_a_stream_answers_all_calls(node: Peer, open_stream: OpenStream) -> None:
    node.answer_calls = False
    with closing(open_stream(node)) as stream:
        sent = call()
        stream.submit([sent])
        wait_until(lambda: node.calls)
        stream.close()
        with pytest.raises(OutcomeUnknown):
            result(sent)
        unsent = call()
        stream.submit([unsent])
        with pytest.raises(Unreachable):
            result(unsent)


def test_an_interruption_between_two_messages_loses_no_call(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC does this when the stream ends while a message waits for room, and so does a signal handler that raises. In
    frames, when no other thread sends the queue."""
    with closing(open_framed(node)) as stream:
        first = call()
        stream.submit([first])
        result(first)
        monkeypatch.setattr(call_client, "PACK_COUNT", 2)
        calls = [call(b"%d" % number) for number in range(5)]
        stream._sending.acquire()  # as the sending thread does; otherwise the hub's periodic check sends the queue
        for each in calls[1:]:
            stream._waiting.put(each)
        assert next(stream._messages(calls[0]))
        assert stream.unanswered == 5
    for each in calls[:2]:
        with pytest.raises(OutcomeUnknown):
            result(each)
    for each in calls[2:]:
        with pytest.raises(Unreachable):
            result(each)


@pytest.mark.parametrize("again", [False, True])
def test_other_callers_get_answers_wherever_the_sending_thread_is_interrupted(
    node: Peer, monkeypatch: pytest.MonkeyPatch, again: bool
) -> None:
    """again: a second signal interrupts the thread while it handles the first one."""
    monkeypatch.setattr(call_client_frames, "LOOK_SECONDS", 0.02)
    streams: list[CallStream] = []
    point = missed = 0
    while missed < 5:  # another thread may send the queue, and this one then runs less
        stream = stream_that_is_up(node, streams)
        other, own = call(b"of another thread"), call()
        CallStream.submit(stream, [other])  # left to a thread that is sending
        with ExitStack() as stack:
            if again:
                stack.enter_context(patch.object(FramedCallStream, "_interrupted", interrupt))
            reached = stack.enter_context(interrupted_at(point))
            with suppress(Interrupted):
                stream.submit([own])
        with suppress(OutcomeUnknown, Unreachable):
            assert result(other) == b"echo of another thread", reached
        if reached:
            point, missed = point + 1, 0
        else:
            missed += 1
    assert point > 20
    for stream in streams:
        stream.close()


def stream_that_is_up(node: Peer, streams: list[CallStream]) -> CallStream:
    """The current stream, or a new one if an interruption has ended that."""
    while True:
        if streams:
            streams[-1].submit([asked := call()])
            with suppress(OutcomeUnknown, Unreachable):
                result(asked)
                return streams[-1]
        streams.append(open_framed(node))


def interrupt(stream: FramedCallStream) -> None:
    if threading.current_thread() is threading.main_thread():
        raise Interrupted


def test_two_threads_may_empty_the_queue_at_the_same_time() -> None:
    """The sender, and the thread that ends the stream."""
    waiting = PendingCalls()

    class Emptied(deque[Call]):
        def __bool__(self) -> bool:  # another thread takes the last call between the check and the next step
            there = len(self) > 0
            self.clear()
            return there

    waiting.calls = Emptied([call()])
    assert waiting.take_more() is None or not waiting.waiting_count
    assert waiting.take_more() is None


def session_of(node: Any, share: BudgetShare) -> InboundCallStream:
    outbox = AnswerOutbox(FrameOutbox(node.hub))
    session = outbox.session = InboundCallStream(lambda group: node, outbox, MESSAGE_BYTES_MAX, share, lambda: None)
    return session


def reads(count: int) -> bytes:
    items = [pb.CallItem(number=number + 1, kind=pb.CALL_KIND_READ, message=b"r") for number in range(count)]
    return pb.CallReq(calls=items).SerializeToString()


def test_a_read_that_waits_for_its_turn_does_not_delay_earlier_calls(node: Peer) -> None:
    budget = MemoryBudget(MESSAGE_BYTES_MAX)
    account = budget.account("ann")
    account.took(0.1)  # each read has to wait for the one before
    session = session_of(node, budget.share(account))
    reader = threading.Thread(target=session.read, args=(iter([reads(3)]),), daemon=True)
    reader.start()
    reader.join(20)
    assert len(node.calls) == 3


def test_calls_decoded_before_an_error_are_submitted(node: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    budget = MemoryBudget(MESSAGE_BYTES_MAX)
    session = session_of(node, budget.share())
    checks = iter([True])  # the second call causes an unexpected error
    monkeypatch.setattr(call_server, "well_formed", lambda kind, session: next(checks))
    session.read(iter([reads(2)]))
    assert len(node.calls) == 1


def test_calls_without_an_answer_fail_after_their_deadline(
    node: Peer, open_stream: OpenStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_client, "SWEEP_SECONDS", 0.05)
    monkeypatch.setattr(call_client, "SWEEP_GRACE_SECONDS", 0.05)
    node.answer_calls = False
    with closing(open_stream(node)) as stream:
        lost = call(seconds=0.05)
        stream.submit([lost])
        wait_until(lambda: stream.submit([call()]) or lost.error is not None)
        assert isinstance(lost.error, OutcomeUnknown)


def test_unanswered_calls_of_a_stream_are_limited(
    node: Peer, open_stream: OpenStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_server, "UNANSWERED_MAX", 5)
    node.answer_calls = False
    with closing(open_stream(node)) as stream:
        mine = [call() for _ in range(6)]
        stream.submit(mine)
        with pytest.raises(ProposalDropped):
            result(mine[-1])
        assert len(node.calls) == 5
        finish(node.calls, [b"now"] * 5)
        assert [result(each) for each in mine[:5]] == [b"now"] * 5


# Forwarding between members


def test_a_call_is_forwarded_only_once() -> None:
    with Peer("n1") as n1, Peer("n2") as n2:
        n1.transport.set_peers({"n2": n2.address})
        mine = [call(b"%d" % number) for number in range(10)]
        n1.transport.forward("n2", mine)
        assert [result(each) for each in mine] == [b"echo %d" % number for number in range(10)]
        assert all(each.forwarded for each in n2.calls)
        numbered = Call(CallKind.APPLY, b"m", deadline=monotonic() + 20, session=SessionWrite(9, 7, 5))
        n1.transport.forward("n2", [numbered])
        assert result(numbered) == b"echo m" and n2.calls[-1].session == SessionWrite(9, 7, 5)


def test_only_unexecuted_forwarded_calls_are_returned() -> None:
    with Peer("n1") as n1, Peer("n2") as n2:
        n1.transport.set_peers({"n2": n2.address})
        nowhere = call()
        n1.transport.forward("n3", [nowhere])
        assert n1.resubmitted == [nowhere]
        n1.resubmitted.clear()
        n2.call_error = NotLeader("no longer", leader_id="n3")
        refused = call()
        n1.transport.forward("n2", [refused])
        wait_until(lambda: n1.resubmitted == [refused])
        n1.resubmitted.clear()
        n2.call_error, n2.answer_calls = None, False
        write, read = call(), call(kind=CallKind.READ)
        n1.transport.forward("n2", [write, read])
        wait_until(lambda: len(n2.calls) == 3)
        n2.transport.stop()
        with pytest.raises(OutcomeUnknown):
            result(write)
        wait_until(lambda: n1.resubmitted == [read])
        n1.resubmitted.clear()
        down = call()
        n1.transport.forward("n2", [down])
        wait_until(lambda: n1.resubmitted == [down])


# Frames alone


def test_a_single_call_in_frames_is_sent_without_another_thread(node: Peer) -> None:
    with closing(open_framed(node)) as stream:
        first = call()
        stream.submit([first])
        result(first)
        wrote: list[int] = []
        put = FrameOutbox.put

        def noted(outbox: FrameOutbox, item: tuple[int, bytes], size_bytes: int = 0) -> None:
            if item[0] == pb.ITEM_KIND_CALL_REQ:
                wrote.append(threading.get_native_id())
            put(outbox, item, size_bytes)

        with patch.object(FrameOutbox, "put", noted):
            for _ in range(3):
                mine = call()
                stream.submit([mine])
                result(mine)
        assert wrote == [threading.get_native_id()] * 3


def test_calls_of_greenlets_in_one_turn_share_a_message(node: Peer) -> None:
    messages: list[int] = []
    take = InboundCallStream.read

    def noted(session: InboundCallStream, requests: Iterator[bytes]) -> None:
        take(session, (messages.append(len(pb.CallReq.FromString(each).calls)) or each for each in requests))

    way = node.hub, Dialer(MESSAGE_BYTES_MAX), node.address, node.node_id
    with patch.object(InboundCallStream, "read", noted), closing(FramedCallStream(*way, gathers=True)) as stream:

        def write() -> None:
            for _ in range(5):
                mine = call()
                stream.submit([mine])
                result(mine)

        gevent.joinall([gevent.spawn(write) for _ in range(20)], raise_error=True)
    assert sum(messages) == 100 and len(messages) < 50


def test_no_call_is_lost_when_an_idle_connection_is_closed(node: Peer) -> None:
    with closing(open_framed(node)) as stream:
        mine = call()
        stream.submit([mine])
        result(mine)
        (place,) = node.transport.server_limits.clients._slots
        stream._frames.put((pb.ITEM_KIND_KEEPALIVE_REQ, b""))  # type: ignore[attr-defined]  # what crosses the end
        assert place.end()
        late = call(b"late")
        stream.submit([late])
        with pytest.raises(ProposalDropped, match="idle"):
            result(late)
        assert [each.message for each in node.calls] == [b"m"]


LARGE_BYTES = 8 * 1024 * 1024


def test_unread_answers_keep_their_memory_reserved(node: Peer) -> None:
    sock = socket.create_connection(node.address.split(":"))
    hello = pb.CallerHelloReq(message_bytes_max=2**28)
    sock.sendall(PREFACE + frame(pb.ITEM_KIND_CALLER_HELLO_REQ, hello.SerializeToString()))
    request = pb.CallReq()
    request.calls.add(number=1, kind=int(CallKind.APPLY), message=bytes(LARGE_BYTES), timeout_ms=20_000)
    sock.sendall(frame(pb.ITEM_KIND_CALL_REQ, request.SerializeToString()))
    budget = node.transport.server_limits.budget
    wait_until(lambda: node.calls)
    assert budget.held_bytes >= LARGE_BYTES
    received = 0
    while received < LARGE_BYTES:
        received += len(sock.recv(1024 * 1024))
    wait_until(lambda: budget.held_bytes == 0)
    sock.close()


def test_a_caller_uses_grpc_where_frames_are_unsupported() -> None:
    with GroupServer("a") as server, Client(server.address, group="a") as client:
        assert client.apply(b"m") == b"echo m"
        connection = client._gateway.connection(server.address)
        assert isinstance(connection._streams[True], GrpcCallStream)
