"""Django's ORM on geraft, on PostgreSQL with a synchronous standby, and on SQLite: a part of `make bench-models`.

    python benchmarks/models.py [--delay-ms 0 1 5] [--only geraft overlap] [--no-reads] [--baseline TREE]

geraft has three nodes, each in a process of a Django site; the workers are other processes, attached to these nodes.
The column "overlap" is geraft with that option, and "per-request" is geraft with CONSISTENCY "request". "lease" is a
cluster of its own with CONSISTENCY "lease"; its workers read on every machine, so its commits wait for all nodes.
"baseline" is a cluster whose nodes and workers run the code of another source tree, with its defaults, and
"base-lease" is one with that code and "lease". "backup" is a further cluster with a continuous backup below
--backup-url.

PostgreSQL has a primary and two standbys, and a commit waits until one of them has synced it. Its workers use psycopg 3
over TCP without TLS, with Django's defaults. SQLite is one file in WAL mode with `synchronous = FULL` and immediate
transactions; it is measured only without a delay.

--delay-ms is the time that bytes take from one machine to another, one way: a round trip takes twice as long. Each node
and each server of PostgreSQL counts as a machine, and each delay gets new servers and workers. A worker reaches the
server of its own machine directly, and the others through the proxies of relay.py.

Transfers run in three layouts: one process on the machine of a follower or a standby, several processes there, and
several spread over the three machines. Of eight spread processes, three are on the machine of the leader or primary.
A transfer is one atomic() that reads two of 1,000 accounts with select_for_update(), saves both, and inserts a record.
A further row repeats the second layout with 10 ms of work within each transaction. The work is a sleep, as for a call
to another server, so that the number of cores does not limit it.
At the end, the records must match the answered transfers in number, and every balance must follow from them.

A request makes ten reads between the signals request_started and request_finished: by primary key, by a unique column,
with a join, of ten rows, and a count, each twice. It runs in one process on the machine of a follower or a standby.
Beside transfers, which a process on the machine of the leader or primary makes at an even pace, a round has the mean
time of a request, since the median would hide the requests that meet a commit.

The cells of a row are measured in turns, in an order that is reversed for each round. A figure is the median of the
rounds, but the slowest transfer is that of all rounds. A ratio is the median of the ratios of each round, with minimum
and maximum. If PostgreSQL or psycopg is not installed, it is left out, with the command that installs it. For root,
PostgreSQL runs as the user nobody.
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
from itertools import pairwise, product
from pathlib import Path
from typing import Any, NamedTuple

from nodes import IDS
from processes import Process, Processes, environment_for, free_ports, source_tree
from relay import Relay
from run_limits import parse_and_supervise

from geraft import Client
from geraft.testing.cluster import free_addresses, wait_until

COLUMNS = ("geraft", "lease", "overlap", "per-request", "baseline", "base-lease", "backup", "PostgreSQL", "SQLite")
GERAFT, LEASE, OVERLAP, PER_REQUEST, BASELINE, BASE_LEASE, BACKUP, POSTGRESQL, SQLITE = COLUMNS
GERAFT_DATABASE = {"ENGINE": "geraft_django.db"}
WAIT_SECONDS = 60.0
MISSING = "" if all(map(find_spec, ("django", "geraft_django", "apsw"))) else "make .venv/peers"
"""The command that installs Django, its plugin and APSW; "" if they are installed."""

PERSISTENT, RECONNECTING = "request with ten reads", "  with CONN_MAX_AGE = 0"
PACED_RATE = 20
BESIDE_WRITER = f"  beside {PACED_RATE} transfers/s"
LAYOUTS = ONE, TOGETHER, SPREAD = "one process", "several on a follower", "several spread"
WORK_SECONDS = 0.01
TRANSFER_ROWS = {layout: (layout, 0.0) for layout in LAYOUTS} | {"several, 10 ms of work": (TOGETHER, WORK_SECONDS)}
"""The layout and the seconds of work within each transaction, by row."""
RATE, MEDIAN, SLOWEST, REQUEST = "transfers/s", "median, ms", "slowest, ms", "ms"

BASELINE_TARGETS = dict.fromkeys(LAYOUTS, 0.97)
"""Least rate as a multiple of that of the other source tree, by layout."""
LEASE_TARGETS = {0: (0.7, 1.0), 1: (0.3, 0.4), 5: (0.1, 0.25)}
"""Longest time of a request with leases as a share of PostgreSQL's, by milliseconds of delay: alone, and beside
transfers."""
LEASE_SECONDS = 1.0
"""Time in which a node that has lease reads gets its first read lease."""
POSTGRESQL_TARGETS = {0: (0.7, 0.5, 0.5), 1: (1.7, 0.7, 0.5), 5: (2.0, 1.2, 0.5)}
"""Least rate with overlap as a multiple of PostgreSQL's, by milliseconds of delay and by layout."""

