"""Bank transfers from six worker processes on three nodes, while processes are killed and stopped.

Each node's directory is opened by two workers: one runs the node, and the other takes it over. The seed decides the
plan of faults, not their effects.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple, Self, TypeVar

import bank_worker
from bank_history import Event, Transfer, violations

import geraft
import geraft.db
from geraft.errors import GeraftError
from geraft.pages.commands import LEASE_SECONDS
from geraft.pages.file import find_stores
from geraft.pages.reader import PageReader
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import MODULES, start_forked

T = TypeVar("T")

VICTIMS = ("worker", "owner", "leader", "holder")
"""An attached process, one that runs a follower, the one that runs the leader, and any one just before its COMMIT."""
TRANSFERS_BETWEEN_FAULTS = 5
PATIENCE_SECONDS = 120.0


class Fault(NamedTuple):
    """action: "kill", or "stop" for longer than a lease. victim: one of VICTIMS, or "machine"."""

    action: str
    victim: str


FAULTS = [Fault(action, victim) for action in ("kill", "stop") for victim in VICTIMS] + [Fault("kill", "machine")]


def plan_faults(count: int, seed: int) -> list[Fault]:
    """Return all kinds of faults equally often, in a random order."""
    return Random(seed).sample([FAULTS[number % len(FAULTS)] for number in range(count)], count)


class Outcome(NamedTuple):
    """counts: of the events in the journals, of faults, and of the reasons for refusals."""

    violations: list[str]
    counts: Counter[str]


class WorkerProcess:
    """One start of a worker. events: the complete lines of its journal so far."""

    def __init__(self, settings: bank_worker.Settings, log: Path) -> None:
        self.settings, self.log = settings, log
        self.events: list[Event] = []
        self.resume_at: float | None = None
        self._read_bytes = 0
        Path(settings.journal).touch()
        paths = [str(Path(geraft.__file__).parent.parent), str(Path(__file__).parent)]
        with log.open("a") as errors:
            self.process = start_forked(
                [json.dumps(settings)],
                {**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                errors.fileno(),
                program=bank_worker.__file__,
                modules=(*MODULES, "geraft.db", "geraft.opening", "geraft.pages.app"),
            )

    def count(self, event: str) -> int:
        self.read_journal()
        return sum(one["event"] == event for one in self.events)

    def has_thawed(self) -> bool:
        """Return whether the worker has gone on since it has stopped itself."""
        self.read_journal()
        calls = [one["event"] for one in self.events if one["event"] == "freezes" or "id" in one]
        return calls[-1] != "freezes"

    def read_journal(self) -> None:
        with open(self.settings.journal, "rb") as journal:
            journal.seek(self._read_bytes)
            *lines, _ = journal.read().split(b"\n")  # a kill may cut the last line
        self._read_bytes += sum(len(line) + 1 for line in lines)
        self.events += map(json.loads, lines)

    def order(self, word: str) -> None:
        print(word, file=self.process.stdin, flush=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_SECONDS)
        self.process.stdin.close()
        self.process.stdout.close()


class Bank:
    """The six workers; a context manager that ends them all."""

    def __init__(self, directory: Path, seed: int, *, ignores_base_version: bool = False) -> None:
        self._directory, self._random = directory, Random(seed)
        self._ignores_base_version = ignores_base_version
        self._members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self._started: list[WorkerProcess] = []
        self._workers: list[WorkerProcess] = []
        self._counts: Counter[str] = Counter()

    def __enter__(self) -> Self:
        self._client = geraft.Client(list(self._members.values()))
        for id in [*self._members] * 2:
            self._start(id)
        return self

    def __exit__(self, *error: object) -> None:
        for worker in self._workers:
            worker.kill()
        self._client.close()

    def _start(self, id: str) -> None:
        name = f"{id}-{len(self._started)}"
        path = self._directory / name
        settings = bank_worker.Settings(
            name, str(self._directory / id), id, self._members, f"{path}.journal", self._ignores_base_version
        )
        self._started.append(WorkerProcess(settings, Path(f"{path}.log")))
        self._workers.append(self._started[-1])

    def run(self, faults: Iterable[Fault]) -> Outcome:
        """Inject the faults. A stopped process stays so during later faults, if the others can go on without it."""
        self._wait_until_transferred()
        for fault in faults:
            victim = self._choose(fault.victim)
            if fault.victim == "machine":
                self._kill_machine(victim.settings.id)
            elif fault.action == "kill":
                victim.kill()
                self._workers.remove(victim)
                self._start(victim.settings.id)
            else:
                victim.process.send_signal(signal.SIGSTOP)
                victim.resume_at = time.monotonic() + LEASE_SECONDS + self._random.uniform(1, 2.5)
            self._counts[f"{fault.action} {fault.victim}"] += 1
            self._wait_until_transferred()
            if fault == ("stop", "holder"):  # the next fault could keep the lease busy, which would refuse its commit
                self._wait_until("the holder has ended its transaction", victim.has_thawed)
        self._wait_until("all workers run", lambda: len(self._running()) == len(self._workers))
        for worker in self._workers:
            worker.order("rest")
        self._wait_until("all workers rest", lambda: all(worker.count("rests") for worker in self._workers))
        return self._judge()

    # Faults

    def _running(self) -> list[WorkerProcess]:
        return [worker for worker in self._workers if worker.resume_at is None]

    def _wait_until(self, what: str, condition: Callable[[], T]) -> T:
        """Wait, and meanwhile resume the workers whose time has come. No worker may fail."""

        def look() -> T:
            for worker in self._workers:
                assert worker.process.poll() is None, f"{worker.log} ends with:\n{worker.log.read_text()[-3000:]}"
                if worker.resume_at is not None and time.monotonic() > worker.resume_at:
                    worker.process.send_signal(signal.SIGCONT)
                    worker.resume_at = None
            return condition()

        return wait_until(what, look, PATIENCE_SECONDS)

    def _wait_until_transferred(self) -> None:
        def count() -> int:
            return sum(worker.count("acknowledged") for worker in self._workers)

        wanted = count() + TRANSFERS_BETWEEN_FAULTS
        self._wait_until("transfers go on", lambda: count() >= wanted)

    def _kill_machine(self, id: str) -> None:
        """Kill both workers of a node, and start them once the node needs a snapshot."""
        for worker in [worker for worker in self._workers if worker.settings.id == id]:
            worker.kill()
            self._workers.remove(worker)
        for _ in range(2):  # a node keeps its log from the older of two snapshots on
            self._wait_until_transferred()
            for other in self._members.keys() - {id}:
                self._wait_until("a snapshot", partial(self._client.take_snapshot, self._members[other], 2.0))
        for _ in range(2):
            self._start(id)

    def _choose(self, victim: str) -> WorkerProcess:
        if victim == "machine":
            return self._random.choice(self._workers)
        if victim != "holder":
            return self._random.choice(self._wait_until(f"a {victim} runs", lambda: list(self._find(victim))))
        worker = self._random.choice(self._wait_until("a worker runs", self._running))
        before = worker.count("freezes")
        worker.order("freeze")
        self._wait_until("the holder has stopped", lambda: worker.count("freezes") > before)
        return worker

    def _find(self, victim: str) -> Iterator[WorkerProcess]:
        for id, address in self._members.items():
            with suppress(GeraftError):  # the node is stopped, or is being taken over
                status = self._client.status(address, 0.5)
                for worker in self._running():
                    role = "leader" if status.role == "leader" else "owner"
                    is_owner = worker.process.pid == status.process_id
                    if worker.settings.id == id and victim == (role if is_owner else "worker"):
                        yield worker

    # The result

    def _judge(self) -> Outcome:
        for worker in self._started:
            worker.read_journal()
        events = [event for worker in self._started for event in worker.events]
        counts = self._counts + Counter(event["event"] for event in events)
        counts += Counter(event["reason"] for event in events if event.get("reason"))
        found = [f"{name}: {counts[name]} times" for name in ("state_diverged", "apply_failed") if counts[name]]
        with ExitStack() as stack:
            connections = {}
            for id in self._members:
                store = stack.enter_context(geraft.open(self._directory / id, Structures, role="attach"))
                connections[id] = stack.enter_context(closing(geraft.db.connect(store, isolation_level=None)))
            for id, connection in connections.items():
                events.append({"event": "read", "began": time.monotonic(), **bank_worker.read_bank(connection)})
                events[-1]["at"] = time.monotonic()
                if (report := connection.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
                    found.append(f"damaged: {id} reports {report}")
            transfers = [Transfer(*row) for row in connections["n1"].execute("SELECT * FROM transfers ORDER BY 1")]
        if len(digests := {_digest(self._directory / id) for id in self._members}) != 1:
            found.append(f"unequal pages: {digests}")
        counts.update(committed=len(transfers), staged=sum(transfer.is_staged for transfer in transfers))
        return Outcome(violations(events, transfers) + found, counts)


def _digest(directory: Path) -> str:
    """Return a hash of the version and all pages of the node's database."""
    with closing(PageReader(find_stores(str(directory / "databases"))[-1].path)) as reader:
        digest = hashlib.sha256(repr(reader.begin()).encode())
        for pages in reader.all_pages():
            digest.update(b"".join(b"%d %b" % page for page in pages))
    return digest.hexdigest()
