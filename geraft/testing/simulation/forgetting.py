"""Last phase of some simulations: a server restarts with an older copy of its store (docs/internals/hazards.md).

The server has lost the entries and votes that it acknowledged after the copy was taken, so the referee leaves it out of
the durability checks. All other invariants must hold. The server must learn of the loss from the leader that received
the acknowledgements. From then on no quorum may count this server, whatever other faults occur.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from geraft.core.entries import VOTING_DISABLED
from geraft.testing.simulation.clients import SimulatedClient
from geraft.testing.simulation.injector import FaultInjector
from geraft.testing.simulation.numbered_clients import NumberedClient
from geraft.testing.simulation.referee import Referee, require
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import World

WRITE_SECONDS = 1.5
"""How long clients keep writing after the copy was taken, so that the copy lacks entries."""
NOTICE_SECONDS = 3.0
"""Time limit for a server to detect its data loss after it has restarted with an older copy of its store."""
ALONE_SECONDS = 6.0
"""Length of the phase in which the server that lost data runs only with servers that also lack the lost entries."""
RAGE_SECONDS = 6.0


def keep_copies(world: World, servers: Iterable[SimulatedServer]) -> None:
    """Copy the disk of each server at a random time."""
    for server in servers:
        world.at(world.chance.uniform(0.0, world.seconds), server.keep_copy)


def let_one_lose_data(
    world: World,
    servers: Mapping[str, SimulatedServer],
    clients: Iterable[SimulatedClient | NumberedClient],
    injector: FaultInjector,
    referee: Referee,
) -> None:
    """Restart one follower with the older copy of its store, then let faults occur again.

    All servers must be healthy at the start. At the end they are healthy again, and the follower that lost data has no
    vote.
    """
    (leader_id,) = world.leaders()
    leader, chance = servers[leader_id], world.chance
    followers = [server for server in servers.values() if server is not leader]
    victim = chance.choice(followers)
    if not victim.has_copy:  # the faults ended before the time of its copy
        victim.keep_copy()
    # Cut off as many followers as the quorum can spare, so the new entries need the victim for their majority.
    others = [server for server in followers if server is not victim]
    away = chance.sample(others, (world.nodes - 1) // 2) if chance.random() < 0.7 else []
    if away:
        injector.cut([link for server in away for link in injector.around(server.id)], 60.0)
    for client in clients:
        client.stopped = False
        world.at(chance.random(), client.act)
    world.agenda.run_until(world.now + WRITE_SECONDS)
    if not victim.is_ahead_of_copy:
        injector.heal_all()
        return  # no client wrote
    referee.forgets(victim.id)
    victim.return_to_copy()
    world.count("server that lost acknowledged data")
    world.wait_until(lambda: _describe_undetected_loss(victim), NOTICE_SECONDS)
    if away and all(_lacks_committed_entries(server, leader) for server in away):
        # The leader has no majority left, whatever the victim replies. The referee checks that the leader steps down.
        world.agenda.run_until(world.now + chance.choice((0.0, world.patience_seconds + 0.5)))
        _check_no_election_without_leader(world, injector, leader, [victim, *away])
    else:
        injector.heal_all()
    world.rage(RAGE_SECONDS)

    def who_may_vote() -> str:
        leading = [servers[id].raft for id in world.leaders()]
        voters = {id for raft in leading if raft is not None for id in raft.configuration.voter_ids}
        return f"{victim.id} lost acknowledged data, and is still a voter" if victim.id in voters else ""

    world.wait_until(who_may_vote, NOTICE_SECONDS)


def _lacks_committed_entries(server: SimulatedServer, leader: SimulatedServer) -> bool:
    """Whether the server lacks committed entries. If no client wrote, it lacks none and may rightly be elected."""
    raft, leading = server.raft, leader.raft
    return raft is not None and leading is not None and raft.log.last_entry.index < leading.commit_index


def _describe_undetected_loss(victim: SimulatedServer) -> str:
    if victim.disk.ballot.voted_for == VOTING_DISABLED:
        return ""
    return f"{victim.id} does not detect that its store lacks acknowledged data"


def _check_no_election_without_leader(
    world: World, injector: FaultInjector, leader: SimulatedServer, others: list[SimulatedServer]
) -> None:
    """Crash the leader, the only server that holds all committed entries. Require that no other server is elected."""
    leader.crash()
    injector.heal_all()
    world.agenda.run_until(world.now + ALONE_SECONDS)
    leading = [server.id for server in others if server.id in world.leaders()]
    require(not leading, f"{leading} is elected with the vote of a server that lost acknowledged data")
    world.start(leader)
