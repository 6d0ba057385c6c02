"""Megabytes of uploads that a cluster stores for each second of CPU time. Needs Linux.

    python benchmarks/uploads.py [--rounds 6] [--files 10] [--file-megabytes 5] [--baseline TREE]

Three nodes run in processes of a Django site. A worker that is attached to a follower saves files of random bytes with
GeraftStorage. "baseline" is a cluster whose nodes and worker run the code of another source tree. The clusters take
turns, in an order that is reversed for each round. At the end, each worker reads its files back and compares them.

The CPU time is that of the nodes and the worker together. A turn ends when they are idle again, so it includes the
snapshots that the uploads have caused. Only some rounds have a snapshot, so the result is that of all rounds together.
The rate in MB/s counts only the time until the last file is saved.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

from models import BASELINE, GERAFT, MISSING, Cluster, start_process
from processes import Processes, source_tree
from relay import Relay
from run_limits import MB, parse_and_supervise
from usage import cpu_seconds, wait_until_idle

IDLE_SECONDS = 1.0
DISK_FACTOR = 20
BASELINE_TARGET = 1.5
"""Least megabytes for each CPU second, as a multiple of those of release 0.4.0."""


class Side:
    """A cluster with its worker, and the times of each round."""

    def __init__(self, processes: Processes, folder: Path, tree: Path | None) -> None:
        cluster = Cluster(processes, folder, Relay(), tree)
        self.worker = start_process(processes, "uploader", *cluster.machines({})[0], tree=tree)
        self._pids = [*cluster.pids(), self.worker.pid]
        self.cpu_seconds: list[float] = []
        self.wall_seconds: list[float] = []
        self.worker.ask("upload", 1, 1)  # creates the database
        wait_until_idle(self._pids, IDLE_SECONDS)

    def take_turn(self, files: int, size_bytes: int) -> None:
        cpu_before = cpu_seconds(self._pids)
        began_at = time.monotonic()
        self.worker.ask("upload", files, size_bytes)
        self.wall_seconds.append(time.monotonic() - began_at)
        wait_until_idle(self._pids, IDLE_SECONDS)
        self.cpu_seconds.append(cpu_seconds(self._pids) - cpu_before)


def print_row(title: str, cells: list[str]) -> None:
    print(f"  {title:32}" + "".join(f"{cell:>12}" for cell in cells))


def measure(given: argparse.Namespace) -> None:
    trees = {GERAFT: None} | ({BASELINE: given.baseline} if given.baseline else {})
    round_megabytes = given.files * given.file_megabytes
    with Processes() as processes:
        sides = {name: Side(processes, given.folder / name, tree) for name, tree in trees.items()}
        print_row("MB for each CPU second", list(sides))
        for number in range(given.rounds):
            for name in reversed(sides) if number % 2 else sides:
                sides[name].take_turn(given.files, given.file_megabytes * MB)
            cells = [f"{round_megabytes / side.cpu_seconds[-1]:.1f}" for side in sides.values()]
            print_row(f"  round {number + 1}", cells)
        for name, side in sides.items():
            if wrong := side.worker.ask("audit"):
                raise SystemExit(f"{name}: these files have the wrong content: {wrong}")
    megabytes = given.rounds * round_megabytes
    print_row("  all rounds", [f"{megabytes / sum(side.cpu_seconds):.1f}" for side in sides.values()])
    print_row("MB/s, all rounds", [f"{megabytes / sum(side.wall_seconds):.1f}" for side in sides.values()])
    if BASELINE in sides:
        ratio = sum(sides[BASELINE].cpu_seconds) / sum(sides[GERAFT].cpu_seconds)
        verdict = f"target {BASELINE_TARGET:g}: {'met' if ratio >= BASELINE_TARGET else 'MISSED'}"
        print(f"MB for each CPU second, geraft to baseline: {ratio:.2f}  {verdict}")


def needed_megabytes(given: argparse.Namespace) -> int:
    clusters = 2 if given.baseline else 1
    return 500 + clusters * DISK_FACTOR * given.rounds * given.files * given.file_megabytes


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=6)
    arguments.add_argument("--files", type=int, default=10, help="in each round")
    arguments.add_argument("--file-megabytes", type=int, default=5, help="size of a file")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments, megabytes=needed_megabytes)
    if given.rounds < 1 or given.files < 1 or not 1 <= given.file_megabytes <= 100:
        arguments.error("--rounds and --files must be at least 1, and --file-megabytes 1 to 100")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    load_before = os.getloadavg()[0]
    print(f"{given.rounds} rounds of {given.files} files of {given.file_megabytes} MB")
    measure(given)
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
