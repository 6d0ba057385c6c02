"""Cost of being attached: writes by the process that runs a node, and by one that has opened the same directory.

    python benchmarks/attached_write.py [--callers 64] [--writes 20000] [--turns 5] [--threads]

Three processes run a node each, on SQLite, and a fourth is attached to the leader's. The leader's process and the
attached one write in turns. Prints writes per second, the CPU time that the writing process spent on each, and the
ratio of the medians. The callers are greenlets, or native threads with --threads.
"""

from __future__ import annotations

import argparse
import statistics
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

import gevent
from nodes import IDS, end_all, open_node, start
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses

COMMAND = b"key=" + b"v" * 100


def run_all(run: Callable[[], None], callers: int, native: bool) -> None:
    if not native:
        gevent.joinall([gevent.spawn(run) for _ in range(callers)], raise_error=True)
        return
    threads = [threading.Thread(target=run) for _ in range(callers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def serve(pipe: Connection, id: str, folder: str, members: dict[str, str], role: str) -> None:
    """Open the directory, and write as each message from the pipe requests: number of writes, number of callers, native
    threads or not."""
    node = open_node(id, folder, members, role=role)
    pipe.send(node.wait_for_leader(30.0))
    while (wanted := pipe.recv()) is not None:
        writes, callers, native = wanted
        numbers = iter(range(writes))

        def write(numbers: object = numbers) -> None:
            for _ in numbers:  # type: ignore[attr-defined]
                node.apply(COMMAND, 30.0)

        started, spent = time.perf_counter(), time.process_time()
        run_all(write, callers, native)
        seconds, cpu_seconds = time.perf_counter() - started, time.process_time() - spent
        pipe.send((writes / seconds, cpu_seconds / writes * 1e6))
    node.stop()


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--callers", type=int, default=64)
    arguments.add_argument("--writes", type=int, default=20_000)
    arguments.add_argument("--turns", type=int, default=5)
    arguments.add_argument("--threads", action="store_true")
    given = parse_and_supervise(arguments)
    members = dict(zip(IDS, free_addresses(3), strict=True))
    folder = str(given.folder)
    pipes = {id: start(serve, id, folder, members, "own") for id in IDS}
    leader = [pipe.recv() for pipe in pipes.values()][-1]
    attached = start(serve, leader, folder, members, "attach")
    attached.recv()
    ways = {"in its process": pipes[leader], "attached": attached}
    measured: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
    for _ in range(given.turns):
        for name, pipe in ways.items():
            pipe.send((given.writes, given.callers, given.threads))
            measured[name].append(pipe.recv())
    medians = {name: statistics.median(rate for rate, _ in turns) for name, turns in measured.items()}
    for name, turns in measured.items():
        cpu = statistics.median(cost for _, cost in turns)
        rates = ", ".join(f"{rate:.0f}" for rate, _ in turns)
        print(f"{name:15s} {medians[name]:8.0f} writes/s  ({rates}), {cpu:.0f} us each")
    print(f"ratio: {medians['attached'] / medians['in its process']:.2f}, with {given.callers} callers")
    end_all([attached, *pipes.values()])


if __name__ == "__main__":
    main()
