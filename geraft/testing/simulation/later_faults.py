"""Injects two further faults into a simulation: the quarantine of a server, and the loss of leadership during a lease.
They occur only if the servers compare state hashes (state checks), so that older seeds replay unchanged.

Servers enter quarantine as if a state check had found their state to be wrong. Their states are in fact correct, so the
referee keeps checking them. Only one server at a time is in quarantine, because only a minority can differ from the
majority. turned_bit.py covers a state that is really wrong.

Leaders are also deposed while they hold a lease, by a candidate that began to campaign while the leader was
unreachable.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

from geraft.testing.simulation.injector import FaultInjector
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import World

PAUSE_SECONDS_MAX = 5.0
REST_SECONDS = 3.0
"""How long clients begin no call when a leader is to be deposed."""
LAST_CALLS_SECONDS = 1.0
"""Time for the calls that were under way before that rest."""


class LaterFaults:
    """Injects faults that quarantine servers and depose leaders.

    It has its own random generator, so enabling it does not change the other faults of a seed.
    """

    def __init__(self, world: World, servers: Mapping[str, SimulatedServer], injector: FaultInjector) -> None:
        self._world = world
        self._injector = injector
        self._servers = servers
        self._chance = random.Random(f"quarantines {world.seed}")

    def begin(self) -> None:
        self._world.at(self._chance.random() * PAUSE_SECONDS_MAX, self._inject)

    def _inject(self) -> None:
        if not self._world.injector.is_active:
            return
        if self._chance.random() < 0.3:
            # After a further write the candidate's log would be too short for the leader's vote.
            self._world.clients_rest_until_seconds = self._world.now + REST_SECONDS
            self._world.at(LAST_CALLS_SECONDS, self._injector.depose)
        elif not quarantined_ids(self._servers):
            leaders = self._world.leaders()
            ids = leaders if leaders and self._chance.random() < 0.3 else list(self._servers)
            victim = self._servers[self._chance.choice(ids)]
            if victim.raft is not None:
                victim.at_once(self._put_into_quarantine, victim)
        elif self._chance.random() < 0.4:
            self.ask_for_other_states()
        self._world.at(self._chance.random() * PAUSE_SECONDS_MAX, self._inject)

    def _put_into_quarantine(self, victim: SimulatedServer) -> None:
        if not quarantined_ids(self._servers):  # the victim may have been paused since it was chosen
            victim.enter_quarantine()

    def ask_for_other_states(self) -> None:
        """Request a snapshot from each server in quarantine, which makes it install the state of another server."""
        for id in quarantined_ids(self._servers):
            server = self._servers[id]
            server.at_once(server.take_snapshot)

    def release_quarantined(self) -> str:
        """Request new states for the servers that are still in quarantine after the faults.

        Returns an error message that names these servers, or an empty string if there are none.
        """
        ids = quarantined_ids(self._servers)
        self.ask_for_other_states()
        return f"{ids} do not get the state of another server after the faults ended" if ids else ""


def quarantined_ids(servers: Mapping[str, SimulatedServer]) -> list[str]:
    return [id for id, server in servers.items() if server.raft is not None and server.raft.app.diverged]
