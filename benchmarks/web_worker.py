"""How long one web worker waits for Django's cache, on geraft and on Redis: a part of `make bench-peers`.

    python benchmarks/web_worker.py [--rounds 5] [--seconds 0.25] [--caller thread|gevent] [--delay-ms 0 1 5]
        [--baseline TREE] [--only get set]

geraft has three nodes, each in a process of a Django site. The worker is another process, attached to the directory of
a follower or of the leader. Redis has a primary and two replicas with `appendfsync always`; the worker uses Django's
RedisCache, reads from the primary, and sends `WAIT 1` after each write. With gevent, all processes of the site are
patched. Values are dicts with 200 characters of text. The rows with leases have a cluster of their own.

--delay-ms is the time that bytes take from one machine to another, one way, as in models.py. The worker of Redis is on
the machine of a replica. With a delay, only `get` is measured, and only for one kind of caller.

--baseline adds clusters that run the code of another source tree, and a table of the ratios to them.

The floor is a gevent server in Python that only looks a key up, behind a Unix socket. With one hop it first asks a
second process over TCP, as a follower must for a linearizable read. The floor has no Django, so it stands beside a
plain `get` of redis-py.

The cells of a row are measured in turns, in an order that is reversed for each round. A time is the median of the
rounds' medians; a ratio is the median of the ratios of each round, with minimum and maximum. If Redis is not installed,
it is left out, with the command that installs it.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from nodes import IDS
from processes import Process, Processes, free_ports, source_tree
from relay import Relay
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses

ROUNDS = 5
SECONDS = 0.25
WARM_UP_SECONDS = 0.1
"""Time in which a node gets back the read lease that it has given up while the others had their turns."""
CALLERS = ("thread", "gevent")
PLACES = ("follower", "leader")
CONSISTENCIES = ("linearizable", "stale", "own_writes")
LEASE = "lease"
DELAYS_MS = (0.0, 1.0, 5.0)
REDIS, FLOOR = "Redis", "floor"
BASELINE = "baseline at the "
"""Precedes the place in the name of a column."""

MISSING = "" if find_spec("django") and find_spec("geraft_django") else "make .venv/peers"
"""The command that installs Django and its plugin; "" if they are installed."""
REDIS_MISSING = "" if shutil.which("redis-server") else "apt-get install redis-server"
REDIS_MISSING = REDIS_MISSING or ("" if find_spec("redis") else "`pip install redis`")


class Row(NamedTuple):
    """One line of the table. worker: a consistency, or FLOOR. operation, at_redis: names in web_processes.py."""

    title: str
    worker: str
    operation: str
    at_redis: str = ""


ROWS = (
    Row("get, linearizable", "linearizable", "get", "get"),
    Row("get, lease", LEASE, "get", "get"),
    Row("get, stale", "stale", "get", "get"),
    Row("get, own writes", "own_writes", "get", "get"),
    Row("  in the request after a set", "own_writes", "get in the next request", "get after set"),
    Row("  after a set in the same request", "own_writes", "get after set", "get after set"),
    Row("get_many of 20 keys, linearizable", "linearizable", "get_many", "get_many"),
    Row("get_many of 20 keys, lease", LEASE, "get_many", "get_many"),
    Row("set", "linearizable", "set", "set"),
    Row("set, beside leases", LEASE, "set", "set"),
    Row("get after a set, lease", LEASE, "get after set", "get after set"),
    Row("wait_until_applied after a commit", "linearizable", "wait_until_applied"),
    Row("floor", FLOOR, "get", "plain get"),
    Row("floor with one hop", FLOOR, "get with a hop", "plain get"),
)
DELAYED_ROWS = ROWS[:2]
OPERATIONS = tuple(dict.fromkeys(row.operation for row in ROWS))


def start_redis(processes: Processes, folder: Path, caller: str, relay: Relay) -> Process:
    """Start a primary and two replicas, and return a worker that calls the primary."""
    primary, *replicas = free_ports(3)
    address = relay.route_to(f"127.0.0.1:{primary}")
    for port in (primary, *replicas):
        (directory := folder / f"redis-{port}").mkdir()
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        command += ["--replicaof", *address.split(":")] if port != primary else []
        processes.run(command, stdout=subprocess.DEVNULL)
    return processes.start(caller, "Redis worker", address)


def start_floor(processes: Processes, caller: str) -> Process:
    """Start the two servers of the floor, and return a worker that calls them."""
    (port,) = free_ports(1)
    path = os.path.join(processes.enter_context(tempfile.TemporaryDirectory()), "floor")  # must be short
    processes.start("gevent", "floor voter", port)
    processes.start("gevent", "floor node", path, port)
    return processes.start(caller, "floor worker", path)


Times = dict[Row, dict[str, list[float]]]
"""Milliseconds of each round, by row and column."""


class Site:
    """Three nodes, each in a process of a Django site. The constructor blocks until they have a leader."""

    def __init__(self, processes: Processes, folder: Path, caller: str, relay: Relay, tree: Path | None = None) -> None:
        self._members = dict(zip(IDS, free_addresses(3), strict=True))
        self._proxies = {id: relay.route_to(address) for id, address in self._members.items()}
        self._processes = processes
        self._folder = folder
        self._caller = caller
        self._tree = tree
        nodes = {id: self._start("node", id) for id in IDS}
        self._leader_id, _ = nodes[IDS[0]].ask()
        self._leader = nodes[self._leader_id]
        self._election = self._leader.ask()

    def _start(self, kind: str, id: str, *arguments: object) -> Process:
        routes = {self._members[other]: proxy for other, proxy in self._proxies.items() if other != id}
        directory = str(self._folder / id)
        return self._processes.start(self._caller, kind, directory, self._members, *arguments, routes, tree=self._tree)

    def start_workers(self, consistency: str, kind: str = "worker") -> dict[str, Process]:
        """Start a worker of this kind in each of PLACES."""
        ids = {"leader": self._leader_id, "follower": next(id for id in IDS if id != self._leader_id)}
        return {place: self._start(kind, ids[place], consistency) for place in PLACES}

    def has_kept_its_leader(self) -> bool:
        return bool(self._election[0] == self._leader_id and self._leader.ask() == self._election)


def measure(caller: str, rounds: int, seconds: float, delay_ms: float, rows: list[Row], baseline: Path | None) -> Times:
    relay = Relay(delay_ms / 1000)
    times: Times = {row: {} for row in rows}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, Processes() as processes:
        folder = Path(name).resolve()
        workers: dict[str, dict[str, Process]] = {row.worker: {} for row in rows}
        sites: list[Site] = []
        for prefix, tree in ({"": None, BASELINE: baseline} if baseline else {"": None}).items():
            for consistencies in filter(None, (workers.keys() & CONSISTENCIES, workers.keys() & {LEASE})):
                sites.append(site := Site(processes, folder / f"site-{len(sites)}", caller, relay, tree))
                for one in consistencies:
                    workers[one] |= {prefix + place: worker for place, worker in site.start_workers(one).items()}
        if FLOOR in workers:
            workers[FLOOR] = {FLOOR: start_floor(processes, caller)}
        redis = None if REDIS_MISSING else start_redis(processes, folder, caller, relay)
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}: web worker, {caller:12}", end="\r", file=sys.stderr, flush=True)
            for row in times:
                for worker in workers[LEASE].values() if row.worker == LEASE else ():
                    worker.ask("get", WARM_UP_SECONDS)
                cells = [(column, worker, row.operation) for column, worker in workers[row.worker].items()]
                if redis is not None and row.at_redis:
                    cells.insert(0, (REDIS, redis, row.at_redis))
                for column, worker, operation in reversed(cells) if number % 2 else cells:
                    times[row].setdefault(column, []).append(worker.ask(operation, seconds))
        if not all(site.has_kept_its_leader() for site in sites):
            raise SystemExit("the leader has changed during the measurement: run it again on an idle machine")
    return times


def format_ratio(ours: list[float], theirs: list[float]) -> str:
    """Return the median of the ratios of each round, with minimum and maximum."""
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def format_cell(columns: dict[str, list[float]], column: str) -> str:
    if column not in columns:
        return ""
    text = f"{statistics.median(columns[column]):.3f} ms"
    if column == REDIS or REDIS not in columns:
        return text
    return f"{text}  {format_ratio(columns[column], columns[REDIS])}"


def print_table(caller: str, delay_ms: float, times: Times) -> None:
    print(f"\nDjango's cache, one caller ({caller}), {delay_ms:g} ms between the machines")
    print("time of a call, and its ratio to Redis (least to most)")
    print(f"  {'':36}{REDIS:11}{'attached to a follower':34}attached to the leader")
    for row, columns in times.items():
        first = format_cell(columns, FLOOR if row.worker == FLOOR else "follower")
        print(f"  {row.title:36}{format_cell(columns, REDIS):11}{first:34}{format_cell(columns, 'leader')}".rstrip())


def print_baseline(times: Times) -> None:
    print("calls a second, as a multiple of those of the baseline")
    for row, columns in times.items():
        if row.worker != FLOOR:
            follower, leader = (format_ratio(columns[BASELINE + place], columns[place]) for place in PLACES)
            print(f"  {row.title:47}{follower:34}{leader}")


def compare(
    rounds: int = ROUNDS,
    seconds: float = SECONDS,
    callers: tuple[str, ...] = CALLERS,
    delays_ms: Sequence[float] = DELAYS_MS,
    operations: Sequence[str] = OPERATIONS,
    baseline: Path | None = None,
) -> None:
    """Measure and print one table for each kind of caller, and one for each delay."""
    if MISSING:
        print(f"the web worker is left out: {MISSING}")
        return
    if REDIS_MISSING:
        print(f"Redis is left out: {REDIS_MISSING}")
    for delay_ms in delays_ms:
        rows = [row for row in (DELAYED_ROWS if delay_ms else ROWS) if row.operation in operations]
        if not rows:
            continue
        for caller in callers[:1] if delay_ms else callers:
            load_before = os.getloadavg()[0]
            times = measure(caller, rounds, seconds, delay_ms, rows, baseline)
            print_table(caller, delay_ms, times)
            if baseline:
                print_baseline(times)
            print(f"  load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after", flush=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=ROUNDS)
    arguments.add_argument("--seconds", type=float, default=SECONDS, help="for each cell in each round")
    arguments.add_argument("--caller", choices=CALLERS, help="by default both")
    arguments.add_argument("--delay-ms", type=float, nargs="+", default=DELAYS_MS, help="between machines, one way")
    arguments.add_argument("--only", nargs="+", choices=OPERATIONS, default=OPERATIONS, help="the calls to measure")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments)
    if given.rounds < 1:
        arguments.error("--rounds must be at least 1")
    if not all(0 <= delay_ms <= 100 for delay_ms in given.delay_ms):
        arguments.error("--delay-ms must be 0 to 100")
    callers = (given.caller,) if given.caller else CALLERS
    compare(given.rounds, given.seconds, callers, given.delay_ms, given.only, given.baseline)


if __name__ == "__main__":
    main()
