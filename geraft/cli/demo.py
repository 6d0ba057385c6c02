"""geraft demo: kills the leader of three nodes under load, and checks that no acknowledged write is lost."""

from __future__ import annotations

import hashlib
import random
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Self

import click

from geraft.admin.command import Failed
from geraft.admin.local_cluster import ADMIN, LocalCluster, directory_on_disk, wait_until_started
from geraft.doctor.disk import filesystem_of
from geraft.errors import GeraftError, OutcomeUnknown

if TYPE_CHECKING:
    import rich.progress

    from geraft.client import Client
    from geraft.runtime.reports.status import NodeStatus

VALUE_BYTES = 100
KEYS_PER_PAGE = 1000
STALL_SECONDS = 60.0
"""Time limit for the next acknowledged write, and for a node to catch up. The demo fails if it is exceeded."""


@click.command()
@click.option("--writes", type=click.IntRange(min=1), default=10_000, show_default=True, help="Number of writes.")
@click.option(
    "--callers",
    type=click.IntRange(min=1),
    default=64,
    show_default=True,
    help="Number of clients that write at the same time.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the values and the time of the kill.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="Directory for the data and logs of the nodes.  [default: a temporary one, deleted after success]",
)
@click.option("--tls", "encrypted", is_flag=True, help="Encrypt all connections, with new certificates.")
def demo(writes: int, callers: int, seed: int, directory: Path | None, encrypted: bool) -> None:
    """Kill the leader of three nodes under load, and check that no acknowledged write is lost.

    Starts three nodes in processes of their own on loopback, with logs on disk. Clients write; after a third of the
    writes the leader gets SIGKILL. Prints the new leader and the time without acknowledged writes, restarts the killed
    node, and waits until it has caught up. In the end all acknowledged values are read from each node and compared.
    Exits with 1 if a value is missing or differs.

    \b
    Example
      geraft demo
      geraft demo --writes 100000 --callers 256 --seed 7
      geraft demo --tls
    """
    if directory is not None:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise click.UsageError(f"--directory must be empty, and {directory} is not")
        Demo(directory, writes, callers, seed, encrypted).run()
        return
    own = Path(tempfile.mkdtemp(prefix="geraft-demo-", dir=directory_on_disk()))
    try:
        Demo(own, writes, callers, seed, encrypted).run()
    except BaseException:
        click.echo(f"data and logs of the nodes are in {own}", err=True)
        raise
    shutil.rmtree(own)


