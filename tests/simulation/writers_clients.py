"""Simulated writers of a database. They follow the protocol of geraft/db/link.py and keeper.py.

A writer is a generator. It yields the seconds that it sleeps, or a function that takes the function which resumes it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from writers_nodes import NAME, PAGE_COUNT, DatabaseServer

from geraft.calls.requests import ANSWER_GRACE_SECONDS, CallKind, RemoteCall, RemoteCaller, SessionWrite
from geraft.client.retry import RETRY_SECONDS, RETRY_SECONDS_MAX
from geraft.common.time_limits import TimeLimits
from geraft.db import keeper, link
from geraft.db.overlay import Overlay
from geraft.errors import NothingHappened, OutcomeUnknown, SessionExpired, Unreachable
from geraft.pages.commands import COMMIT_HEAD, Kind, QueuePlace, Reply, encode_request
from geraft.pages.deltas import BLOCK_BYTES, encode_difference, encode_whole
from geraft.pages.state import Head
from geraft.pb import geraft_pb2 as pb
from geraft.testing.simulation.referee import require

if TYPE_CHECKING:
    from writers_cluster import WritersSimulation

Steps = Generator[Any, Any, Any]
POLL_SECONDS = 0.03
REAL_LIMITS = TimeLimits()
UNAVAILABLE = (NothingHappened, OutcomeUnknown)


@dataclass(eq=False)
class Transaction:
    """floor: the newest version whose commit was answered when the transaction asked for the lease.
    life: that of the writer's node at that time. base: the version that it reads. outcome: "" while it runs.
    """

    writer: Writer
    token: bytes
    floor: int
    life: int
    asked_at: float
    base: Head | None = None
    read: tuple[bytes, ...] = ()
    wrote: tuple[bytes, ...] = ()
    is_granted: bool = False
    is_queued: bool = False
    is_logged: bool = False
    is_undurable: bool = False
    has_ended: bool = False
    outcome: str = ""
    ended_at: float = math.inf

    def __str__(self) -> str:
        return f"transaction {int(self.token)} ({self.writer.kind}, on {self.writer.home.id})"


class Writer:
    """A process with one connection. kind: "plain", "overlapping", or "logged" for a process of release 0.3.0."""

    def __init__(self, world: WritersSimulation, home: DatabaseServer, kind: str) -> None:
        self.world, self.home, self.kind, self.rng = world, home, kind, world.rng
        self.caller = RemoteCaller()
        self.silent_until = 0.0
        self.session = self.number = self.seen_version = self.done = 0
        self.is_last = False
        """Whether the writer stops after its next successful transaction."""

    def resume(self, steps: Steps, caller: RemoteCaller, value: Any = None) -> None:
        """Run the generator until it waits again, unless the process of this caller has died or is suspended."""
        world = self.world
        if caller.gone:
            return
        if world.now < self.silent_until:
            world.at(self.silent_until - world.now + 1e-6, self.resume, steps, caller, value)
        elif callable(wait := _send(steps, value)):
            wait(partial(world.at, self.rng.uniform(0, 0.0005), self.resume, steps, caller))
        elif wait is not None:
            world.at(wait, self.resume, steps, caller)

    def start(self) -> None:
        self.caller, self.session = RemoteCaller(), 0
        self.resume(self._work(), self.caller)

    def die(self) -> None:
        if not self.caller.gone:
            self.caller.leave()
            self.world.at(self.rng.uniform(0.1, 2.0), self.start)

    # Calls

    def _attempt(self, kind: CallKind, message: bytes, seconds: float, session: SessionWrite | None = None) -> Steps:
        """Send a call once to the writer's node, or to the leader while that node is down."""
        world, number = self.world, self.world.next_number()
        node = self.home if self.home.raft else world.servers[self.rng.choice(world.leaders() or [self.home.id])]
        if node.raft is None:
            raise Unreachable("the node is down")
        waiting: list[Callable[[Any], None]] = []

        def end(result: Any = None) -> None:
            if waiting:
                waiting.pop()(result or (OutcomeUnknown("the call got no answer"), None))

        def answered(calls: Sequence[RemoteCall]) -> None:
            require(len(calls) == 1 and number in node.calls, f"{node.id} answers call {number} twice")
            node.answered(number)
            end((calls[0].error, calls[0].value))

        def send(resume: Callable[[Any], None]) -> None:
            waiting.append(resume)
            deadline = node.clock() + seconds
            call = RemoteCall(
                kind, message, deadline=deadline, number=number, sink=answered, session=session, caller=self.caller
            )
            node.calls[number] = call, end
            node.at_once(node.put, call)
            world.at(seconds + ANSWER_GRACE_SECONDS, end)

        error, value = yield send
        if error is not None:
            raise error
        return value

    def _retry(self, attempt: Callable[[], Steps], seconds: float = REAL_LIMITS.call_database_seconds) -> Steps:
        deadline, pause = self.world.now + seconds, RETRY_SECONDS
        while True:
            try:
                return (yield from attempt())
            except UNAVAILABLE as error:
                if self.world.now >= deadline or isinstance(error, SessionExpired):
                    raise
            yield pause
            pause = min(2 * pause, RETRY_SECONDS_MAX)

    def _command(
        self, kind: Kind, token: bytes, body: bytes = b"", seconds: float = REAL_LIMITS.call_database_seconds
    ) -> Steps:
        """Return the Reply to a query, or to a command in the writer's session."""
        session, call_kind = None, CallKind.READ
        if kind is not Kind.QUERY:
            if not self.session:
                opening = partial(
                    self._attempt, CallKind.OPEN_SESSION, b"", REAL_LIMITS.client_attempt_seconds, SessionWrite(0, 0, 0)
                )
                self.session, self.number = pb.OpenSessionRep.FromString((yield from self._retry(opening))).session, 0
            self.number += 1
            session, call_kind = SessionWrite(self.session, self.number, self.number), CallKind.APPLY
        attempt = partial(
            self._attempt,
            call_kind,
            encode_request(kind, NAME, token, body),
            REAL_LIMITS.client_attempt_seconds,
            session,
        )
        try:
            reply = Reply.decode((yield from self._retry(attempt, seconds)))
        except SessionExpired:
            self.session = 0
            raise
        self.seen_version = max(self.seen_version, reply.version)
        return reply

    def _lease_call(self, one: Transaction, action: pb.LeaseAction.ValueType) -> Steps:
        request = pb.LeaseReq(action=action, database=NAME, token=one.token, overlaps=self.kind == "overlapping")
        request.idle_seconds, seconds = self.world.idle_seconds, link.RELEASE_SECONDS
        if action == pb.LEASE_ACTION_ACQUIRE:
            request.waited_seconds, request.patience_seconds = self.world.now - one.asked_at, link.PATIENCE_SECONDS
            seconds = link.PATIENCE_SECONDS + REAL_LIMITS.client_attempt_seconds
            if self.home.raft is None:
                raise Unreachable("a writer asks for the lease at its own node only")
        return pb.LeaseRep.FromString((yield from self._attempt(CallKind.LEASE, request.SerializeToString(), seconds)))

    def _keep(self, one: Transaction) -> Steps:
        """Renew the lease while the transaction runs, and release what it may have left behind."""
        was_renewed, renewed_at = False, self.world.now
        while not one.outcome:
            if one.is_granted and one.is_queued:
                was_renewed = True
                yield from _quietly(self._lease_call(one, pb.LEASE_ACTION_RENEW))
            elif one.is_logged and self.world.now >= renewed_at + keeper.RENEW_SECONDS:
                renewed_at, renewal = self.world.now, encode_request(Kind.RENEW, NAME, one.token)
                yield from _quietly(self._attempt(CallKind.COMMIT, renewal, keeper.RENEW_SECONDS))
            yield keeper.TICK_SECONDS
        if was_renewed or (one.is_queued and not one.has_ended):
            yield from _quietly(self._lease_call(one, pb.LEASE_ACTION_RELEASE))
        if one.is_logged and not one.has_ended:
            release = encode_request(Kind.RELEASE, NAME, one.token)
            yield from _quietly(self._attempt(CallKind.APPLY, release, keeper.RENEW_SECONDS))

    # Transactions

    def _work(self) -> Steps:
        world = self.world
        while not (self.is_last and self.done):
            one = world.begin(self)
            self.resume(self._keep(one), self.caller)
            try:
                one.outcome = yield from self._transact(one)
            except UNAVAILABLE:
                one.outcome = "unavailable"
            world.ended(one)
            yield self.rng.uniform(0, world.gap_seconds_max)

    def _acquire(self, one: Transaction) -> Steps:
        reply, one.is_queued = pb.LeaseRep(), True
        while reply.place != pb.LEASE_PLACE_HOLDER:
            reply = yield from self._retry(partial(self._lease_call, one, pb.LEASE_ACTION_ACQUIRE))
            self.seen_version = max(self.seen_version, reply.version)
        return link.Grant(reply.version, list(reply.commits))

    def _acquire_in_log(self, one: Transaction) -> Steps:
        one.is_logged = True
        reply = yield from self._command(Kind.ACQUIRE, one.token)
        while reply.place is not QueuePlace.HOLDER:
            yield POLL_SECONDS
            reply = yield from self._command(Kind.QUERY if reply.place else Kind.ACQUIRE, one.token)
        one.is_queued = False
        return link.Grant(reply.version)

    def _read(self, one: Transaction, grant: link.Grant) -> Steps:
        """Read all pages, once the writer's node and the commits of the grant lead to the version that it has seen."""
        while True:
            store = self.home.store
            overlay = Overlay(store.head, grant.commits if store.head.version else ())
            if overlay.head.version >= self.seen_version:
                break
            yield POLL_SECONDS
        one.base = overlay.head
        one.read = tuple(overlay.page(at + 1, lambda number: store.pages[number - 1]) for at in range(PAGE_COUNT))
        one.is_undurable = overlay.head != store.head and overlay.head.version > grant.durable_version

    def _transact(self, one: Transaction) -> Steps:
        """Return the outcome: "committed", "read" for a transaction that has written nothing, or "aborted"."""
        world, rng = self.world, self.rng
        grant = yield from (self._acquire_in_log(one) if self.kind == "logged" else self._acquire(one))
        one.is_granted = True
        yield from self._read(one, grant)
        assert one.base is not None
        world.opened(one)
        yield rng.uniform(0, 1.5 if rng.random() < world.slow_share else world.think_seconds_max)
        world.closed(one)
        if rng.random() < 0.25:
            return (yield from self._release(one, one.base))
        pages, number, at = list(one.read), rng.randint(1, PAGE_COUNT), BLOCK_BYTES * rng.randrange(3)
        old = pages[number - 1]
        new = pages[number - 1] = old[:at] + one.token + old[at + len(one.token) :]
        one.wrote, is_large = tuple(pages), rng.random() < 0.05
        if not one.base.version and not one.is_logged:
            yield from self._acquire_in_log(one)
        if is_large:
            if (yield from self._acquire_in_log(one)).version != one.base.version:
                return "aborted"
            if not (yield from self._command(Kind.STAGE, one.token, encode_whole(number, new))).is_accepted:
                return "aborted"
        body = COMMIT_HEAD.pack(one.base.version, one.base.token, PAGE_COUNT, is_large)
        body += b"" if is_large else encode_difference(number, old, new)
        if world.mode == "faults" and self.session and rng.random() < 0.05:  # as if other sessions had displaced it
            closing = self._attempt(
                CallKind.CLOSE_SESSION, b"", REAL_LIMITS.client_attempt_seconds, SessionWrite(self.session, 0, 0)
            )
            self.resume(_quietly(closing), self.caller)
        reply = yield from self._command(Kind.COMMIT, one.token, body, link.COMMIT_SECONDS)
        one.has_ended = True
        return "committed" if reply.is_accepted else "aborted"

    def _release(self, one: Transaction, base: Head) -> Steps:
        if one.is_undurable:
            reply = yield from self._command(Kind.RELEASE, one.token, base.token)
            one.has_ended = True
            return "read" if reply.is_accepted else "aborted"
        in_log = self._command(Kind.RELEASE, one.token, seconds=link.RELEASE_SECONDS)
        one.has_ended = yield from _quietly(in_log if one.is_logged else self._lease_call(one, pb.LEASE_ACTION_RELEASE))
        return "read"


def _send(steps: Steps, value: Any) -> Any:
    try:
        return steps.send(value)
    except StopIteration:
        return None


def _quietly(steps: Steps) -> Steps:
    """Return whether the call has succeeded."""
    try:
        yield from steps
    except UNAVAILABLE:
        return False
    return True
