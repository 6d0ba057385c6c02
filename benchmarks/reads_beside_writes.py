"""How many `lease` reads of Django's cache stay local while other keys are written: a part of `make bench-pages`.

    python benchmarks/reads_beside_writes.py [--rates 0 20 60 150 400] [--delay-ms 1] [--baseline TREE]

The cluster is that of web_worker.py. A worker that is attached to a follower calls `cache.get` for one key, and
checks the value. It does so from one thread, four threads or four greenlets, with random pauses that allow 500 reads a
second in all. A worker on the leader's machine sets other keys of the same cache at random moments (a Poisson stream),
from eight threads or greenlets. The table shows the rate that it has reached.

"local" and "asked" are the follower's counts of reads that it has answered under its lease and that needed the leader,
as shares of the worker's calls. The figures cover the reads of all rounds. A read after a pause takes longer than one
in the tight loop of web_worker.py.

--baseline adds a cluster that runs the code of another source tree. The two take turns, in an order that is reversed
for each round.
"""

from __future__ import annotations

import argparse
import os
import statistics
from dataclasses import dataclass, field
from itertools import product

from processes import Process, Processes, source_tree
from relay import Relay
from run_limits import parse_and_supervise
from web_worker import LEASE, MISSING, WARM_UP_SECONDS, Site

READERS = {"thread": {"1 thread": 1, "4 threads": 4}, "gevent": {"4 greenlets": 4}}


@dataclass
class Totals:
    """The sums over all rounds for one line of the table."""

    read_seconds: list[float] = field(default_factory=list)
    local: int = 0
    asked: int = 0
    write_rates: list[float] = field(default_factory=list)

    def add_turn(self, workers: dict[str, Process], readers: int, rate: float, seconds: float) -> None:
        workers["follower"].ask("read", readers, WARM_UP_SECONDS)
        workers["leader"].send("write", rate, seconds)
        times, local, asked = workers["follower"].ask("read", readers, seconds)
        self.write_rates.append(workers["leader"].answer() / seconds)
        self.read_seconds += times
        self.local += local
        self.asked += asked

    def format(self) -> str:
        count, times = len(self.read_seconds), sorted(self.read_seconds)
        shares = f"{statistics.fmean(self.write_rates):10.0f}{self.local / count:10.1%}{self.asked / count:10.1%}"
        summary = times[count // 2], statistics.fmean(times), times[int(count * 0.99)]
        return shares + "".join(f"{seconds * 1000:10.3f}" for seconds in summary)


def report(caller: str, relay: Relay, given: argparse.Namespace) -> None:
    trees = {"geraft": None} | ({"baseline": given.baseline} if given.baseline else {})
    with Processes() as processes:
        sites = {name: Site(processes, given.folder / caller / name, caller, relay, trees[name]) for name in trees}
        workers = {name: site.start_workers(LEASE, "paced worker") for name, site in sites.items()}
        for (title, readers), rate in product(READERS[caller].items(), given.rates):
            totals = {name: Totals() for name in sites}
            for number in range(given.rounds):
                for name in reversed(sites) if number % 2 else sites:
                    totals[name].add_turn(workers[name], readers, rate, given.seconds)
            for name in sites:
                print(f"  {title:13}{name:9}{totals[name].format()}")
        if not all(site.has_kept_its_leader() for site in sites.values()):
            raise SystemExit("the leader has changed during the measurement: run it again on an idle machine")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=2)
    arguments.add_argument("--seconds", type=float, default=1.0, help="for each line in each round")
    arguments.add_argument("--rates", type=float, nargs="+", default=[0, 20, 60, 150, 400], help="writes a second")
    arguments.add_argument("--delay-ms", type=float, default=0.0, help="between machines, one way")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments)
    if given.rounds < 1 or not given.seconds >= 0.1 or min(given.rates) < 0 or not 0 <= given.delay_ms <= 100:
        arguments.error("--rounds must be at least 1, --seconds at least 0.1, --rates at least 0, --delay-ms 0 to 100")
    if MISSING:
        raise SystemExit(f"Django or geraft-django is missing: {MISSING}")
    load_before = os.getloadavg()[0]
    relay = Relay(given.delay_ms / 1000)
    print(f"cache.get with leases at a follower, {given.delay_ms:g} ms between the machines; times in ms")
    print(" " * 24 + "".join(f"{title:>10}" for title in ("writes/s", "local", "asked", "median", "mean", "p99")))
    for caller in READERS:
        report(caller, relay, given)
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
