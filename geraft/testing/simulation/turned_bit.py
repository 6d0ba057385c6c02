"""Last phase of simulations with state checks: a bit flips in the app state of one server.

The bit is in a register that no client reads or writes, so no reply reveals the error. The state checks must find the
error and quarantine that server and no other. On request, the server must install the state of another one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from geraft.testing.simulation.clients import SimulatedClient
from geraft.testing.simulation.injector import FaultInjector
from geraft.testing.simulation.later_faults import quarantined_ids
from geraft.testing.simulation.numbered_clients import NumberedClient
from geraft.testing.simulation.referee import Referee, require
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import World

NOTICE_SECONDS = 90.0
"""Time limit for detecting the flipped bit.

It is long because clients may write only a few entries per second, and whole states are compared once a minute.
"""
QUARANTINE_SECONDS = 4.0
RENEWAL_SECONDS = 20.0
WRITES_SECONDS = 0.6
"""Length of the phase in which the leader's writes reach only some of the servers."""
ELECTION_SECONDS = 8.0


def let_a_bit_flip(
    world: World,
    servers: Mapping[str, SimulatedServer],
    clients: Iterable[SimulatedClient | NumberedClient],
    injector: FaultInjector,
    referee: Referee,
) -> None:
    """Flip one bit in the state of a server while all servers are healthy.

    The other servers must detect the error and continue without that server, and its state must be replaced.
    """
    victim = world.chance.choice(list(servers.values()))
    world.count("leader whose state has lost a bit", victim.id in world.leaders())
    for client in clients:
        client.stopped = False
        world.at(world.chance.random(), client.act)
    victim.flip_state_bit()
    referee.wrong = victim.id

    world.wait_until(
        lambda: "" if quarantined_ids(servers) else f"{victim.id} has a changed bit, which is not detected",
        NOTICE_SECONDS,
    )
    found = quarantined_ids(servers)
    require(found == [victim.id], f"{victim.id} has lost a bit, and {found} is found to be wrong")
    world.count("state that was found to be wrong")
    world.agenda.run_until(world.now + QUARANTINE_SECONDS)
    require(
        world.leaders() not in ([], [victim.id]), f"{world.leaders()} leads, while the state of {victim.id} is wrong"
    )
    _lose_leader_beside(world, servers, injector, victim)
    victim.take_snapshot()
    world.wait_until(
        lambda: f"{victim.id} does not get the state of another server" if quarantined_ids(servers) else "",
        RENEWAL_SECONDS,
    )
    referee.wrong = ""


def _lose_leader_beside(
    world: World, servers: Mapping[str, SimulatedServer], injector: FaultInjector, victim: SimulatedServer
) -> None:
    """Let the last entries reach only a bare majority that includes the quarantined `victim`, then crash the rest of
    it.

    The remaining servers form a majority only together with the victim. They must still elect a leader.
    """
    (leader,) = world.leaders()
    others = [id for id in servers if id not in (leader, victim.id)]
    holding = [leader, *others[: len(servers) // 2 - 1]]  # with the victim, the smallest majority
    behind = [id for id in others if id not in holding]
    injector.cut([(a, b) for id in behind for a, b in ((leader, id), (id, leader))], WRITES_SECONDS)
    world.agenda.run_until(world.now + WRITES_SECONDS)
    for id in holding:
        servers[id].crash()
    last = [servers[id].disk.last_index for id in (victim.id, *behind)]
    world.count("leader lost beside a server in quarantine that alone had an entry", last[0] > max(last[1:]))

    def lacks_leader() -> str:
        may_lead = behind if quarantined_ids(servers) else [victim.id, *behind]  # a snapshot may have renewed it
        return "" if set(world.leaders()) & set(may_lead) else f"{may_lead} elect no leader beside {victim.id}"

    world.wait_until(lacks_leader, ELECTION_SECONDS)
    for id in holding:
        world.start(servers[id])
    world.agenda.run_until(world.now + ELECTION_SECONDS)


def compare_states(servers: Iterable[SimulatedServer]) -> None:
    """Require equal states. The servers must have applied the same entries."""
    states = {server.state() for server in servers}
    require(len(states) == 1, f"the servers differ: {states}")