Figures = dict[tuple[str, str], dict[str, list[float]]]
"""The figure of each round, by row (a layout or a kind of request, and the quantity) and by column."""
Workers = dict[str, list[Process]]
"""The processes of one column, by layout."""


def launch(processes: Processes, kind: str, *arguments: object, tree: Path | None = None) -> Process:
    """Start a process of model_processes.py, whose first answer means that it is ready."""
    return processes.launch("model_processes.py", "thread", kind, *arguments, tree=tree)


def start_process(processes: Processes, kind: str, *arguments: object, tree: Path | None = None) -> Process:
    """Start a process of model_processes.py, and block until it is ready."""
    process = launch(processes, kind, *arguments, tree=tree)
    process.answer()
    return process


class Machine(NamedTuple):
    """The settings of the processes on one machine: the arguments of set_up_django in model_processes.py."""

    database: dict[str, Any]
    site: dict[str, Any] | None = None
    routes: dict[str, str] | None = None


class Cluster:
    """Three nodes, each in a process of a Django site. The constructor blocks until they have a leader."""

    def __init__(
        self, processes: Processes, folder: Path, relay: Relay, tree: Path | None = None, backup_url: str = ""
    ) -> None:
        self._processes, self._tree = processes, tree
        self._backup = {"BACKUP_URL": backup_url} if backup_url else {}
        self.folder, self.members = folder, dict(zip(IDS, free_addresses(3), strict=True))
        self._proxies = {id: relay.route_to(address) for id, address in self.members.items()}
        self.nodes = {
            id: start_process(processes, "node", GERAFT_DATABASE, self.site(id, "own"), self._routes(id), tree=tree)
            for id in IDS
        }
        self.leader, _ = self.nodes[IDS[0]].ask()
        self.follower, self.other_follower = (id for id in IDS if id != self.leader)
        self._election = self.nodes[self.leader].ask()

    def site(self, id: str, role: str) -> dict[str, Any]:
        """Return the setting GERAFT for a process of this member."""
        member = {"DIRECTORY": str(self.folder / id), "ID": id, "MEMBERS": self.members}
        return {**member, **self._backup, "ROLE": role, "OPEN_TIMEOUT_SECONDS": WAIT_SECONDS}

    def _routes(self, id: str) -> dict[str, str]:
        """Return the proxies through which the machine of this member reaches the addresses of the others."""
        return {self.members[other]: proxy for other, proxy in self._proxies.items() if other != id}

    def machines(self, database: dict[str, Any], **site: str) -> list[Machine]:
        """Return the settings for workers on the machines of a follower, the leader, and the other follower."""
        ids = self.follower, self.leader, self.other_follower
        return [Machine(GERAFT_DATABASE | database, self.site(id, "attach") | site, self._routes(id)) for id in ids]

    def pids(self) -> list[int]:
        return [node.pid for node in self.nodes.values()]

    def start_import(self, file: Path) -> subprocess.Popen[str]:
        """Start `geraft db import` of an SQLite file on the machine of a follower."""
        python = [sys.executable, "-P"]  # or a geraft in the working directory would hide that of the tree
        command = [*python, "-m", "geraft", "db", "import", str(file), "--data-dir", str(self.folder / self.follower)]
        return self._processes.run(command, env=environment_for(self._tree), stdout=subprocess.DEVNULL)

    def count_elections(self) -> int:
        """Return the number of terms that have begun since the start."""
        return int(self.nodes[self.leader].ask()[1] - self._election[1])


