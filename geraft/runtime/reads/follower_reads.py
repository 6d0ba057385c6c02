"""Linearizable reads on followers: the leader sends only the read index, and the follower's app answers.

The leader spends no time on the read itself (Raft dissertation 6.4). If follower and leader together are a quorum, the
follower's read index request (called a "question" in the code) proves that the leader still leads. The read then takes
one round trip. Otherwise the follower sends the call READ_INDEX, which the leader answers after a round of heartbeats.

A read that takes one round trip has these steps:

1. The follower sends its term in a separate frame. If a request is in flight, the read shares the next request.
   Threads of geraft write the frame themselves. Other threads let the hub write it, because a signal handler may
   interrupt them.
2. On the leader, the greenlet of the connection answers with read index and commit index, without the node loop.
3. The follower's hub wakes the caller, which runs process_read. If the app has not reached the read index, the node
   loop adopts the commit index, and the read waits for the app.

The round of heartbeats is needed with more than three voters, on a learner, and over gRPC. The leader answers the read
itself if the follower lacks entries, if its app lags, or if the leader has not compared their logs yet.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from geraft.calls.requests import Call, CallKind, Consistency, RemoteCall
from geraft.core.events import CommitReported
from geraft.core.messages import ReadIndexAnswer
from geraft.core.reads import confirming_term
from geraft.errors import NothingHappened, ReadTimeout
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.reads.leader_questions import LeaderQuestions
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import fail

LAG_ENTRIES_MAX = 1000
"""Maximum number of entries by which a follower's app may lag and still answer reads. Beyond it, asking the leader
is faster."""

# The answer or heartbeat that confirms the leader for a read also carries its commit index, which mostly covers the
# read index. If it does not, the follower would have to wait for the next message; then the leader answers instead.


class ReadIndexReply(NamedTuple):
    """The read index for the waiting reads of this token.

    index: 0 if the reads must be forwarded to the leader. error: set if the reads fail.
    """

    token: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    error: BaseException | None


class FollowerReads:
    """Requests a read index from the leader, with one request for all reads of a turn of the node loop.

    Use it only in the node loop, unless a method states otherwise.

    forward: a function that forwards reads to the leader.
    is_enabled: whether followers answer reads at all (ComponentSettings.followers_read).
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        inbox: Inbox,
        transport: PeerTransport,
        forward: Callable[[list[Call]], None],
        *,
        is_enabled: bool = True,
    ) -> None:
        self._is_enabled = is_enabled
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self._inbox = inbox
        self._transport = transport
        self._forward = forward
        self._questions = LeaderQuestions(transport, "", 0, lambda: 0)

    def confirming_questions(self) -> LeaderQuestions | None:
        """Return the sender of read index requests for the reads that have arrived by now. Any thread.

        Return None if a request of this follower is not enough to prove that its leader still leads.
        """
        term = confirming_term(self._raft)
        return self._questions_in(term) if term else None

    def _questions_in(self, term: int) -> LeaderQuestions | None:
        """Return the LeaderQuestions for the leader of this term; None if that leader can't be asked.

        Each leader has its own object, so that no read waits behind a request to a former leader that does not answer.
        """
        leader_id, questions = self._raft.leader_id, self._questions
        if not self._is_enabled or not self._transport.can_ask_read_index(leader_id):
            return None
        if questions.term != term or questions.leader_id != leader_id:
            questions = self._questions = LeaderQuestions(self._transport, leader_id, term, lambda: self._raft.term)
        return questions

    def take(self, calls: list[Call]) -> list[Call]:
        """Start the reads that this follower can answer; return the others."""
        raft = self._raft
        leader_id = raft.leader_id
        if not self._is_enabled or leader_id in ("", raft.id):
            return calls
        others: list[Call] = []
        own: dict[bool, list[Call]] = {}
        for call in calls:
            linearizable = call.kind is CallKind.READ and call.consistency is Consistency.LINEARIZABLE
            if linearizable and not call.forwarded:
                own.setdefault(call.wait_for_leader, []).append(call)
            else:
                others.append(call)
        for wait_for_leader, reads in own.items():
            token = self.register(reads)
            if (questions := self.confirming_questions()) is not None:
                questions.ask(partial(self.pass_answer, token))
                continue
            question = RemoteCall(
                CallKind.READ_INDEX,
                raft.store_id.encode(),
                deadline=max(call.deadline for call in reads),
                number=token,
                sink=self._answered,
                wait_for_leader=wait_for_leader,
            )
            self._transport.forward(leader_id, [question])
        return others

    def wait_for_entry(self, call: Call) -> None:
        """Keep the call until the app reaches the call's min_index.

        If this follower does not know that this index is committed, it asks the leader for the commit index.
        """
        self._callers.reads.wait_for(call.min_index, call)
        if call.min_index > self._raft.commit_index and (questions := self._questions_in(self._raft.term)) is not None:
            questions.ask(self._pass_commit_index)

    def ask_commit_index(self) -> None:
        """Ask the leader for its commit index, if this follower has later entries than it knows to be committed.

        Call this when lease reads are forwarded. An answer may name an entry that this follower must apply before its
        caller goes on, and to ask only then would take a second round trip. For the same reason the request does not
        wait for an earlier one.
        """
        raft = self._raft
        if raft.commit_index < raft.log.last_entry.index and self._questions_in(raft.term) is not None:
            self._transport.ask_read_index(raft.leader_id, raft.term, self._pass_commit_index)

    def register(self, reads: list[Call]) -> int:
        """Register the reads, and return a token for them. They wait until take_reply receives that token. On the
        hub."""
        token = next(self._driver.tokens)
        self._callers.awaiting_read_index[token] = reads
        return token

    def pass_answer(self, token: int, answer: ReadIndexAnswer | None) -> None:
        """Pass the leader's answer to a read index request to the node loop. Any thread."""
        self._pass_commit_index(answer)
        self._inbox.put(ReadIndexReply(token, answer.read_index if answer is not None else 0, None))

    def _pass_commit_index(self, answer: ReadIndexAnswer | None) -> None:
        if answer is not None and answer.commit_index > self._raft.commit_index:
            self._inbox.put(CommitReported(term=answer.term, index=answer.commit_index))

    def _answered(self, questions: Sequence[RemoteCall]) -> None:
        """Pass the leader's answers to the node loop. Any thread."""
        for question in questions:
            self._inbox.put(ReadIndexReply(question.number, question.value, question.error))

    def take_reply(self, reply: ReadIndexReply) -> None:
        """Handle the leader's reply: let the reads wait until the app reaches the read index, or forward them to the
        leader."""
        reads = self._callers.awaiting_read_index.pop(reply.token, [])
        error = reply.error
        raft = self._raft
        is_committed = error is None and 0 < reply.index <= raft.commit_index
        if is_committed and reply.index - raft.last_applied <= LAG_ENTRIES_MAX:
            for call in reads:
                self._callers.reads.wait_for(reply.index, call)
        elif error is None:
            self._forward(reads)
        elif isinstance(error, NothingHappened):
            fail(reads, error)
        else:
            fail(reads, ReadTimeout(f"the leader did not confirm the read in time: {error}"))
