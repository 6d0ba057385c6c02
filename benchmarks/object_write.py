"""Costs of objects: a dict written by 64 callers with bytes, through a method of an object, and as a structure.

    python benchmarks/object_write.py [--callers 64] [--writes 5000] [--turns 15]

Three clusters of three nodes on SQLite share the same three processes. They are written to in short turns, in
alternating order, because the speed of the machine varies. The callers are greenlets of the process that runs all
leaders. Prints writes per second, the CPU time of this process for each, and the medians of the ratios within a turn.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

import gevent
from nodes import IDS, Raw, end_all, lead, start
from run_limits import parse_and_supervise

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

VALUE = "v" * 100


class Table(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    @geraft.command
    def put(self, key: str, value: str) -> None:
        self.values[key] = value


def open_all(id: str, folder: str, members: list[dict[str, str]]) -> tuple[geraft.OpenedNode, Table, Structures]:
    raw = geraft.open(os.path.join(folder, id, "raw"), Raw, id=id, members=members[0])
    table = geraft.open(os.path.join(folder, id, "table"), Table, id=id, members=members[1])
    return raw, table, geraft.open(os.path.join(folder, id, "store"), Structures, id=id, members=members[2])


def follow(pipe: Connection, id: str, folder: str, members: list[dict[str, str]]) -> None:
    raw, *objects = open_all(id, folder, members)
    pipe.send("runs")
    pipe.recv()
    for node in (raw, *(one.node for one in objects)):
        node.stop()


def measure(write: Callable[[int], object], callers: int, writes: int) -> tuple[float, float]:
    """Return writes per second, and the CPU time of this process for each in microseconds."""
    numbers = iter(range(writes))

    def call_on() -> None:
        for number in numbers:
            write(number)

    started, spent = time.perf_counter(), time.process_time()
    gevent.joinall([gevent.spawn(call_on) for _ in range(callers)], raise_error=True)
    seconds, cpu_seconds = time.perf_counter() - started, time.process_time() - spent
    return writes / seconds, cpu_seconds / writes * 1e6


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--callers", type=int, default=64)
    arguments.add_argument("--writes", type=int, default=5_000)
    arguments.add_argument("--turns", type=int, default=15)
    given = parse_and_supervise(arguments)
    addresses = free_addresses(9)
    members = [dict(zip(IDS, addresses[first : first + 3], strict=True)) for first in (0, 3, 6)]
    folder = str(given.folder)
    pipes = [start(follow, id, folder, members) for id in IDS[1:]]
    raw, table, store = open_all(IDS[0], folder, members)
    for pipe in pipes:
        pipe.recv()
    nodes = (raw, table.node, store.node)
    for node in nodes:
        lead(node)
    slow_put = table.with_options(timeout_seconds=30.0).put
    held = store.with_options(timeout_seconds=30.0).dict("values")
    ways: dict[str, Callable[[int], object]] = {
        "apply(bytes)": lambda number: raw.apply(b"key-%d=%s" % (number % 1000, VALUE.encode()), 30.0),
        "table.put()": lambda number: slow_put(f"key-{number % 1000}", VALUE),
        "store.dict()[]": lambda number: held.__setitem__(f"key-{number % 1000}", VALUE),
    }
    for write in ways.values():
        measure(write, given.callers, given.writes)
    measured: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
    for turn in range(given.turns):
        for name in list(ways)[:: 1 if turn % 2 else -1]:
            measured[name].append(measure(ways[name], given.callers, given.writes))
    first = measured["apply(bytes)"]
    for name, turns in measured.items():
        rate, cpu = (statistics.median(column) for column in zip(*turns, strict=True))
        ratios = [(one[0] / other[0], one[1] / other[1]) for one, other in zip(turns, first, strict=True)]
        of_rate, of_cpu = (statistics.median(column) for column in zip(*ratios, strict=True))
        compared = f"{of_rate:.2f} of the rate, {of_cpu:.2f} of the CPU"
        print(f"{name:14s} {rate:8.0f} writes/s, {cpu:.0f} us each; {compared}")
    for node in nodes:
        node.stop()
    end_all(pipes)


if __name__ == "__main__":
    main()
