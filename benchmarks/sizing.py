"""Costs of state: memory and disk for each value, the time of a snapshot and of a restart.

One node with a key-value store, SqliteStorage and synchronous=FULL; 64 threads write. The memory is the growth of the
process, which includes the cache of new entries. Other load on the machine affects only the times.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes import resident_bytes, size_below
from run_limits import parse_and_supervise

from geraft import RaftNode, SqliteStorage, to_raft_app
from geraft.kv import KeyValueApp, list_pairs, put
from geraft.testing.cluster import free_addresses

CALLERS = 64


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--values", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    arguments = parse_and_supervise(
        parser, megabytes=lambda given: 100 + 4 * given.values * (100 + given.value_bytes) / 1e6
    )
    count = arguments.values
    with tempfile.TemporaryDirectory(prefix="geraft-sizing-") as made:
        log, bootstrap = Path(made) / "log.db", {"n1": free_addresses(1)[0]}

        def new_node() -> RaftNode:
            return RaftNode(to_raft_app(KeyValueApp()), SqliteStorage(log), id="n1", bootstrap=bootstrap)

        def write(caller: int) -> None:
            for number in range(caller, count, CALLERS):
                node.apply(put(f"{number:09d}", os.urandom(arguments.value_bytes)), timeout_seconds=60)

        with new_node() as node:
            node.wait_for_leader(60)
            node.apply(put("first", b""), timeout_seconds=60)
            before = resident_bytes()
            with ThreadPoolExecutor(CALLERS) as pool:
                list(pool.map(write, range(CALLERS)))
            print(f"{(resident_bytes() - before) / count:8.0f} bytes of memory for each value")
            print(f"{size_below(Path(made)) / count:8.0f} bytes of log for each write")
            begin = time.perf_counter()
            node.take_snapshot(timeout_seconds=600)
            print(f"{time.perf_counter() - begin:8.2f} s for a snapshot, beside the normal work")
            newest = max((Path(made) / "snapshots").iterdir())
            print(f"{newest.stat().st_size / count:8.0f} bytes of snapshot for each value")
        begin = time.perf_counter()
        with new_node() as node:
            node.read(list_pairs("first"), timeout_seconds=600)
            print(f"{time.perf_counter() - begin:8.2f} s from a start until it answers")


if __name__ == "__main__":
    main()
