"""Faults that aim at the holders of read leases (docs/internals/hazards.md, rule 33).

A read lease lasts less than half a second, so two random faults rarely meet within one. Each storm here makes one
holder unreachable, and disturbs the rest of the cluster while the lease of that holder still runs.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping

from geraft.calls.requests import CallKind, RemoteCall
from geraft.core.events import ReadLeaseGivenUp
from geraft.core.membership import AddServer, RemoveServer
from geraft.core.read_leases import WAIT_SECONDS
from geraft.testing.simulation.injector import FaultInjector
from geraft.testing.simulation.published_leases import DATABASE_KEY
from geraft.testing.simulation.referee import Referee
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import World

PAUSE_SECONDS_MAX = 1.6
"""Longest time between two storms."""
WRITE_COUNT = 6
"""Number of writes that accompany each storm."""
HOLDER_SECONDS = 3.0
"""How long replace_a_store waits for a follower that holds a lease."""
REMOVAL_SECONDS = 10.0
"""Time limit for the removal of a member in a cluster without faults."""

Storm = Callable[[SimulatedServer, SimulatedServer], None]
"""A function of the leader and of a follower that holds a lease."""


class LeaseFaults:
    """Injects the storms. It uses only the kinds of faults that the simulation allows."""

    def __init__(self, world: World, servers: Mapping[str, SimulatedServer], injector: FaultInjector) -> None:
        self._world = world
        self._servers = servers
        self._injector = injector
        self._chance = random.Random(f"lease faults {world.seed}")

    def begin(self) -> None:
        self._world.at(self._chance.random() * PAUSE_SECONDS_MAX, self._inject)

    def _inject(self) -> None:
        if not self._injector.is_active:
            return
        self.begin()
        faults = self._world.faults
        storms: list[tuple[bool, Storm]] = [
            (faults.partitions or faults.pauses or faults.crashes, self._lose_holder),
            (faults.partitions, self._delay_requests),
            (faults.partitions and faults.transfers, self._cut_off_with_leader),
            (faults.transfers or faults.crashes, self._replace_leader),
            (faults.crashes, self._restart_holder),
            (faults.crashes, self._stop_holder),
            (faults.members, self._remove_holder),
            (faults.members, self._remove_holder),
        ]
        allowed = [storm for is_allowed, storm in storms if is_allowed]
        found = self._leader_and_holder()
        if faults.members and len(self._world.members()) < len(self._servers) - 1:
            for id in self._world.leaders():
                self._add_member(self._servers[id])
        elif allowed and found is not None:
            self._chance.choice(allowed)(*found)
        elif self._chance.random() < 0.4:  # the leader may be the only holder
            for id in self._world.leaders():
                self._end_leadership(self._servers[id], self._servers[id])
        if self._chance.random() < 0.5:  # a transfer would wait for these writes, and so for a lost holder
            self._write_a_while()

    def _write_a_while(self) -> None:
        """Write to the database during the next lease, because only a commit shows that a lease is wrong."""
        for _ in range(WRITE_COUNT):
            self._world.at(self._chance.random() * WAIT_SECONDS, self._write)

    def _write(self) -> None:
        for id in self._world.leaders():
            server, number = self._servers[id], self._world.next_number()
            call = RemoteCall(
                CallKind.COMMIT,
                self._world.with_command(b"set %s %d" % (DATABASE_KEY, number)),
                deadline=server.clock() + 1.0,
                number=number,
                sink=lambda calls: None,
            )
            server.at_once(server.put, call)

    def _leader_and_holder(self) -> tuple[SimulatedServer, SimulatedServer] | None:
        leaders = self._world.leaders()
        holders = [
            server
            for id, server in self._servers.items()
            if id not in leaders and server.raft is not None and server.lease_file.read() is not None
        ]
        if len(leaders) != 1 or not holders:
            return None
        return self._servers[leaders[0]], self._chance.choice(holders)

    def _soon(self, seconds_max: float, action: Callable[..., None], *args: object) -> None:
        def act() -> None:
            if self._injector.is_active:
                action(*args)

        self._world.at(self._chance.random() * seconds_max, act)

    # Storms -----------------------------------------------------------------------------------------------------------

    def _lose_holder(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Cut the holder off, suspend it, or end its process. Its workers continue to read."""
        faults, injector = self._world.faults, self._injector
        seconds = self._chance.uniform(0.5, 1.5)
        ways: list[tuple[bool, Callable[[], None]]] = [
            (faults.partitions, lambda: injector.cut(injector.around(holder.id), seconds)),
            (faults.pauses, lambda: holder.pause(seconds)),
            (faults.crashes, lambda: injector._crash_soon(holder, seconds)),
        ]
        if allowed := [way for is_allowed, way in ways if is_allowed]:
            self._chance.choice(allowed)()

    def _delay_requests(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Deliver the messages between the two late and out of order, and lose the holder soon afterwards."""
        seconds = self._chance.uniform(0.1, 0.4)
        for link in self._chance.sample([(holder.id, leader.id), (leader.id, holder.id)], self._chance.randint(1, 2)):
            self._injector.hold(link, seconds)
        self._world.at(seconds, self._soon, 0.2, self._lose_holder, leader, holder)

    def _cut_off_with_leader(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Start a transfer, and let only the holder reach the leader from then on. The others may elect a leader."""
        others = [id for id in self._servers if id not in (leader.id, holder.id)]
        links = [(other, id) for other in others for id in (leader.id, holder.id)]
        self._transfer(leader, holder)
        self._injector.cut(links, self._chance.uniform(1.0, 3.0))

    def _replace_leader(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Lose the holder, and let another server lead while its lease runs."""
        self._lose_holder(leader, holder)
        self._end_leadership(leader, holder)

    def _transfer(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        voter_ids = leader.raft.configuration.voter_ids if leader.raft is not None else frozenset()
        self._injector.transfer(leader, self._chance.choice(sorted(voter_ids - {leader.id, holder.id}) or [""]))

    def _end_leadership(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        faults = self._world.faults
        if faults.transfers and (not faults.crashes or self._chance.random() < 0.6):
            self._transfer(leader, holder)
        elif faults.crashes:
            self._injector._crash_soon(leader, self._chance.choice((0.02, 0.02, 1.0)))

    def _restart_holder(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Restart the holder at once. The new process may get grants that were sent to the old one."""
        if self._world.faults.reordering:
            self._injector.hold((leader.id, holder.id), self._chance.uniform(0.1, 0.3))
        self._soon(0.15, self._injector._crash_soon, holder, self._chance.uniform(0.01, 0.05))
        if self._chance.random() < 0.5:
            self._world.at(0.15, self._soon, 0.2, self._lose_holder, leader, holder)

    def _stop_holder(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Let the holder return its lease, as before a regular stop, and end its process."""
        holder.at_once(holder.put, ReadLeaseGivenUp())
        self._world.at(0.25, self._restart, holder, holder.life)

    def _restart(self, server: SimulatedServer, life: int) -> None:
        """Restart the server even after the faults have ended, because this process would ask for no further lease."""
        if server.life == life and server.raft is not None:
            server.crash()
            self._world.at(self._chance.uniform(0.05, 0.5), self._world.start, server)

    def _remove_holder(self, leader: SimulatedServer, holder: SimulatedServer) -> None:
        """Remove the holder from the members. It may be lost before that, and the leader is replaced soon after."""
        self._world.ask_for(leader, RemoveServer(id=holder.id), 2.0)
        if self._chance.random() < 0.5:
            self._lose_holder(leader, holder)
        self._soon(self._chance.choice((0.05, 0.2)), self._end_leadership, leader, holder)

    def _add_member(self, leader: SimulatedServer) -> None:
        """Add a server that is no member, because the storms need followers. Half of them join as learners."""
        members = self._world.members()
        if outside := [server for id, server in self._servers.items() if id not in members]:
            server = self._chance.choice(outside)
            address, is_learner = self._world.address(server.id), self._chance.random() < 0.5
            change = AddServer(id=server.id, address=address, store_id=server.store_id, learner=is_learner)
            self._world.ask_for(leader, change, 2.0)

    # After the faults -------------------------------------------------------------------------------------------------

    def replace_a_store(self, referee: Referee) -> None:
        """Remove a holder, and start it with an empty store while the workers of its old store still read.

        All servers must be healthy voters. Does nothing if no follower gets a lease.
        """
        world = self._world
        until = world.now + HOLDER_SECONDS
        while (found := self._leader_and_holder()) is None:
            if world.now >= until:
                return
            world.agenda.run_until(world.now + 0.1)
        leader, holder = found
        world.count("holder replaced by an empty store")
        referee.forgets(holder.id)
        holder.replace_store()
        world.ask_for(leader, RemoveServer(id=holder.id), REMOVAL_SECONDS)
        world.at(self._chance.uniform(0.01, 0.2), world.start, holder)
        self._write_a_while()

        def describe_member() -> str:
            raft = leader.raft
            assert raft is not None
            is_removed = holder.id not in raft.log.configuration_at(raft.commit_index)[1].members
            return "" if is_removed else f"{holder.id} has lost its store, and can't be removed"

        world.wait_until(describe_member, REMOVAL_SECONDS)
