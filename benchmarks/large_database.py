"""Time, memory and disk space with a large database of geraft.db. Needs Linux.

    python benchmarks/large_database.py [--megabytes 1000] [--small-megabytes 100] [--update-seconds 60] [--tree TREE]

Three nodes run in processes of a Django site, and the workers are attached to a follower. The steps:

import     `geraft db import` takes an SQLite file with rows of 1 KB of random text
settle     the nodes finish their work in the background, until they are idle
updates    a worker changes 100 random rows in each transaction, each on another page; the step ends after
           --update-seconds, but not before the worker has changed 1.2 times as many pages as the database has
kill -9    the other follower is killed, and started again at once; the step ends when it reads the newest version
snapshot   the leader makes a snapshot
restart    as kill -9, but the process exits normally; the times of both steps include the start of Python and Django
migration  Django's schema editor adds a column to the smaller of the two tables, for which it copies the table
join       a fourth member starts with an empty directory; the step ends when a worker there reads the newest version
check      that worker runs PRAGMA integrity_check, and compares the rows with those of the file and the updates

Meanwhile a worker writes to a dict every 20 ms. It also inserts a row as often, except in the import and the migration,
which hold the write lease. No worker writes while the nodes settle.

Before the migration, a second cluster imports --small-megabytes. The leaders of both clusters then take turns to make
a snapshot after one insert. The ratio of these times is the median of the rounds' ratios.

"Directory" is the space on disk of the largest directory of a node, as a multiple of the size of the imported file. It
includes deleted files that are still open, and is sampled ten times a second. Memory is the peak resident size (VmHWM).
A run needs free disk space of 25 times the size of both databases, and 500 MB more.
The exit status is 1 if the data differs, or if a process has used more than 300 MB.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import sqlite3
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from models import GERAFT_DATABASE, MISSING, Cluster, start_process
from processes import Process, Processes, source_tree
from relay import Relay
from run_limits import MB, parse_and_supervise
from usage import Sampler, sizes_below, wait_until_idle

from geraft import Client
from geraft.testing.cluster import free_addresses

MEMORY_BYTES_MAX = 300 * MB
DIRECTORY_TARGET = 2.0
PEAK_DIRECTORY_TARGET = 2.5
SNAPSHOT_TARGET = 2.0
"""Longest time of a snapshot after a small change, as a multiple of the time with the small database."""

PAGE_BYTES = 4096
ROWS_PER_MB = MB / 1024
"""A page holds four rows."""
UPDATED_PAGES_FACTOR = 1.2
DISK_FACTOR = 25
DISK_MEGABYTES_FIXED = 500
LIMIT_SECONDS = 900
IDLE_SECONDS = 3.0
STEP_SECONDS = 3600
NEW_ID = "n4"

COLUMNS = "customer integer NOT NULL, edits integer NOT NULL, note text NOT NULL"
SCHEMA = f"""
PRAGMA journal_mode = OFF;
CREATE TABLE bench_visit (id integer NOT NULL PRIMARY KEY AUTOINCREMENT);
CREATE TABLE bench_order (id integer NOT NULL PRIMARY KEY AUTOINCREMENT, {COLUMNS});
CREATE TABLE bench_archive (id integer NOT NULL PRIMARY KEY, {COLUMNS});
CREATE INDEX bench_order_customer ON bench_order (customer);
"""
FILL = """WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT ?)
INSERT INTO {} SELECT n, n * 7919 % 100000, 0, hex(randomblob(490)) FROM numbers"""
SUMMARY = """
SELECT count(*), sum(customer), sum(id * unicode(note) + instr(note, 'ABC') + unicode(substr(note, -1))), sum(edits)
FROM (SELECT id, customer, edits, note FROM bench_order UNION ALL SELECT id, customer, edits, note FROM bench_archive)
"""


def make_file(path: Path, megabytes: int, table_megabytes: int) -> list[int]:
    """Write the file that is imported, and return the summary of its rows."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as file:
        file.executescript(SCHEMA)
        for table, size in (("bench_order", table_megabytes), ("bench_archive", megabytes - table_megabytes)):
            file.execute(FILL.format(table), (round(size * ROWS_PER_MB),))
        return list(file.execute(SUMMARY).fetchone())


def time_snapshot(cluster: Cluster) -> float:
    """Let the leader make a snapshot, and return the seconds that it took."""
    with Client(list(cluster.members.values())) as client:
        client.status()  # connects
        began_at = time.monotonic()
        client.take_snapshot(cluster.members[cluster.leader], timeout_seconds=STEP_SECONDS)
        return time.monotonic() - began_at


def print_row(title: str, *cells: str) -> None:
    widths = (10, 20, 16, 19, 7, 7)
    print(f"  {title:10}" + "".join(f"{cell:>{width}}" for cell, width in zip(cells, widths, strict=True)))


def print_target(title: str, figure: float, target: float) -> None:
    print(f"  {title:54}{figure:6.2f}  target {target:g}: {'met' if figure <= target else 'MISSED'}")


