"""WriteLeaseHandler: handles LEASE calls, and the commands of databases on their way to the log, in the node loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from google.protobuf.message import DecodeError

from geraft.calls.requests import Call, CallKind, RemoteCall
from geraft.errors import ProposalDropped, Rejected, SessionExpired
from geraft.names import printable
from geraft.pages.commands import (
    DESCRIPTION_BYTES_MAX,
    MARK,
    NAME,
    NO_TOKEN,
    TOKEN_BYTES,
    WRITERS_MAX,
    Kind,
    Request,
    decode_commit,
    decode_request,
    encode_request,
)
from geraft.pages.leases.local_writers import HOLDER, LocalWriters, Writer
from geraft.pages.leases.write_queue import Place, WriteQueue, instead_of
from geraft.pages.state import DatabaseState
from geraft.pb import geraft_pb2 as pb
from geraft.runtime.node_view import LoopView
from geraft.runtime.reports.status import DatabaseStatus
from geraft.threads.waiters import fail, finish

GRANT_BYTES_MAX = 256 * 1024
"""Size limit for the commits that a writer gets with its lease."""
COLLECT_PART = 0.5
LONE_COLLECT_SECONDS = 0.25
"""How long a new leader grants no lease, so that the holder can present its own: a part of the election timeout, or a
fixed time if all writers are on the leader's machine."""
LOGGED_PATIENCE_SECONDS = 1.0
"""How long an ACQUIRE command waits for its turn. Its writer then learns that it has no place, and asks again."""
ABSENT = pb.LeaseRep(place=pb.LEASE_PLACE_ABSENT).SerializeToString()


