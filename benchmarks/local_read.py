"""Reads in the leader's process, compared with direct calls of process_read, on a key-value store with 100-byte values.

    python benchmarks/local_read.py [--reads 20000] [--turns 5]

Prints microseconds per read in the fastest turn of each kind, and the ratio to process_read. The cluster has a single
node, so a linearizable read shows the cost of threads without a network.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

from run_limits import parse_and_supervise

import geraft
from geraft.kv import KeyValueApp, commands
from geraft.testing.cluster import free_addresses


def microseconds(read: Callable[[], object], reads: int) -> float:
    began = time.perf_counter()
    for _ in range(reads):
        read()
    return (time.perf_counter() - began) / reads * 1e6


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--reads", type=int, default=20_000)
    arguments.add_argument("--turns", type=int, default=5)
    given = parse_and_supervise(arguments)
    app, query = KeyValueApp(), commands.get("key")
    members = {"n1": free_addresses(1)[0]}
    with geraft.open(given.folder / "n1", app, id="n1", members=members) as node:
        node.apply(commands.put("key", bytes(100)), 30.0)
        time.sleep(1.0)  # until it has its first lease
        kinds: dict[str, Callable[[], object]] = {
            "process_read": lambda: app.process_read(query),
            "stale": lambda: node.read(query, "stale"),
            "lease": lambda: node.read(query, "lease"),
            "linearizable": lambda: node.read(query),
        }
        fastest = dict.fromkeys(kinds, float("inf"))
        for _ in range(given.turns):
            for kind, read in kinds.items():
                reads = given.reads // 20 if kind == "linearizable" else given.reads
                fastest[kind] = min(fastest[kind], microseconds(read, reads))
    for kind, took in fastest.items():
        print(f"{kind:13}{took:9.1f} us  {took / fastest['process_read']:7.1f}")


if __name__ == "__main__":
    main()
