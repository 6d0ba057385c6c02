"""geraft bench: measures writes and reads per second of a cluster on this machine."""

from __future__ import annotations

import json
import random
import resource
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from geraft.admin.command import Failed, Verb, VerbGroup
from geraft.admin.local_cluster import ADMIN, LocalCluster, directory_on_disk
from geraft.cli.log_stores import StorageParam
from geraft.cli.serve import make_app_and_storage
from geraft.common.environment import typed_size
from geraft.common.platform import cpu_seconds_of
from geraft.doctor.disk import filesystem_of
from geraft.errors import NothingHappened, OutcomeUnknown

if TYPE_CHECKING:
    from geraft.node.raft_node import RaftNode

KEYS = 1000
"""Number of keys that are written and read."""
TIMEOUT_SECONDS = 30.0

Operation = Callable[[int], object]
"""A function that executes the operation with the given number, and returns when it is answered."""


@dataclass(frozen=True, kw_only=True)
class BenchmarkSetting:
    """Parameters of a measurement."""

    operation: str
    nodes: int
    callers: int
    operations: int
    value_bytes: int
    storage: str
    sync: str
    through: str
    threads: bool = False
    consistency: Literal["linearizable", "lease", "stale"] | None = None
    exactly_once: bool = False
    tls: bool = False


@dataclass(frozen=True, kw_only=True)
class BenchmarkResult:
    """Measured values. CPU time is in microseconds per operation, by process."""

    seconds: float
    operations_per_second: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_us_per_operation: dict[str, float]


def bench_options(verb: Verb) -> Verb:
    for option in (
        click.option("--nodes", type=click.IntRange(min=1), default=3, show_default=True, help="Number of nodes."),
        click.option(
            "--callers", type=click.IntRange(min=1), default=64, show_default=True, help="Number of concurrent callers."
        ),
        click.option(
            "--operations",
            type=click.IntRange(min=1),
            default=None,
            help="Number of operations.  [default: enough for some seconds]",
        ),
        click.option(
            "--value-bytes",
            type=lambda value: typed_size("it", str(value)),
            metavar="SIZE",
            default=100,
            show_default=True,
            help="Size of each value, such as 100 or 4KiB.",
        ),
        click.option("--storage", type=StorageParam(), default="sqlite", show_default=True, help="The log store."),
        click.option(
            "--sync",
            type=click.Choice(["full", "normal", "off"]),
            default="full",
            show_default=True,
            help="When SQLite syncs the disk.",
        ),
        click.option(
            "--through",
            type=click.Choice(["node", "client"]),
            default="node",
            show_default=True,
            help="node: callers run in the leader's process. client: callers run in another process with a Client.",
        ),
        click.option("--threads", is_flag=True, help="Run callers as threads instead of the cheaper greenlets."),
        click.option(
            "--directory",
            type=click.Path(file_okay=False, path_type=Path),
            default=None,
            help="Directory for the data of the nodes.  [default: a temporary one on disk]",
        ),
        click.option("--tls", is_flag=True, help="Encrypt all connections, with new certificates."),
        click.option("--json", "as_json", is_flag=True, help="Print JSON."),
    ):
        verb = option(verb)
    return verb


@click.group(cls=VerbGroup)
def bench() -> None:
    """Measure a cluster on this machine. Its nodes run in processes of their own and share the machine with the load.

    \b
    Example
      geraft bench write --callers 64
      geraft bench read --callers 64 --consistency lease
    """


@bench.command()
@bench_options
@click.option("--exactly-once", is_flag=True, help="Write in a session, so that retried writes take effect once.")
def write(
    nodes: int,
    callers: int,
    operations: int | None,
    value_bytes: int,
    storage: str,
    sync: str,
    through: str,
    threads: bool,
    directory: Path | None,
    tls: bool,
    as_json: bool,
    exactly_once: bool,
) -> None:
    """Measure writes. Each is answered once a quorum has it on disk and the leader has applied it.

    \b
    Example
      geraft bench write --callers 1
      geraft bench write --callers 512 --value-bytes 1000 --through client --json
    """
    setting = BenchmarkSetting(
        operation="write",
        nodes=nodes,
        callers=callers,
        operations=operations or min(200_000, 2_000 + 1_000 * callers),
        value_bytes=value_bytes,
        storage=storage,
        sync=sync,
        through=through,
        threads=threads,
        tls=tls,
        exactly_once=exactly_once,
    )
    _measure_and_print(setting, directory, as_json)