class Trial:
    """The cluster with its workers. Each step prints a row of the table."""

    def __init__(self, processes: Processes, file: Path, given: argparse.Namespace) -> None:
        self._processes, self._file, self._given = processes, file, given
        self._data_bytes = file.stat().st_size
        self.cluster = Cluster(processes, given.folder / "large", Relay(), given.tree)
        self.sampler = processes.enter_context(Sampler(self.cluster.folder))
        for id, node in self.cluster.nodes.items():
            self.sampler.pids[f"node {id}" + " (leader)" * (id == self.cluster.leader)] = node.pid
        self._site = self.cluster.site(self.cluster.follower, "attach")
        self._prober = self._start("worker with small writes", "shop", self._site)
        self._directory: dict[str, list[float]] = {}
        """The samples of the largest directory as multiples of the data, by step."""
        self._slowest_write_seconds = 0.0

    def _start(self, title: str, kind: str, site: dict[str, object]) -> Process:
        process = start_process(self._processes, kind, GERAFT_DATABASE, site, tree=self._given.tree)
        self.sampler.pids[title] = process.pid
        return process

    @contextlib.contextmanager
    def _step(self, title: str, *probes: str) -> Iterator[None]:
        self._prober.ask("start_probes", *probes)
        first_sample = len(self.sampler.directory_bytes)
        began_at = time.monotonic()
        yield
        seconds = time.monotonic() - began_at
        slowest = self._prober.ask("stop_probes")
        self._slowest_write_seconds = max([self._slowest_write_seconds, *slowest.values()])
        waits = [f"{slowest[name] * 1000:.0f} ms" if name in slowest else "" for name in ("structure", "database")]
        self.sampler.sample()
        samples = [size_bytes / self._data_bytes for size_bytes in self.sampler.directory_bytes[first_sample:]]
        self._directory[title] = samples
        sizes = [f"{figure:.2f}" for figure in (statistics.median(samples), max(samples), samples[-1])]
        print_row(title, f"{seconds:.1f} s", *waits, *sizes)

    def run(self, summary: list[int]) -> None:
        print_row("step", "time", "slowest dict write", "slowest insert", "directory: median", "peak", "end")
        with self._step("import", "structure"):
            self._import()
        with self._step("settle"):
            wait_until_idle(self.cluster.pids(), IDLE_SECONDS)
        worker = self._start("worker with updates and the migration", "shop", self._site)
        least_rows = round(UPDATED_PAGES_FACTOR * self._data_bytes / PAGE_BYTES)
        with self._step("updates", "structure", "database"):
            edits = worker.ask("update_randomly", self._given.update_seconds, least_rows)
        with self._step("kill -9", "structure", "database"):
            self.cluster.nodes[self.cluster.other_follower].kill()
            self._restart()
        with self._step("snapshot", "structure", "database"):
            time_snapshot(self.cluster)
        with self._step("restart", "structure", "database"):
            self.cluster.nodes[self.cluster.other_follower].stop()
            self._restart()
        small_seconds, large_seconds = self._time_small_snapshots()
        with self._step("migration", "structure"):
            worker.ask("migrate")
        with self._step("join", "structure", "database"):
            reader = self._join()
        with self._step("check", "structure", "database"):
            queries = "PRAGMA integrity_check", SUMMARY, "SELECT min(priority), max(priority) FROM bench_order"
            found = [reader.ask("query", query) for query in queries]
        if found != (expected := [["ok"], [*summary[:-1], edits], [7, 7]]):
            raise SystemExit(f"the new member has {found}, and should have {expected}")
        print(
            f"the updates have changed {edits:,} pages, or {edits * PAGE_BYTES / self._data_bytes:.1f} times the data"
        )
        print(f"slowest write of all steps: {self._slowest_write_seconds * 1000:.0f} ms")
        self._print_targets(small_seconds, large_seconds)

    def _import(self) -> None:
        process = self.cluster.start_import(self._file)
        self.sampler.pids["geraft db import"] = process.pid
        if process.wait():
            raise SystemExit("the import has failed")
        del self.sampler.pids["geraft db import"]
        self._file.unlink()

    def _restart(self) -> None:
        """Start the node of the other follower again, and block until its process has read the newest version."""
        id = self.cluster.other_follower
        site = self.cluster.site(id, "own") | {"OPEN_TIMEOUT_SECONDS": STEP_SECONDS}
        self.cluster.nodes[id] = self._start(f"node {id}", "shop", site)
        self.cluster.nodes[id].ask("wait_until_readable", STEP_SECONDS)

    def _time_small_snapshots(self) -> tuple[list[float], list[float]]:
        """Return the seconds of each snapshot after one insert: with the small database, and with the large one."""
        given = self._given
        make_file(self._file, given.small_megabytes, given.small_megabytes)
        with Processes() as processes:
            small = Cluster(processes, given.folder / "small", Relay(), given.tree)
            if small.start_import(self._file).wait():
                raise SystemExit("the import of the small database has failed")
            writer = start_process(processes, "shop", *small.machines({})[0], tree=given.tree)
            writers = {small: writer, self.cluster: self._prober}
            time_snapshot(small)  # or the first round would include the import
            wait_until_idle(small.pids() + self.cluster.pids(), IDLE_SECONDS)
            seconds: dict[Cluster, list[float]] = {cluster: [] for cluster in writers}
            for number in range(given.rounds):
                for cluster in reversed(writers) if number % 2 else writers:
                    writers[cluster].ask("visit")
                    seconds[cluster].append(time_snapshot(cluster))
        shutil.rmtree(small.folder)
        self._file.unlink()
        return seconds[small], seconds[self.cluster]

    def _join(self) -> Process:
        """Start a new member, and return a worker of it that has read the newest version."""
        (address,) = free_addresses(1)
        site = {"DIRECTORY": str(self.cluster.folder / NEW_ID), "OPEN_TIMEOUT_SECONDS": STEP_SECONDS}
        joining = {"ROLE": "own", "LISTEN": address, "JOIN": list(self.cluster.members.values())}
        self._start(f"node {NEW_ID} (new)", "node", site | joining)
        reader = self._start("worker with the check", "shop", site | {"ROLE": "attach"})
        reader.ask("wait_until_readable", STEP_SECONDS)
        return reader

    def _print_targets(self, small_seconds: list[float], large_seconds: list[float]) -> None:
        small, large = self._given.small_megabytes, self._given.megabytes
        for megabytes, seconds in ((small, small_seconds), (large, large_seconds)):
            times = f"{statistics.median(seconds):.3f} s ({min(seconds):.3f} to {max(seconds):.3f})"
            print(f"a snapshot after one insert, at {megabytes} MB: {times}")
        directory = self._directory
        peak = max(directory["import"] + directory["settle"] + directory["updates"])
        ratio = statistics.median(one / other for one, other in zip(large_seconds, small_seconds, strict=True))
        print("targets")
        print_target("directory / data, after the import has settled", directory["settle"][-1], DIRECTORY_TARGET)
        print_target(
            "directory / data, median under updates", statistics.median(directory["updates"]), DIRECTORY_TARGET
        )
        print_target("directory / data, peak of import and updates", peak, PEAK_DIRECTORY_TARGET)
        print_target(f"snapshot after one insert, {large} MB / {small} MB", ratio, SNAPSHOT_TARGET)


