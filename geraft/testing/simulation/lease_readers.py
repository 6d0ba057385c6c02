"""Workers that read under the read lease of their machine's node, and live on while that node is paused or dead."""

from __future__ import annotations

import random
from functools import partial

from geraft.calls.requests import CallKind, Consistency, RemoteCall
from geraft.testing.simulation.published_leases import DATABASE_KEY
from geraft.testing.simulation.referee import Referee
from geraft.testing.simulation.register import cell_of
from geraft.testing.simulation.server import SimulatedServer

GAP_SECONDS_MAX = 0.2
"""Longest time between two reads of a busy worker."""
BUSY_SECONDS_MAX = 10.0
REST_SECONDS_MAX = 6.0
"""Longest time in which a worker does not read. In many runs, its node returns the lease meanwhile."""
NODE_SHARE = 0.3
"""Share of the reads that go to the node in any case, as reads of structures do."""
TIMEOUT_SECONDS = 1.0


class LeaseReader:
    """A worker on the machine of one server. It reads the stored state if the lease file allows that, and otherwise
    sends a lease read to the node.

    rest_together: whether the workers of all machines rest at about the same times.
    stopped: whether the worker has stopped reading.
    """

    def __init__(self, server: SimulatedServer, referee: Referee, rest_together: bool) -> None:
        self._server = server
        self._world = server.world
        self._referee = referee
        self._chance = random.Random(f"lease reader {server.id} of {server.world.seed}")
        self._rests = random.Random(f"rests {server.world.seed} {'' if rest_together else server.id}")
        self._rests_at = self._rests.random() * BUSY_SECONDS_MAX
        self._call_number = 0
        self.stopped = False

    def act(self) -> None:
        if self.stopped:
            return
        world = self._world
        gap_seconds = self._chance.random() * GAP_SECONDS_MAX
        if world.now >= self._rests_at:
            gap_seconds = self._rests.random() * REST_SECONDS_MAX
            self._rests_at += gap_seconds + self._rests.random() * BUSY_SECONDS_MAX
        world.at(gap_seconds, self.act)
        if self._chance.random() < NODE_SHARE or not self._read_stored_state():
            self._ask_node()

    def _read_stored_state(self) -> bool:
        """Read without the node. Return whether the lease file has allowed that."""
        server, world = self._server, self._world
        lease = server.lease_file.read()
        if lease is None:
            return False
        applied_index, cell = server.read_stored(DATABASE_KEY)
        if applied_index < lease.database_index:
            return False
        server.lease_file.count_read()
        world.count("read through the lease file")
        world.count("read through the lease file of a dead node", server.raft is None)
        world.count("read through the lease file of a paused node", server.paused_until > world.now)
        floor = self._referee.floor(DATABASE_KEY)
        self._referee.read_done(DATABASE_KEY, floor, cell, lease=True, server=f"the lease file of {server.id}")
        return True

    def _ask_node(self) -> None:
        server = self._server
        if server.raft is None or self._call_number in server.calls:
            return
        self._call_number = number = self._world.next_number()
        call = RemoteCall(
            CallKind.READ,
            DATABASE_KEY,
            deadline=server.clock() + TIMEOUT_SECONDS,
            number=number,
            sink=partial(self._answered, self._referee.floor(DATABASE_KEY)),
            consistency=Consistency.LEASE,
        )
        server.calls[number] = call, lambda: None
        server.at_once(self._chance.choice((server.put, server.read_here)), call)

    def _answered(self, floor: int, calls: list[RemoteCall]) -> None:
        (call,) = calls
        self._server.answered(call.number)
        if call.error is None:
            self._referee.read_done(DATABASE_KEY, floor, cell_of(call.value), lease=True, server=self._server.id)