def find_postgresql() -> Path | None:
    """Return the directory of the server's programs, which Debian keeps out of PATH."""
    found = shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    return Path(found).resolve().parent if found and find_spec("psycopg") else None


def start_postgresql(
    processes: Processes, folder: Path, programs: Path, relay: Relay, *, has_standbys: bool = True
) -> list[Machine]:
    """Start a primary and two standbys, and block until a commit waits for a standby.

    Returns the settings for workers on the machines of a standby, the primary, and the other standby.
    has_standbys: if false, the primary runs alone.
    """
    import psycopg

    folder.mkdir()
    options: dict[str, Any] = {"cwd": folder, "stdout": subprocess.DEVNULL}
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        user = pwd.getpwnam("nobody")
        os.chown(folder, user.pw_uid, user.pw_gid)
        options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    primary, *standbys = free_ports(3 if has_standbys else 1)
    host, _, routed_port = relay.route_to(f"127.0.0.1:{primary}").rpartition(":")

    def start(port: int, *settings: str) -> None:
        command = [str(programs / "postgres"), "-D", str(port), "-p", str(port), "-h", "127.0.0.1", "-k", ""]
        server = processes.run([*command, "--log_min_messages=panic", *settings], **options)
        processes.callback(server.wait, WAIT_SECONDS)
        processes.callback(server.send_signal, signal.SIGQUIT)  # SIGKILL would leave its children and shared memory

    def wait_for(condition: str) -> None:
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
    start(primary, "--synchronous_standby_names=" + ("ANY 1 (*)" if standbys else ""))
    wait_for("true")
    for port in standbys:
        copy = ["-D", str(port), "-d", f"host={host} port={routed_port} user=bench", "-R", "-N", "--checkpoint=fast"]
        subprocess.run([programs / "pg_basebackup", *copy], check=True, **options)
        start(port)
    wait_for(f"count(*) = {len(standbys)} FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'")
    os.sync()  # or the first round would wait for the files of the three servers
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "USER": "bench", "NAME": "postgres"}
    return [Machine(database | {"PORT": port}) for port in (routed_port, primary, routed_port)]


def sqlite_machine(path: Path) -> Machine:
    pragmas = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL"
    options = {"init_command": pragmas, "transaction_mode": "IMMEDIATE", "timeout": WAIT_SECONDS}
    return Machine({"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": options})


def one_node_machine(folder: Path, **site: str) -> Machine:
    """Return the settings for a site on one node, with these further entries of GERAFT. Starts no process."""
    (address,) = free_addresses(1)
    node = {"DIRECTORY": str(folder), "LISTEN": address, "OPEN_TIMEOUT_SECONDS": WAIT_SECONDS}
    return Machine(GERAFT_DATABASE, node | site)


def start_workers(processes: Processes, machines: list[Machine], count: int, tree: Path | None = None) -> Workers:
    """Start the processes of all layouts. The first machine is a follower's, and the layouts share its processes."""
    together = [launch(processes, "bank", *machines[0], tree=tree) for _ in range(count)]
    spread = []
    for number, worker in enumerate(together):
        place = number % len(machines)
        spread.append(launch(processes, "bank", *machines[place], tree=tree) if place else worker)
    for worker in {*together, *spread}:
        worker.answer()
    return {ONE: together[:1], TOGETHER: together} | ({SPREAD: spread} if len(machines) > 1 else {})


