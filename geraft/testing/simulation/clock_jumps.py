"""A fault that makes the wall clocks of one or more servers wrong by hours or years for some seconds, and its
checks.

A periodic job has one time slot for each second of the log's wall-clock time. No slot may run twice, however the clocks
jump. Once the clocks are correct again, the log's time must become correct, and the job must continue.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

from geraft.core.entries import EntryTime
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft.testing.simulation.referee import require
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import World

LEAPS_SECONDS = (-1e8, -3600.0, -30.0, 30.0, 3600.0, 1e8)
PAUSE_SECONDS_MAX = 4.0
WRONG_SECONDS_MAX = 7.0
RETURN_SECONDS = 45.0
"""Time limit after the faults until the log's date and time are correct and the job runs again.

It is long because the log's time stands still while it is ahead by less than 30 s.
"""
RIGHT_SECONDS = 12.0
"""Tolerated error of the log's date and time. It is not 0, because an entry is applied some time after it was
written."""


class ClockJumps:
    """Makes wall clocks jump. It has its own random generator, so enabling it does not change the other faults of a
    seed."""

    def __init__(self, world: World, servers: Mapping[str, SimulatedServer]) -> None:
        self._world = world
        self._servers = servers
        self._chance = random.Random(f"clock jumps {world.seed}")
        self._date_seconds = 0.0
        self._memory = MemoryCluster(Structures)
        self._memory.wall_clock = lambda: self._date_seconds
        self._jobs = self._memory.object()
        self._slots: set[int] = set()
        self._last_slot = 0
        self._error_seconds = 0.0

    def begin(self) -> None:
        self._world.at(self._chance.random() * PAUSE_SECONDS_MAX, self._inject)

    def _inject(self) -> None:
        if not self._world.injector.is_active:
            return
        chance = self._chance
        victims = chance.sample(list(self._servers), chance.randint(1, len(self._servers)))
        seconds = chance.choice(LEAPS_SECONDS)
        self._world.log("", f"the wall clocks of {victims} jump by {seconds:.0f} s")
        self._world.count("wall clocks that jump")
        for id in victims:
            self._servers[id].wall_leap_seconds = seconds
        wrong_seconds = chance.random() * WRONG_SECONDS_MAX
        self._world.at(wrong_seconds, self._set_right)
        self._world.at(wrong_seconds + chance.random() * PAUSE_SECONDS_MAX, self._inject)

    def _set_right(self) -> None:
        for server in self._servers.values():
            server.wall_leap_seconds = 0.0

    def applied(self, time: EntryTime) -> None:
        """Run the periodic job if its next time slot is due. Called when an entry is applied for the first time on
        any server."""
        if not time.wall_us:
            return
        date_seconds = time.wall_us / 1e6
        self._world.count("date and time went back", date_seconds < self._date_seconds)
        self._date_seconds = date_seconds
        self._error_seconds = date_seconds - self._world.wall_clock()
        self._memory.seconds = time.elapsed_us / 1e6
        self._memory.pass_time(0.0)
        slot = int(date_seconds)
        if self._jobs.once_slots("job")[0] < slot and len(self._jobs.once_take("job", slot, b"claim", 5.0)) == 2:
            require(slot not in self._slots, f"the job runs twice at {slot}")
            self._slots.add(slot)
            self._last_slot = slot
            self._jobs.once_finish("job", b"claim")

    def describe_problem(self) -> str:
        """Correct all wall clocks, and return what is still wrong with the log's time or the periodic job; "" if
        nothing is."""
        self._set_right()
        if abs(self._error_seconds) > RIGHT_SECONDS:
            return f"date and time are {self._error_seconds:.0f} s ahead though the clocks are right"
        late_seconds = self._world.wall_clock() - self._last_slot
        return f"the job has not run for {late_seconds:.0f} s" if abs(late_seconds) > RIGHT_SECONDS else ""
