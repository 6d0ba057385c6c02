"""Queries beside a computing thread of the same web worker, on geraft, PostgreSQL and SQLite.

    python benchmarks/threaded_servers.py [--parts gunicorn waitress uvicorn pinned computing] [--baseline TREE]

One worker serves threaded_site.py, which has a table of 3 MB. While one request renders a large template again and
again, other requests read eight rows by key ("queries"), read and update a row ("transaction"), or scan the table with
icontains ("search"). Each time that they release the GIL, they must wait for the computing thread. The parts are:

gunicorn, waitress, uvicorn
           The time of each kind of work under this server, compared with PostgreSQL. "alone" and "beside" are measured
           in the view, on an open connection. "whole request" is the time of "beside" as the client sees it. Under
           uvicorn that includes opening a connection, since Django can't keep connections with ASGI.
pinned     The search under gunicorn with each of the two threads pinned to its own core, compared with Django's backend
           for sqlite3. The computing thread then takes the GIL at almost every release, which is the worst case.
computing  The renderings per second under gunicorn: of one thread, of two threads together, and of one thread beside
           requests. The requests arrive at a fixed rate, so a site that answers sooner does not get more work. The
           share of the time in which the thread runs is steadier than its rate on a machine whose speed varies.

geraft has one node, with ROLE "spawn". "baseline" runs the code of another source tree. PostgreSQL has no standby, and
is otherwise set up as in models.py, as is SQLite.

The sites take turns, in an order that is reversed for each round. A figure is the median of the rounds. A ratio is the
median of the ratios of each round, with minimum and maximum. Needs Linux and two idle cores: on a busy machine, the
computing thread often wakes too late to take the GIL, and the queries seem fast.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from models import (
    BASELINE,
    GERAFT,
    MISSING,
    POSTGRESQL,
    SQLITE,
    WAIT_SECONDS,
    Machine,
    find_postgresql,
    one_node_machine,
    sqlite_machine,
    start_postgresql,
)
from pages import fetch
from processes import Processes, environment_for, free_ports, source_tree
from relay import Relay
from rounds import compare
from run_limits import parse_and_supervise

from geraft.testing.cluster import wait_until

SERVERS = {
    "gunicorn": "--bind 127.0.0.1:{port} --threads 4 --no-control-socket --log-level warning threaded_site:wsgi",
    "waitress": "--listen 127.0.0.1:{port} --threads 4 threaded_site:wsgi",
    "uvicorn": "--host 127.0.0.1 --port {port} --lifespan off --log-level warning threaded_site:asgi",
}
PINNED, COMPUTING = "pinned", "computing"
PARTS = (*SERVERS, PINNED, COMPUTING)
WORKS = ("queries", "transaction", "search")
PAIRS = [(name, other) for other in (POSTGRESQL, SQLITE) for name in (GERAFT, BASELINE)] + [(GERAFT, BASELINE)]
ALONE_SECONDS = 0.1
PACED_RATES = {"queries": 4, "search": 1}
"""Requests per second beside the computing thread. They are low, so that a slow site keeps up too."""


class Site:
    """A web server with one worker. The constructor blocks until the table is filled."""

    def __init__(self, processes: Processes, server: str, machine: Machine, tree: Path | None) -> None:
        (self._port,) = free_ports(1)
        database = machine.database | {"CONN_MAX_AGE": 0 if server == "uvicorn" else None}
        settings = {"DATABASES": {"default": database}} | ({"GERAFT": machine.site} if machine.site else {})
        environment = environment_for(tree) | {"THREADED_SITE": json.dumps(settings)}
        command = [sys.executable, "-m", server, *SERVERS[server].format(port=self._port).split()]
        process = processes.run(command, env=environment, cwd=Path(__file__).parent)
        processes.callback(process.wait, WAIT_SECONDS)
        processes.callback(process.terminate)  # SIGKILL would leave gunicorn's worker
        wait_until(f"{server} listens", self._is_listening, WAIT_SECONDS)
        self._get("/create")
        with ThreadPoolExecutor() as threads:  # so that all threads of the server open their connections
            list(threads.map(self._get, ["/work/search"] * 4))

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def _get(self, path: str) -> Any:
        return json.loads(fetch(self._port, path, {}))

    @contextmanager
    def _computing(self, count: int = 1, query: str = "") -> Iterator[list[Future[Any]]]:
        """Let this many threads of the worker compute during the block. Their answers are ready after the block."""
        with ThreadPoolExecutor(count) as threads:
            answers = [threads.submit(self._get, f"/compute{query}") for _ in range(count)]
            try:
                for _ in answers:
                    self._get("/wait")
                yield answers
            finally:
                self._get("/stop")
        for answer in answers:
            answer.result()  # a computation that has failed must end the run

    def _repeat(self, path: str, seconds: float) -> tuple[float, float]:
        """Send requests for this long, at least one. Returns the mean milliseconds in the view and at the client."""
        began_at = time.perf_counter()
        times = [self._get(path)["ms"]]
        while (elapsed := time.perf_counter() - began_at) < seconds:
            times.append(self._get(path)["ms"])
        return statistics.mean(times), elapsed * 1000 / len(times)

    def time_work(self, work: str, seconds: float, query: str = "") -> dict[str, float]:
        path = f"/work/{work}{query}"
        self._repeat("/work/queries", ALONE_SECONDS)  # an idle node gives its read lease up
        alone_ms, _ = self._repeat(path, ALONE_SECONDS)
        with self._computing(query=query):
            beside_ms, request_ms = self._repeat(path, seconds)
        return {f"{work}, alone": alone_ms, f"{work}, beside": beside_ms, f"{work}, whole request": request_ms}

    def compute(self, threads: int, seconds: float) -> dict[str, float]:
        self._get("/work/queries")  # the worker must be in the state that its queries leave behind
        with self._computing(threads) as answers:
            time.sleep(seconds)  # the period of the measurement
        return {f"threads: {threads}": sum(answer.result()["rate"] for answer in answers)}

    def compute_beside(self, work: str, seconds: float) -> dict[str, float]:
        rate, requests = PACED_RATES[work], []
        with ThreadPoolExecutor() as threads, self._computing() as (answer,):
            for _ in range(max(1, round(seconds * rate))):
                requests.append(threads.submit(self._get, f"/work/{work}"))
                time.sleep(1 / rate)  # the requests arrive at a fixed rate
        for request in requests:
            request.result()
        figures = answer.result()
        return {f"beside {work}, {rate}/s": figures["rate"], "  running, % of the time": figures["cpu_percent"]}


def measurements(part: str, given: argparse.Namespace) -> list[Callable[[Site], dict[str, float]]]:
    if part == PINNED:
        return [partial(Site.time_work, work="search", seconds=given.seconds, query="?pinned")]
    if part == COMPUTING:
        alone = [partial(Site.compute, threads=count, seconds=given.seconds) for count in (1, 2)]
        return alone + [partial(Site.compute_beside, work=work, seconds=2 * given.seconds) for work in PACED_RATES]
    return [partial(Site.time_work, work=work, seconds=given.seconds) for work in given.works]


def run_part(part: str, postgresql: Machine | None, given: argparse.Namespace) -> None:
    (folder := given.folder / part).mkdir()
    trees = {GERAFT: None} | ({BASELINE: given.baseline} if given.baseline else {})
    machines = {name: one_node_machine(folder / name, ROLE="spawn", CONSISTENCY=given.consistency) for name in trees}
    if part not in SERVERS:
        machines[SQLITE] = sqlite_machine(folder / "db.sqlite3")
    elif postgresql:
        machines[POSTGRESQL] = postgresql
    server = part if part in SERVERS else "gunicorn"
    with Processes() as processes:
        sites = {name: Site(processes, server, machine, trees.get(name)) for name, machine in machines.items()}
        unit = "renderings/s" if part == COMPUTING else "ms"
        compare(f"{part}, {unit}", sites, measurements(part, given), PAIRS, given.rounds)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=4)
    arguments.add_argument("--seconds", type=float, default=0.5, help="of a turn; twice as long at a fixed rate")
    arguments.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    arguments.add_argument("--works", nargs="+", choices=WORKS, default=WORKS, help="for the parts of the servers")
    arguments.add_argument("--consistency", choices=("lease", "linearizable"), default="lease")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    given = parse_and_supervise(arguments)
    if given.rounds < 1 or not given.seconds > 0:
        arguments.error("--rounds and --seconds must be above 0")
    if MISSING or not all(map(find_spec, SERVERS)):
        raise SystemExit("Django, geraft-django, APSW or a web server is missing: make .venv/peers")
    if len(os.sched_getaffinity(0)) < 2:
        raise SystemExit("this benchmark needs two cores, but may use only one")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the clean-up must run, as in models.py
    given.folder.chmod(0o711)  # PostgreSQL may run as another user
    load_before = os.getloadavg()[0]
    with Processes() as processes:
        postgresql = None
        if SERVERS.keys() & given.parts:
            if programs := find_postgresql():
                folder = given.folder / POSTGRESQL
                _, postgresql, _ = start_postgresql(processes, folder, programs, Relay(), has_standbys=False)
            else:
                print("PostgreSQL is left out: apt-get install postgresql, and make .venv/peers")
        for part in dict.fromkeys(given.parts):
            run_part(part, postgresql, given)
    print(f"\nload average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