def measure(given: argparse.Namespace) -> int:
    """Print all figures; return the peak memory of the largest process in bytes."""
    with Processes() as processes:
        summary = make_file(file := given.folder / "db.sqlite3", given.megabytes, given.table_megabytes)
        print(f"a database of {file.stat().st_size / MB:.0f} MB, with a table of {given.table_megabytes} MB")
        trial = Trial(processes, file, given)
        try:
            trial.run(summary)
        finally:
            print("peak memory and descriptors")
            for title, size_bytes in sorted(trial.sampler.memory_bytes.copy().items()):
                print(f"  {title:40}{size_bytes / MB:6.0f} MB{trial.sampler.descriptors[title]:6}")
        directory = trial.cluster.folder / trial.cluster.leader
        parts: Counter[str] = Counter()
        for path, size_bytes in sizes_below(directory).items():
            parts[path.relative_to(directory).parts[0]] += size_bytes
        listed = ", ".join(f"{part} {size / MB:.0f} MB" for part, size in parts.most_common() if size >= MB)
        print(f"files of {directory.name} at the end: {listed}\nelections: {trial.cluster.count_elections()}")
        return max(trial.sampler.memory_bytes.values())


def needed_megabytes(given: argparse.Namespace) -> int:
    return DISK_MEGABYTES_FIXED + DISK_FACTOR * (given.megabytes + given.small_megabytes)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--megabytes", type=int, default=1000, help="size of the database")
    arguments.add_argument(
        "--table-megabytes", type=int, help="size of the table that is rebuilt; by default a quarter"
    )
    arguments.add_argument("--small-megabytes", type=int, default=100, help="size of the database for comparison")
    arguments.add_argument("--update-seconds", type=float, default=60, help="least duration of the updates")
    arguments.add_argument("--rounds", type=int, default=3, help="of snapshots after one insert")
    arguments.add_argument("--tree", type=source_tree, help="measure the source of another version of geraft instead")
    given = parse_and_supervise(arguments, seconds=lambda given: LIMIT_SECONDS, megabytes=needed_megabytes)
    if given.table_megabytes is None:
        given.table_megabytes = max(given.megabytes // 4, 1)
    if not 1 <= given.table_megabytes <= given.megabytes:
        arguments.error("--table-megabytes must be at least 1, and at most --megabytes")
    if given.small_megabytes < 1 or given.rounds < 1:
        arguments.error("--small-megabytes and --rounds must be at least 1")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    load_before = os.getloadavg()[0]
    peak_bytes = measure(given)
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")
    if peak_bytes > MEMORY_BYTES_MAX:
        raise SystemExit(f"a process has used {peak_bytes / MB:.0f} MB; the target is {MEMORY_BYTES_MAX / MB:.0f} MB")


if __name__ == "__main__":
    main()
