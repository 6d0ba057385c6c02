"""Growth of costs with the size of a site: each operation at several sizes.

    python benchmarks/growth.py [--only TEXT] [--large] [--crawl]

Prints a row for each cost, with its exponent of growth between the smallest and the largest size: 0 if the cost does
not depend on the size, 1 if it is proportional, 2 if ten times the data cost a hundred times as much. Other load on the
machine affects the elapsed times, but hardly the bytes, the calls and the CPU times.

Some operations are programs of their own, growth_of_*.py. They run last, and print ratios instead of exponents.

--only: the rows whose operation contains this text.
--large: adds a hundred times the usual size where it is missing. It needs 40 GB of disk and 10 GB of memory.
--crawl: only crawls 2 GB of cached pages of a Django site, and fails if its processes together need over 512 MiB.

Each size is measured in new processes, with the default storage. Needs Linux.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import log
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import crawled_site
import growth_of_nodes
from nodes import IDS, SPAWN, Noted, bench, lead, open_node, start
from run_limits import parse_and_supervise
from writes import floor

from geraft import Config, RaftHost, SqliteStorage, to_raft_app
from geraft.kv import KeyValueApp, put, read_pairs
from geraft.kv.listing import read_page
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

MB = 1_000_000
AT_A_TIME = 10_000
ROUNDS = 5

Costs = dict[str, float]
"""Measured costs, by their name and unit."""


@contextmanager
def one_node(app: Any) -> Iterator[Any]:
    members = {"n1": free_addresses(1)[0]}
    with tempfile.TemporaryDirectory() as folder, open_node("n1", folder, members, app) as opened:
        yield opened


@contextmanager
def writing(write: Callable[[int], object]) -> Iterator[list[float]]:
    """Call write(0), write(1) and so on in a thread; return the list of the times that the calls took."""
    took: list[float] = []
    over = threading.Event()

    def work() -> None:
        while not over.wait(0.002):
            began = time.perf_counter()
            write(len(took))
            took.append(time.perf_counter() - began)

    writer = threading.Thread(target=work)
    writer.start()
    try:
        yield took
    finally:
        over.set()
        writer.join()


def seconds_of(run: Callable[[], object]) -> float:
    began = time.perf_counter()
    run()
    return time.perf_counter() - began


def memory(field: str) -> int:
    """Return a field of this process's memory in bytes: VmRSS for the present, VmHWM for the peak."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


def forget_peak_memory() -> None:
    Path("/proc/self/clear_refs").write_text("5")


# Operations: each returns the costs for one size -------------------------------------------------------------------


def dict_of_structures(items: int) -> Costs:
    empty_bytes = memory("VmRSS")
    with one_node(Structures) as store:
        found, beside = store.dict("items"), store.dict("beside")
        for first in range(0, items, AT_A_TIME):
            found.update({f"key {number}": number for number in range(first, min(first + AT_A_TIME, items))})
        read_seconds = min(seconds_of(lambda: sum(1 for _ in found.items())) for _ in range(2))
        state_bytes = memory("VmRSS") - empty_bytes
        forget_peak_memory()
        slowest = []
        for _ in range(3):
            with writing(partial(beside.__setitem__, "key")) as took:
                store.node.take_snapshot(600)
                time.sleep(0.2)  # some writes, however short the snapshot is
            slowest.append(max(took))
        return {
            "read all items, s": read_seconds,
            "slowest write beside a snapshot, ms": 1000 * min(slowest),
            "memory, MB": state_bytes / MB,
            "peak during a snapshot, to that": (memory("VmHWM") - empty_bytes) / state_bytes,
        }


def pages_of_keys(keys: int) -> Costs:
    with one_node(KeyValueApp) as node:
        for first in range(0, keys, AT_A_TIME):
            last = min(first + AT_A_TIME, keys)
            node.apply_many([put(f"key {number:07}", bytes(100)) for number in range(first, last)], 600)
        pages, after = [], None
        with writing(lambda number: node.apply(put(f"new {number}", b""), 60)):
            for _ in range(20):
                began = time.perf_counter()
                after = read_page(node.read, after=after, limit=25).next
                pages.append(time.perf_counter() - began)
                time.sleep(0.01)
        return {
            "a page of 25 keys while keys arrive, ms": 1000 * statistics.median(pages),
            "list all keys, s": seconds_of(lambda: sum(1 for _ in read_pairs(node))),
        }


