"""Reads that bypass the node loop and run in the calling thread, so that few other threads have to wake up."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

import gevent

from geraft.calls.requests import LOCAL_CONSISTENCIES, Call, CallKind, Consistency, InlineRead, LeasePath
from geraft.common.read_deadline import start_deadline
from geraft.core.messages import ReadIndexAnswer
from geraft.core.reads import answer_follower
from geraft.errors import GeraftError, ReadFailed, ReadTimeout, ReentrantCall
from geraft.runtime.reads.leader_questions import LeaderQuestions
from geraft.runtime.startup.lifecycle import Lifecycle
from geraft.runtime.startup.node_components import NodeComponents
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend
from geraft.threads.greenlet_turns import greenlet_turns
from geraft.threads.native import holds, monotonic, native_ident, on_own_thread
from geraft.threads.reentry import sections
from geraft.threads.signal_handlers import raise_interrupt
from geraft.threads.waiters import finish

T = TypeVar("T")

LOCK_SECONDS = 0.25
"""How long a direct read waits for a lock that another query or a command holds."""
SOON_SECONDS = 0.1
"""How long a direct read of an attached process waits for the leader or for the app.

After that time, the process repeats the read over its usual stream to the node.
"""

# These are looked up once, as each read needs them.
_LEASE = Consistency.LEASE
_LINEARIZABLE = Consistency.LINEARIZABLE


class InlineReader:
    """Answers a read in the caller's thread if the app's state is known to be recent enough.

    Other reads are submitted as requests.InlineRead.

    A lease read needs two values, each written by a single thread: RaftDriver.lease_view and Applier.applied_index.
    After the call has begun, the caller reads them in this order, and checks the clock last. If the checks pass, there
    was a moment during the call at which no other node could lead and this app had applied every acknowledged write.
    A read under the node's read lease uses LeasePublisher.view in the same way. A linearizable read on the only
    voter uses SoleVoterPublisher.commit_index, and no clock.

    threads: the kind of threads or greenlets on which user code runs.
    """

    def __init__(self, parts: NodeComponents, life: Lifecycle) -> None:
        self._parts = parts
        self._life = life
        self._allowed = parts.app.reads_in_callers
        self._reading: set[object] = set()
        self.threads: ThreadBackend = NATIVE_THREADS

    def can_answer(self, consistency: Consistency, min_index: int = 0) -> bool:
        """Whether `read` may answer a read of this consistency now, in the calling thread.

        A lease read is counted if it may, so ask only once for each read.
        """
        if not self._allowed or not self._life.runs_here or not self.threads.includes_caller:
            return False
        if self._reading and gevent.getcurrent() in self._reading:
            return False  # process_read reads from its own node, and may hold a lock that a nested call would wait for
        parts = self._parts
        lease_view = parts.driver.lease_view
        read_lease = parts.lease_reads.publisher.view
        sole_index = parts.lease_reads.sole_voter.commit_index
        applier = parts.applier
        applied_index = applier.applied_index
        if applier.state_error or applier.read_gate.is_closed:
            return False  # the node loop raises the right error, or holds the read back
        if consistency in LOCAL_CONSISTENCIES:
            return applied_index >= min_index
        if consistency is _LEASE:
            now = parts.clock()
            has_read_lease = applied_index >= read_lease.read_index and now < read_lease.until_seconds
            leads_alone = applied_index >= lease_view.commit_index and now < lease_view.sole_until_seconds
            if has_read_lease or (leads_alone and parts.lease_reads.is_allowed()):
                parts.lease_reads.counts[LeasePath.LOCAL] += 1
            return has_read_lease or leads_alone
        if consistency is _LINEARIZABLE:
            return sole_index is not None and applied_index >= max(sole_index, parts.calls.levels.raised_index)
        return False

    @property
    def blocks_leader(self) -> bool:
        """Whether this node leads, and the caller has interrupted the gevent hub that runs its app."""
        threads = self.threads
        return threads.ident == native_ident() and not threads.includes_caller and bool(self._parts.raft.leadership)

    def check_app_can_run(self, read: bytes | None, *, only_as_leader: bool) -> None:
        """Raise ReentrantCall if the app can't serve this read, or a write, until the caller returns.

        only_as_leader: True if a follower forwards the call, and so does not need its own app.
        """
        if not self._reading and not self.threads.ident:
            return  # no query can be interrupted, and the app does not share a thread with its callers
        parts = self._parts
        if not self._life.runs_here or (only_as_leader and parts.raft.leadership is None):
            return
        is_in_query = gevent.getcurrent() in self._reading
        if self.threads.ident == native_ident():
            if not self.threads.includes_caller:
                if read is None:
                    return  # the write is applied after the handler, and may be the last save of the program
                raise ReentrantCall(
                    "this call would block the gevent hub that runs the app, so nothing was written: make it in a"
                    " greenlet, and install a signal handler with gevent.signal_handler"
                )
            if holds(sections.sending):  # the node shares its hub with the clients
                raise ReentrantCall()
            is_in_query = is_in_query or (parts.extension.is_locked_for(read) and parts.readers.inside)
        if is_in_query and parts.extension.is_locked_for(read):
            raise ReentrantCall()

    def read_now(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        """Read in the calling thread; return None if the read needs the node loop. Raises the errors of `read`."""
        if consistency is _LINEARIZABLE and not self._may_skip_loop():
            return None
        if self.can_answer(consistency, min_index):
            return self.read(request)
        return self.read_past(request) if consistency is Consistency.LEASE else None

    def _may_skip_loop(self) -> bool:
        """Return whether this node is the only voter, and the caller need not let other greenlets run."""
        is_sole_voter = self._life.runs_here and self._parts.lease_reads.sole_voter.commit_index is not None
        return is_sole_voter and not greenlet_turns.is_over_in_node()

    def read_past(self, request: bytes) -> bytes | None:
        """Answer a lease read in the calling thread if no pending entry can change its answer, or return None."""
        if not self.can_answer(Consistency.STALE):
            return None
        lease_reads = self._parts.lease_reads
        view = lease_reads.publisher.view
        if self._parts.clock() >= view.until_seconds:
            return None
        return self._call_app(partial(lease_reads.read_past, view), request)

    @property
    def confirms_in_one_round_trip(self) -> bool:
        """Whether this node leads, or is a follower that can confirm its leader itself. Any thread; never blocks."""
        return self._life.runs_here and (self._parts.raft.leadership is not None or self._questions() is not None)

    def read_soon(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        """Read in the calling thread, after at most one round trip to other members and SOON_SECONDS of waiting.

        Returns None if that is not possible. If the leader or a reader thread runs the query instead, this method waits
        for that answer. Raises the errors of `submit` and `read`.
        """
        token = start_deadline.set(monotonic() + LOCK_SECONDS)
        try:
            return self._read_soon(request, consistency, min_index)
        finally:
            start_deadline.reset(token)

    def _read_soon(self, request: bytes, consistency: Consistency, min_index: int) -> bytes | None:
        if (answer := self.read_now(request, consistency, min_index)) is not None:
            return answer
        if not self.can_answer(Consistency.STALE):
            return None
        may_get_lease = consistency is Consistency.LEASE and self._parts.lease_reads.is_allowed()
        needs_leader = consistency in (Consistency.LEASE, Consistency.LEADER) and not may_get_lease
        if needs_leader and self._parts.raft.leadership is None:
            return None
        if consistency is Consistency.LINEARIZABLE and not self.confirms_in_one_round_trip:
            return None  # asking the leader itself is faster
        call = InlineRead(
            CallKind.READ,
            request,
            deadline=monotonic() + SOON_SECONDS,
            wait_for_leader=False,
            consistency=consistency,
            min_index=min_index,
        )
        call.is_call = False  # the caller tries again, so the read is counted only if it succeeds
        raft = self._parts.raft
        leader_id = raft.leader_id
        self.submit(call)
        while not call.wait(SOON_SECONDS):
            if not call.is_passed_on or raft.leader_id != leader_id:
                return None
        if call.error is not None:
            raise call.error.with_traceback(None)
        if call.lease_path is not None:
            self._parts.lease_reads.counts[call.lease_path] += 1
        answer = call.value
        return self.read(request) if answer is None else answer

    def _questions(self) -> LeaderQuestions | None:
        parts = self._parts
        if not self._life.runs_here or parts.applier.apply_error:
            return None
        return parts.calls.follower_reads.confirming_questions()

    def submit(self, call: Call) -> None:
        """Start an InlineRead. Raises the same errors as Lifecycle.put().

        The call is answered with None once the caller may run read() in its own thread. On a follower, a linearizable
        read bypasses the node loop if one round trip to the leader confirms it and the app is up to date.
        """
        may_ask = call.consistency is Consistency.LINEARIZABLE and self._parts.raft.leadership is None
        questions = self._questions() if may_ask else None
        if questions is None:
            self._life.put(call)
        elif on_own_thread():
            questions.ask(partial(self._answered, call))
        else:  # a signal handler could interrupt this thread while it holds the connection to the leader
            self._life.post(questions.ask, partial(self._answered, call))

    def _answered(self, call: Call, answer: ReadIndexAnswer | None) -> None:
        """Handle the leader's reply: let the caller run its read, or pass the call to the node loop.

        Runs on the hub, unless the leader did not answer.
        """
        applier = self._parts.applier
        if answer is None or not answer.read_index or not self._life.runs_here:
            self._life.put_all([call])
        elif applier.applied_index >= answer.read_index and not applier.state_error:
            finish([call], [None])
        else:
            follower_reads = self._parts.calls.follower_reads
            follower_reads.pass_answer(follower_reads.register([call]), answer)

    def read(self, request: bytes) -> bytes:
        """Run process_read in the calling thread, after can_answer. Blocks as long as the app does.

        Raises ReadFailed if process_read raises. Interrupts and the caller's own gevent.Timeout pass through.
        """
        answer = self._call_app(self._parts.applier.read_gate.read, request)
        if not isinstance(answer, bytes):
            raise ReadFailed(f"process_read must return bytes, not {type(answer).__name__}")
        return answer

    def _call_app(self, read: Callable[[bytes], T], request: bytes) -> T:
        caller = gevent.getcurrent()
        self._reading.add(caller)
        try:
            answer = read(request)
        except ReadFailed as error:
            raise_interrupt(error)  # the app may have converted it
            raise
        except GeraftError:
            raise
        except (Exception, SystemExit) as error:
            raise_interrupt(error)
            raise ReadFailed(f"process_read raised {error!r}") from error
        finally:
            self._reading.discard(caller)
        if not self._life.runs_here:  # another node may have taken over the app, and changed its state
            raise ReadTimeout("the node stopped during process_read: ask another node")
        return answer


def answer_read_question(parts: NodeComponents, life: Lifecycle, sender: str, store: str, term: int) -> ReadIndexAnswer:
    """Answer a follower's read index request from the state of the core.

    This runs on the hub, and so never during a step of the core. A stopped node confirms nothing. Its core may still
    have the role of leader, although a new process with the same store has already voted for another server.
    """
    if not life.runs_here:
        return ReadIndexAnswer(term)
    answer = answer_follower(parts.raft, sender, store, term)
    raised_index = parts.calls.levels.raised_index
    return answer._replace(read_index=raised_index) if 0 < answer.read_index < raised_index else answer
