"""Clients of a simulated cluster that number their writes and repeat them on other servers. Each write must be applied
only once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from geraft.calls.requests import CallKind, RemoteCall, SessionWrite
from geraft.common.no_ops import do_nothing
from geraft.errors import AnswerForgotten, NothingHappened, OutcomeUnknown, SessionExpired
from geraft.pb import geraft_pb2 as pb
from geraft.testing.simulation.clients import KEYS
from geraft.testing.simulation.referee import Referee
from geraft.testing.simulation.register import cell_of
from geraft.testing.simulation.world import World


@dataclass
class _Write:
    """A write that the client may send several times.

    value: the new value of the register, by which the referee identifies the write.
    number: the sequence number of the write in its session.
    """

    value: int
    key: bytes
    kind: CallKind
    message: bytes
    session: int
    number: int
    attempts: int = 0
    may_have_happened: bool = False


class NumberedClient:
    """A client that sends one write at a time, and resends it until its outcome is known.

    Earlier copies of a write may still be in transit when it is resent.

    done: the number of opened sessions plus answered writes.
    stopped: whether the client has stopped sending calls.
    """

    def __init__(self, world: World, referee: Referee) -> None:
        self.world = world
        self.referee = referee
        self.done = 0
        self.stopped = False
        self._session = 0
        self._number = 0

    def act(self) -> None:
        world, rng = self.world, self.world.rng
        if self.stopped:
            return
        if not self._session:
            self._ask(CallKind.OPEN_SESSION, b"", SessionWrite(0, 0, 0), self._opened)
            return
        self._number += 1
        value, key = world.next_number(), rng.choice(KEYS)
        kind = rng.choice((CallKind.APPLY, CallKind.APPLY, CallKind.COMMIT))
        message = world.with_command(b"set %s %d" % (key, value))
        self._send(_Write(value, key, kind, message, self._session, self._number))

    def _go_on(self) -> None:
        self.world.at(self.world.gap_seconds(), self.act)

    def _opened(self, outcome: Any) -> None:
        if isinstance(outcome, bytes):
            self._session, self._number = pb.OpenSessionRep.FromString(outcome).session, 0
            self.done += 1
        self._go_on()

    def _send(self, write: _Write) -> None:
        if self.stopped:
            return
        write.attempts += 1
        name = SessionWrite(write.session, write.number, write.number)  # all lower numbers are answered
        self._ask(write.kind, write.message, name, partial(self._on_outcome, write), partial(self._answered, write))

    def _on_outcome(self, write: _Write, outcome: Any) -> None:
        """Handle the outcome of the most recent sending of the write. The outcome is None after a timeout."""
        world = self.world
        if outcome is None or (isinstance(outcome, OutcomeUnknown) and not isinstance(outcome, SessionExpired)):
            write.may_have_happened = True
        elif isinstance(outcome, SessionExpired):
            world.count("session expired")
            self._session = 0
            if not write.may_have_happened:
                self.referee.nothing_happened(write.value)
            self._go_on()
            return
        elif not isinstance(outcome, NothingHappened):
            world.count("numbered write was repeated and answered", write.attempts > 1)
            self.done += 1
            self._go_on()
            return
        world.at(world.after_rest(world.rng.uniform(0.0, 0.3)), self._send, write)

    def _answered(self, write: _Write, outcome: Any) -> None:
        """Handle a reply to any copy of the write that was sent, even a reply that arrives after the timeout."""
        referee = self.referee
        if isinstance(outcome, AnswerForgotten):
            self.world.count("answer of a numbered write forgotten")
            referee.numbered_write_done((write.session, write.number), write.value, None, None)
        elif isinstance(outcome, int):
            referee.numbered_write_done((write.session, write.number), write.value, outcome, outcome)
        elif isinstance(outcome, bytes):
            cell = cell_of(outcome)
            referee.numbered_write_done((write.session, write.number), write.value, cell.version, outcome)
            referee.write_done(write.key, write.value, cell)

    def _ask(
        self,
        kind: CallKind,
        message: bytes,
        name: SessionWrite | None,
        on_outcome: Callable[[Any], None],
        answered: Callable[[Any], None] = do_nothing,
    ) -> None:
        """Send a call once, to a random server.

        on_outcome: a function that is called with the outcome, or with None after the timeout.
        answered: a function that is called with the reply, even if it arrives after the timeout.
        """
        world, rng = self.world, self.world.rng
        id = rng.choice(list(world.servers))
        server = world.servers[id]
        if server.raft is None:
            world.at(0.1, on_outcome, NothingHappened("nobody listens"))
            return
        over: list[bool] = []

        def end(outcome: Any) -> None:
            if not over:
                over.append(True)
                on_outcome(outcome)

        def sink(calls: list[RemoteCall]) -> None:
            (call,) = calls
            server.answered(call.number)
            outcome = call.error if call.error is not None else call.value
            if world.tracing:
                world.log(id, f"answers #{call.number}: {outcome}")
            answered(outcome)
            end(outcome)

        timeout = rng.uniform(0.2, 2.0)
        call = RemoteCall(
            kind,
            message,
            deadline=server.clock() + timeout,
            number=world.next_number(),
            sink=sink,
            wait_for_leader=rng.random() < 0.8,
            session=name,
        )
        server.calls[call.number] = call, lambda: end(None)
        if world.tracing:
            world.log(id, f"is asked #{call.number}: {kind.name} {name} {message!r}")
        server.at_once(server.put, call)
        world.at(timeout, end, None)
