"""The whole write path, compared with its parts without Raft (floor.py), in turns on one machine: `make bench`.

    python benchmarks/writes.py [--rounds 3] [--callers 1,8,64,512,2000]

Each figure is the median of the rounds, with minimum and maximum; a ratio is that to the floor of the same round.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from nodes import bench
from run_limits import parse_and_supervise

FLOOR = [sys.executable, str(Path(__file__).parent / "floor.py"), "--json"]


def floor(callers: int) -> dict[str, Any]:
    done = subprocess.run([*FLOOR, "--callers", str(callers)], stdout=subprocess.PIPE, text=True, check=True)
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def spread(values: list[float], digits: int = 0) -> str:
    return f"{statistics.median(values):,.{digits}f} ({min(values):,.{digits}f} to {max(values):,.{digits}f})"


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--callers", default="1,8,64,512,2000")
    given = parse_and_supervise(arguments)
    print("three nodes, SQLite with synchronous=FULL, values of 100 bytes; median (least to most)")
    print(f"{'callers':>7}  {'geraft, writes/s':28}{'floor, writes/s':28}{'ratio':22}geraft, p50 ms")
    for callers in map(int, given.callers.split(",")):
        rounds = []
        for number in range(given.rounds):
            print(f"{callers} callers, round {number + 1} of {given.rounds}", end="\r", file=sys.stderr, flush=True)
            rounds.append((bench("write", "--callers", callers), floor(callers)))
        ours, bare = ([each["operations_per_second"] for each in side] for side in zip(*rounds, strict=True))
        ratios = [one / other for one, other in zip(ours, bare, strict=True)]
        p50 = [one["p50_ms"] for one, _ in rounds]
        print(f"{callers:7}  {spread(ours):28}{spread(bare):28}{spread(ratios, 2):22}{spread(p50, 2)}")
    for consistency in ("linearizable", "lease", "stale"):
        reads = [
            bench("read", "--callers", 64, "--consistency", consistency)["operations_per_second"]
            for _ in range(given.rounds)
        ]
        print(f"{consistency} reads/s, 64 callers: {spread(reads)}")
    outside = [bench("write", "--callers", 64, "--through", "client") for _ in range(given.rounds)]
    print(f"writes/s through Client, 64 callers: {spread([one['operations_per_second'] for one in outside])}")


if __name__ == "__main__":
    main()