def transfer(workers: list[Process], seconds: float, work_seconds: float = 0.0) -> tuple[int, dict[str, float]]:
    """Let the workers transfer at the same time. Returns the number of transfers, and the figures by quantity."""
    for worker in workers:
        worker.send("time_transfers", seconds, work_seconds)
    times = [worker.answer() for worker in workers]
    elapsed = max(each[-1] for each in times) - min(each[0] for each in times)
    waits_ms = [(end - start) * 1000 for each in times for start, end in pairwise(each)]
    return len(waits_ms), {RATE: len(waits_ms) / elapsed, MEDIAN: statistics.median(waits_ms), SLOWEST: max(waits_ms)}


def request_beside_transfers(layouts: Workers, seconds: float) -> tuple[int, float]:
    """Return the number of transfers, and the mean milliseconds of the requests that have run beside them."""
    writer = layouts.get(SPREAD, layouts[TOGETHER])[1]
    writer.send("pace_transfers", PACED_RATE, seconds)
    mean_ms = layouts[ONE][0].ask("time_requests_on_average", seconds)
    return writer.answer(), mean_ms


def read_on_every_machine(layouts: Workers, seconds: float) -> None:
    """Make all nodes take a read lease, or keep it."""
    readers = layouts[SPREAD][: len(IDS)]
    for reader in readers:
        reader.send("time_requests", None, seconds)
    for reader in readers:
        reader.answer()


def measure_rounds(workers: dict[str, Workers], given: argparse.Namespace) -> Figures:
    """Measure all rows, and check the balances."""
    figures: Figures = defaultdict(lambda: defaultdict(list))
    answered: Counter[str] = Counter()
    requests = {} if given.no_reads else {PERSISTENT: None, RECONNECTING: 0}
    for name, layouts in workers.items():
        layouts[ONE][0].ask("create")
        everyone = list({worker for group in layouts.values() for worker in group})
        answered[name] += transfer(everyone, given.seconds / 2)[0]  # opens the connections and fills the caches
    for number in range(given.rounds):
        print(f"round {number + 1} of {given.rounds}", end="\r", file=sys.stderr, flush=True)
        names = list(reversed(workers) if number % 2 else workers)
        for name in workers.keys() & {LEASE, BASE_LEASE}:
            read_on_every_machine(workers[name], LEASE_SECONDS / 10 if number else LEASE_SECONDS)
        for (row, max_age_seconds), name in product(requests.items(), names):
            if name != OVERLAP:  # the option concerns only writers
                median_ms = workers[name][ONE][0].ask("time_requests", max_age_seconds, given.seconds / 3)
                figures[row, REQUEST][name].append(median_ms)
        for name in names if requests else ():
            if name != OVERLAP and len(workers[name][TOGETHER]) > 1:
                count, mean_ms = request_beside_transfers(workers[name], given.seconds)
                answered[name] += count
                figures[BESIDE_WRITER, REQUEST][name].append(mean_ms)
        for (row, (layout, work_seconds)), name in product(TRANSFER_ROWS.items(), names):
            if name != PER_REQUEST and layout in workers[name]:
                if name in (LEASE, BASE_LEASE):  # a round can outlast the leases of nodes without reads
                    read_on_every_machine(workers[name], LEASE_SECONDS / 10)
                count, quantities = transfer(workers[name][layout], given.seconds, work_seconds)
                answered[name] += count
                for quantity, figure in quantities.items():
                    figures[row, quantity][name].append(figure)
    for name, layouts in workers.items():
        recorded, wrong = layouts[ONE][0].ask("audit")
        if wrong or recorded != answered[name]:
            raise SystemExit(f"{name}: {recorded} of {answered[name]} transfers are recorded; {wrong} wrong balances")
    return figures


