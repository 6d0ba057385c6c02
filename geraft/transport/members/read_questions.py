"""A follower's requests for the read index, sent over its heartbeat connection to the leader.

Such a request (a "question") bypasses the node loops and the streams of calls. The requesting thread writes it to the
socket, and the greenlets at both ends of the connection handle it. The rule that makes the answer safe is in
core/reads.py.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

from geraft.core.messages import ReadIndexAnswer
from geraft.pb import geraft_pb2 as pb
from geraft.transport.protocol import wire
from geraft.transport.protocol.frames import FrameOutbox
from geraft.transport.services import Services

OnReadIndex = Callable[[ReadIndexAnswer | None], None]
"""Callback that receives the answer, on the hub. If there is no valid answer it receives None, in any thread. Must not
block."""


class ReadQuestions:
    """The unanswered read index requests of one connection. Each request gets exactly one result.

    accepts: a function that returns whether the header of an answer names the expected sender.
    """

    def __init__(self, outbox: FrameOutbox, accepts: Callable[[pb.Header], bool]) -> None:
        self._outbox = outbox
        self._accepts = accepts
        self._numbers = count(1)
        self._open: dict[int, tuple[int, OnReadIndex]] = {}
        self._has_ended = False

    def ask(self, term: int, answered: OnReadIndex) -> None:
        """Send a read index request for this term. Safe in any thread; never blocks."""
        number = next(self._numbers)
        self._open[number] = term, answered
        self._outbox.put((pb.ITEM_KIND_READ_INDEX_REQ, pb.ReadIndexReq(number=number, term=term).SerializeToString()))
        if self._has_ended:
            self.end()

    def take_answer(self, encoded: bytes) -> None:
        """Pass an answer to the function that waits for it. Runs on the hub. Raises BadMessage."""
        record = wire.parse(pb.ReadIndexRep.FromString, encoded)
        is_accepted = self._accepts(record.header)
        if (question := self._open.pop(record.number, None)) is not None:
            term, answered = question
            answered(ReadIndexAnswer(term, record.commit_index, record.read_index) if is_accepted else None)

    def end(self) -> None:
        """Complete all pending read index requests with None, and do the same for all later ones. Safe in any
        thread."""
        self._has_ended = True
        for number in list(self._open):
            if (question := self._open.pop(number, None)) is not None:
                question[1](None)


def answer_question(services: Services, header: pb.Header, encoded: bytes) -> bytes:
    """Answer a read index request, and return the encoded answer. Runs on the hub. Raises BadMessage.

    header: the header with which the connection was admitted.
    """
    question = wire.parse(pb.ReadIndexReq.FromString, encoded)
    _, commit_index, read_index = services.answer_read_question(header.sender, header.sender_store, question.term)
    answer = pb.ReadIndexRep(
        number=question.number,
        commit_index=commit_index,
        read_index=read_index,
        header=wire.header_for(header.sender, services),
    )
    return answer.SerializeToString()
