"""Chooses the seeds for the campaign of test_simulation.py. Those in campaign.json together reach all required
situations.

Most seeds reach what others have reached: some thirty run the same lines in the same order as two hundred do, except
for one step in 250. After a change of the code the chosen seeds may miss a rare situation, and the test then tries
others until it has reached all. `python tests/simulation/campaign.py` chooses better seeds and rewrites the file, in
some ten minutes.
"""

from __future__ import annotations

import json
import random
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from geraft.testing.simulation import SITUATIONS, Faults, Simulation

CHOSEN = Path(__file__).with_suffix(".json")
ROOMS = tuple(
    str(Path(__file__).resolve().parents[2] / "geraft" / room) for room in ("core", "runtime", "storage", "threads")
)
WANTED = (
    *SITUATIONS,
    "a node is quiescent",
    "crash between two effects",
    "node that ended in a process that lives",
    "leader whose node ended while all were quiescent",
    "leader that stood still while all were quiescent",
)
"""Situations that the campaign must reach."""
ENOUGH = 0.996
"""Required share of the steps between lines. The last ones would take as much time as all others."""


class Play(NamedTuple):
    """One simulation with its faults. members: whether members change all the time."""

    seed: int
    nodes: int = 3
    seconds: float = 20.0
    members: bool = False
    quiescent: bool = False

    def simulation(self) -> Simulation:
        faults = replace(Faults.drawn(random.Random(self.seed)), members=True, per_second=3.0) if self.members else None
        return Simulation(self.seed, nodes=self.nodes, seconds=self.seconds, faults=faults, quiescent=self.quiescent)


CANDIDATES = (
    *(Play(seed, 1, 10.0) for seed in range(1, 9)),
    *(Play(seed, 5, 10.0) for seed in range(1, 9)),
    *(Play(seed, 3, 15.0, members=True) for seed in range(40)),
    *(Play(seed, 5 if seed % 3 == 0 else 3, quiescent=True) for seed in range(1, 33)),
    *(Play(seed) for seed in range(100, 220)),
)


def chosen() -> list[Play]:
    return [Play(*play) for play in json.loads(CHOSEN.read_text())]


def met_in(play: Play) -> tuple[float, frozenset[Any]]:
    """Return the CPU seconds, and what was reached: situations, and steps from one line to the next."""
    seen: set[Any] = set()

    def called(frame: FrameType, event: str, _: object) -> Any:
        file, last = frame.f_code.co_filename, -frame.f_code.co_firstlineno
        if not file.startswith(ROOMS):
            return None

        def went_on(frame: FrameType, event: str, _: object) -> Any:
            nonlocal last
            if event == "line":
                seen.add((file, last, frame.f_lineno))
                last = frame.f_lineno
            return went_on

        return went_on

    simulation = play.simulation()
    began = time.process_time()
    sys.settrace(called)
    try:
        counters = simulation.run().counters
    finally:
        sys.settrace(None)
    return time.process_time() - began, frozenset(seen) | {name for name, count in counters.items() if count}


def choose(met: dict[Play, tuple[float, frozenset[Any]]]) -> Iterable[Play]:
    """Choose the simulation that adds most for its time, again and again until the share is reached."""
    everything = frozenset().union(*(seen for _, seen in met.values()))
    left = set(everything)
    while left & set(WANTED) or len(left) > (1 - ENOUGH) * len(everything):
        best = max(met, key=lambda play: len(met[play][1] & left) / (met[play][0] + 0.1))
        left -= met[best][1]
        yield best


if __name__ == "__main__":
    with ProcessPoolExecutor() as pool:
        found = dict(zip(CANDIDATES, pool.map(met_in, CANDIDATES), strict=True))
    lines = ",\n ".join(json.dumps(play) for play in choose(found))
    CHOSEN.write_text(f"[{lines}]\n")