def measure(folder: Path, names: list[str], relay: Relay, given: argparse.Namespace) -> Figures:
    """Start the servers and workers of these columns, measure them, and end them."""
    folder.mkdir()
    for parent in (given.folder, folder):
        parent.chmod(0o711)  # PostgreSQL may run as another user
    with Processes() as processes:
        machines = {SQLITE: [sqlite_machine(folder / "db.sqlite3")]}
        trees = dict.fromkeys((BASELINE, BASE_LEASE), given.baseline)
        clusters = []
        if POSTGRESQL in names and (programs := find_postgresql()):
            machines[POSTGRESQL] = start_postgresql(processes, folder / "postgresql", programs, relay)
        if BASELINE in names:
            clusters.append(cluster := Cluster(processes, folder / BASELINE, relay, given.baseline))
            machines[BASELINE] = cluster.machines({})
        if BACKUP in names:
            url = f"{given.backup_url}/{os.urandom(8).hex()}"  # a URL belongs to one cluster
            clusters.append(cluster := Cluster(processes, folder / BACKUP, relay, backup_url=url))
            machines[BACKUP] = cluster.machines({})
            with Client(list(cluster.members.values())) as client:
                wait_until("the backup has begun", lambda: client.status().backup_age_seconds, WAIT_SECONDS)
        for name in {LEASE, BASE_LEASE} & set(names):
            clusters.append(cluster := Cluster(processes, folder / name, relay, trees.get(name)))
            machines[name] = cluster.machines({}, CONSISTENCY="lease")
        if {GERAFT, OVERLAP, PER_REQUEST} & set(names):
            clusters.append(cluster := Cluster(processes, folder / GERAFT, relay))
            machines[GERAFT] = cluster.machines({})
            machines[OVERLAP] = cluster.machines({"NAME": OVERLAP, "OPTIONS": {"overlap": True}})
            machines[PER_REQUEST] = cluster.machines({"NAME": PER_REQUEST}, CONSISTENCY="request")
        workers = {}
        for name in names:
            count = 1 if name == PER_REQUEST else given.processes
            workers[name] = start_workers(processes, machines[name], count, trees.get(name))
        figures = measure_rounds(workers, given)
        if any(cluster.count_elections() for cluster in clusters):
            raise SystemExit("the leader has changed during the measurement: run it again on an idle machine")
    return figures


def print_figures(figures: Figures, names: list[str]) -> None:
    print(" " * 38 + "".join(f"{name:>12}" for name in names))
    for (row, quantity), columns in figures.items():
        summarize = max if quantity == SLOWEST else statistics.median
        cells = "".join(f"{summarize(columns[name]):12.1f}" if name in columns else " " * 12 for name in names)
        print(f"  {row if quantity in (RATE, REQUEST) else '':24}{quantity:12}{cells}".rstrip())


def print_ratios(figures: Figures, name: str, other: str, targets: dict[str, float] | None = None) -> None:
    """Print one column's rates and times as multiples of the other's, in the rows that both have.

    targets: the least rate or the longest time, by row.
    """
    for (row, quantity), columns in figures.items():
        if quantity not in (RATE, REQUEST) or name not in columns or other not in columns:
            continue
        pairs = zip(columns[name], columns[other], strict=True)
        ratios = [ours / theirs for ours, theirs in pairs]
        median = statistics.median(ratios)
        verdict = ""
        if targets and row in targets:
            is_met = median >= targets[row] if quantity == RATE else median <= targets[row]
            verdict = f"  target {targets[row]:g}: {'met' if is_met else 'MISSED'}"
        print(f"  {f'{name} to {other}':27}{row:24}{median:5.2f} ({min(ratios):.2f} to {max(ratios):.2f}){verdict}")


