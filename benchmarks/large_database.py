"""Time, memory and disk space with a large database of geraft.db. Needs Linux.

    python benchmarks/large_database.py [--megabytes 50] [--table-megabytes 12] [--limit-seconds 280]

Three nodes run in processes of a Django site, and the workers are attached to a follower. The steps:

import     `geraft db import` takes an SQLite file with rows of 1 KB of random text
migration  Django's schema editor adds a column to the smaller of its two tables, for which it copies the table
snapshot   the leader makes a snapshot
join       a fourth member starts with an empty directory; the step ends when a worker there reads the newest version
check      that worker runs PRAGMA integrity_check, and compares the rows with those of the file

Meanwhile a worker writes to a dict every 20 ms. It also inserts a row as often, except in the first two steps, which
hold the write lease. Memory is the peak resident size (VmHWM). The sizes of files are sampled ten times a second.
A run needs free disk space of 25 times the size of the database, and 500 MB more.
The exit status is 1 if the data differs, or if a process has used more than 300 MB.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from models import GERAFT_DATABASE, MISSING, Cluster, start_process
from relay import Relay
from run_limits import parse_and_supervise
from web_worker import Process, Processes

from geraft.testing.cluster import free_addresses

MB = 1_000_000
MEMORY_BYTES_MAX = 300 * MB
ROWS_PER_MB = MB / 1024
"""A page of 4 KiB holds four rows."""
DISK_FACTOR = 25
DISK_MEGABYTES_FIXED = 500
LIMIT_SECONDS = 280
"""Leaves time for the clean-up within five minutes."""
SAMPLE_SECONDS = 0.1
STEP_SECONDS = 3600
NEW_ID = "n4"

SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE bench_visit (id integer NOT NULL PRIMARY KEY AUTOINCREMENT);
CREATE TABLE bench_order (id integer NOT NULL PRIMARY KEY AUTOINCREMENT, customer integer NOT NULL, note text NOT NULL);
CREATE TABLE bench_archive (id integer NOT NULL PRIMARY KEY, customer integer NOT NULL, note text NOT NULL);
CREATE INDEX bench_order_customer ON bench_order (customer);
"""
FILL = """WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT ?)
INSERT INTO {} SELECT n, n * 7919 % 100000, hex(randomblob(490)) FROM numbers"""
SUMMARY = """SELECT count(*), sum(customer), sum(id * unicode(note) + instr(note, 'ABC') + unicode(substr(note, -1)))
FROM (SELECT id, customer, note FROM bench_order UNION ALL SELECT id, customer, note FROM bench_archive)"""


def make_file(path: Path, megabytes: int, table_megabytes: int) -> list[int]:
    """Write the file that is imported, and return the summary of its rows."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as file:
        file.executescript(SCHEMA)
        for table, size in (("bench_order", table_megabytes), ("bench_archive", megabytes - table_megabytes)):
            file.execute(FILL.format(table), (round(size * ROWS_PER_MB),))
        return list(file.execute(SUMMARY).fetchone())


class Sampler(threading.Thread):
    """Records the peak memory of processes, and the peak sizes of the files in the nodes' directories."""

    def __init__(self, folder: Path) -> None:
        super().__init__(daemon=True)
        self._folder = folder
        self.pids: dict[str, int] = {}
        self.memory_bytes: Counter[str] = Counter()
        self.file_bytes: Counter[str] = Counter()
        """The largest "wal" of a page store, and the largest "directory" of a node, since the last clear()."""
        self.total_bytes = 0
        """The peak size of all files of the run."""
        self.start()

    def run(self) -> None:
        while True:
            self.sample()
            time.sleep(SAMPLE_SECONDS)  # files have no peak size that could be read at the end

    def sample(self) -> None:
        for name, pid in self.pids.copy().items():
            with contextlib.suppress(OSError):
                if found := re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
                    self.memory_bytes[name] = int(found[1]) * 1024
        all_sizes = sizes_below(self._folder)
        self.total_bytes = max(self.total_bytes, sum(all_sizes.values()))
        for directory in self._folder.glob("n?"):
            sizes = {path: size for path, size in all_sizes.items() if directory in path.parents}
            wal_bytes = max((size for path, size in sizes.items() if path.name.endswith(".pages-wal")), default=0)
            self.file_bytes |= Counter(wal=wal_bytes, directory=sum(sizes.values()))


def sizes_below(directory: Path) -> dict[Path, int]:
    """Return the bytes on disk of each file."""
    sizes = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
                sizes[Path(parent, name)] = Path(parent, name).lstat().st_blocks * 512
    return sizes


