"""CPU time of the calls of a replicated object, with three nodes and their callers in one process.

    python benchmarks/object_calls.py [--against DIRECTORY] [--rounds 40] [--calls 50]

Prints the median CPU time of each kind of call. With --against, a directory that holds the package `geraft` of another
release, the two releases alternate in short rounds, and the medians of the ratios within a round are printed too.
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
from subprocess import PIPE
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

    with ThreadPoolExecutor(threads) as pool:
        began = time.process_time()
        list(pool.map(run, [count] * threads))
        return (time.process_time() - began) / (count * threads)


def cases(calls: int) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yield the name of each kind of call, and the arguments of cpu_seconds for it."""
    few, items = max(calls // 5, 1), calls * 2000
    with leader_of(Bank) as bank:
        yield "one caller", (bank.add, calls)
        yield "64 threads", (bank.add, few, THREADS)
        yield "refusal", (bank.refuse, calls)
        yield "query", (bank.total, 3 * calls)
        yield "many() of 1,000", (lambda: bank.add.many([()] * 1000), max(few // 2, 1))
        bank.fill(items)
        yield f"append to {items:,} items", (bank.append, calls)
        yield f"scan of {items // 10:,} dataclasses", (bank.scan, few)
        bank.fill(items, has_lists=True)
        yield "the same with a list in each", (bank.scan, few)
    with leader_of(TimedBank) as bank:
        bank.fill(items)
        yield "the scan in time_passed", (bank.add, few)
    with leader_of(Shop) as shop:
        yield "subclass of Structures", (lambda: shop.book("ann", 1), calls)
    with leader_of(Structures) as store:
        yield "built-in incr", (lambda: store.dict("counts").incr("pages"), calls)


def serve_rounds(calls: int, rounds: int) -> None:
    """Measure one round for each line of input, and print its result as JSON."""
    logging.disable()
    for name, arguments in cases(calls):
        for _ in range(rounds):
            input()
            print(json.dumps([name, cpu_seconds(*arguments)]), flush=True)
    input()
    print(json.dumps(["", 0.0]), flush=True)


def next_round(process: subprocess.Popen[str]) -> tuple[str, float]:
    assert process.stdin is not None and process.stdout is not None
    print(file=process.stdin, flush=True)
    name, seconds = json.loads(process.stdout.readline())
    return name, seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, help="a directory with the package geraft of another release")
    parser.add_argument("--rounds", type=int, default=40, help="rounds for each kind of call")
    parser.add_argument("--calls", type=int, default=50, help="calls in a round; the sizes grow with it")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parse_and_supervise(parser)
    if options.serve:
        serve_rounds(options.calls, options.rounds + 1)
        return
    command = [sys.executable, __file__, "--serve", "--rounds", str(options.rounds), "--calls", str(options.calls)]
    with ExitStack() as stack:
        processes = []
        for source in (Path(geraft.__file__).parent.parent, *filter(None, [options.against])):
            environment = os.environ | {"PYTHONPATH": str(source), "GERAFT_PLUGINS_OFF": "all"}
            process = subprocess.Popen(command, env=environment, stdin=PIPE, stdout=PIPE, text=True)
            processes.append(stack.enter_context(process))
        while name := [next_round(process) for process in processes][0][0]:  # noqa: RUF015  (all must warm up)
            rounds = [[next_round(process)[1] for process in processes] for _ in range(options.rounds)]
            line = f"{name:32} {statistics.median(one[0] for one in rounds) * 1e6:9,.0f} µs"
            if options.against:
                line += f"  ratio {statistics.median(own / other for own, other in rounds):.2f}"
            print(line, flush=True)


if __name__ == "__main__":
    main()
