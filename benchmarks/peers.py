"""Other replicated stores on this machine, called from Python, compared with geraft: `make bench-peers`.

    python benchmarks/peers.py [--rounds 1] [--seconds 3] [--only etcd zookeeper pysyncobj geraft redis]

Three servers each, on loopback and one disk, with values of 100 bytes. etcd and ZooKeeper sync them, as geraft does;
PySyncObj keeps them in memory. The stores are measured in turns, each alone on the machine. A figure is the median of
the rounds, with minimum and maximum; a ratio is the median of the ratios of each round.

etcd and ZooKeeper are called by threads of a process without a server, so they stand beside threads that call geraft
through a Client. The part "geraft" adds greenlets, and callers in the leader's process, where PySyncObj has its callers
too. The part "redis" is web_worker.py, with its own times.

etcd, ZooKeeper and Redis come from Debian's packages. A store that is not installed is left out, with the command that
installs it.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import logging
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import web_worker
from nodes import IDS, Raw, bench, lead, open_node, start
from run_limits import parse_and_supervise

import geraft
from geraft.testing.cluster import free_addresses

VALUE = b"x" * 100
KEYS = 1000
START_SECONDS = 60.0
CALL_SECONDS = 30.0
PIPELINED_WRITES = 2000
"""Writes that one caller submits before the first is answered, where the store allows that."""

Operation = Callable[[int], object]
"""Writes or reads the key with that number, and returns when it is answered. For one thread."""


class Figure(NamedTuple):
    per_second: float
    p50_ms: float


class Store(ABC):
    """A cluster of three servers. missing: the command that installs it; "" if it is installed."""

    name: str
    missing = ""

    @abstractmethod
    def start(self, folder: Path) -> None:
        """Start the servers, with their data in the folder."""

    @abstractmethod
    def stop(self) -> None: ...

    @abstractmethod
    def writer(self) -> Operation: ...

    def reader(self) -> Operation | None:
        """Return an operation that reads the last acknowledged value; None if the store has none."""
        return None

    def measure(self, seconds: float) -> dict[str, Figure]:
        wait_until_it_writes(self.writer())
        load([self.writer() for _ in range(16)], seconds)  # warms up Java
        found = {}
        for what, make in (("writes", self.writer), ("reads", self.reader)):
            for callers in (1, 64):
                operations = [make() for _ in range(callers)]
                if operations[0] is not None:
                    found[case(what, callers)] = load(operations, seconds)  # type: ignore[arg-type]
        return found


class Servers(Store):
    """A store whose servers are separate programs."""

    def __init__(self) -> None:
        self._processes: list[subprocess.Popen[bytes]] = []

    def run(self, command: list[str], log: Path, **environment: str) -> None:
        with log.open("wb") as out:
            environ = {**os.environ, **environment}
            self._processes.append(subprocess.Popen(command, stdout=out, stderr=out, env=environ))

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


class Etcd(Servers):
    name = "etcd"
    missing = "" if shutil.which("etcd") else "apt-get install etcd-server"

    def start(self, folder: Path) -> None:
        clients, peers = free_addresses(3), free_addresses(3)
        cluster = ",".join(f"s{number}=http://{address}" for number, address in enumerate(peers))
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            given = {
                "name": f"s{number}",
                "data-dir": str(folder / str(number)),
                "listen-client-urls": f"http://{client}",
                "advertise-client-urls": f"http://{client}",
                "listen-peer-urls": f"http://{peer}",
                "initial-advertise-peer-urls": f"http://{peer}",
                "initial-cluster": cluster,
            }
            options = [f"--{key}={value}" for key, value in given.items()]
            self.run(["etcd", *options], folder / f"log{number}", ETCD_UNSUPPORTED_ARCH="arm64")
        self._address = clients[0]
        wait_until_it_writes(self.writer())
        self._address = next(filter(self._is_leader, clients))

    def _is_leader(self, address: str) -> bool:
        with contextlib.closing(http.client.HTTPConnection(address, timeout=CALL_SECONDS)) as connection:
            connection.request("GET", "/metrics")
            return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()

    def _call(self, method: str) -> Any:
        """Return the gRPC method without a client library, which is the fastest way in Python."""
        import grpc

        channel = grpc.insecure_channel(self._address, [("grpc.use_local_subchannel_pool", 1)])
        return channel.unary_unary(f"/etcdserverpb.KV/{method}")

    def writer(self) -> Operation:
        put, value = self._call("Put"), b"\x12%c%b" % (len(VALUE), VALUE)  # field 2 of a PutRequest
        return lambda number: put(b"\x0a\x08%08d%b" % (number, value), timeout=CALL_SECONDS)

    def reader(self) -> Operation:
        get = self._call("Range")  # linearizable by default
        return lambda number: get(b"\x0a\x08%08d" % number, timeout=CALL_SECONDS)


class ZooKeeper(Servers):
    name = "ZooKeeper"
    script = Path("/usr/share/zookeeper/bin/zkServer.sh")
    missing = "" if script.exists() else "apt-get install zookeeper"

    def start(self, folder: Path) -> None:
        ports = [int(address.rpartition(":")[2]) for address in free_addresses(9)]
        servers = [f"server.{number + 1}=127.0.0.1:{ports[3 + number]}:{ports[6 + number]}" for number in range(3)]
        for number in range(3):
            place = folder / str(number)
            place.mkdir()
            (place / "myid").write_text(str(number + 1))
            settings = [f"dataDir={place}", f"clientPort={ports[number]}", "tickTime=500", "initLimit=20"]
            settings += ["syncLimit=5", "maxClientCnxns=0", "admin.enableServer=false", *servers, ""]
            (place / "zoo.cfg").write_text("\n".join(settings))
            command = [str(self.script), "start-foreground", str(place / "zoo.cfg")]
            self.run(command, folder / f"log{number}", ZOO_LOG_DIR=str(place))
        self._hosts = ",".join(f"127.0.0.1:{port}" for port in ports[:3])
        self._clients: list[Any] = []

    def _client(self) -> Any:
        from kazoo.client import KazooClient

        logging.getLogger("kazoo").setLevel(logging.CRITICAL)  # it logs each port that is not open yet
        client = KazooClient(self._hosts, timeout=10)
        client.start(START_SECONDS)
        client.ensure_path("/key")
        self._clients.append(client)
        return client

    def writer(self) -> Operation:
        client = self._client()
        return lambda number: client.set("/key", VALUE)

    def reader(self) -> Operation:
        client = self._client()

        def read(number: int) -> None:
            client.sync("/key")  # otherwise a server that lags could answer
            client.get("/key")

        return read

    def stop(self) -> None:
        for client in self._clients:
            client.stop()
            client.close()
        super().stop()


def pysyncobj_values(own: str, others: list[str], in_batches: bool) -> Any:
    from pysyncobj import SyncObj, SyncObjConf, replicated

    class Values(SyncObj):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__(own, others, conf=SyncObjConf(appendEntriesUseBatch=in_batches))
            self.values: dict[int, bytes] = {}

        @replicated  # type: ignore[untyped-decorator]
        def put(self, key: int, value: bytes) -> None:
            self.values[key] = value

    return Values()


def run_pysyncobj(pipe: Connection, own: str, others: list[str], in_batches: bool) -> None:
    values = pysyncobj_values(own, others, in_batches)
    with contextlib.suppress(EOFError):
        pipe.recv()
    values.destroy()


class PySyncObj(Store):
    """Sends each write at once, which is best for callers that wait. By default PySyncObj collects writes for 0.1 s."""

    name = "PySyncObj, in memory"
    missing = "" if find_spec("pysyncobj") else "`pip install pysyncobj`"
    in_batches = False

    def start(self, folder: Path) -> None:
        addresses = free_addresses(3)
        own, *others = addresses
        self._pipes = [
            start(run_pysyncobj, address, [one for one in addresses if one != address], self.in_batches)
            for address in others
        ]
        self._values = pysyncobj_values(own, others, self.in_batches)

    def writer(self) -> Operation:
        return lambda number: self._values.put(number, VALUE, sync=True, timeout=CALL_SECONDS)

    def stop(self) -> None:
        self._values.destroy()
        for pipe in self._pipes:
            pipe.close()


class PySyncObjPipelined(PySyncObj):
    """PySyncObj with its default settings, which are faster for many writes at a time."""

    in_batches = True

    def measure(self, seconds: float) -> dict[str, Figure]:
        wait_until_it_writes(self.writer())
        room, answered = threading.Semaphore(PIPELINED_WRITES), [0]

        def note(result: object, error: object) -> None:
            answered[0] += not error
            room.release()

        began = time.perf_counter()
        while time.perf_counter() < began + seconds:
            room.acquire()
            self._values.put(answered[0] % KEYS, VALUE, callback=note)
        for _ in range(PIPELINED_WRITES):
            room.acquire(timeout=CALL_SECONDS)
        return {case("writes", PIPELINED_WRITES): Figure(answered[0] / (time.perf_counter() - began), 0.0)}


STORES: dict[str, tuple[type[Store], ...]] = {
    "etcd": (Etcd,),
    "zookeeper": (ZooKeeper,),
    "pysyncobj": (PySyncObj, PySyncObjPipelined),
}
PARTS = (*STORES, "geraft", "redis")
"""Values of --only."""
CLIENT_THREADS = "geraft, Client, threads"
CLIENT_GREENLETS = "geraft, Client, greenlets"
LEADER_THREADS = "geraft, in the leader, threads"
LEADER_GREENLETS = "geraft, in the leader, greenlets"


def case(what: str, callers: int) -> str:
    return f"{callers:,} caller{'s' if callers > 1 else ''}, {what}"


def wait_until_it_writes(write: Operation) -> None:
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            write(0)
            return
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def load(operations: list[Operation], seconds: float) -> Figure:
    """Run each operation repeatedly in its own thread."""
    latencies: list[float] = []
    end = time.perf_counter() + seconds

    def call_on(operate: Operation, number: int) -> None:
        while (began := time.perf_counter()) < end:
            number = (number + 1) % KEYS
            operate(number)
            latencies.append(time.perf_counter() - began)

    threads = [threading.Thread(target=call_on, args=(one, number)) for number, one in enumerate(operations)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return Figure(len(latencies) / seconds, statistics.median(latencies) * 1000)


def measured(kind: type[Store], seconds: float) -> dict[str, Figure]:
    store = kind()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            store.start(Path(folder).resolve())
            return store.measure(seconds)
        finally:
            store.stop()


def of_geraft(through: str, what: str, callers: int, seconds: float, *, threads: bool) -> dict[str, Figure]:
    """Run `geraft bench`, with as many operations as take about that many seconds on two cores."""
    per_second = 1_000 if callers == 1 else 10_000 if threads else 25_000
    options = ["--callers", callers, "--through", through, "--operations", max(callers, int(per_second * seconds))]
    answer = bench(what, *options, *["--threads"] * threads)
    return {case(f"{what}s", callers): Figure(answer["operations_per_second"], answer["p50_ms"])}


def run_raw(pipe: Connection, id: str, folder: str, members: dict[str, str]) -> None:
    """Run a node whose app is a dict. For each number of seconds received, write for this time and send the rate; None
    ends it."""
    with open_node(id, folder, members, Raw) as node:
        pipe.send("runs")
        while (seconds := pipe.recv()) is not None:
            lead(node)
            pipe.send(rate_of_many(node, seconds))
    pipe.send("ended")


def rate_of_many(node: geraft.OpenedNode, seconds: float) -> float:
    """Return the rate of two threads that write with apply_many."""
    commands = [b"%d=%b" % (number % KEYS, VALUE) for number in range(PIPELINED_WRITES // 2)]
    end = time.perf_counter() + seconds

    def write(_: int) -> int:
        count = 0
        while time.perf_counter() < end:
            answers = node.apply_many(commands, CALL_SECONDS)
            count += sum(isinstance(answer, bytes) for answer in answers)
        return count

    began = time.perf_counter()
    with ThreadPoolExecutor(2) as threads:
        return sum(threads.map(write, range(2))) / (time.perf_counter() - began)


def geraft_pipelined(seconds: float) -> dict[str, Figure]:
    """Measure a dict on each node, as for PySyncObj. Each write is an entry with its own answer."""
    members = dict(zip(IDS, free_addresses(3), strict=True))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        pipes = [start(run_raw, id, str(Path(folder).resolve()), members) for id in IDS]
        for pipe in pipes:
            pipe.recv()
        pipes[0].send(seconds)
        rate = pipes[0].recv()
        for pipe in pipes:
            pipe.send(None)
        for pipe in pipes:
            pipe.recv()
    return {case("writes", PIPELINED_WRITES): Figure(rate, 0.0)}


def measure_geraft(note: Callable[[str, dict[str, Figure]], None], seconds: float, parts: list[str]) -> None:
    """Measure threads that call through a Client, and the other callers that the parts need."""
    for what in ("write", "read"):
        for callers in (1, 64):
            note(CLIENT_THREADS, of_geraft("client", what, callers, seconds, threads=True))
            if "geraft" in parts or "pysyncobj" in parts:
                note(LEADER_THREADS, of_geraft("node", what, callers, seconds, threads=True))
        if "geraft" in parts:
            note(CLIENT_GREENLETS, of_geraft("client", what, 64, seconds, threads=False))
            note(LEADER_GREENLETS, of_geraft("node", what, 64, seconds, threads=False))
    if "geraft" in parts or "pysyncobj" in parts:
        note(LEADER_THREADS, geraft_pipelined(seconds))


Found = dict[str, dict[str, list[Figure]]]
"""The figures of each round, by store and case."""


def print_tables(found: Found) -> None:
    for one in dict.fromkeys(name for cases in found.values() for name in cases):
        print(f"\n{one}: per second (least to most), and the median of the time that each took")
        for store, cases in found.items():
            if one in cases:
                rates, p50s = zip(*cases[one], strict=True)
                spread = f"{statistics.median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"
                time_taken = f"{statistics.median(p50s):.2f} ms" if p50s[0] else ""
                print(f"  {store:34}{spread:34}{time_taken}")


def print_ratios(found: Found) -> None:
    """Print ratios between callers of the same kind in the same place."""
    for ours, theirs in ((CLIENT_THREADS, Etcd), (CLIENT_THREADS, ZooKeeper), (LEADER_THREADS, PySyncObj)):
        if theirs.name not in found:
            continue
        print(f"\n{ours} / {theirs.name}: ratio (least to most)")
        for one, figures in found[theirs.name].items():
            pairs = list(zip(found[ours][one], figures, strict=True))
            if one in (case("writes", 1), case("reads", 1)):
                what, ratios = "time", [mine.p50_ms / other.p50_ms for mine, other in pairs]
            else:
                what, ratios = "rate", [mine.per_second / other.per_second for mine, other in pairs]
            print(f"  {one:24}{what} {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def compare_stores(parts: list[str], rounds: int, seconds: float) -> None:
    stores: list[type[Store]] = []
    for kinds in (STORES[part] for part in STORES if part in parts):
        if kinds[0].missing:
            print(f"{kinds[0].name} is left out: {kinds[0].missing}")
        else:
            stores += kinds
    found: Found = {}

    def note(store: str, figures: dict[str, Figure]) -> None:
        for what, figure in figures.items():
            found.setdefault(store, {}).setdefault(what, []).append(figure)

    load_before = os.getloadavg()[0]
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}: {'geraft':24}", end="\r", file=sys.stderr, flush=True)
        measure_geraft(note, seconds, parts)
        for kind in stores:
            print(f"round {number + 1} of {rounds}: {kind.name:24}", end="\r", file=sys.stderr, flush=True)
            note(kind.name, measured(kind, seconds))
    print_tables(found)
    print_ratios(found)
    print(f"\nload average: {load_before:.2f} before, {os.getloadavg()[0]:.2f} after", flush=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=1)
    arguments.add_argument("--seconds", type=float, default=3.0, help="for each figure, except the web worker's")
    arguments.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="the parts to measure")
    given = parse_and_supervise(arguments, megabytes=lambda given: 1000 + 100 * given.seconds)
    if given.rounds < 1 or given.seconds <= 0:
        arguments.error("--rounds and --seconds must be above 0")
    if set(given.only) != {"redis"}:
        compare_stores(given.only, given.rounds, given.seconds)
    if "redis" in given.only:
        web_worker.compare(given.rounds)


if __name__ == "__main__":
    main()