def list_of_large_values(values: int) -> Costs:
    with one_node(KeyValueApp) as node:
        for number in range(values):
            node.apply(put(f"key {number:03}", bytes(MB)), 60)
        return {
            "list all values of 1 MB, s": min(seconds_of(lambda: sum(1 for _ in read_pairs(node))) for _ in range(3))
        }


def follow_or_lead(pipe: Connection, id: str, folder: str, members: dict[str, str], size: int) -> None:
    """Run a node. The first one writes large commands, beside small ones. Sends the median time and the peak memory."""
    with open_node(id, folder, members, Noted) as node:
        if id == IDS[0]:
            lead(node)
        pipe.send("runs")
        pipe.recv()
        before_bytes = memory("VmRSS")
        forget_peak_memory()
        seconds = 0.0
        if id == IDS[0]:
            with writing(lambda number: node.apply(b"small", timeout_seconds=60)):
                commands = (os.urandom(size) for _ in range(ROUNDS))
                seconds = statistics.median(seconds_of(partial(node.apply, one, 60)) for one in commands)
        else:
            pipe.recv()
        pipe.send((seconds, memory("VmHWM") - before_bytes))
        pipe.recv()


def large_command(size: int) -> Costs:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    with tempfile.TemporaryDirectory() as folder:
        leader, *followers = pipes = [start(follow_or_lead, id, folder, members, size) for id in IDS]
        for pipe in pipes:
            pipe.recv()
        for pipe in pipes:
            pipe.send("begin")
        found = [leader.recv()]
        for pipe in followers:
            pipe.send("end")
            found.append(pipe.recv())
        for pipe in pipes:
            pipe.send("stop")
        for pipe in pipes:  # a node writes to the folder until its process ends
            with suppress(EOFError, ConnectionResetError):
                pipe.recv()
    return {
        "beside other writes, ms": 1000 * found[0][0],
        "peak memory of a node, MB": max(peak_bytes for _, peak_bytes in found) / MB,
    }


def locks_of_a_process(count: int) -> Costs:
    with one_node(Structures) as store:
        locks = [store.lock(f"lock {number}") for number in range(count)]
        acquire_seconds = seconds_of(lambda: [lock.acquire() for lock in locks])
        time.sleep(5)  # a third of a lease: then one command renews all
        before = time.process_time()
        time.sleep(15)
        renewals = (time.process_time() - before) / 15
        return {
            "acquire all, s": acquire_seconds,
            "renewals, % of a core": 100 * renewals,
            "release all, s": seconds_of(lambda: [lock.release() for lock in locks]),
        }


def groups_of_a_process(count: int) -> Costs:
    members = {"n1": free_addresses(1)[0]}

    def start_all() -> None:
        for number in range(count):
            storage = SqliteStorage(f"{folder}/{number}.db")
            host.node(f"g{number}", to_raft_app(KeyValueApp()), storage, id="n1", bootstrap=members).start()
        for node in host.nodes.values():
            node.wait_for_leader(60)

    with tempfile.TemporaryDirectory() as folder, RaftHost(members["n1"], config=Config()) as host:
        before = time.process_time()
        seconds = seconds_of(start_all)
        return {"start, s": seconds, "start, s of CPU time": time.process_time() - before}


def callers_of_the_leader(callers: int) -> Costs:
    ours = bench("write", "--callers", callers, "--operations", 20 * callers)["operations_per_second"]
    return {
        "time of a write, ms": 1000 * callers / ours,
        "the same, to that of its parts without Raft": floor(callers)["operations_per_second"] / ours,
    }


def value_through_client(size: int) -> Costs:
    found = bench("write", "--callers", 1, "--through", "client", "--value-bytes", size, "--operations", 200)
    return {"time of a write, ms": found["p50_ms"]}


class Operation(NamedTuple):
    measure: Callable[[int], Costs]
    unit: str
    sizes: tuple[int, ...]
    large_size: int | None = None
    """The size that --large adds."""


