"""The cost and the gain of the short switch interval that a process has while it runs a node.

    python benchmarks/switch_interval.py [--rounds 15] [--seconds 0.5]

The process runs a cluster of one node. The cost is measured with two threads that compute in Python beside the idle
node; the gain with one such thread, and another that writes. The two intervals take turns, in alternating order.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from nodes import open_node
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses
from geraft.threads.thread_switches import DEFAULT_SECONDS, SHORT_SECONDS


def compute() -> int:
    return sum(number * number for number in range(1000))


def rate_of(work: Callable[[], object], seconds: float) -> float:
    began, count = time.perf_counter(), 0
    while time.perf_counter() < began + seconds:
        work()
        count += 1
    return count / (time.perf_counter() - began)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=15)
    arguments.add_argument("--seconds", type=float, default=0.5, help="for each turn")
    given = parse_and_supervise(arguments)
    with open_node("n1", given.folder, {"n1": free_addresses(1)[0]}) as node, ThreadPoolExecutor(2) as threads:
        write = partial(node.apply, bytes(100), 30.0)
        write()  # waits for the election
        for title, work in (("computations of two threads", compute), ("writes beside a busy thread", write)):
            rates: dict[float, list[float]] = {SHORT_SECONDS: [], DEFAULT_SECONDS: []}
            for number in range(given.rounds):
                for interval in sorted(rates, reverse=number % 2 == 1):
                    sys.setswitchinterval(interval)
                    busy, other = threads.map(partial(rate_of, seconds=given.seconds), (compute, work))
                    rates[interval].append(busy + other if work is compute else other)
            ratios = [short / default for short, default in zip(*rates.values(), strict=True)]
            medians = [f"{statistics.median(rates[interval]):,.0f}/s at {interval * 1000:g} ms" for interval in rates]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{title}: {', '.join(medians)}; ratio {statistics.median(ratios):.2f} ({spread})")


if __name__ == "__main__":
    main()
