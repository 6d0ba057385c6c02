"""Linearizable reads that a follower answers itself: the leader says which index they need, and no more (6.4).

What is read, and by which code, is none of the leader's work then.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geraft.calls.requests import Call, CallKind, Consistency, RemoteCall
from geraft.errors import NothingHappened, ReadTimeout, Rejected
from geraft.runtime.callers import Callers
from geraft.runtime.mail import Mail
from geraft.runtime.news import IndexTold
from geraft.runtime.raft_driver import Engine
from geraft.threads.inbox import Inbox
from geraft.threads.waiters import fail

FAR_BEHIND = 1000
"""If the app lacks so many entries, the leader answers sooner."""

# The heartbeat that confirms the leader for a read also says what is committed, most often up to the index that the
# read needs. Where it does not, the next one would come too late: then the leader answers.


class FollowerReads:
    """Asks the leader for an index, once for all reads of one turn of the loop. The node loop's greenlet only.

    pass_on: lets the leader answer reads as a whole. enabled: whether a follower answers any itself.
    """

    def __init__(
        self, engine: Engine, callers: Callers, inbox: Inbox, mail: Mail, pass_on: Callable[[list[Call]], None]
    ) -> None:
        self.enabled = True
        self._engine = engine
        self._raft = engine.raft
        self._callers = callers
        self._inbox = inbox
        self._mail = mail
        self._pass_on = pass_on
        self._refused_in = 0  # the term whose leader does not know the question

    def take(self, calls: list[Call]) -> list[Call]:
        """Begin with those that can be answered here; gives the others."""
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
            token = next(self._engine.tokens)
            self._callers.index_wanted[token] = reads
            question = RemoteCall(
                CallKind.READ_INDEX,
                b"",
                deadline=max(call.deadline for call in reads),
                number=token,
                sink=self._answered,
                wait_for_leader=wait_for_leader,
            )
            self._mail.forward(leader_id, [question])
        return others

    def _answered(self, questions: Sequence[RemoteCall]) -> None:
        """Any thread."""
        for question in questions:
            self._inbox.put(IndexTold(question.number, question.value, question.error))

    def told(self, told: IndexTold) -> None:
        """The leader has named the index, or there is a reason why not."""
        reads = self._callers.index_wanted.pop(told.token, [])
        error = told.error
        raft = self._raft
        if error is None and told.index <= raft.commit_index and told.index - raft.last_applied <= FAR_BEHIND:
            for call in reads:
                self._callers.reads.wait_for(told.index, call)
        elif error is None:
            self._pass_on(reads)
        elif isinstance(error, Rejected):  # a leader from before there was this question
            self._refused_in = raft.term
            self._pass_on(reads)
        elif isinstance(error, NothingHappened):
            fail(reads, error)
        else:
            fail(reads, ReadTimeout(f"the leader did not confirm the read in time: {error}"))