class Trial:
    """The cluster with its workers. Each step prints a row of the table."""

    def __init__(self, processes: Processes, folder: Path) -> None:
        self._processes, self._folder = processes, folder
        self.sampler, self.cluster = Sampler(folder), Cluster(processes, folder, Relay())
        for id, node in self.cluster.nodes.items():
            self.sampler.pids[f"node {id}" + " (leader)" * (id == self.cluster.leader)] = node.pid
        self._site = self.cluster.site(self.cluster.follower, "attach")
        self._prober = self._start("worker with small writes", "shop", self._site)

    def _start(self, title: str, kind: str, site: dict[str, object]) -> Process:
        process = start_process(self._processes, kind, GERAFT_DATABASE, site)
        self.sampler.pids[title] = process.pid
        return process

    def _run_command(self, title: str, *arguments: str) -> None:
        command = [sys.executable, "-m", "geraft", *arguments]
        process = self._processes.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.sampler.pids[title] = process.pid
        output, _ = process.communicate()
        del self.sampler.pids[title]
        if process.returncode:
            raise SystemExit(f"{title} failed: {output}")

    @contextlib.contextmanager
    def _step(self, title: str, *probes: str) -> Iterator[None]:
        self._prober.ask("start_probes", *probes)
        self.sampler.file_bytes = Counter()
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        slowest = {name: f"{seconds * 1000:.0f} ms" for name, seconds in self._prober.ask("stop_probes").items()}
        self.sampler.sample()
        sizes = [f"{self.sampler.file_bytes[name] / MB:.0f} MB" for name in ("wal", "directory")]
        print_row(title, f"{seconds:.1f} s", slowest["structure"], slowest.get("database", ""), *sizes)

    def run(self, file: Path, summary: list[int]) -> None:
        print_row("step", "time", "slowest dict write", "slowest insert", "largest WAL", "largest directory")
        with self._step("import", "structure"):
            self._run_command("geraft db import", "db", "import", str(file), "--data-dir", self._site["DIRECTORY"])
        file.unlink()
        migrator = self._start("worker with the migration", "shop", self._site)
        with self._step("migration", "structure"):
            migrator.ask("migrate")
        with self._step("snapshot", "structure", "database"):
            address = self.cluster.members[self.cluster.leader]
            self._run_command("geraft snapshot", "snapshot", address, "--timeout", str(STEP_SECONDS))
        with self._step("join", "structure", "database"):
            reader = self._join()
        with self._step("check", "structure", "database"):
            queries = "PRAGMA integrity_check", SUMMARY, "SELECT min(priority), max(priority) FROM bench_order"
            found, expected = [reader.ask("query", query) for query in queries], [["ok"], summary, [7, 7]]
        if found != expected:
            raise SystemExit(f"the new member has {found}, and should have {expected}")

    def _join(self) -> Process:
        """Start a new member, and return a worker of it that has read the newest version."""
        (address,) = free_addresses(1)
        site = {"DIRECTORY": str(self._folder / NEW_ID), "OPEN_TIMEOUT_SECONDS": STEP_SECONDS}
        joining = {"ROLE": "own", "LISTEN": address, "JOIN": list(self.cluster.members.values())}
        self._start(f"node {NEW_ID} (new)", "node", site | joining)
        reader = self._start("worker with the check", "shop", site | {"ROLE": "attach"})
        reader.ask("wait_until_readable", STEP_SECONDS)
        return reader


def print_row(title: str, *cells: str) -> None:
    print(f"  {title:10}{cells[0]:>10}" + "".join(f"{cell:>20}" for cell in cells[1:]), flush=True)


def measure(folder: Path, megabytes: int, table_megabytes: int) -> int:
    """Print all figures; return the peak memory of the largest process in bytes."""
    with Processes() as processes:
        summary = make_file(file := folder / "db.sqlite3", megabytes, table_megabytes)
        print(f"a database of {file.stat().st_size / MB:.0f} MB, with a table of {table_megabytes} MB", flush=True)
        trial = Trial(processes, folder)
        try:
            trial.run(file, summary)
        finally:
            print("peak memory")
            for title, size_bytes in sorted(trial.sampler.memory_bytes.copy().items()):
                print(f"  {title:30}{size_bytes / MB:6.0f} MB")
        directory = folder / trial.cluster.leader
        parts: Counter[str] = Counter()
        for path, size_bytes in sizes_below(directory).items():
            parts[path.relative_to(directory).parts[0]] += size_bytes
        listed = ", ".join(f"{part} {size / MB:.0f} MB" for part, size in parts.most_common() if size >= MB)
        print(f"files of {directory.name} at the end: {listed}\nelections: {trial.cluster.count_elections()}")
        print(f"peak size of all files: {trial.sampler.total_bytes / MB:.0f} MB")
        return max(trial.sampler.memory_bytes.values())


def needed_megabytes(given: argparse.Namespace) -> int:
    return DISK_MEGABYTES_FIXED + DISK_FACTOR * given.megabytes


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--megabytes", type=int, default=50, help="size of the database")
    arguments.add_argument("--table-megabytes", type=int, default=12, help="size of the table that is rebuilt")
    given = parse_and_supervise(arguments, seconds=lambda given: LIMIT_SECONDS, megabytes=needed_megabytes)
    if not 1 <= given.table_megabytes <= given.megabytes:
        arguments.error("--table-megabytes must be at least 1, and at most --megabytes")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    load_before = os.getloadavg()[0]
    peak_bytes = measure(given.folder, given.megabytes, given.table_megabytes)
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")
    if peak_bytes > MEMORY_BYTES_MAX:
        raise SystemExit(f"a process has used {peak_bytes / MB:.0f} MB; the target is {MEMORY_BYTES_MAX / MB:.0f} MB")


if __name__ == "__main__":
    main()
