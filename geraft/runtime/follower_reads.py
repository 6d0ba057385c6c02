"""Linearizable reads on followers: the leader sends only the read index, and the follower's app answers.

Raft dissertation 6.4. The leader spends no time on the read itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from geraft.calls.requests import Call, CallKind, Consistency, RemoteCall
from geraft.errors import NothingHappened, ReadTimeout, Rejected
from geraft.runtime.callers import WaitingCallers
from geraft.runtime.raft_driver import PeerTransport, RaftDriver
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import fail

LAG_ENTRIES_MAX = 1000
"""If a follower's app lags by more entries, the leader answers the read, which is faster."""

# The heartbeat that confirms the leader for a read also carries its commit index, which mostly covers the read index.
# If it does not, the follower would have to wait for the next heartbeat; then the leader answers instead.


class ReadIndexReply(NamedTuple):
    """The leader's answer to READ_INDEX. token: of the waiting reads. error: why there is no index."""

    token: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    error: BaseException | None


class FollowerReads:
    """Requests a read index from the leader, once for all reads of a turn of the node loop. For the node loop only.

    forward: has the leader answer reads. enabled: whether followers answer reads at all (Config.followers_read).
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        inbox: Inbox,
        transport: PeerTransport,
        forward: Callable[[list[Call]], None],
    ) -> None:
        self.enabled = True
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self._inbox = inbox
        self._transport = transport
        self._forward = forward
        self._refused_in = 0  # the term whose leader does not support READ_INDEX

    def take(self, calls: list[Call]) -> list[Call]:
        """Start the reads that this follower can answer; return the others."""
        raft = self._raft
        leader_id = raft.leader_id
        if not self.enabled or leader_id in ("", raft.id) or self._refused_in == raft.term:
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
            token = next(self._driver.tokens)
            self._callers.awaiting_read_index[token] = reads
            question = RemoteCall(
                CallKind.READ_INDEX,
                b"",
                deadline=max(call.deadline for call in reads),
                number=token,
                sink=self._answered,
                wait_for_leader=wait_for_leader,
            )
            self._transport.forward(leader_id, [question])
        return others

    def _answered(self, questions: Sequence[RemoteCall]) -> None:
        """Pass the leader's answers to the node loop. Any thread."""
        for question in questions:
            self._inbox.put(ReadIndexReply(question.number, question.value, question.error))

    def take_reply(self, reply: ReadIndexReply) -> None:
        """Wait for the app to reach the read index, or have the leader answer the reads."""
        reads = self._callers.awaiting_read_index.pop(reply.token, [])
        error = reply.error
        raft = self._raft
        if error is None and reply.index <= raft.commit_index and reply.index - raft.last_applied <= LAG_ENTRIES_MAX:
            for call in reads:
                self._callers.reads.wait_for(reply.index, call)
        elif error is None:
            self._forward(reads)
        elif isinstance(error, Rejected):  # the leader runs a release without READ_INDEX
            self._refused_in = raft.term
            self._forward(reads)
        elif isinstance(error, NothingHappened):
            fail(reads, error)
        else:
            fail(reads, ReadTimeout(f"the leader did not confirm the read in time: {error}"))
