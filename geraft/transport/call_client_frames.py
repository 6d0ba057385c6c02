"""Callers' calls in frames: the asking end of a connection of our own.

Who calls writes into the socket himself, and takes along what others have to send just then. A greenlet of a hub reads
the answers. So a lone call wakes no thread on its way out, and one on its way back.
"""

from __future__ import annotations

import errno
from collections import deque
from contextlib import suppress
from typing import Any

import gevent
from gevent._hub_local import get_hub_if_exists

from geraft.calls.requests import Call
from geraft.config import ENVELOPE_BYTES
from geraft.errors import GeraftError, Unreachable
from geraft.pb import geraft_pb2 as pb
from geraft.threads.hub import HubThread
from geraft.transport import failures, silence, wire
from geraft.transport.call_client import CallStream, Returned
from geraft.transport.cluster_questions import Answered, greeted, unreachable
from geraft.transport.dialer import Dialer
from geraft.transport.frames import FrameConnection, FrameOutbox
from geraft.transport.silence import SilenceWatch
from geraft.transport.tls_socket import frames_over
from geraft.transport.wire import BadMessage

CONNECT_SECONDS = 2.0
"""What a connection may take to come about."""
ANSWER_SECONDS = 3.0
"""What the answer to a hello may take."""


class WaitingCalls:
    """Calls that wait to leave, for whoever sends next."""

    def __init__(self) -> None:
        self._calls: deque[Call] = deque()

    @property
    def waiting_count(self) -> int:
        return len(self._calls)

    def put(self, item: Call, size_bytes: int = 0) -> None:
        self._calls.append(item)

    def take_more(self) -> Call | None:
        try:
            return self._calls.popleft()
        except IndexError:
            return None

    def close(self) -> None:
        pass


