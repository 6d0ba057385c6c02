"""LocalWriters: the writers that ask this node for write leases, which are those of its machine.

The node renews the lease of each writer that is still connected, and presents it to a new leader. So a writer keeps its
lease during a long call into C, and loses it soon after its process has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from geraft.calls.requests import Call, CallKind, RemoteCall, RemoteCaller
from geraft.errors import NoLeader
from geraft.pages.commands import LEASE_SECONDS, Kind, Request, decode_commit
from geraft.pages.state import DatabaseState
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.node_view import LoopView
from geraft.threads.waiters import fail, finish

RENEW_SECONDS = 0.2
RECONNECT_SECONDS = 0.25
"""How long a writer keeps its lease after its connection has ended. A live writer connects again within this time."""
SPARE_SECONDS = 1.0
"""How long a spare lease lasts on which no transaction has begun. A process that runs releases it much sooner."""
PASSED_BYTES_MAX = 60 * 1024
"""Size limit for the commits that are passed to the next writer. A larger commit may reach the leader after a later
one."""
HOLDER = pb.LeaseRep(place=pb.LEASE_PLACE_HOLDER).SerializeToString()


@dataclass(eq=False, slots=True)
class Writer:
    """A writer of this machine. All times are those of the node's clock.

    until: when the writer counts as gone, unless it calls again. answer_at: when its patience is over.
    calls: its unanswered ACQUIRE call, if any.
    reply: the answer with which it has got the lease, or the answer NEXT while it waits for the writer before it.
    """

    request: pb.LeaseReq
    until: float = 0.0
    answer_at: float = 0.0
    renew_at: float = 0.0
    caller: RemoteCaller | None = None
    calls: list[Call] = field(default_factory=list)
    holds: bool = False
    reply: pb.LeaseRep | None = None

    @property
    def after(self) -> bytes:
        """The token of the local writer whose end this one waits for; b"" if there is none."""
        return self.reply.after if self.calls and self.reply is not None else b""


class LocalWriters:
    """For the node loop only.

    state_of: a function that returns the applied state of a database.
    send: a function that passes a call to the leader, which may be this node.
    """

    def __init__(self, loop: LoopView, state_of: Callable[[str], DatabaseState], send: Callable[[Call], None]) -> None:
        self._raft = loop.raft
        self._clock = loop.clock
        self._waiting = loop.held_calls
        self._put = loop.submit
        self._state_of = state_of
        self._send = send
        self.writers: dict[bytes, Writer] = {}
        self._passed: tuple[bytes, pb.LeaseRep] | None = None
        """The token of the holder that has ended last, and the answer for a writer that follows it."""

    def take(self, call: Call, request: pb.LeaseReq) -> None:
        """Handle a call of a writer."""
        if request.action == pb.LEASE_ACTION_RELEASE:
            self._end(request.token, b"")
            self._send(call)
            return
        if (used := self.writers.get(request.used.token)) is not None:
            self._use(used, request.used)
        writer, now = self.writers.get(request.token), self._clock()
        if writer is None:
            writer = self.writers[request.token] = Writer(request)
            self._waiting[id(writer)] = writer.calls
        writer.caller, writer.until = call.caller, now + LEASE_SECONDS
        if request.action == pb.LEASE_ACTION_RENEW:
            self._use(writer, request)
            finish([call], [HOLDER])
            self._renew_if_due(writer, now)
            return
        _fail_call(writer, "the writer has asked again")
        writer.request, writer.answer_at = request, now + request.patience_seconds
        writer.calls.append(call)
        request.version = self._state_of(request.database).head.version
        request.node, request.store, request.term = self._raft.id, self._raft.store_id, self._raft.confirming_term()
        self._ask(writer, pb.LEASE_ACTION_ACQUIRE, call)

    def _use(self, writer: Writer, request: pb.LeaseReq) -> None:
        writer.request.is_spare, writer.request.idle_seconds = False, request.idle_seconds
        self._hold(writer)

    def _hold(self, writer: Writer) -> None:
        seconds = SPARE_SECONDS if writer.request.is_spare else max(writer.request.idle_seconds, LEASE_SECONDS)
        writer.holds, writer.until = True, self._clock() + seconds

    def _ask(self, writer: Writer, action: pb.LeaseAction.ValueType, asked: Call | None = None) -> None:
        writer.request.action = action
        deadline = self._clock() + LEASE_SECONDS if asked is None else asked.deadline
        message, sink = writer.request.SerializeToString(), partial(self._put_reply, writer, asked)
        call = RemoteCall(CallKind.LEASE, message, deadline=deadline, number=0, sink=sink, wait_for_leader=False)
        call.is_call = False
        self._send(call)

    def _put_reply(self, writer: Writer, asked: Call | None, sent: Sequence[Call]) -> None:
        self._put(partial(self._take_reply, writer, asked, sent[0]))

    def _take_reply(self, writer: Writer, asked: Call | None, sent: Call) -> None:
        """Handle the leader's answer to `sent`. asked: the writer's own call, if that has caused the request."""
        if asked is not None and asked not in writer.calls:
            return
        if sent.error is not None:
            if asked is not None:
                fail([writer.calls.pop()], sent.error)
            return
        reply = pb.LeaseRep.FromString(sent.value)
        if asked is None:
            if reply.place == pb.LEASE_PLACE_ABSENT and not writer.calls:
                self._end(writer.request.token, None)
        elif reply.place == pb.LEASE_PLACE_HOLDER:
            self._grant(writer, reply)
        elif self._passed is not None and self._passed[0] == reply.after:
            self._grant(writer, self._passed[1])
        elif reply.after in self.writers:
            writer.reply = reply
        else:
            finish([writer.calls.pop()], [sent.value])

    def _grant(self, writer: Writer, reply: pb.LeaseRep) -> None:
        self._hold(writer)
        writer.reply, writer.renew_at = reply, self._clock() + RENEW_SECONDS
        finish([writer.calls.pop()], [reply.SerializeToString()])

    def note_command(self, request: Request, command: bytes, *, may_pass: bool) -> None:
        """End the lease of a writer whose command passes this node on its way to the log.

        may_pass: False if the leader may reject the command, so that the next writer must not build on it.
        """
        if request.kind is not Kind.RENEW:
            passed = {Kind.COMMIT: command, Kind.RELEASE: b""} if may_pass else {}
            self._end(request.token, passed.get(request.kind))

    def _end(self, token: bytes, commit: bytes | None) -> None:
        """Remove a writer, and answer the local writer that follows it.

        commit: the writer's COMMIT command; b"" if it has changed nothing; None if the leader has to grant the lease.
        """
        writer = self.writers.pop(token, None)
        if writer is None:
            return
        _fail_call(writer, "the writer has lost its place in the queue")
        del self._waiting[id(writer)]
        passed = None
        if commit is not None and writer.holds and writer.reply is not None:
            passed = self._continued(writer.reply, commit, writer.request.database)
        self._passed = None if passed is None else (token, passed)
        for following in [one for one in self.writers.values() if one.reply is not None and one.after == token]:
            if passed is not None:
                self._grant(following, passed)
            else:
                _answer_next(following)

    def _continued(self, reply: pb.LeaseRep, commit: bytes, database: str) -> pb.LeaseRep | None:
        """Return the answer for the writer after one that has got `reply` and has sent `commit`; None if too large."""
        head = self._state_of(database).head
        version, entry_index = max((head.version, head.entry_index), (reply.version, reply.entry_index))
        commits = [one for one in (*reply.commits, commit) if one and decode_commit(one).base_version >= head.version]
        if sum(map(len, commits)) > PASSED_BYTES_MAX:
            return None
        continued = pb.LeaseRep(place=pb.LEASE_PLACE_HOLDER, version=version, entry_index=entry_index, commits=commits)
        continued.term_began_us = reply.term_began_us
        return continued

    def leader_changed(self) -> None:
        """Present the leases to the new leader, and make the waiting writers ask it."""
        for writer in self.writers.values():
            _fail_call(writer, "the leader has changed")
            writer.reply, writer.renew_at = None, 0.0
            self._renew_if_due(writer, self._clock())

    def _renew_if_due(self, writer: Writer, now: float) -> None:
        if writer.holds and now >= writer.renew_at and self._raft.leader_id:
            writer.renew_at = now + RENEW_SECONDS
            self._ask(writer, pb.LEASE_ACTION_RENEW)

    def tick(self, now: float) -> None:
        for token, writer in list(self.writers.items()):
            if writer.caller is not None and writer.caller.gone:
                writer.until = min(writer.until, now + RECONNECT_SECONDS)
            if now > writer.until:
                self._end(token, None)
                self._ask(writer, pb.LEASE_ACTION_RELEASE)
            elif writer.after and now >= writer.answer_at:
                _answer_next(writer)
            else:
                self._renew_if_due(writer, now)


def _answer_next(writer: Writer) -> None:
    """Pass the answer NEXT on to the writer, which then asks the leader again."""
    assert writer.reply is not None
    finish([writer.calls.pop()], [writer.reply.SerializeToString()])
    writer.reply = None


def _fail_call(writer: Writer, reason: str) -> None:
    if writer.calls:
        fail([writer.calls.pop()], NoLeader(reason))
        writer.reply = None
