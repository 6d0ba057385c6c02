"""Costs by number of values, size of values, and number of nodes.

    python benchmarks/scaling.py [--values 1000,10000,100000,1000000] [--plot docs/about/growth.svg]

First, one node with a key-value store on SQLite with synchronous=FULL gets more and more values of 100 bytes under
different keys, a thousand at a time. Prints the rate, memory and disk space, the time of a snapshot, and the time from
a start until the node answers. Then `geraft bench write` runs with 64 callers.

--plot: also draw a figure, which needs matplotlib.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from nodes import bench, open_node, resident_bytes, size_below, start
from run_limits import parse_and_supervise

from geraft.errors import GeraftError
from geraft.kv import KeyValueApp, get, put
from geraft.testing.cluster import free_addresses

MB = 1_000_000
AT_A_TIME = 1000
WRITERS = 4
VALUE_BYTES = (10, 100, 1_000, 10_000, 100_000, 1_000_000)
NODES = (1, 3, 5, 7)

Points = list[tuple[int, float]]


def grow(pipe: Connection, folder: str, members: dict[str, str], first: int, last: int) -> None:
    """Start the node, which has `first` values, and write more until it has `last`."""
    began = time.perf_counter()
    with open_node("n1", folder, members, KeyValueApp) as node:
        node.read(get("0"), timeout_seconds=600)
        found = {"start_seconds": time.perf_counter() - began}

        def write(number: int) -> None:
            commands = [put(str(one), os.urandom(100)) for one in range(number, min(number + AT_A_TIME, last))]
            answers = node.apply_many(commands, timeout_seconds=600)
            if failed := [one for one in answers if isinstance(one, GeraftError)]:
                raise failed[0]

        if last > first:
            began = time.perf_counter()
            with ThreadPoolExecutor(WRITERS) as pool:
                list(pool.map(write, range(first, last, AT_A_TIME)))
            found["writes_per_second"] = (last - first) / (time.perf_counter() - began)
            began = time.perf_counter()
            node.take_snapshot(600)
            found["snapshot_seconds"] = time.perf_counter() - began
            newest = max((Path(folder) / "n1").rglob("snapshots/*"), key=lambda file: file.stat().st_mtime)
            found["snapshot_bytes"] = newest.stat().st_size
            found["disk_bytes"] = size_below(Path(folder))
            found["memory_bytes"] = resident_bytes()
    pipe.send(found)


def grown(sizes: list[int]) -> list[dict[str, Any]]:
    rows = []
    with tempfile.TemporaryDirectory() as made:
        members = {"n1": free_addresses(1)[0]}
        for first, last in zip([0, *sizes], [*sizes, sizes[-1]], strict=True):
            found = start(grow, made, members, first, last).recv()
            if rows:
                rows[-1]["start_seconds"] = found["start_seconds"]
            if last > first:
                rows.append({**found, "values": last})
    print("  values   writes/s  memory MB  disk MB  snapshot MB/s  start s")
    for row in rows:
        speed = row["snapshot_bytes"] / MB / row["snapshot_seconds"]
        print(
            f"{row['values']:8,}{row['writes_per_second']:11,.0f}{row['memory_bytes'] / MB:11,.0f}"
            f"{row['disk_bytes'] / MB:9,.0f}{speed:15,.0f}{row['start_seconds']:9.2f}"
        )
    return rows


def by_value_size() -> Points:
    rows = []
    print("\nvalue bytes   writes/s     MB/s")
    for size in VALUE_BYTES:
        rate = bench("write", "--value-bytes", size, "--operations", min(40_000, 400 * MB // max(size, 1000) // 4))
        rows.append((size, rate["operations_per_second"]))
        print(f"{size:11,}{rows[-1][1]:11,.0f}{rows[-1][1] * size / MB:9,.1f}")
    return rows


def by_nodes() -> Points:
    rows = []
    print("\nnodes   writes/s, all on this machine")
    for nodes in NODES:
        rows.append((nodes, bench("write", "--nodes", nodes, "--operations", 30_000)["operations_per_second"]))
        print(f"{nodes:5}{rows[-1][1]:11,.0f}")
    return rows


def draw(path: str, curves: dict[str, Points]) -> None:
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "geraft", "font.size": 9})
    from matplotlib import pyplot

    figure, places = pyplot.subplots(2, 2, figsize=(8, 5.5), layout="constrained")
    for place, (title, points) in zip(places.flat, curves.items(), strict=True):
        place.plot([x for x, _ in points], [y for _, y in points], marker="o", color="#2b6cb0")
        place.set_title(title, fontsize=9)
        place.set_ylim(0, 1.1 * max(y for _, y in points))
        place.grid(alpha=0.3)
        if points[-1][0] > 100:
            place.set_xscale("log")
    figure.savefig(path, metadata={"Date": None})


def numbers(text: str) -> list[int]:
    return [int(one) for one in text.split(",")]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--values", type=numbers, default="1000,10000,100000,1000000")
    arguments.add_argument("--plot", default="", metavar="FILE")
    given = parse_and_supervise(arguments, megabytes=lambda given: 2000 + max(given.values) / 1000)
    rows, sizes, nodes = grown(given.values), by_value_size(), by_nodes()
    if given.plot:
        draw(
            given.plot,
            {
                "writes/s, by the values that the node holds": [
                    (row["values"], row["writes_per_second"]) for row in rows
                ],
                "seconds from a start until it answers": [(row["values"], row["start_seconds"]) for row in rows],
                "MB/s, by the bytes of a value": [(size, size * rate / MB) for size, rate in sizes],
                "writes/s, by the nodes on one machine": nodes,
            },
        )


if __name__ == "__main__":
    main()
