"""Django's ORM on geraft, on plain SQLite, and on PostgreSQL with a synchronous standby: `make bench-models`.

    python benchmarks/models.py [--rounds 5] [--seconds 1.5] [--processes 8] [--delay-ms 0]

geraft has three nodes, each in a process of a Django site; the workers are other processes, attached to a follower, and
their reads are linearizable. The column "per request" is geraft with CONSISTENCY "request". SQLite is one file in WAL
mode with `synchronous = FULL` and immediate transactions. PostgreSQL has a primary and two standbys on loopback, and a
commit waits until one of them has synced it. Its workers use psycopg 3 over TCP without TLS, with Django's defaults.

--delay-ms is the time that bytes take from one machine to another, one way: a round trip takes twice as long. Each node
and each server of PostgreSQL counts as a machine. The workers are on the machine of a follower or a standby, so they
reach geraft's leader and PostgreSQL's primary with the delay. SQLite has none. relay.py describes the method.

The floor is what geraft would reach if its pages cost nothing: plain SQLite without syncs, with one linearizable read
of a dict for each request, and two writes to it for each transfer. It has one process, as these writes are no lock.

A request makes ten reads between the signals request_started and request_finished: by primary key, by a unique column,
with a join, of ten rows, and a count, each twice. A transfer is one atomic() that reads two of 1,000 accounts with
select_for_update(), saves both, and inserts a record. At the end, the records must match the answered transfers in
number, and every balance must follow from them.

The cells of a row are measured in turns, in an order that is reversed for each round. A figure is the median of the
rounds; a ratio is the median of the ratios of each round, with minimum and maximum. If PostgreSQL or psycopg is not
installed, it is left out, with the command that installs it. For root, PostgreSQL runs as the user nobody.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import pwd
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from nodes import IDS
from relay import Relay
from run_limits import parse_and_supervise
from web_worker import Process, Processes, free_ports

from geraft.testing.cluster import free_addresses

GERAFT, PER_REQUEST, FLOOR, SQLITE, POSTGRESQL = "geraft", "per request", "floor", "SQLite", "PostgreSQL"
GERAFT_DATABASE = {"ENGINE": "geraft_django.db"}
WAIT_SECONDS = 60.0
MISSING = "" if all(map(find_spec, ("django", "geraft_django", "apsw"))) else "make .venv/peers"
"""The command that installs Django, its plugin and APSW; "" if they are installed."""

PERSISTENT = "request with ten reads, ms"
RECONNECTING = "  with CONN_MAX_AGE = 0, ms"
ONE = "transfers/s, one process"
MANY = "transfers/s, several processes"
LONGEST = "  slowest of these transfers, ms"

Figures = dict[str, dict[str, list[float]]]
"""The figure of each round, by row and database."""


def start_process(processes: Processes, kind: str, *arguments: object) -> Process:
    return processes.start("thread", kind, *arguments, script="model_processes.py")


class Cluster:
    """Three nodes, each in a process of a Django site. The constructor blocks until they have a leader."""

    def __init__(self, processes: Processes, folder: Path, relay: Relay) -> None:
        self.folder, self._listen = folder, dict(zip(IDS, free_addresses(3), strict=True))
        self.members = {id: relay.route_to(address) for id, address in self._listen.items()}
        self.nodes = {id: start_process(processes, "node", GERAFT_DATABASE, self.site(id, "own")) for id in IDS}
        self.leader, _ = self.nodes[IDS[0]].ask()
        self.follower = next(id for id in IDS if id != self.leader)
        self._election = self.nodes[self.leader].ask()

    def site(self, id: str, role: str) -> dict[str, Any]:
        """Return the setting GERAFT for a process of this member."""
        member = {"DIRECTORY": str(self.folder / id), "ID": id, "LISTEN": self._listen[id], "MEMBERS": self.members}
        return {**member, "ROLE": role, "OPEN_TIMEOUT_SECONDS": WAIT_SECONDS}

    def count_elections(self) -> int:
        """Return the number of terms that have begun since the start."""
        return int(self.nodes[self.leader].ask()[1] - self._election[1])


def find_postgresql() -> Path | None:
    """Return the directory of the server's programs, which Debian keeps out of PATH."""
    found = shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    return Path(found).resolve().parent if found and find_spec("psycopg") else None