@bench.command()
@bench_options
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="Consistency of the reads.",
)
def read(
    nodes: int,
    callers: int,
    operations: int | None,
    value_bytes: int,
    storage: str,
    sync: str,
    through: str,
    threads: bool,
    directory: Path | None,
    tls: bool,
    as_json: bool,
    consistency: Literal["linearizable", "lease", "stale"],
) -> None:
    """Measure reads, each of one key.

    \b
    Example
      geraft bench read --callers 64
      geraft bench read --callers 64 --consistency stale
    """
    setting = BenchmarkSetting(
        operation="read",
        nodes=nodes,
        callers=callers,
        operations=operations or min(200_000, 2_000 + 1_000 * callers),
        value_bytes=value_bytes,
        storage=storage,
        sync=sync,
        through=through,
        threads=threads,
        tls=tls,
        consistency=consistency,
    )
    _measure_and_print(setting, directory, as_json)


def _measure_and_print(setting: BenchmarkSetting, directory: Path | None, as_json: bool) -> None:
    with _directory(directory) as place:
        if not as_json:
            disk = "" if setting.storage == "memory" else f" on {filesystem_of(place)}"
            if setting.storage == "sqlite":
                disk = f", synchronous={setting.sync}{disk}"
            click.echo(
                f"{setting.operations:,} {setting.consistency or ''} {setting.operation}s".replace("  ", " ")
                + f" of {setting.value_bytes} bytes by {setting.callers} callers"
                f" ({'threads' if setting.threads else 'greenlets'}"
                f" {'in the leader' if setting.through == 'node' else 'with a Client, outside'});"
                f" {setting.nodes} nodes, {setting.storage}{disk}"
            )
        result = measure(setting, place)
    if as_json:
        click.echo(json.dumps({**asdict(setting), **asdict(result)}))
        return
    click.echo(
        f"{result.operations_per_second:,.0f}/s in {result.seconds:.2f} s;"
        f" p50 {result.p50_ms:.2f} ms, p99 {result.p99_ms:.2f} ms, max {result.max_ms:.2f} ms"
    )
    shares = ", ".join(f"{name} {cpu:.0f}" for name, cpu in result.cpu_us_per_operation.items())
    click.echo(f"CPU, microseconds per {setting.operation}: {shares}")


@contextmanager
def _directory(given: Path | None) -> Iterator[Path]:
    if given is not None:
        given.mkdir(parents=True, exist_ok=True)
    own = Path(tempfile.mkdtemp(prefix="geraft-bench-", dir=given or directory_on_disk()))
    try:
        yield own
    finally:
        shutil.rmtree(own, ignore_errors=True)


def measure(setting: BenchmarkSetting, directory: Path) -> BenchmarkResult:
    """Start a cluster in the directory, run the operations, and stop the cluster."""
    inside = ("n1",) if setting.through == "node" else ()
    cluster = LocalCluster(
        setting.nodes,
        directory,
        storage=setting.storage,
        sync=setting.sync,
        log_level="warning",
        inside=inside,
        encrypted=setting.tls,
    )
    if setting.through == "client":
        with cluster:
            return _through_client(setting, cluster)
    from geraft.node.raft_node import RaftNode

    app, storage = make_app_and_storage(setting.storage, directory / "n1", setting.sync)
    node = RaftNode(app, storage, id="n1", bootstrap=cluster.members, tls=cluster.credentials_of("n1"))
    node.start()  # first, so that it probably starts the first election
    try:
        with cluster:
            try:
                _make_leader(node)
                return _through_node(setting, cluster, node)
            finally:
                node.stop()  # while there are other nodes to transfer leadership to
    finally:
        node.stop()


