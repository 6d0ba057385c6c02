"""Costs of a replicated database: rows per second, compared with a local SQLite file that syncs each row.

    python benchmarks/sql_write.py [--seconds 3] [--turns 3] [--rows 1000]

Three nodes in their own processes, with synced logs; the callers are greenlets of the leader's process. Single inserts
with 1 and 64 callers, and executemany, take turns with the same on a file in WAL mode with synchronous=FULL and one
connection. Prints the medians.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
import statistics
import time
from collections.abc import Callable

import gevent
from nodes import IDS, end_all, follow, lead, open_node, start
from run_limits import parse_and_supervise

from geraft.sql import Database
from geraft.testing.cluster import free_addresses

CREATE = "create table if not exists t (id integer primary key, name text, value blob)"
INSERT = "insert into t (name, value) values (?, ?)"
ROW = ("a name", b"v" * 100)


def rate(write: Callable[[], int], callers: int, seconds: float) -> float:
    """Rows per second."""
    count = 0
    began = time.perf_counter()

    def run() -> None:
        nonlocal count
        while time.perf_counter() < began + seconds:
            written = write()  # before the sum is read, as other greenlets change it during the write
            count += written

    gevent.joinall([gevent.spawn(run) for _ in range(callers)], raise_error=True)
    return count / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--rows", type=int, default=1000, help="of each executemany")
    options = parse_and_supervise(parser, megabytes=lambda given: 100 + 200 * given.seconds * given.turns)
    members = dict(zip(IDS, free_addresses(3), strict=True))
    rows = [ROW] * options.rows
    folder = str(options.folder)
    pipes = [start(follow, id, folder, members, Database) for id in IDS[1:]]
    with open_node(IDS[0], folder, members, Database) as db:
        for pipe in pipes:
            pipe.recv()
        lead(db.node)
        db.execute(CREATE)
        local = sqlite3.connect(os.path.join(folder, "local.db"), isolation_level=None)
        local.execute("pragma journal_mode = wal")
        local.execute("pragma synchronous = full")
        local.execute(CREATE)

        def local_many() -> int:
            local.execute("begin")
            local.executemany(INSERT, rows)
            local.execute("commit")
            return len(rows)

        ways: dict[str, tuple[Callable[[], int], int]] = {
            "1 caller": (lambda: db.execute(INSERT, ROW).rowcount, 1),
            "64 callers": (lambda: db.execute(INSERT, ROW).rowcount, 64),
            f"executemany, {len(rows)} rows": (lambda: db.executemany(INSERT, rows).rowcount, 1),
            "local, 1 writer": (lambda: local.execute(INSERT, ROW).rowcount, 1),
            f"local, executemany, {len(rows)} rows": (local_many, 1),
        }
        found: dict[str, list[float]] = {name: [] for name in ways}
        for _ in range(options.turns):
            for name, (write, callers) in ways.items():
                found[name].append(rate(write, callers, options.seconds))
        for name, rates in found.items():
            print(f"{name:32} {statistics.median(rates):10,.0f} rows/s")
        end_all(pipes)


if __name__ == "__main__":
    main()
