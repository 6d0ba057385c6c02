"""How long one web worker waits for Django's cache, on geraft and on Redis: a part of `make bench-peers`.

    python benchmarks/web_worker.py [--rounds 5] [--seconds 0.25] [--caller thread|gevent] [--delay-ms 0 1 5]

geraft has three nodes, each in a process of a Django site. The worker is another process, attached to the directory of
a follower or of the leader. Redis has a primary and two replicas with `appendfsync always`; the worker uses Django's
RedisCache, reads from the primary, and sends `WAIT 1` after each write. With gevent, all processes of the site are
patched. Values are dicts with 200 characters of text. The rows with leases have a cluster of their own.

--delay-ms is the time that bytes take from one machine to another, one way, as in models.py. The worker of Redis is on
the machine of a replica. With a delay, only `get` is measured, and only for one kind of caller.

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
from processes import Process, Processes, free_ports
from relay import Relay
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses

ROUNDS = 5
SECONDS = 0.25
CALLERS = ("thread", "gevent")
PLACES = ("follower", "leader")
CONSISTENCIES = ("linearizable", "stale", "own_writes")
LEASE = "lease"
DELAYS_MS = (0.0, 1.0, 5.0)
REDIS, FLOOR = "Redis", "floor"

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

    def __init__(self, processes: Processes, folder: Path, caller: str, relay: Relay) -> None:
        self._members = dict(zip(IDS, free_addresses(3), strict=True))
        self._proxies = {id: relay.route_to(address) for id, address in self._members.items()}
        self._processes = processes
        self._folder = folder
        self._caller = caller
        nodes = {id: self._start("node", id) for id in IDS}
        self._leader_id, _ = nodes[IDS[0]].ask()
        self._leader = nodes[self._leader_id]
        self._election = self._leader.ask()

    def _start(self, kind: str, id: str, *arguments: object) -> Process:
        routes = {self._members[other]: proxy for other, proxy in self._proxies.items() if other != id}
        return self._processes.start(self._caller, kind, str(self._folder / id), self._members, *arguments, routes)

    def start_workers(self, consistency: str) -> dict[str, Process]:
        """Start a worker in each of PLACES."""
        ids = {"leader": self._leader_id, "follower": next(id for id in IDS if id != self._leader_id)}
        return {place: self._start("worker", ids[place], consistency) for place in PLACES}

    def has_kept_its_leader(self) -> bool:
        return bool(self._election[0] == self._leader_id and self._leader.ask() == self._election)


def measure(caller: str, rounds: int, seconds: float, delay_ms: float) -> Times:
    relay = Relay(delay_ms / 1000)
    times: Times = {row: {} for row in (DELAYED_ROWS if delay_ms else ROWS)}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, Processes() as processes:
        folder = Path(name).resolve()
        site = Site(processes, folder / "site", caller, relay)
        leased_site = Site(processes, folder / LEASE, caller, relay)
        used = {row.worker for row in times}
        workers = {one: site.start_workers(one) for one in CONSISTENCIES if one in used}
        workers[LEASE] = leased_site.start_workers(LEASE)
        if FLOOR in used:
            workers[FLOOR] = {FLOOR: start_floor(processes, caller)}
        redis = None if REDIS_MISSING else start_redis(processes, folder, caller, relay)
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}: web worker, {caller:12}", end="\r", file=sys.stderr, flush=True)
            for row in times:
                cells = [(column, worker, row.operation) for column, worker in workers[row.worker].items()]
                if redis is not None and row.at_redis:
                    cells.insert(0, (REDIS, redis, row.at_redis))
                for column, worker, operation in reversed(cells) if number % 2 else cells:
                    times[row].setdefault(column, []).append(worker.ask(operation, seconds))
        if not site.has_kept_its_leader() or not leased_site.has_kept_its_leader():
            raise SystemExit("the leader has changed during the measurement: run it again on an idle machine")
    return times


def format_cell(columns: dict[str, list[float]], column: str) -> str:
    if column not in columns:
        return ""
    text = f"{statistics.median(columns[column]):.3f} ms"
    if column == REDIS or REDIS not in columns:
        return text
    ratios = [ours / theirs for ours, theirs in zip(columns[column], columns[REDIS], strict=True)]
    return f"{text}  {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def print_table(caller: str, delay_ms: float, times: Times) -> None:
    print(f"\nDjango's cache, one caller ({caller}), {delay_ms:g} ms between the machines")
    print("time of a call, and its ratio to Redis (least to most)")
    print(f"  {'':36}{REDIS:11}{'attached to a follower':34}attached to the leader")
    for row, columns in times.items():
        first = format_cell(columns, FLOOR if row.worker == FLOOR else "follower")
        print(f"  {row.title:36}{format_cell(columns, REDIS):11}{first:34}{format_cell(columns, 'leader')}".rstrip())


def compare(
    rounds: int = ROUNDS,
    seconds: float = SECONDS,
    callers: tuple[str, ...] = CALLERS,
    delays_ms: Sequence[float] = DELAYS_MS,
) -> None:
    """Measure and print one table for each kind of caller, and one for each delay."""
    if MISSING:
        print(f"the web worker is left out: {MISSING}")
        return
    if REDIS_MISSING:
        print(f"Redis is left out: {REDIS_MISSING}")
    for delay_ms in delays_ms:
        for caller in callers[:1] if delay_ms else callers:
            load_before = os.getloadavg()[0]
            print_table(caller, delay_ms, measure(caller, rounds, seconds, delay_ms))
            print(f"  load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after", flush=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=ROUNDS)
    arguments.add_argument("--seconds", type=float, default=SECONDS, help="for each cell in each round")
    arguments.add_argument("--caller", choices=CALLERS, help="by default both")
    arguments.add_argument("--delay-ms", type=float, nargs="+", default=DELAYS_MS, help="between machines, one way")
    given = parse_and_supervise(arguments)
    if given.rounds < 1:
        arguments.error("--rounds must be at least 1")
    if not all(0 <= delay_ms <= 100 for delay_ms in given.delay_ms):
        arguments.error("--delay-ms must be 0 to 100")
    compare(given.rounds, given.seconds, (given.caller,) if given.caller else CALLERS, given.delay_ms)


if __name__ == "__main__":
    main()