def report_delay(delay_ms: float, names: list[str], given: argparse.Namespace) -> None:
    """Measure the columns with this delay between the machines, and print the figures and ratios."""
    relay = Relay(delay_ms / 1000)
    round_trip_ms = relay.measure_round_trip_seconds() * 1000
    print(f"\ndelay between the machines: {delay_ms:g} ms one way; a round trip took {round_trip_ms:.2f} ms")
    figures = measure(given.folder / f"{delay_ms:g}ms", names, relay, given)
    print_figures(figures, names)
    print("ratios of rates, and of the times of requests: median of the rounds (least to most)")
    print_ratios(figures, GERAFT, BASELINE, BASELINE_TARGETS)
    print_ratios(figures, LEASE, BASE_LEASE, BASELINE_TARGETS)
    print_ratios(figures, PER_REQUEST, BASELINE)
    print_ratios(figures, BACKUP, GERAFT, dict.fromkeys(LAYOUTS, 0.9))
    print_ratios(figures, LEASE, GERAFT, dict.fromkeys(LAYOUTS, 0.9))
    longest = dict(zip((PERSISTENT, BESIDE_WRITER), LEASE_TARGETS.get(delay_ms, ()), strict=False))
    print_ratios(figures, LEASE, POSTGRESQL, longest)
    least = dict(zip(LAYOUTS, POSTGRESQL_TARGETS.get(delay_ms, ()), strict=False))
    print_ratios(figures, OVERLAP, POSTGRESQL, least)
    print_ratios(figures, OVERLAP, GERAFT)
    print_ratios(figures, GERAFT, POSTGRESQL)
    print_ratios(figures, PER_REQUEST, POSTGRESQL)


def choose_columns(given: argparse.Namespace) -> list[str]:
    """Return the requested columns that can be measured."""
    left_out = {BASELINE, BASE_LEASE} if given.baseline is None else set()
    left_out |= set() if given.backup_url else {BACKUP}
    if given.no_reads:
        left_out.add(PER_REQUEST)
    if POSTGRESQL in given.only and find_postgresql() is None:
        print("PostgreSQL is left out: apt-get install postgresql, and make .venv/peers for psycopg")
        left_out.add(POSTGRESQL)
    return [name for name in COLUMNS if name in given.only and name not in left_out]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--seconds", type=float, default=1.0, help="for a cell of transfers; a third for requests")
    arguments.add_argument("--processes", type=int, default=8, help="that transfer at the same time")
    arguments.add_argument("--delay-ms", type=float, nargs="+", default=[0, 1, 5], help="between machines, one way")
    arguments.add_argument("--only", nargs="+", choices=COLUMNS, default=COLUMNS, help="the columns to measure")
    arguments.add_argument("--no-reads", action="store_true", help="measure only transfers")
    arguments.add_argument("--baseline", type=source_tree, metavar="TREE", help="the source of another version")
    arguments.add_argument("--backup-url", metavar="URL", help="adds the column backup: a cluster with this BACKUP_URL")
    given = parse_and_supervise(arguments, seconds=lambda given: 900)
    if given.rounds < 1 or not 1 <= given.processes <= 64 or not 0 < given.seconds <= 600:
        arguments.error("--rounds must be at least 1, --processes 1 to 64, and --seconds above 0 and at most 600")
    if not all(0 <= delay_ms <= 100 for delay_ms in given.delay_ms):
        arguments.error("--delay-ms must be 0 to 100")
    if MISSING:
        raise SystemExit(f"Django, geraft-django or APSW is missing: {MISSING}")
    if not (names := choose_columns(given)):
        arguments.error("no column of --only can be measured; baseline needs --baseline, and per-request needs reads")
    # PostgreSQL takes too long to end at SIGTERM, so this process must reach the clean-up that sends it SIGQUIT.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    load_before = os.getloadavg()[0]
    print(f"Django, medians of {given.rounds} rounds; several processes are {given.processes}")
    for delay_ms in dict.fromkeys(given.delay_ms):
        report_delay(delay_ms, [name for name in names if name != SQLITE or not delay_ms], given)
    print("\neach answered transfer is recorded once, and all balances follow from the records")
    print(f"load average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after")


if __name__ == "__main__":
    main()
