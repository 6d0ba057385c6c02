"""LeaderQuestions: a follower asks its leader for the read index and the commit index, without the node loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from geraft.core.messages import ReadIndexAnswer
from geraft.runtime.loop.raft_driver import PeerTransport
from geraft.threads.native import native_lock
from geraft.transport.members.read_questions import OnReadIndex


class LeaderQuestions:
    """Sends read index requests ("questions") to the leader of one term.

    It never blocks, and may be used on any thread in which no signal handler runs.

    Only one request is in flight at a time. Callers that arrive meanwhile share the next request. They can't use the
    request in flight, because the leader may have answered it before their reads began (docs/internals/hazards.md, rule
    23).

    present_term: a function that returns the follower's current term. Once the term has changed, no more requests are
    sent to the former leader, and callers get no read index.
    """

    def __init__(self, transport: PeerTransport, leader_id: str, term: int, present_term: Callable[[], int]) -> None:
        self._present_term = present_term
        self.leader_id = leader_id
        self.term = term
        self._transport = transport
        self._waiting: deque[OnReadIndex] = deque()
        self._in_flight = native_lock()  # held from a question until its answer; no thread waits for it

    def ask(self, answered: OnReadIndex) -> None:
        """Call `answered` once, with the result of a read index request that is sent after this call began."""
        self._waiting.append(answered)
        self._send()

    def _send(self) -> None:
        waiting = self._waiting
        while waiting and self._in_flight.acquire(False):
            if askers := [waiting.popleft() for _ in range(len(waiting))]:
                if self._present_term() == self.term:
                    self._transport.ask_read_index(self.leader_id, self.term, partial(self._answered, askers))
                else:
                    self._answered(askers, None)
                return
            self._in_flight.release()  # another thread has sent them

    def _answered(self, askers: list[OnReadIndex], answer: ReadIndexAnswer | None) -> None:
        self._in_flight.release()
        self._send()
        for answered in askers:
            answered(answer)