class WriteLeaseHandler:
    """The write leases of one node. For the node loop only, except for `describe`. No method blocks.

    state_of: a function that returns the applied state of a database, while the applier may be changing it.
    """

    def __init__(self, state_of: Callable[[str], DatabaseState], loop: LoopView) -> None:
        self._state_of = state_of
        self._loop = loop
        self._raft = loop.raft
        self._clock = loop.clock
        self._local = LocalWriters(loop, state_of, self._send)
        self._queues: dict[str, WriteQueue] = {}
        self._leads_since: float | None = None
        """Since when holders could present their leases to this leader. None until its no-op is applied."""

    @property
    def awaits_app(self) -> bool:
        """Whether the progress of the app may end the wait of a writer."""
        return any(queue.awaits_app for queue in self._queues.values())

    @property
    def _bytes_max(self) -> int:
        return min(GRANT_BYTES_MAX, self._loop.command_bytes_max // 2)

    def _queue_of(self, name: str) -> WriteQueue:
        if name not in self._queues:
            self._queues[name] = WriteQueue(self._loop, partial(self._state_of, name))
        return self._queues[name]

    # Calls for leases

    def take(self, call: Call) -> None:
        """Handle a LEASE call. One that was not forwarded comes from a writer that uses this node as its own."""
        request = _parse(call.message)
        if request is None:
            fail([call], Rejected("the request for a write lease is invalid"))
        elif len(self._loop.held_calls) >= WRITERS_MAX and request.action != pb.LEASE_ACTION_RELEASE:
            fail([call], ProposalDropped(f"{WRITERS_MAX} transactions wait for write leases already"))
        elif call.forwarded:
            self._send(call)
        else:
            self._local.take(call, request)

    def _send(self, call: Call) -> None:
        if not self._raft.is_leader:
            self._loop.forward([call])
            return
        request, now = pb.LeaseReq.FromString(call.message), self._clock()
        queue = self._queue_of(request.database)
        if request.action == pb.LEASE_ACTION_ACQUIRE:
            place = queue.enter(request, call, now)
            self._confirm(place, call.deadline)
            self.grant()
            queue.answer_if_due(place, now)
        elif request.action == pb.LEASE_ACTION_RENEW:
            finish([call], [HOLDER if queue.renew(request, call, now) else ABSENT])
        elif request.token == NO_TOKEN:  # the question of a slow holder
            reply = pb.LeaseRep(place=pb.LEASE_PLACE_ABSENT, held_seconds=queue.longest_wait_seconds(now))
            finish([call], [reply.SerializeToString()])
        else:
            queue.end(request.token, now)
            self.grant()
            finish([call], [ABSENT])

    def _confirm(self, place: Place, deadline: float) -> None:
        """Confirm that no later leader existed when the writer asked, in the ways of a linearizable read."""
        request = place.request
        if place.is_confirmed or self._raft.is_confirmed_by(request.node, request.store, request.term):
            place.is_confirmed = True
            return

        def answered(calls: Sequence[RemoteCall]) -> None:  # in the node loop, which calls `grant` in each turn
            place.is_confirmed |= calls[0].error is None

        question = RemoteCall(CallKind.READ_INDEX, b"", deadline=deadline, number=0, sink=answered, forwarded=True)
        question.is_call = False
        self._loop.submit(question)

    def grant(self) -> None:
        """Answer the writers whose turn it is."""
        if self._queues and self._has_collected():
            now, bytes_max = self._clock(), self._bytes_max
            for queue in self._queues.values():
                queue.grant(now, bytes_max)

    def _has_collected(self) -> bool:
        """Return whether this leader can know all earlier commits, and the leases that earlier leaders have granted."""
        raft = self._raft
        if (elected_at := raft.elected_at()) is None:
            return False
        if self._leads_since is None:
            # Peers learn of a leader at its election, even if its first commit has to wait for read leases.
            # A lone node may have replayed a long log before its writers could reach it.
            self._leads_since = elected_at if raft.has_peers() else self._clock()
        if self._loop.has_founded:  # no earlier leader has granted a lease
            return True
        seconds = COLLECT_PART * raft.election_timeout_seconds if raft.has_peers() else LONE_COLLECT_SECONDS
        return self._clock() >= self._leads_since + seconds

    # Commands

    def note_commands(self, calls: list[Call]) -> None:
        """End the leases of local writers whose commands are on their way to the log."""
        for call in calls if self._local.writers else ():
            if (request := _command_of(call)) is not None:
                self._local.note_command(request, call.message, may_pass=not self._has_expired(call))

    def _has_expired(self, call: Call) -> bool:
        return call.session is not None and call.session.session not in self._loop.sessions()

    def admit(self, call: Call) -> list[Call]:
        """Return the writes that the leader now proposes in place of this one, which may wait or fail instead."""
        request = _command_of(call)
        if request is None:
            return [call]
        kind, name, token, body_at = request
        queue = self._queue_of(name)
        if kind is Kind.ACQUIRE and not queue.has_lease(token) and (queue.places or not self._has_collected()):
            asking = pb.LeaseReq(database=name, token=token, patience_seconds=LOGGED_PATIENCE_SECONDS)
            asking.description = call.message[body_at:][:DESCRIPTION_BYTES_MAX]
            queue.enter(asking, call, self._clock())
            return []
        if call.session is None:
            return [call]
        if self._has_collected():  # before that, a holder may be known sooner than the commit on which it has built
            if self._has_expired(call):  # in the log it would end the lease, and have no effect
                fail([call], SessionExpired("the session has expired: this attempt of its write is not applied"))
                return []
            if kind is Kind.COMMIT and queue.hold(token, call, self._clock(), self._bytes_max):
                return []
            if kind is Kind.COMMIT and queue.is_held_by_other(token):
                call = instead_of(call, encode_request(Kind.RELEASE, name, token))
        return [*queue.take_held(), call]

    def appended(self, calls: list[Call], first_index: int) -> None:
        """Note the writes that this leader has appended, and pass on the leases that they end."""
        for index, call in enumerate(calls, first_index):
            if (request := _command_of(call)) is not None:
                queue = self._queue_of(request.name)
                queue.appended(request, call.message, index, self._clock(), self._bytes_max)
                if request.kind is Kind.COMMIT and self._reaches_app_next(call, index):
                    queue.foresee(decode_commit(call.message), index)
        self.grant()

    def _reaches_app_next(self, call: Call, entry_index: int) -> bool:
        """Return whether the app gets this write in its present state, once the new entry is committed.

        If so, the applier has nothing to do until then, and this thread may read its state.
        """
        is_next = entry_index == self._raft.last_applied + 1
        return is_next and call.session is not None and self._loop.sessions().is_new_write(*call.session)

    # Events

    def leader_changed(self) -> None:
        for queue in self._queues.values():
            fail(queue.take_held(), ProposalDropped("the leader has changed"))
            for token in list(queue.places):
                queue.leave(token)
        self._queues, self._leads_since = {}, None
        self._local.leader_changed()

    def tick(self) -> None:
        now = self._clock()
        self._has_collected()  # which notes the time
        self._local.tick(now)  # first: after a stall of this process, it renews the leases that would expire here
        for name, queue in list(self._queues.items()):
            if held := queue.take_held():
                self._loop.propose(held)
            queue.tick(now)
            if queue.is_empty:
                del self._queues[name]

    def describe(self, database: DatabaseStatus) -> DatabaseStatus:
        """Add the writers that are not in the log: all of them on the leader, else those of this machine. Any
        thread."""
        queue = self._queues.get(database.name)
        known: list[Place | Writer] = list(queue.places.values() if queue is not None else self._local.writers.values())
        writers = [one for one in known if one.request.database == database.name and not one.request.is_spare]
        holder = None if database.holder else next((one for one in writers if one.holds), None)
        return replace(
            database,
            waiting_writers=database.waiting_writers + len(writers) - (holder is not None),
            holder=printable(holder.request.description.decode(errors="replace")) if holder else database.holder,
        )


def _parse(message: bytes) -> pb.LeaseReq | None:
    """Return the request of a LEASE call; None if it is invalid."""
    try:
        request = pb.LeaseReq.FromString(message)
    except DecodeError:
        return None
    is_named = NAME.fullmatch(request.database) and len(request.token) == TOKEN_BYTES
    are_times = all(one >= 0 for one in (request.waited_seconds, request.patience_seconds, request.idle_seconds))
    is_known = request.action in pb.LeaseAction.values()
    return (
        request if is_named and are_times and is_known and len(request.description) <= DESCRIPTION_BYTES_MAX else None
    )


def _command_of(call: Call) -> Request | None:
    """Return the command of a database that the write carries; None for another write or an invalid command."""
    if call.message.startswith(MARK):
        with suppress(ValueError):
            request = decode_request(call.message)
            if request.kind is Kind.COMMIT:
                decode_commit(call.message)
            return request
    return None
