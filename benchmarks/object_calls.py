"""CPU time of the calls of a replicated object, with three nodes and their callers in one process.

    python benchmarks/object_calls.py [--against DIRECTORY] [--rounds 5] [--calls 300]

Prints the median CPU time of each kind of call. With --against, a directory that holds the package `geraft` of another
release, the two releases alternate, and the medians of the ratios within a round are printed too.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from run_limits import parse_and_supervise

import geraft
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

THREADS = 64


@geraft.register_type
@dataclass
class Order:
    cents: int
    until: float
    lines: list[str] | None = None


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.count = 0
        self.history: list[dict[str, int]] = []
        self.orders: dict[int, Order] = {}

    @geraft.command
    def fill(self, item_count: int, *, has_lists: bool = False) -> None:
        self.history = [{"number": number} for number in range(item_count)]
        self.orders = {at: Order(at, 1e9, ["tea"] if has_lists else None) for at in range(item_count // 10)}

    @geraft.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @geraft.command
    def refuse(self) -> None:
        raise geraft.Refused("no")

    @geraft.command
    def append(self) -> None:
        self.history.append({"number": 1})

    @geraft.command
    def scan(self) -> None:
        for order in self.orders.values():
            if order.cents == 7:
                order.until += 1

    @geraft.query
    def total(self) -> int:
        return self.count


class TimedBank(Bank):
    def time_passed(self) -> None:
        self.scan()


class Shop(Structures):
    @geraft.command
    def book(self, account: str, cents: int) -> None:
        self.dict("balances").incr(account, cents)
        self.list("bookings").append({"cents": cents})


@contextmanager
def leader_of(kind: Any) -> Iterator[Any]:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        opened = {
            id: stack.enter_context(geraft.open(f"{directory}/{id}", kind, id=id, members=members)) for id in members
        }
        yield opened[opened["n1"].node.wait_for_leader(60)].with_options(timeout_seconds=60)


def cpu_seconds(call: Callable[[], object], count: int, threads: int = 1) -> float:
    def run(count: int) -> None:
        for _ in range(count):
            with suppress(geraft.Refused):
                call()

    run(max(count // 10, 1))
    with ThreadPoolExecutor(threads) as pool:
        began = time.process_time()
        list(pool.map(run, [count] * threads))
        return (time.process_time() - began) / (count * threads)


def measure(calls: int) -> dict[str, float]:
    few, items = max(calls // 6, 1), calls * 1000 // 3
    with leader_of(Bank) as bank:
        found = {"one caller": cpu_seconds(bank.add, calls), "64 threads": cpu_seconds(bank.add, few, THREADS)}
        found |= {"refusal": cpu_seconds(bank.refuse, calls), "query": cpu_seconds(bank.total, 3 * calls)}
        found["many() of 1,000"] = cpu_seconds(lambda: bank.add.many([()] * 1000), max(few // 5, 1))
        bank.fill(items)
        found[f"append to {items:,} items"] = cpu_seconds(bank.append, calls)
        found[f"scan of {items // 10:,} dataclasses"] = cpu_seconds(bank.scan, few)
        bank.fill(items, has_lists=True)
        found["the same with a list in each"] = cpu_seconds(bank.scan, few)
    with leader_of(TimedBank) as bank:
        bank.fill(items)
        found["the scan in time_passed"] = cpu_seconds(bank.add, few)
    with leader_of(Shop) as shop:
        found["subclass of Structures"] = cpu_seconds(lambda: shop.book("ann", 1), calls)
    with leader_of(Structures) as store:
        found["built-in incr"] = cpu_seconds(lambda: store.dict("counts").incr("pages"), calls)
    return found


def measure_in_process(source: Path, calls: int) -> dict[str, float]:
    command = [sys.executable, __file__, "--rounds", "0", "--calls", str(calls)]
    environment = os.environ | {"PYTHONPATH": str(source), "GERAFT_PLUGINS_OFF": "all"}
    found: dict[str, float] = json.loads(subprocess.check_output(command, env=environment).splitlines()[-1])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, help="a directory with the package geraft of another release")
    parser.add_argument("--rounds", type=int, default=5, help="0 measures in this process, and prints JSON")
    parser.add_argument("--calls", type=int, default=300, help="calls of each kind; the sizes grow with it")
    options = parse_and_supervise(parser)
    if not options.rounds:
        logging.disable()
        print(json.dumps(measure(options.calls)))
        return
    sources = [Path(geraft.__file__).parent.parent, *filter(None, [options.against])]
    rounds = []
    for number in range(options.rounds):
        found = {source: measure_in_process(source, options.calls) for source in sources[:: -1 if number % 2 else 1]}
        rounds.append([found[source] for source in sources])
    for name in rounds[0][0]:
        line = f"{name:32} {statistics.median(one[0][name] for one in rounds) * 1e6:9,.0f} µs"
        if options.against:
            ratios = [own[name] / other[name] for own, other in rounds]
            line += f"  ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(line)


if __name__ == "__main__":
    main()
