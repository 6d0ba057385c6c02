"""Bytes that a node writes to its disk for a commit that updates one row, beside plain SQLite. Needs Linux.

    python benchmarks/written_bytes.py [--megabytes 2 10 50] [--commits 8000] [--baseline TREE]

Three nodes run in processes of a Django site, and import a database with rows of 1 KB. One worker updates a random row
in each commit. The first half of the commits is not counted, because new files need no cleaning yet. "baseline" is a
cluster that runs the code of another source tree. SQLite runs with a WAL and synchronous = FULL.

The figure is `write_bytes` of /proc/PID/io for the node that writes most. It includes files that are deleted before the
system writes them, so it also holds for a low rate of commits. It lacks the journal of the file system.
"""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path

from large_database import make_file
from models import BASELINE, GERAFT, MISSING, Cluster, sqlite_machine, start_process
from processes import Process, Processes, source_tree
from relay import Relay
from run_limits import parse_and_supervise
from usage import written_bytes

LIMIT_SECONDS = 1200
DISK_FACTOR = 25
DISK_MEGABYTES_FIXED = 1000


def bytes_per_commit(worker: Process, pids: list[int], commits: int) -> float:
    counted = commits // 2
    worker.ask("update_randomly", 0, commits - counted, 1)
    before = {pid: written_bytes(pid) for pid in pids}
    worker.ask("update_randomly", 0, counted, 1)
    return max(written_bytes(pid) - before[pid] for pid in pids) / counted


def measure_cluster(file: Path, tree: Path | None, commits: int) -> float:
    with Processes() as processes:
        cluster = Cluster(processes, file.with_name("cluster"), Relay(), tree)
        if cluster.start_import(file).wait():
            raise SystemExit("the import has failed")
        worker = start_process(processes, "shop", *cluster.machines({})[0], tree=tree)
        figure = bytes_per_commit(worker, cluster.pids(), commits)
    shutil.rmtree(cluster.folder)
    return figure


def measure_sqlite(file: Path, commits: int) -> float:
    with Processes() as processes:
        worker = start_process(processes, "shop", *sqlite_machine(file))
        return bytes_per_commit(worker, [worker.pid], commits)


def print_row(title: str, cells: list[str]) -> None:
    print(f"  {title:24}" + "".join(f"{cell:>12}" for cell in cells), flush=True)


def measure(given: argparse.Namespace) -> None:
    trees = {GERAFT: None} | ({BASELINE: given.baseline} if given.baseline else {})
    print_row("kB for each commit", [*trees, "SQLite"])
    for number, megabytes in enumerate(given.megabytes):
        file = given.folder / f"{number}.sqlite3"
        make_file(file, megabytes, megabytes)
        figures = [measure_cluster(file, tree, given.commits) for tree in trees.values()]
        figures.append(measure_sqlite(file, given.commits))
        print_row(f"database of {megabytes} MB", [f"{figure / 1000:.0f}" for figure in figures])


def needed_megabytes(given: argparse.Namespace) -> int:
    return DISK_MEGABYTES_FIXED + DISK_FACTOR * sum(given.megabytes)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--megabytes", type=int, nargs="+", default=[2, 10, 50], help="sizes of the database")
    arguments.add_argument("--commits", type=int, default=8000, help="use at least 100 for each megabyte")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments, seconds=lambda given: LIMIT_SECONDS, megabytes=needed_megabytes)
    if min(given.megabytes) < 1 or given.commits < 2:
        arguments.error("--megabytes must be at least 1, and --commits at least 2")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    measure(given)


if __name__ == "__main__":
    main()