def from_usual_size(measure: Callable[[int], Costs], unit: str, size: int) -> Operation:
    return Operation(measure, unit, (size, 10 * size), 100 * size)


OPERATIONS = {
    "dict": Operation(dict_of_structures, "items", (10_000, 100_000, 1_000_000)),
    "key-value store": Operation(pages_of_keys, "keys", (2_000, 20_000, 200_000)),
    "large values": Operation(list_of_large_values, "values of 1 MB", (2, 20, 200)),
    "large command": Operation(large_command, "bytes", (MB, 4 * MB, 15 * MB)),
    "locks of a process": Operation(locks_of_a_process, "locks", (10, 100, 1_000)),
    "groups of a process": Operation(groups_of_a_process, "groups", (10, 100, 1_000)),
    "callers of the leader": Operation(callers_of_the_leader, "callers", (8, 64, 512)),
    "one write through Client": Operation(value_through_client, "bytes", (100, 1_000, 10_000)),
    "cached pages": from_usual_size(growth_of_nodes.cached_pages, "MB", 40),
    "bulk update of 5 MB": from_usual_size(growth_of_nodes.bulk_update, "MB of uploads", 55),
    "clean start": from_usual_size(growth_of_nodes.clean_start, "MB of uploads", 60),
    "returning node": from_usual_size(growth_of_nodes.returning_node, "MB of uploads", 30),
}
PROGRAMS = {
    "backup with waiting tasks": ("growth_of_claims.py", "--hundredfold"),
    "listdir and path() of uploads": ("growth_of_uploads.py", "--large"),
    "idle and contending workers": ("growth_of_workers.py", "--large"),
}
"""The operations that are programs of their own, each with its option for a hundred times the usual size."""
CRAWL = Operation(crawled_site.crawl, "bytes of a page", (100_000, MB))


def send_costs(pipe: Connection, operation: Operation, size: int) -> None:
    pipe.send(operation.measure(size))


def measure(operation: Operation, size: int) -> Costs:
    """Measure one size in a process of its own."""
    ours, theirs = SPAWN.Pipe()
    process = SPAWN.Process(target=send_costs, args=(theirs, operation, size))
    process.start()
    theirs.close()
    costs: Costs = ours.recv()
    process.join()
    return costs


def print_costs(name: str, operation: Operation, *, is_large: bool = False) -> list[Costs]:
    """Measure and print the costs of an operation at each size, and return them."""
    sizes = (*operation.sizes, operation.large_size) if is_large and operation.large_size else operation.sizes
    print(f"{name + ', ' + operation.unit:56}{''.join(f'{size:12,}' for size in sizes):36}   growth", flush=True)
    found = [measure(operation, size) for size in sizes]
    for cost in found[0]:
        first, *_, last = values = [each[cost] for each in found]
        exponent = f"{log(last / first) / log(sizes[-1] / sizes[0]):.2f}" if first > 0 and last > 0 else "-"
        print(f"  {cost:54}{''.join(f'{value:12,.2f}' for value in values):36}{exponent:>9}", flush=True)
    return found


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--only", default="", metavar="TEXT")
    arguments.add_argument("--large", action="store_true")
    arguments.add_argument("--crawl", action="store_true")
    given = parse_and_supervise(
        arguments,
        seconds=lambda given: 14_400 if given.large else 1800,
        megabytes=lambda given: 40_000 if given.large else 4000,
    )
    if given.crawl:
        peak_mib = max(costs[crawled_site.PEAK] for costs in print_costs("crawl of 2 GB", CRAWL))
        if peak_mib > crawled_site.MEMORY_LIMIT_MIB:
            sys.exit(f"the site needed {peak_mib:.0f} MiB, which exceeds {crawled_site.MEMORY_LIMIT_MIB} MiB")
        return
    for name, operation in OPERATIONS.items():
        if given.only in name:
            print_costs(name, operation, is_large=given.large)
    for name, (program, large_option) in PROGRAMS.items():
        if given.only in name:
            print(f"\n{name}", flush=True)
            options = [large_option] if given.large else []
            subprocess.run([sys.executable, Path(__file__).with_name(program), *options], check=True)


if __name__ == "__main__":
    main()
