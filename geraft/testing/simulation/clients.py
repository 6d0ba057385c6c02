"""Clients of a simulated cluster. Each sends one call at a time to some server, and remembers the replies."""

from __future__ import annotations

from geraft.calls.requests import Call, CallKind, Consistency, RemoteCall
from geraft.errors import NothingHappened
from geraft.testing.simulation.referee import Referee
from geraft.testing.simulation.register import Cell, cell_of
from geraft.testing.simulation.world import World

KEYS = (b"a", b"b", b"c")


class _Operation:
    """A call of a client. is_abandoned: whether the client has stopped waiting for it and gone on to its next call."""

    def __init__(self, number: int, key: bytes, kind: CallKind, consistency: Consistency, server: str) -> None:
        self.number = number
        self.key = key
        self.kind = kind
        self.consistency = consistency
        self.server = server
        self.floor = 0
        self.is_abandoned = False
        self.answered = False


class SimulatedClient:
    """A simulated client that sends one call at a time.

    done: the number of calls that were answered with a value.
    stopped: whether the client has stopped sending calls.
    """

    def __init__(self, world: World, referee: Referee) -> None:
        self.world = world
        self.referee = referee
        self.done = 0
        self.stopped = False
        self.seen = {key: Cell() for key in KEYS}
        self.server = world.rng.choice(list(world.servers))

    def act(self) -> None:
        """Send a random call. The next one follows after the reply or the timeout."""
        if self.stopped:
            return
        world, rng = self.world, self.world.rng
        if rng.random() < 0.2:
            self.server = rng.choice(list(world.servers))
        elif rng.random() < 0.2:  # a server in the role of leader, even if deposed
            self.server = rng.choice(world.leaders() or [self.server])
        if world.faults.members and rng.random() < 0.5 and self.server not in world.members():
            self.server = rng.choice(world.members())  # the client has learned that its server is not a member
        server = world.servers[self.server]
        if server.raft is None:
            self.server = rng.choice(list(world.servers))
            world.at(0.1, self.act)
            return
        number = world.next_number()
        key = rng.choice(KEYS)
        kind = rng.choice((CallKind.APPLY, CallKind.APPLY, CallKind.COMMIT, CallKind.READ, CallKind.READ))
        consistency = Consistency.LINEARIZABLE
        if kind is CallKind.READ:
            message = key
            consistency = rng.choice(world.read_consistencies)
            if world.followers_read and rng.random() < 0.5:
                consistency = Consistency.LINEARIZABLE
            elif rng.random() < 0.05:
                consistency = Consistency.STALE
        elif rng.random() < 0.3:
            message = b"cas %s %d %d" % (key, self.seen[key].number, number)
        else:
            message = b"set %s %d" % (key, number)
        if kind is not CallKind.READ:
            message = world.with_command(message)
        operation = _Operation(number, key, kind, consistency, self.server)
        operation.floor = self.referee.floor(key)
        timeout = rng.uniform(0.5, 4.0)
        call = RemoteCall(
            kind,
            message,
            deadline=server.clock() + timeout,
            number=number,
            sink=lambda calls: self._answered(operation, calls[0]),
            wait_for_leader=rng.random() < 0.8,
            consistency=consistency,
        )
        server.calls[number] = call, lambda: self._lost(operation)
        if world.tracing:
            world.log(
                self.server,
                f"is asked #{number}: {kind.name} {consistency.name} {message.decode(errors='backslashreplace')}",
            )
        world.at(timeout, self._give_up, operation)
        may_bypass_loop = world.followers_read or consistency is not Consistency.LINEARIZABLE
        if kind is CallKind.READ and may_bypass_loop and rng.random() < 0.5:
            # The read runs in a thread of the server's process, possibly in the middle of a turn of the node loop.
            begin = server.amid_effects if rng.random() < 0.5 else server.at_once
            begin(self._read_here, operation, call)
        else:
            server.at_once(server.put, call)

    def _read_here(self, operation: _Operation, call: RemoteCall) -> None:
        operation.floor = self.referee.floor(operation.key)
        self.world.servers[operation.server].read_here(call)

    def _give_up(self, operation: _Operation) -> None:
        if not operation.answered and not operation.is_abandoned:
            self._lost(operation)

    def _lost(self, operation: _Operation) -> None:
        if operation.is_abandoned:
            return
        operation.is_abandoned = True
        if operation.kind is not CallKind.READ:
            self.world.count("write with an unknown outcome")
        self._go_on()

    def _go_on(self) -> None:
        self.world.at(self.world.gap_seconds(), self.act)

    def _answered(self, operation: _Operation, call: Call) -> None:
        assert not operation.answered, f"call {operation.number} is answered twice"
        operation.answered = True
        world, referee = self.world, self.referee
        world.servers[operation.server].answered(operation.number)
        if world.tracing:
            world.log(operation.server, f"answers #{operation.number}: {call.error or call.value}")
        write = operation.kind is not CallKind.READ
        if call.error is not None:
            if write and isinstance(call.error, NothingHappened):
                referee.nothing_happened(operation.number)
            elif write:
                world.count("write with an unknown outcome")
        elif operation.kind is CallKind.COMMIT:
            unconditional = call.message.startswith(b"set")
            referee.write_committed(operation.key, operation.number, call.value, unconditional=unconditional)
            self.done += 1
        else:
            cell = cell_of(call.value)
            self.seen[operation.key] = cell
            self.done += 1
            if write:
                world.count("write answered before its timeout", not operation.is_abandoned)
                referee.write_done(operation.key, operation.number, cell)
            elif operation.consistency is not Consistency.STALE:
                lease = operation.consistency is Consistency.LEASE
                referee.read_done(operation.key, operation.floor, cell, lease=lease, server=operation.server)
        if not operation.is_abandoned:
            operation.is_abandoned = True
            self._go_on()
