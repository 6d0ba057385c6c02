"""Simulated consumers of feeds. Each reads applied entries from changing servers, and continues at its last
position."""

from __future__ import annotations

import random

from geraft.testing.simulation.referee import Referee
from geraft.testing.simulation.world import World

READS_PER_SECOND = 3.0
REST_SECONDS_MAX = 10.0
"""Maximum length of a feed reader's occasional long pause, during which the log may be compacted."""


class FeedReader:
    """Reads a feed, and passes each page to the referee.

    It has its own random generator, so that the rest of the history is the same with and without readers.
    """

    def __init__(self, world: World, referee: Referee, number: int) -> None:
        self._world = world
        self._referee = referee
        self._chance = random.Random(f"feed {number} of {world.seed}")
        self._after = 0
        self._server = ""

    def act(self) -> None:
        chance, world = self._chance, self._world
        rests = chance.random() < 0.05
        world.at(chance.uniform(0, REST_SECONDS_MAX) if rests else chance.expovariate(READS_PER_SECOND), self.act)
        running = [id for id, server in world.servers.items() if server.raft is not None]
        if not running:
            return
        if self._server not in running or chance.random() < 0.2:
            self._server = chance.choice(running)
        bytes_max = chance.choice((1, 200, 1 << 20))
        page = world.servers[self._server].read_applied(self._after, bytes_max, from_disk=chance.random() < 0.5)
        self._referee.fed(self._server, self._after, page)
        self._after = page.compacted.index if page.compacted is not None else page.upto