class Demo:
    """One run of the demo: three nodes, their clients, and the acknowledged writes."""

    def __init__(self, directory: Path, writes: int, callers: int, seed: int, encrypted: bool = False) -> None:
        self.directory = directory
        self.writes = writes
        self.callers = callers
        self.seed = seed
        self.cluster = LocalCluster(3, directory, encrypted=encrypted)
        self.kill_at = max(1, int(writes * random.Random(seed).uniform(0.30, 0.36)))
        self.numbers = iter(range(writes))
        self.acknowledged: list[tuple[float, int]] = []
        """Time (time.monotonic()) and number of each acknowledged write."""
        self.retried = 0
        self.failed: list[BaseException] = []
        self.stopping = threading.Event()
        self._lock = threading.Lock()

    def run(self) -> None:
        from geraft.client import Client

        kind = filesystem_of(self.directory)
        report(f"Three nodes, their data in {self.directory}" + (f" ({kind})" if kind else ""))
        with self.cluster, Client(self.cluster.addresses, tls=self.cluster.credentials_of(ADMIN)) as client:
            leader = leader_among(client, self.cluster.addresses)
            report(f"{leader.id} leads term {leader.term}. {self.callers} clients write {self.writes:,} values.")
            threads = [
                threading.Thread(target=self._keep_writing, args=(client,), daemon=True) for _ in range(self.callers)
            ]
            started = time.monotonic()
            with ProgressDisplay(self.writes) as progress:
                for thread in threads:
                    thread.start()
                try:
                    self._watch(client, progress)
                finally:
                    self.stopping.set()
                    for thread in threads:
                        thread.join(timeout=30.0)
                progress.show(len(self.acknowledged))
            took = time.monotonic() - started
            retried = f"; {self.retried} calls had an unknown outcome and were repeated" if self.retried else ""
            report(f"{len(self.acknowledged):,} writes acknowledged in {took:.1f} s{retried}.")
            self._wait_until_all_applied(client)
            lost = self._compare(client)
        report(f"acknowledged {len(self.acknowledged)}, lost {lost}")
        if lost:
            raise Failed(f"{lost} acknowledged writes are not on every node")

    # Clients -------------------------------------------------------------------------------------------------------

    def key(self, number: int) -> str:
        return f"demo-{number // KEYS_PER_PAGE:05}-{number % KEYS_PER_PAGE:03}"

    def value(self, number: int) -> bytes:
        return hashlib.shake_128(b"%d %d" % (self.seed, number)).digest(VALUE_BYTES)

    def _keep_writing(self, client: Client) -> None:
        """Write values until none is left. Each key has a single value, so a write may be repeated."""
        from geraft.kv import commands

        try:
            while not self.stopping.is_set():
                with self._lock:
                    number = next(self.numbers, None)
                if number is None:
                    return
                command = commands.put(self.key(number), self.value(number))
                while not self.stopping.is_set():
                    try:
                        reply = commands.decode_command_reply(client.apply(command))
                    except OutcomeUnknown:
                        with self._lock:
                            self.retried += 1
                    except GeraftError:
                        time.sleep(0.05)  # the write had no effect, usually because there was no leader
                    else:
                        if reply.refused:
                            raise Failed(f"the store rejected a write: {reply.refused}")
                        self.acknowledged.append((time.monotonic(), number))
                        break
        except BaseException as error:
            self.failed.append(error)

    # The failure ---------------------------------------------------------------------------------------------------

    def _watch(self, client: Client, progress: ProgressDisplay) -> None:
        self._wait_until_acknowledged(self.kill_at, progress)
        old = leader_among(client, self.cluster.addresses)
        dead = self.cluster.nodes[old.id]
        killed_at = time.monotonic()
        dead.kill()
        progress.report(f"Killed {old.id}, the leader, with SIGKILL after {len(self.acknowledged):,} writes.")

        new = leader_among(client, [address for address in self.cluster.addresses if address != old.address])
        elected_at = time.monotonic()
        seen = len(self.acknowledged)
        self._wait_until_acknowledged(min(self.writes, seen + 1), progress)
        silence = longest_silence([moment for moment, _ in list(self.acknowledged)], killed_at)
        progress.report(
            f"{new.id} took over in term {new.term}: known after {(elected_at - killed_at) * 1000:,.0f} ms,"
            f" {silence * 1000:,.0f} ms without an acknowledged write."
        )

        self._wait_until_acknowledged(min(self.writes, max(2 * self.writes // 3, self.kill_at)), progress)
        target = new.commit_index
        if (now := status_of(client, new.address)) is not None:
            target = now.commit_index
        restarted_at = time.monotonic()
        dead.start()
        wait_until_started(dead, lambda: progress.show(len(self.acknowledged)))
        while (now := status_of(client, old.address)) is None or now.last_applied < target:
            self._check_callers()
            if time.monotonic() > restarted_at + STALL_SECONDS:
                raise Failed(f"{old.id} did not catch up within {STALL_SECONDS:.0f} s")
            progress.show(len(self.acknowledged))
            time.sleep(0.01)
        progress.report(
            f"Started {old.id} again. It had missed {max(0, target - old.last_log_index):,} entries"
            f" and caught up with them in {(time.monotonic() - restarted_at) * 1000:,.0f} ms, its start included."
        )
        self._wait_until_acknowledged(self.writes, progress)

    def _wait_until_acknowledged(self, count: int, progress: ProgressDisplay) -> None:
        best, since = -1, time.monotonic()
        while (now := len(self.acknowledged)) < count:
            self._check_callers()
            if now > best:
                best, since = now, time.monotonic()
            elif time.monotonic() > since + STALL_SECONDS:
                raise Failed(f"no write was acknowledged for {STALL_SECONDS:.0f} s")
            progress.show(now)
            time.sleep(0.01)

    def _check_callers(self) -> None:
        if self.failed:
            raise Failed(f"a client failed: {self.failed[0]}") from self.failed[0]

    # The comparison ------------------------------------------------------------------------------------------------

    def _wait_until_all_applied(self, client: Client) -> None:
        """Block until all three nodes have applied the same, complete log."""
        deadline = time.monotonic() + STALL_SECONDS
        while True:
            found = [status_of(client, address) for address in self.cluster.addresses]
            indexes = {status.last_applied if status else -1 for status in found}
            last = {status.last_log_index if status else -2 for status in found}
            if len(indexes) == 1 and indexes == last:
                return
            if time.monotonic() > deadline:
                raise Failed(
                    f"the nodes did not apply the same log: their applied indexes are {sorted(indexes)},"
                    f" and their last log indexes are {sorted(last)}"
                )
            time.sleep(0.02)

    def _compare(self, client: Client) -> int:
        """Read all values from each node. Return how many acknowledged ones are missing or wrong on some node."""
        lost: set[int] = set()
        contents: dict[str, list[tuple[str, bytes]]] = {}
        numbers = sorted({number for _, number in self.acknowledged})
        for member, address in self.cluster.members.items():
            contents[member] = list(self._read_all(client, address))
            held = dict(contents[member])
            missing = {number for number in numbers if held.get(self.key(number)) != self.value(number)}
            report(f"{member}: {len(numbers) - len(missing):,} of {len(numbers):,} acknowledged values read back.")
            lost |= missing
        first, *others = contents.values()
        if any(other != first for other in others):
            raise Failed(f"the nodes differ in their data; {len(lost)} of {len(numbers)} acknowledged writes are lost")
        report("The three nodes hold the same data.")
        return len(lost)

    def _read_all(self, client: Client, address: str) -> Iterator[tuple[str, bytes]]:
        """Yield all keys and values of one node. Uses stale reads, because the addressed node answers these itself."""
        from geraft.kv import commands

        for page in range(-(-self.writes // KEYS_PER_PAGE)):
            query = commands.list_pairs(f"demo-{page:05}-")
            yield from commands.decode_pairs(client.read(query, consistency="stale", address=address))


def status_of(client: Client, address: str) -> NodeStatus | None:
    try:
        return client.status(address, timeout_seconds=2.0)
    except GeraftError:
        return None


def leader_among(client: Client, addresses: Iterable[str]) -> NodeStatus:
    """Block until one of the nodes is the leader, and return its status."""
    deadline = time.monotonic() + STALL_SECONDS
    while time.monotonic() < deadline:
        for address in addresses:
            status = status_of(client, address)
            if status is not None and status.role == "leader":
                return status
        time.sleep(0.01)
    raise Failed(f"no node became the leader within {STALL_SECONDS:.0f} s")


def longest_silence(moments: list[float], since: float) -> float:
    """Return the longest gap between two consecutive moments, in seconds. Gaps that ended before `since` are
    ignored."""
    ordered = sorted(moments)
    return max((later - earlier for earlier, later in pairwise(ordered) if later >= since), default=0.0)


class ProgressDisplay:
    """Shows the number of acknowledged writes: as a bar on a terminal, else as a line after each tenth of the writes.

    Other output appears above the bar.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._bar: rich.progress.Progress | None = None
        self._tenths_reported = 0

    def __enter__(self) -> Self:
        if sys.stdout.isatty():
            import rich.progress as rich_progress

            self._bar = rich_progress.Progress(
                rich_progress.TextColumn("acknowledged"),
                rich_progress.BarColumn(),
                rich_progress.MofNCompleteColumn(),
                rich_progress.TimeElapsedColumn(),
            )
            self._task = self._bar.add_task("", total=self._total)
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def show(self, count: int) -> None:
        if self._bar is not None:
            self._bar.update(self._task, completed=count)
        elif count * 10 // self._total > self._tenths_reported:
            self._tenths_reported = count * 10 // self._total
            report(f"  {count:,} of {self._total:,} acknowledged")

    def report(self, text: str) -> None:
        if self._bar is not None:
            self._bar.console.print(text, highlight=False)
        else:
            report(text)


def report(text: str) -> None:
    click.echo(text)
