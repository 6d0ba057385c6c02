"""Growth of costs with the number of worker processes on a machine: idle workers, and workers that all write.

    python benchmarks/growth_of_workers.py [--workers 4 48] [--large] [--rounds 5]

Starts a cluster of three nodes for each number of workers, and measures the clusters in alternating rounds. The workers
use the leader, which has a process of its own (the role "spawn"). --large adds 400 workers, which need about 8 GB of
memory. Needs Linux.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from nodes import END_SECONDS, IDS, SPAWN, end_all, follow, lead, open_node, start
from rounds import compare
from run_limits import parse_and_supervise

import geraft.db
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses

IDLE_AFTER_SECONDS = 13.0
"""Time after its last call at which a worker has stopped polling, and the node has closed its idle stream."""
WARM_UP_SECONDS = 1.0
MEASURED_SECONDS = 2.0
LARGE_WORKERS = 400
COMMIT = "UPDATE counter SET value = value + 1"


class Site(NamedTuple):
    """The pipes to the workers, and the process ids. The first node is the one that the workers use."""

    pipes: list[Connection]
    workers: list[int]
    nodes: list[int]


def cpu_seconds(pids: list[int]) -> float:
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock of clock_getcpuclockid(3)


def wake_ups(pids: list[int]) -> int:
    """Return how often the present threads of the processes have gone to sleep."""
    statuses = [path.read_text() for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/status")]
    return sum(int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0]) for status in statuses)


def read_calls(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().partition("syscr:")[2].split()[0])


def work(pipe: Connection, folder: str, members: dict[str, str], is_first: bool) -> None:
    """Run a worker. For each pair of times that it receives, commit until the second, and count from the first."""
    with open_node(IDS[0], folder, members, Structures, "spawn") as store:
        if is_first:
            lead(store.node)
        with closing(geraft.db.connect(store, isolation_level=None)) as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS value")
            connection.execute(COMMIT)
            pipe.send((multiprocessing.current_process().pid, store.node.status().process_id))
            while (times := pipe.recv()) is not None:
                commits = 0
                while time.monotonic() < times[1]:
                    connection.execute(COMMIT)
                    commits += times[0] <= time.monotonic() < times[1]
                pipe.send(commits)


def serve(pipes: list[Connection], folder: str, members: dict[str, str]) -> None:
    """Fork a worker for each pipe, as a web server does, when a message arrives through that pipe."""
    for pipe in pipes:
        pipe.recv()
        multiprocessing.get_context("fork").Process(target=work, args=(pipe, folder, members, pipe is pipes[0])).start()
        pipe.close()


def answer_of(pipe: Connection) -> tuple[int, int]:
    if not pipe.poll(END_SECONDS):
        raise TimeoutError("a worker did not start")
    pids: tuple[int, int] = pipe.recv()
    return pids


@contextmanager
def site_with(workers: int) -> Iterator[Site]:
    members = dict(zip(IDS, free_addresses(3), strict=True))
    with tempfile.TemporaryDirectory() as folder:
        earlier = set(multiprocessing.active_children())
        followers = [start(follow, id, folder, members, Structures) for id in IDS[1:]]
        follower_pids = [child.pid for child in set(multiprocessing.active_children()) - earlier if child.pid]
        ours, theirs = map(list, zip(*(SPAWN.Pipe() for _ in range(workers)), strict=True))
        server = SPAWN.Process(target=serve, args=(theirs, folder, members))
        server.start()
        pids = []
        for pipe, other_end in zip(ours, theirs, strict=True):
            other_end.close()
            pipe.send("start")
            pids.append(answer_of(pipe))
        try:
            yield Site(ours, [worker for worker, _ in pids], [pids[0][1], *follower_pids])
        finally:
            for pipe in ours:
                pipe.send(None)
            server.join(END_SECONDS)
            end_all(followers)


def measure_idle(site: Site) -> dict[str, float]:
    def figures() -> tuple[float, ...]:
        return 1000 * cpu_seconds(site.nodes[:1]), read_calls(site.nodes[0])

    before = figures()
    time.sleep(MEASURED_SECONDS)  # the period of the measurement
    cpu_ms, reads = ((last - first) / MEASURED_SECONDS for first, last in zip(before, figures(), strict=True))
    return {"idle node, CPU ms a second": cpu_ms, "its read calls a second": reads}


def measure_commits(site: Site) -> dict[str, float]:
    begin = time.monotonic() + WARM_UP_SECONDS
    for pipe in site.pipes:
        pipe.send((begin, begin + MEASURED_SECONDS))

    def figures_at(moment: float) -> tuple[float, ...]:
        time.sleep(max(moment - time.monotonic(), 0.0))  # the workers begin and end at these moments
        return 1e6 * cpu_seconds(site.workers), 1e6 * cpu_seconds(site.nodes), wake_ups(site.workers)

    before, after = figures_at(begin), figures_at(begin + MEASURED_SECONDS)
    commits = sum(pipe.recv() for pipe in site.pipes)
    in_workers, in_nodes, woken = ((last - first) / commits for first, last in zip(before, after, strict=True))
    return {
        "a commit, CPU microseconds": in_workers + in_nodes,
        "of these in the workers": in_workers,
        "its wake-ups of workers": woken,
        "commits a second": commits / MEASURED_SECONDS,
    }


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--workers", type=int, nargs="+", default=[4, 48])
    arguments.add_argument("--large", action="store_true")
    arguments.add_argument("--rounds", type=int, default=5)
    given = parse_and_supervise(arguments)
    if min(given.rounds, *given.workers) < 1:
        arguments.error("--workers and --rounds must be 1 or more")
    counts = sorted({*given.workers, *([LARGE_WORKERS] if given.large else [])})
    with ExitStack() as stack:
        sites = {str(count): stack.enter_context(site_with(count)) for count in counts}
        time.sleep(IDLE_AFTER_SECONDS)  # a question to the workers would keep them from becoming idle
        pairs = [(str(count), str(counts[0])) for count in counts[1:]]
        compare("workers", sites, [measure_idle, measure_commits], pairs, given.rounds)


if __name__ == "__main__":
    main()
