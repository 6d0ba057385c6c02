"""Simulate clusters whose code is broken in one place: python broken_clusters.py FILE.

FILE has a JSON list of [file below geraft/, old text, new text, first seed, last seed, nodes, step, other arguments of
Simulation, seed to try first or null, CPU seconds for the search of a seed that finds the fault sooner]. A step of 5
from 4 on selects the seeds in which the members change. The argument `faults` is a list of the only kinds of faults
that occur. Prints a line of JSON for each, in order: [the seed that found the fault or null, the violation, CPU
seconds].
"""

from __future__ import annotations

import json
import signal
import sys
import time
from dataclasses import fields
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "helpers"))

from broken_package import ROOT, break_in_one_place, in_a_fork, may_be_broken


class TooLate(BaseException):
    """Another seed has found the fault in less time. Not an Exception, as a simulation may catch those."""


def give_up(*_: object) -> None:
    raise TooLate


def campaign(
    file: str,
    old: str,
    new: str,
    first: int,
    last: int,
    nodes: int,
    step: int,
    arguments: dict[str, Any],
    likely: int | None,
    search_seconds: float,
) -> tuple[int | None, str, float]:
    """Return the seed that finds the fault: the likely one, or else the first; or the fastest one that can be found in
    the time for the search."""
    break_in_one_place(file, old, new)
    from geraft.testing.simulation import Faults, Simulation, SimulationFailed

    if kinds := arguments.get("faults"):
        arguments["faults"] = Faults(
            **{kind.name: kind.name in kinds for kind in fields(Faults) if type(kind.default) is bool}
        )
    signal.signal(signal.SIGVTALRM, give_up)
    found: tuple[int | None, str] = None, ""
    least_seconds = 0.0
    seeds = range(first, last + 1, step)
    for seed in [likely, *seeds] if likely in seeds else seeds:
        began = time.process_time()
        signal.setitimer(signal.ITIMER_VIRTUAL, least_seconds)  # no limit until a first seed is found
        try:
            Simulation(seed, nodes=nodes, **arguments).run(replay=False)
        except SimulationFailed as failure:
            found, least_seconds = (seed, failure.reason), time.process_time() - began
        except TooLate:
            pass
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
        if found[0] is not None and time.process_time() >= search_seconds:
            break
    return *found, round(time.process_time(), 2)


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    import geraft.testing.simulation  # noqa: F401  (loaded once, for every fork)

    may_be_broken()
    for job in json.loads(Path(sys.argv[1]).read_text()):
        result: Any = in_a_fork(campaign, *job)
        print(json.dumps([None, result, 0.0] if isinstance(result, str) else result), flush=True)