def _make_leader(node: RaftNode) -> None:
    """Transfer the leadership to the node in this process, unless it has won the election."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while node.wait_for_leader(TIMEOUT_SECONDS) != node.id:
        if time.monotonic() > deadline:
            raise Failed(f"{node.id} did not become the leader within {TIMEOUT_SECONDS:.0f} s")
        with suppress(NothingHappened, OutcomeUnknown):
            node.transfer_leadership(node.id, timeout_seconds=TIMEOUT_SECONDS)
        time.sleep(0.05)


def _through_node(setting: BenchmarkSetting, cluster: LocalCluster, node: RaftNode) -> BenchmarkResult:
    writer = node.session() if setting.exactly_once else node
    return _run(
        setting,
        cluster,
        apply=lambda command: writer.apply(command, timeout_seconds=TIMEOUT_SECONDS),
        read=lambda query: node.read(query, setting.consistency, timeout_seconds=TIMEOUT_SECONDS),
    )


def _through_client(setting: BenchmarkSetting, cluster: LocalCluster) -> BenchmarkResult:
    from geraft.client import Client

    with Client(
        cluster.addresses, TIMEOUT_SECONDS, exactly_once=setting.exactly_once, tls=cluster.credentials_of(ADMIN)
    ) as client:
        return _run(
            setting,
            cluster,
            apply=client.apply,
            read=lambda query: client.read(query, consistency=setting.consistency),
        )


def _run_all(operation: Operation, count: int, setting: BenchmarkSetting) -> list[float]:
    """Run `count` operations, spread over all callers, and return the duration of each in seconds."""
    latencies: list[float] = []
    numbers = iter(range(count))

    def call_on() -> None:
        for number in numbers:
            began = time.perf_counter()
            operation(number)
            latencies.append(time.perf_counter() - began)

    if setting.threads:
        with ThreadPoolExecutor(setting.callers) as threads:
            callers = [threads.submit(call_on) for _ in range(setting.callers)]
            try:
                done, _ = wait(callers, return_when=FIRST_EXCEPTION)
            finally:
                list(numbers)  # after an error or Ctrl-C, leave nothing to do for the other callers
            for ended in done:
                ended.result()
    else:
        import gevent

        gevent.joinall([gevent.spawn(call_on) for _ in range(setting.callers)], raise_error=True)
    return latencies


def _run(
    setting: BenchmarkSetting,
    cluster: LocalCluster,
    *,
    apply: Callable[[bytes], bytes],
    read: Callable[[bytes], bytes],
) -> BenchmarkResult:
    from geraft.kv import commands

    value = random.Random(1).randbytes(setting.value_bytes)
    keys = [f"key-{number:06}" for number in range(KEYS)]
    puts = [commands.put(key, value) for key in keys]
    gets = [commands.get(key) for key in keys]

    def write_one(number: int) -> object:
        return apply(puts[number % KEYS])

    def read_one(number: int) -> object:
        return read(gets[number % KEYS])

    _run_all(write_one, KEYS, setting)  # writes the keys to read, and warms up all nodes
    operation = write_one if setting.operation == "write" else read_one
    _run_all(operation, max(1, setting.operations // 20), setting)

    cpu_before = _cpu_seconds(cluster)
    began = time.perf_counter()
    latencies = sorted(_run_all(operation, setting.operations, setting))
    seconds = time.perf_counter() - began
    cpu_after = _cpu_seconds(cluster)
    count = len(latencies)
    return BenchmarkResult(
        seconds=seconds,
        operations_per_second=count / seconds,
        p50_ms=latencies[count // 2] * 1000,
        p99_ms=latencies[count * 99 // 100] * 1000,
        max_ms=latencies[-1] * 1000,
        cpu_us_per_operation={name: (cpu_after[name] - cpu_before[name]) / count * 1e6 for name in cpu_after},
    )


def _cpu_seconds(cluster: LocalCluster) -> dict[str, float]:
    own = resource.getrusage(resource.RUSAGE_SELF)
    name = "this process" + ("" if "n1" in cluster.nodes else " (n1 and the callers)")
    seconds = {name: own.ru_utime + own.ru_stime}
    return seconds | {node_id: cpu_seconds_of(node.pid) for node_id, node in cluster.nodes.items()}
