"""How long one web worker waits for Django's cache, on geraft and on Redis: a part of `make bench-peers`.

    python benchmarks/web_worker.py [--rounds 5] [--seconds 0.25] [--caller thread|gevent]

geraft has three nodes, each in a process of a Django site. The worker is another process, attached to the directory of
a follower or of the leader. Redis has a primary and two replicas with `appendfsync always`; the worker uses Django's
RedisCache, reads from the primary, and sends `WAIT 1` after each write. With gevent, all processes of the site are
patched. Values are dicts with 200 characters of text.

The floor is a gevent server in Python that only looks a key up, behind a Unix socket. With one hop it first asks a
second process over TCP, as a follower must for a linearizable read. The floor has no Django, so it stands beside a
plain `get` of redis-py.

The cells of a row are measured in turns, in an order that is reversed for each round. A time is the median of the
rounds' medians; a ratio is the median of the ratios of each round, with minimum and maximum. If Redis is not installed,
it is left out, with the command that installs it.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from nodes import IDS
from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses

ROUNDS = 5
SECONDS = 0.25
CALLERS = ("thread", "gevent")
PLACES = ("follower", "leader")
CONSISTENCIES = ("linearizable", "stale", "own_writes")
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
    Row("get, stale", "stale", "get", "get"),
    Row("get, own writes", "own_writes", "get", "get"),
    Row("  in the request after a set", "own_writes", "get in the next request", "get after set"),
    Row("  after a set in the same request", "own_writes", "get after set", "get after set"),
    Row("get_many of 20 keys, linearizable", "linearizable", "get_many", "get_many"),
    Row("set", "linearizable", "set", "set"),
    Row("wait_until_applied after a commit", "linearizable", "wait_until_applied"),
    Row("floor", FLOOR, "get", "plain get"),
    Row("floor with one hop", FLOOR, "get with a hop", "plain get"),
)


class Process:
    """A process of web_processes.py or model_processes.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def answer(self) -> Any:
        """Block until the process prints its next line, and return the value."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit(f"this process has ended: {self._process.args!r}")
        return json.loads(line)

    def send(self, *question: object) -> None:
        print(json.dumps(question), file=self._process.stdin, flush=True)

    def ask(self, *question: object) -> Any:
        self.send(*question)
        return self.answer()


class Processes(contextlib.ExitStack):
    """Starts processes, and kills them at the end of the block, the last one first."""

    def run(self, command: list[str], **options: Any) -> subprocess.Popen[str]:
        process = self.enter_context(subprocess.Popen(command, text=True, **options))
        self.callback(process.kill)
        return process

    def start(self, caller: str, kind: str, *arguments: object, script: str = "web_processes.py") -> Process:
        """Start a process of the script, and block until it is ready."""
        command = [sys.executable, str(Path(__file__).with_name(script)), caller, kind, json.dumps(arguments)]
        process = Process(self.run(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        process.answer()
        return process


def free_ports(count: int) -> list[int]:
    return [int(address.rpartition(":")[2]) for address in free_addresses(count)]


def start_redis(processes: Processes, folder: Path, caller: str) -> Process:
    """Start a primary and two replicas, and return a worker that calls the primary."""
    primary, *replicas = free_ports(3)
    for port in (primary, *replicas):
        (directory := folder / f"redis-{port}").mkdir()
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        command += ["--replicaof", "127.0.0.1", str(primary)] if port != primary else []
        processes.run(command, stdout=subprocess.DEVNULL)
    return processes.start(caller, "Redis worker", f"127.0.0.1:{primary}")


def start_floor(processes: Processes, caller: str) -> Process:
    """Start the two servers of the floor, and return a worker that calls them."""
    (port,) = free_ports(1)
    path = os.path.join(processes.enter_context(tempfile.TemporaryDirectory()), "floor")  # must be short
    processes.start("gevent", "floor voter", port)
    processes.start("gevent", "floor node", path, port)
    return processes.start(caller, "floor worker", path)


Times = dict[Row, dict[str, list[float]]]
"""Milliseconds of each round, by row and column."""


def measure(caller: str, rounds: int, seconds: float) -> Times:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, Processes() as processes:
        folder, members = Path(name).resolve(), dict(zip(IDS, free_addresses(3), strict=True))
        nodes = {id: processes.start(caller, "node", str(folder / id), members) for id in IDS}
        leader, _ = nodes[IDS[0]].ask()
        election = nodes[leader].ask()
        ids = {"leader": leader, "follower": next(id for id in IDS if id != leader)}
        workers = {
            consistency: {
                place: processes.start(caller, "worker", str(folder / ids[place]), members, consistency)
                for place in PLACES
            }
            for consistency in CONSISTENCIES
        }
        workers[FLOOR] = {FLOOR: start_floor(processes, caller)}
        redis = None if REDIS_MISSING else start_redis(processes, folder, caller)
        times: Times = {row: {} for row in ROWS}
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}: web worker, {caller:12}", end="\r", file=sys.stderr, flush=True)
            for row in ROWS:
                cells = [(column, worker, row.operation) for column, worker in workers[row.worker].items()]
                if redis is not None and row.at_redis:
                    cells.insert(0, (REDIS, redis, row.at_redis))
                for column, worker, operation in reversed(cells) if number % 2 else cells:
                    times[row].setdefault(column, []).append(worker.ask(operation, seconds))
        if election[0] != leader or nodes[leader].ask() != election:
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


def print_table(caller: str, times: Times) -> None:
    print(f"\nDjango's cache, one caller ({caller}): time of a call, and its ratio to Redis (least to most)")
    print(f"  {'':36}{REDIS:11}{'attached to a follower':34}attached to the leader")
    for row, columns in times.items():
        first = format_cell(columns, FLOOR if row.worker == FLOOR else "follower")
        print(f"  {row.title:36}{format_cell(columns, REDIS):11}{first:34}{format_cell(columns, 'leader')}".rstrip())


def compare(rounds: int = ROUNDS, seconds: float = SECONDS, callers: tuple[str, ...] = CALLERS) -> None:
    """Measure and print one table for each kind of caller."""
    if MISSING:
        print(f"the web worker is left out: {MISSING}")
        return
    if REDIS_MISSING:
        print(f"Redis is left out: {REDIS_MISSING}")
    for caller in callers:
        load_before = os.getloadavg()[0]
        print_table(caller, measure(caller, rounds, seconds))
        print(f"  load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after", flush=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=ROUNDS)
    arguments.add_argument("--seconds", type=float, default=SECONDS, help="for each cell in each round")
    arguments.add_argument("--caller", choices=CALLERS, help="by default both")
    given = parse_and_supervise(arguments)
    if given.rounds < 1:
        arguments.error("--rounds must be at least 1")
    compare(given.rounds, given.seconds, (given.caller,) if given.caller else CALLERS)


if __name__ == "__main__":
    main()