class FramedCalls(CallStream):
    """A CallStream over a connection of its own. What is given back with TakesNoFrames was never sent.

    gathers: whether each caller waits in his hub from then on; those of a hub who call in one turn go together then.
    id: of the member that must answer, by default any. group: which of the other end's groups is meant by calls that
    name none. header: says who we are, if we are a member. options: those of a CallStream.
    """

    def __init__(
        self,
        hub: HubThread,
        dialer: Dialer,
        address: str,
        peer: str,
        *,
        gathers: bool = False,
        id: str = "",
        group: str = "",
        header: bytes = b"",
        **options: Any,
    ) -> None:
        super().__init__(peer, WaitingCalls(), **options)
        self._gathers = gathers
        self._hub = hub
        self._dialer = dialer
        self._address = address
        self._id = id
        self._hello = pb.CallerHelloReq(group=group, message_bytes_max=dialer.message_bytes_max, token=dialer.token)
        if header:
            self._hello.header.ParseFromString(header)
        self._frames = FrameOutbox(hub)
        self._packing = False
        self._tells_cluster = False
        self._questions: deque[list[Answered]] = deque()  # each empty once it is answered
        self._greenlet: Any = None
        hub.post(self._begin)

    # Out, in the threads of who calls

    def submit(self, calls: list[Call], group: str = "", returned: Returned | None = None) -> None:
        try:
            super().submit(calls, group, returned)
            if not self._request_bytes_max:
                return  # it is not up yet, and takes along then what waits
            hub: Any = get_hub_if_exists() if self._gathers else None
            if hub is None or hub is gevent.getcurrent():
                self._send()
            else:  # once for all who call before their hub has its turn: the first by itself would hold up the others
                hub.loop.run_callback(self._send)
        except BaseException:
            self._interrupted()
            raise

    def _send(self) -> None:
        """Send all that waits. Who comes while somebody does so leaves it to him."""
        waiting, frames = self._waiting, self._frames
        try:
            while waiting.waiting_count:
                with self._lock:
                    if self._packing or self._error is not None:
                        return
                    self._packing = True
                while (first := waiting.take_more()) is not None:
                    for message in self._messages(first):
                        frames.put((pb.ITEM_KIND_CALL_REQ, message))
                self._packing = False
        except BaseException:
            self._interrupted()
            raise

    def _interrupted(self) -> None:
        """A signal handler has raised in the midst of it: nobody knows what has left of all that others had to send."""
        self._frames.close()
        self._break(Unreachable(f"the connection to {self._peer} was closed, as a caller was interrupted"))

    def ask_who_leads(self, timeout_seconds: float, answered: Answered) -> bool:
        """Ask the other end, if it can be asked so; `answered` is called once. False, and nothing done, if it can't.

        Any thread; never blocks.
        """
        question = [answered]
        late = Unreachable(f"{self._peer}: no answer in time")
        with self._lock:
            if self._error is not None or not self._tells_cluster:
                return False
            self._questions.append(question)
        self._frames.put((pb.ITEM_KIND_CLUSTER_INFO_REQ, b""))
        with suppress(GeraftError):  # else the hub has ended, and with the connection the question does
            self._hub.post(gevent.spawn_later, timeout_seconds, _answer, question, None, late)
        return True

    def _break(self, error: GeraftError, taken: int | None = None) -> None:
        super()._break(error, taken)
        while self._questions:
            with suppress(IndexError):  # another thread was faster
                _answer(self._questions.popleft(), None, error)

    # In, on the hub

    def _begin(self) -> None:
        self._greenlet = gevent.spawn(self._run)

    def close(self) -> None:
        self._break(Unreachable(f"the connection to {self._peer} was closed"))
        with suppress(GeraftError):  # else the hub has ended, and the connection with it
            self._hub.post(self._cut)

    def _cut(self) -> None:
        if self._greenlet is not None:
            self._greenlet.kill(block=False)

    def _run(self) -> None:
        """Connect, and read the answers until the connection ends."""
        error: GeraftError = Unreachable(f"{self._peer} closed the connection")
        taken: int | None = None
        connection: FrameConnection | None = None
        try:
            sock = self._dialer.connect(self._hub, self._address, self._id, CONNECT_SECONDS)
            connection = frames_over(self._hub, sock, self._dialer.message_bytes_max, self._frames)
            error, taken = self._converse(connection)
        except Exception as failed:
            error = unreachable(self._peer, failed)
        finally:
            self._break(error, taken)
            self._frames.close()
            if connection is not None:
                connection.let_go()

    def _converse(self, connection: FrameConnection) -> tuple[GeraftError, int | None]:
        """Why it ends, and how many calls were seen. Raises OSError, BadMessage and GeraftError."""
        with gevent.Timeout(ANSWER_SECONDS, TimeoutError(errno.ETIMEDOUT, "no answer to our hello")):
            hello = self._hello.SerializeToString()
            frames, _, encoded = greeted(connection, self._peer, pb.ITEM_KIND_CALLER_HELLO_REQ, hello)
        up = wire.parse(pb.HelloRep.FromString, encoded)
        connection.begin()
        self._request_bytes_max = min(up.message_bytes_max, self._dialer.message_bytes_max) - ENVELOPE_BYTES
        self._tells_cluster = up.tells_cluster
        self._send()
        watch = SilenceWatch(self._hub, self._frames, self._gone)
        try:
            for kind, encoded in frames:
                watch.heard = True
                if kind == pb.ITEM_KIND_CALL_REP:
                    self._answered(wire.parse(pb.CallRep.FromString, encoded))
                elif kind == pb.ITEM_KIND_CLUSTER_INFO_REP:
                    answer = wire.parse(pb.ClusterInfoRep.FromString, encoded)
                    if self._questions:
                        _answer(self._questions.popleft(), answer, None)
                elif kind == pb.ITEM_KIND_FAILURE:
                    return self._told(encoded)
                elif kind != pb.ITEM_KIND_KEEPALIVE_REP:
                    raise BadMessage(f"a frame of kind {kind} is no answer")
            raise AssertionError("frames end by an error")
        finally:
            watch.end()

    def _told(self, encoded: bytes) -> tuple[GeraftError, int | None]:
        failure = wire.parse(pb.Failure.FromString, encoded)
        return failures.error_from_failure(failure), failure.taken if failure.HasField("taken") else None

    def _gone(self) -> None:
        self._break(Unreachable(f"{self._peer}: {silence.SENTENCE}"))
        self._frames.close()


def _answer(question: list[Answered], answer: pb.ClusterInfoRep | None, error: GeraftError | None) -> None:
    """Unless somebody has done so."""
    with suppress(IndexError):
        question.pop()(answer, error)