def start_postgresql(processes: Processes, folder: Path, programs: Path, relay: Relay) -> dict[str, Any]:
    """Start a primary and two standbys, and return the entry of DATABASES once a commit waits for a standby."""
    import psycopg

    folder.mkdir()
    options: dict[str, Any] = {"cwd": folder, "stdout": subprocess.DEVNULL}
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        user = pwd.getpwnam("nobody")
        os.chown(folder, user.pw_uid, user.pw_gid)
        folder.parent.chmod(0o711)
        options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    primary, *standbys = free_ports(3)
    host, _, routed_port = relay.route_to(f"127.0.0.1:{primary}").rpartition(":")

    def start(port: int, *settings: str) -> None:
        command = [str(programs / "postgres"), "-D", str(port), "-p", str(port), "-h", "127.0.0.1", "-k", ""]
        server = processes.run([*command, "--log_min_messages=panic", *settings], **options)
        processes.callback(server.wait, WAIT_SECONDS)
        processes.callback(server.send_signal, signal.SIGQUIT)  # SIGKILL would leave its children and shared memory

    def wait_until(condition: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            with (
                contextlib.suppress(psycopg.OperationalError),
                psycopg.connect(host="127.0.0.1", port=primary, user="bench", dbname="postgres") as connection,
            ):
                if connection.execute(f"SELECT {condition}").fetchone() == (True,):
                    return
            time.sleep(0.1)  # polls until the servers have started
        raise SystemExit(f"PostgreSQL did not reach this state within {WAIT_SECONDS:g} s: {condition}")

    initdb = [programs / "initdb", "-D", str(primary), "-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale", "-N"]
    if subprocess.run(initdb, check=False, **options).returncode:
        raise SystemExit(f"initdb failed: PostgreSQL's user must be able to reach {folder}; choose a --directory")
    start(primary, "--synchronous_standby_names=ANY 1 (*)")
    wait_until("true")
    for port in standbys:
        copy = ["-D", str(port), "-d", f"host={host} port={routed_port} user=bench", "-R", "-N", "--checkpoint=fast"]
        subprocess.run([programs / "pg_basebackup", *copy], check=True, **options)
        start(port)
    wait_until("count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'")
    os.sync()  # or the first round would wait for the files of the three servers
    address = {"HOST": host, "PORT": routed_port, "USER": "bench", "NAME": "postgres"}
    return {"ENGINE": "django.db.backends.postgresql", **address}


def sqlite_database(path: Path, synchronous: str) -> dict[str, Any]:
    pragmas = f"PRAGMA journal_mode = WAL; PRAGMA synchronous = {synchronous}"
    options = {"init_command": pragmas, "transaction_mode": "IMMEDIATE", "timeout": WAIT_SECONDS}
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": options}


def transfer(workers: list[Process], seconds: float) -> tuple[int, float, float]:
    """Let the workers transfer at the same time; return the count, the rate, and the milliseconds of the slowest."""
    for worker in workers:
        worker.send("time_transfers", seconds)
    results = [worker.answer() for worker in workers]
    count = sum(result["count"] for result in results)
    elapsed = max(result["ended"] for result in results) - min(result["began"] for result in results)
    return count, count / elapsed, max(result["longest"] for result in results) * 1000


def measure_rounds(workers: dict[str, list[Process]], rounds: int, seconds: float) -> Figures:
    """Measure all rows, and check the balances."""
    figures: Figures = {row: defaultdict(list) for row in (PERSISTENT, RECONNECTING, ONE, MANY, LONGEST)}
    answered: Counter[str] = Counter()
    writers = {name: group for name, group in workers.items() if name != PER_REQUEST}  # it reads geraft's tables
    for name, group in writers.items():
        group[0].ask("create")
        answered[name] += transfer(group, seconds / 2)[0]  # opens the connections and fills the caches
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", end="\r", file=sys.stderr, flush=True)
        names = list(reversed(workers) if number % 2 else workers)
        for row, max_age_seconds in ((RECONNECTING, 0), (PERSISTENT, None)):
            for name in names:
                figures[row][name].append(workers[name][0].ask("time_requests", max_age_seconds, seconds / 2))
        for row in (ONE, MANY):
            for name in names:
                if name not in writers or (row == MANY and name == FLOOR):
                    continue
                count, rate, longest_ms = transfer(workers[name][: 1 if row == ONE else None], seconds)
                answered[name] += count
                figures[row][name].append(rate)
                if row == MANY:
                    figures[LONGEST][name].append(longest_ms)
    for name, group in writers.items():
        recorded, wrong = group[0].ask("audit")
        if wrong or recorded != answered[name]:
            raise SystemExit(f"{name}: {recorded} of {answered[name]} transfers are recorded; {wrong} wrong balances")
    return figures


def measure(
    folder: Path, rounds: int, seconds: float, process_count: int, postgresql: Path | None, relay: Relay
) -> Figures:
    with Processes() as processes:
        settings: dict[str, tuple[object, ...]] = {SQLITE: (sqlite_database(folder / "db.sqlite3", "FULL"),)}
        if postgresql is not None:
            settings[POSTGRESQL] = (start_postgresql(processes, folder / "postgresql", postgresql, relay),)
        cluster = Cluster(processes, folder, relay)
        site = cluster.site(cluster.follower, "attach")
        settings[GERAFT] = GERAFT_DATABASE, site
        workers = {
            database: [start_process(processes, "bank", *arguments) for _ in range(process_count)]
            for database, arguments in settings.items()
        }
        workers[PER_REQUEST] = [start_process(processes, "bank", GERAFT_DATABASE, site | {"CONSISTENCY": "request"})]
        workers[FLOOR] = [start_process(processes, "floor", sqlite_database(folder / "floor.sqlite3", "OFF"), site)]
        figures = measure_rounds(workers, rounds, seconds)
        if cluster.count_elections():
            raise SystemExit("the leader has changed during the measurement: run it again on an idle machine")
    return figures


def print_target(title: str, dividends: list[float], divisors: list[float], least: float) -> None:
    ratios = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
    median = statistics.median(ratios)
    verdict = f"target {least:g}: {'met' if median >= least else 'MISSED'}"
    print(f"  {title:52}{median:5.2f} ({min(ratios):.2f} to {max(ratios):.2f})  {verdict}")


def print_figures(figures: Figures, process_count: int) -> None:
    names = [name for name in (GERAFT, PER_REQUEST, FLOOR, POSTGRESQL, SQLITE) if name in figures[PERSISTENT]]
    print(f"{'Django, medians':36}" + "".join(f"{name:>12}" for name in names))
    for row, columns in figures.items():
        digits = 2 if row in (PERSISTENT, RECONNECTING) else 0
        cells = "".join(
            f"{statistics.median(columns[name]):12.{digits}f}" if name in columns else " " * 12 for name in names
        )
        print(f"  {row.replace('several', str(process_count)):34}{cells}")
    print("speed of geraft, median of the rounds (least to most)")
    if POSTGRESQL in names:
        for row, title in ((PERSISTENT, "requests"), (RECONNECTING, "requests with CONN_MAX_AGE = 0")):
            print_target(f"{title}, to PostgreSQL", figures[row][POSTGRESQL], figures[row][GERAFT], 1.5)
            print_target("  with one question per request", figures[row][POSTGRESQL], figures[row][PER_REQUEST], 1.5)
        print_target("transfers of one process, to PostgreSQL", figures[ONE][GERAFT], figures[ONE][POSTGRESQL], 0.5)
    print_target(f"transfers of {process_count} processes, to one", figures[MANY][GERAFT], figures[ONE][GERAFT], 1)
    if POSTGRESQL in names:
        print("speed of the floor")
        print_target("requests, to PostgreSQL", figures[PERSISTENT][POSTGRESQL], figures[PERSISTENT][FLOOR], 1.5)
        print_target("transfers of one process, to PostgreSQL", figures[ONE][FLOOR], figures[ONE][POSTGRESQL], 0.5)
    print("each answered transfer is recorded once, and all balances follow from the records")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--seconds", type=float, default=1.5, help="for each cell of transfers; half for requests")
    arguments.add_argument("--processes", type=int, default=8, help="that transfer at the same time")
    arguments.add_argument("--delay-ms", type=float, default=0.0, help="between the machines, one way")
    given = parse_and_supervise(arguments)
    if given.rounds < 1 or not 1 <= given.processes <= 64 or not 0 < given.seconds <= 600:
        arguments.error("--rounds must be at least 1, --processes 1 to 64, and --seconds above 0 and at most 600")
    if not 0 <= given.delay_ms <= 100:
        arguments.error("--delay-ms must be 0 to 100")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    if (postgresql := find_postgresql()) is None:
        print("PostgreSQL is left out: apt-get install postgresql, and make .venv/peers for psycopg")
    # PostgreSQL takes too long to end at SIGTERM, so this process must reach the clean-up that sends it SIGQUIT.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    relay = Relay(given.delay_ms / 1000)
    if given.delay_ms:
        round_trip_ms = relay.measure_round_trip_seconds() * 1000
        print(f"delay between the machines: {given.delay_ms:g} ms one way; a round trip took {round_trip_ms:.1f} ms")
    load_before = os.getloadavg()[0]
    figures = measure(given.folder, given.rounds, given.seconds, given.processes, postgresql, relay)
    print_figures(figures, given.processes)
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
