"""Runs six workers (list_worker.py) on three nodes under faults, and checks their history.

list_history.py checks the transactions of a database, and cache_history.py the calls of a cache.

Two workers open each node's directory: one runs the node, and the other is attached. The modes with read leases
add a reader to each machine. The seed decides the plan of faults, not their effects. After a failure, the directory
with history.jsonl and the logs is kept.

The transactions read lists and append unique values to them. There are writers, plain readers, readers that hold the
write lease, single statements, and transactions of 300 database pages. Phases with a single caller alternate with
phases in which the callers compete. No committed append may be lost or doubled, and no failed one may be present. No
read may show a lost value, an intermediate state or another order. The modes add these checks:

default         Dependencies and real time form no cycle.
overlap, mixed  The same, but the reads of a failed transaction are not checked if it has overlap=True and may have
                taken the write lease.
read committed  Through Django, every cycle includes a read-write dependency, and each query sees the commits that were
                acknowledged before it.
lease           The same as default, with consistency="lease". Real time also orders the transactions that only read.
lease cache     The calls of a cache are linearizable, with up to 100 writes a second.
sparse cache    The same, with up to 4 writes a second. Only sparse writes reliably expose a leader that ignores read
                leases. Otherwise a follower that is cut off usually has an unapplied entry, which keeps it from
                answering alone, and so hides the bug.

The reader of the last three modes never takes over its node, so after the node has died, it keeps using the last
published read lease. Each fault begins while all nodes hold read leases. A run passes only if followers answer more
than a fifth of all reads under their read leases.

In the two cache modes, nine processes with two threads each use a site's cache with consistency="lease", and so keep
values in their own memory. They call get, get_many, set, set_many, add, incr, delete and clear. Two out of five values
have a time to live, and must be gone after any write that began at least a second after their expiry. Values that
expire early, full caches and clocks that are set are not covered. Besides the faults of the mode "lease", a node with a
read lease is cut off until it needs a snapshot, while its workers keep their values. A run of these modes fails unless
all of the following have happened:

- Every process has answered reads from its own memory, before and after each fault.
- The node that was cut off has installed a snapshot.
- Each method of the cache has succeeded.
- A value that a process kept in its memory has expired.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import os
import shutil
import signal
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import pairwise, permutations
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import list_worker
from cache_calls import make_call, open_cache
from cache_history import READS, WRITES, CacheCall, cache_violations, count_situations
from list_history import Checker, Read, Transaction
from list_worker import CACHE_MODES, LEASE_MODES

import geraft
import geraft.db
from geraft.errors import GeraftError
from geraft.storage.lease_file import LeaseFileReader
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until
from geraft.testing.fork_server import MODULES, start_forked
from geraft.testing.links import Links
from geraft.testing.patience import patient_except, using_limits

MODES = ("default", "overlap", "mixed", "read committed", *LEASE_MODES)
FAULTS = (
    *("kill leader", "stop leader", "cut leader", "kill holder", "stop holder", "kill leader", "kill follower"),
    *("stop follower", "cut follower", "kill attached", "stop attached", "mute leader", "kill machine"),
)
"""An action and its victim. "cut" holds back all traffic between a node and the others, and "mute" what the node
receives, so that others store its entries without its knowledge. A holder is just before its commit."""
LEASE_FAULTS = (
    *("orphan follower", "orphan leader", "cut follower", "cut leader", "kill leader", "kill follower", "stop leader"),
    *("orphan follower", "transfer leader", "stop follower", "mute follower", "mute leader", "kill machine"),
    "stop reader",
)
"""The faults of the modes with read leases. "orphan" kills all workers that could run the node, while the reader of
that machine lives on. After "kill", the other worker takes the node over."""
CACHE_FAULTS = ("outrun follower", *LEASE_FAULTS, "outrun leader")
"""The action "outrun" cuts a node off until it needs a snapshot, while its processes live on with their kept values."""
CACHE_SITUATIONS = (*READS, *WRITES, "expiries of kept values")
COMMITS_BETWEEN_FAULTS = 10
SPARSE_COMMITS_BETWEEN_FAULTS = 2
LOCAL_READS_BETWEEN_FAULTS = 100
FAULT_SECONDS_MAX = 3.5
PATIENCE_SECONDS = 60.0


def plan_faults(mode: str, count: int, seed: int) -> list[str]:
    faults = CACHE_FAULTS if mode in CACHE_MODES else LEASE_FAULTS if mode in LEASE_MODES else FAULTS
    return Random(seed).sample([faults[number % len(faults)] for number in range(count)], count)


class Outcome(NamedTuple):
    """The result of a run.

    counts: of outcomes, errors, faults and events. "reads" are the transactions that have read, and "local reads" those
    of them that a read lease has covered.
    longest_pause_seconds: between two committed writes.
    """

    violations: list[str]
    counts: dict[str, int]
    longest_pause_seconds: float


class WorkerProcess:
    """One start of a worker, with the content of its journal so far."""

    def __init__(self, settings: list_worker.Settings) -> None:
        self.settings, self.node = settings, Path(settings.directory).name
        self.log = Path(f"{settings.directory}-{settings.name}.log")
        self.transactions: dict[str, Transaction | CacheCall] = {}
        self.counts: Counter[str] = Counter()
        self._journal, self._read_bytes = self.log.with_suffix(".journal"), 0
        self._journal.touch()
        tests = Path(__file__).resolve().parent.parent
        plugin = tests.parent / "plugins/geraft-django"
        paths = [Path(geraft.__file__).parent.parent, tests / "db", tests / "helpers", plugin]
        with self.log.open("a") as errors:
            self.process = start_forked(
                [json.dumps(settings)],
                {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))},
                errors.fileno(),
                program=list_worker.__file__,
                modules=(*MODULES, "geraft.db", "geraft.opening", "geraft.pages.app"),
            )

    def read_journal(self) -> None:
        with self._journal.open("rb") as journal:
            journal.seek(self._read_bytes)
            *lines, _ = journal.read().split(b"\n")  # a kill may cut the last line
        self._read_bytes += sum(len(line) + 1 for line in lines)
        for line in map(json.loads, lines):
            if "event" in line:
                self.counts[line["event"]] += line.get("count", 1)
            else:
                one = CacheCall(**line) if self.settings.mode in CACHE_MODES else Transaction.from_json(line)
                self.transactions[one.id] = one
                self.counts["committed writes"] += one.outcome == "committed" and one.writes
                self.counts["kept reads"] += line.get("is_kept", False)

    def is_idle(self) -> bool:
        return all(one.ended < math.inf for one in self.transactions.values())

    def order(self, word: str) -> None:
        print(word, file=self.process.stdin, flush=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_SECONDS)
        self.process.stdin.close()
        self.process.stdout.close()


class Run:
    """mutations: arguments of break_in_one_place for all workers."""

    def __init__(self, directory: Path, mode: str, seed: int, mutations: Sequence[list[str]] = ()) -> None:
        self._directory, self._mode, self._seed, self._mutations = directory, mode, seed, list(mutations)
        self._random = Random(seed)
        self._members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self._started: list[WorkerProcess] = []
        self._workers: list[WorkerProcess] = []
        self._counts: Counter[str] = Counter()
        self._has_leases = mode in LEASE_MODES
        self._has_cache = mode in CACHE_MODES

    def run(self, faults: Iterable[str], situations: Sequence[str] = CACHE_SITUATIONS) -> Outcome:
        """Inject the faults. It is a violation if a worker fails, or if writes no longer commit after a fault.

        situations: a run on a cache goes on until count_situations has found each of these.
        """
        members, found = self._members, []
        with Links() as self._links, geraft.Client(list(members.values())) as self._client, ExitStack() as stack:
            stack.callback(lambda: self._kill(*self._workers))
            self._dial: dict[str, dict[str, str]] = {id: {} for id in members}
            for id, other in permutations(members, 2):
                self._dial[id][members[other]] = self._links.add(id, other, members[other])
            self._start_cluster()
            try:
                self._wait_until("the tables exist", self._create_tables)
                self._order("work")
                self._wait_for_progress()
                for fault in faults:
                    print(f"{time.monotonic():.1f} {fault}", flush=True)  # the clock of the history
                    self._inject(*fault.split())
                    self._counts[fault] += 1
                    self._wait_for_progress()
                if self._has_cache:
                    self._wait_for_situations(situations)
                self._rest(self._workers)
            except AssertionError as error:
                found.append(f"no progress: {error}")
            with using_limits(patient_except()):  # the faults have ended
                return self._judge(found)

    def _start_cluster(self) -> None:
        for place in range(list_worker.WORKERS + list_worker.READERS * self._has_leases):
            self._start(place)

    def _start(self, place: int, members: dict[str, str] | None = None) -> None:
        id = f"n{place % 3 + 1}"
        mode = ("default", "overlap")[place % 2] if self._mode == "mixed" else self._mode
        name, directory = f"w{len(self._started)}", str(self._directory / id)
        settings = name, place, self._seed, mode, directory, members or self._members, self._dial[id], self._mutations
        self._started.append(WorkerProcess(list_worker.Settings(*settings)))
        self._workers.append(self._started[-1])

    def _kill(self, *workers: WorkerProcess) -> None:
        for worker in workers:
            worker.kill()
            self._workers.remove(worker)

    def _order(self, word: str) -> None:
        for worker in self._workers:
            worker.order(word)

    @contextmanager
    def _connect(self, id: str) -> Iterator[geraft.db.Connection]:
        with (
            geraft.open(self._directory / id, Structures, role="attach") as store,
            closing(geraft.db.connect(store, isolation_level=None)) as connection,
        ):
            yield connection

    def _create_tables(self) -> bool:
        with suppress(geraft.db.ClusterError), self._connect("n1") as connection:
            connection.executescript(list_worker.SCHEMA)
            return True
        return False

    def _wait_until(self, what: str, condition: Callable[[], Any]) -> Any:
        def look() -> Any:
            for worker in self._workers:
                assert worker.process.poll() is None, f"{worker.log} ends with:\n{worker.log.read_text()[-2000:]}"
                worker.read_journal()
                assert not worker.counts["apply_failed"], f"a node can't apply an entry: see {worker.log}"
            return condition()

        return wait_until(what, look, PATIENCE_SECONDS)

    def _wait_for_more(self, event: str, more_count: int) -> None:
        """Wait for more_count further events. The time limit applies to each event, so no rate is required."""

        def count() -> int:
            return 1 + sum(worker.counts[event] for worker in self._started)

        wanted = self._wait_until("the journals are read", count) + more_count
        while (last_count := count()) < wanted:
            self._wait_until(f"more {event}", lambda: count() > last_count)

    def _wait_for_commits(self) -> None:
        count = SPARSE_COMMITS_BETWEEN_FAULTS if self._mode == "sparse cache" else COMMITS_BETWEEN_FAULTS
        self._wait_for_more("committed writes", count)

    def _wait_for_progress(self) -> None:
        """Wait for commits. With read leases, also wait until all nodes hold one, so that a fault hits a holder."""
        if self._has_cache:
            self._wait_for_kept_reads()
        self._wait_for_commits()
        if self._has_leases:
            self._wait_for_more("local reads of followers", LOCAL_READS_BETWEEN_FAULTS)
            files = [LeaseFileReader(self._lease_path(id)) for id in self._members]
            self._wait_until("all nodes hold read leases", lambda: None not in [file.read() for file in files])

    def _wait_for_kept_reads(self) -> None:
        """Wait until kept values answer a read in each worker. Writes pause, as they could outpace a slow machine."""
        self._wait_for_commits()
        before = {worker: worker.counts["kept reads"] for worker in self._workers}
        self._order("read")
        self._wait_until(
            "each worker reads kept values", lambda: all(one.counts["kept reads"] > before[one] for one in before)
        )
        self._order("write")

    def _wait_for_situations(self, situations: Sequence[str]) -> None:
        def has_all() -> bool:
            counts = count_situations(self._history())
            return all(counts[name] for name in situations)

        self._wait_until(f"the history has each of {situations}", has_all)

    def _lease_path(self, id: str) -> str:
        return str(self._directory / id / "log.db.lease")

    def _rest(self, workers: Sequence[WorkerProcess]) -> None:
        """Wait until the workers are idle. A transaction that was just about to begin is checked all the same."""
        before = {worker: worker.counts["rests"] for worker in workers}
        for worker in workers:
            worker.order("rest")
        self._wait_until(
            "the workers rest", lambda: all(one.counts["rests"] > before[one] and one.is_idle() for one in workers)
        )

    # Faults

    def _inject(self, action: str, victim: str) -> None:
        seconds = self._random.uniform(0.3, FAULT_SECONDS_MAX)
        # The lease of an attached holder may last as long as its connection, so only a node's process is stopped.
        roles = {"holder": ["follower", "leader"] + ["attached"] * (action == "kill"), "machine": ["follower"]}
        role = self._random.choice(roles.get(victim, [victim]))
        worker = self._random.choice(self._wait_until(f"a {role} runs", lambda: list(self._find(role))))
        if victim == "holder":
            before = worker.counts["freezes"]
            if action == "stop":  # the other worker of a stopped node would take the lease, and delay each writer
                self._rest([one for one in self._workers if one.node == worker.node and one is not worker])
            worker.order("freeze")
            self._wait_until("the holder has stopped", lambda: worker.counts["freezes"] > before)
        if action == "kill":
            killed = [one for one in self._workers if one.node == worker.node] if victim == "machine" else [worker]
            self._kill(*killed)
            if victim == "machine":
                self._compact_logs_without(worker.node)
            self._replace(killed)
        elif action == "orphan":
            self._orphan_reader(worker.node, seconds)
        elif action == "outrun":
            self._outrun(worker)
        elif action == "transfer":
            self._wait_until("the leadership is transferred", lambda: self._client.transfer_leadership() is None)
        elif victim == "holder":
            self._resume_after_other_commits(worker)
        elif action == "stop":
            worker.process.send_signal(signal.SIGSTOP)
            time.sleep(seconds)  # the duration of the fault
            worker.process.send_signal(signal.SIGCONT)
        else:
            pairs = permutations(self._members, 2)
            with self._links.cut(pair for pair in pairs if worker.node in (pair if action == "cut" else pair[1:])):
                time.sleep(seconds)  # the duration of the fault

    def _find(self, role: str) -> Iterator[WorkerProcess]:
        for id, address in self._members.items():
            with suppress(GeraftError):  # the node is being taken over
                status = self._client.status(address, PATIENCE_SECONDS / 3)
                for worker in self._workers:
                    is_owner = worker.process.pid == status.process_id
                    other_role = "reader" if worker.settings.is_reader else "attached"
                    if worker.node == id and role == (status.role if is_owner else other_role):
                        yield worker

    def _replace(self, killed: Iterable[WorkerProcess]) -> None:
        for one in killed:
            self._start(one.settings.place)
        self._order("work")

    def _orphan_reader(self, id: str, seconds: float) -> None:
        """Leave the reader of this machine without a node, and count its reads under the lease of the dead node."""
        reader = LeaseFileReader(self._lease_path(id))
        self._wait_until("the node has sent its lease memory", reader.read)
        memory = reader._file.memory
        killed = [one for one in self._workers if one.node == id and not one.settings.is_reader]
        for one in killed:
            one.process.kill()  # all at once, so that none takes the node over
        self._kill(*killed)
        before = memory.read_count
        time.sleep(seconds)  # the duration of the fault
        self._counts["local reads of dead nodes"] += memory.read_count - before
        self._replace(killed)

    def _outrun(self, owner: WorkerProcess) -> None:
        """Make the node of this worker, which holds a read lease, install a snapshot without a restart."""
        before = owner.counts["snapshot_installed"]
        pairs = [pair for pair in permutations(self._members, 2) if owner.node in pair]
        with self._links.cut(pairs):
            # Each caller may yet report one write that the node has received.
            self._wait_for_more("committed writes", list_worker.WORKERS * list_worker.THREADS)
            self._compact_logs_without(owner.node)
            for pair in pairs:
                self._links.reset(*pair)  # the links would deliver the entries that they have held back
        self._wait_until("the holder installs a snapshot", lambda: owner.counts["snapshot_installed"] > before)
        self._counts["snapshots on holders"] += 1

    def _compact_logs_without(self, id: str) -> None:
        """Make the node need a snapshot. The others keep their logs from the older of two snapshots on."""
        for _ in range(2):
            self._wait_for_commits()
            for other in self._members.keys() - {id}:
                take = partial(self._client.take_snapshot, self._members[other], PATIENCE_SECONDS / 3)
                self._wait_until("a snapshot", take)

    def _resume_after_other_commits(self, holder: WorkerProcess) -> None:
        """Let the holder commit when its base is outdated and no other writer is in its way."""
        self._wait_for_commits()
        self._rest([worker for worker in self._workers if worker is not holder])
        holder.process.send_signal(signal.SIGCONT)
        self._rest([holder])
        self._order("work")

    # The result

    def _read_node(self, id: str) -> tuple[Transaction, bytes]:
        """Return a transaction that reads all lists, and a hash of the pages."""
        with self._connect(id) as connection:
            began = time.monotonic()
            rows = connection.execute("SELECT id, items FROM lists").fetchall()
            reads = [Read(key, items.split(), began) for key, items in rows]
            last = Transaction(id, began, time.monotonic(), "committed", reads=reads)
            if (report := connection.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
                raise sqlite3.DatabaseError(report)
            return last, hashlib.sha256(connection.serialize()).digest()

    def _read_cache(self, id: str) -> Iterator[CacheCall]:
        """Read each pair of keys that a worker has used."""
        with geraft.open(self._directory / id, Structures, role="attach") as store:
            cache = open_cache(store, self._mode)
            for pair in {one.pair for one in self._history()}:
                last = CacheCall(id, time.monotonic(), outcome="committed", pair=pair)
                last.result = make_call(cache, last)
                last.ended = time.monotonic()
                yield last

    def _history(self) -> list[Any]:
        return [one for worker in self._started for one in worker.transactions.values()]

    def _judge(self, found: list[str]) -> Outcome:
        last_reads, digests = [], set()
        for id in self._members:
            try:
                last, digest = self._read_node(id)
                last_reads += self._read_cache(id) if self._has_cache else [last]
                digests.add(digest)
            except (sqlite3.Error, GeraftError) as error:
                found.append(f"unreadable node: {id} raises {error!r}")
        if len(digests) > 1:
            found.append("unequal pages: the nodes have different hashes")
        for worker in self._started:
            worker.read_journal()
        history = self._history() + last_reads
        history.sort(key=lambda one: one.began)
        (self._directory / "history.jsonl").write_text("".join(f"{json.dumps(vars(one))}\n" for one in history))
        if self._has_cache:
            self._counts += count_situations(history)
            found += cache_violations(history)
        elif last_reads:
            checker = Checker(history, {read.key: read.values for read in last_reads[-1].reads})
            found += checker.violations(is_read_committed=self._mode == "read committed")
        counts = sum((one.counts for one in self._started), self._counts + Counter(one.outcome for one in history))
        counts["reads"] = sum(not one.writes if self._has_cache else bool(one.reads) for one in history)
        found += [f"{name}: {counts[name]} times" for name in ("state_diverged", "apply_failed") if counts[name]]
        commits = sorted(one.ended for one in history if one.outcome == "committed" and one.writes)
        pause = max((later - earlier for earlier, later in pairwise(commits)), default=math.inf)
        return Outcome(found, dict(sorted(counts.items())), round(pause, 1))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=MODES, default="default")
    parser.add_argument("--faults", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="geraft-lists-"))
    outcome = Run(directory, given.mode, given.seed).run(plan_faults(given.mode, given.faults, given.seed))
    print(f"{outcome.counts}\nlongest pause: {outcome.longest_pause_seconds} s")
    if outcome.violations:
        print(*outcome.violations[:20], f"{len(outcome.violations)} violations: see {directory}", sep="\n")
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
