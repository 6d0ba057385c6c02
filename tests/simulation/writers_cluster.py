"""A simulated cluster with writers of a database, and the checks of their transactions. One seed decides a run.

python writers_cluster.py MODE FIRST_SEED END_SEED [--trace]

The real code for write leases and commits runs with a page store in memory. Six to eight writers follow the protocol of
geraft.db, with and without the option `overlap`. Some record their write leases in the log, and some send database
pages ahead of their commit. Their client sessions may close, and the nodes may hold read leases.

Every mode checks these properties:

- The commits form one chain, and each transaction has read the database pages of the version on which it commits.
- Only a writer with `overlap` ever reads a version that is not yet committed.
- A successful transaction has read only durable database pages. It has seen every commit that was acknowledged before
  it asked for the write lease.
- An aborted transaction is never committed.
- At the end of a run, all writers make progress, each call has exactly one answer, and no write lease is still held.

The mode selects the faults, and adds further checks:

calm       There are no faults. No transaction may abort, and a small transaction must take one log entry. Transactions
           must run one at a time, in the order of their arrival at the leader. Writers that imitate release 0.3.0 are
           exempt from the checks of the order and of the number of entries.
handovers  The leadership is transferred, and the leader crashes. The node of the current writer may notice the change
           0.3 s late. A transaction without `overlap` must still succeed, unless its own node crashes. No node may
           renew a write lease that has ended.
faults     The usual faults of the simulator occur, except for membership changes and older copies of log stores. In
           addition, writers die or are suspended. Leaders lose commits that they have appended, or wake up from a pause
           after they were deposed.
"""

from __future__ import annotations

import logging
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from writers_clients import Transaction, Writer
from writers_nodes import EMPTY_PAGES, DatabaseServer, MemoryStore

from geraft.calls.requests import CallKind
from geraft.common.level_rules import RULES
from geraft.core import read_leases
from geraft.core.events import ReadLeaseWanted
from geraft.core.messages import AppendEntries, PeerMessage
from geraft.pages.commands import LEASE_SECONDS, NO_TOKEN, Kind, decode_request
from geraft.pages.leases.local_writers import LocalWriters
from geraft.pages.leases.write_leases import WriteLeaseHandler
from geraft.pages.leases.write_queue import WriteQueue
from geraft.replicated.sessions import SessionLimits
from geraft.testing.simulation import cluster
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.referee import require

SECONDS = {"calm": 4.0, "handovers": 10.0, "faults": 12.0}
"""The length of each mode. "calm" has no faults, and "handovers" has only transfers and crashes of the leader."""
PROGRESS_SECONDS = 20.0
"""Time limit for each writer to complete a transaction once the cluster has recovered."""
GHOST_SECONDS = 2.0
"""Time limit for the nodes to drop the lease of a transaction that has ended, if no message is lost."""
FIRST_GRANT_SECONDS = read_leases.WAIT_SECONDS + 0.25
"""Time limit after an election for the leader to begin to grant write leases, if no message is lost."""


def core_of(queue: WriteQueue) -> Any:
    return queue._raft._raft


class WritersSimulation(cluster.Simulation):
    """versions: the token and the pages of each committed version. floor: the newest one whose commit was answered."""

    servers: dict[str, DatabaseServer]  # type: ignore[assignment]

    def __init__(self, mode: str, seed: int, trace: Callable[[str], None] | None = None) -> None:
        faults, nodes = None if mode == "faults" else Faults(per_second=0), 5 if seed % 4 == 3 else 3
        with patch.object(cluster, "SimulatedServer", DatabaseServer):
            super().__init__(seed, nodes=nodes, seconds=SECONDS[mode], faults=faults, trace=trace, followers_read=True)
        per_second = self.faults.per_second / (10 if seed % 2 else 1)  # few transactions run among many faults
        self.faults = self.injector.faults = replace(self.faults, members=False, per_second=per_second)
        for spare in list(self.servers)[nodes:]:
            del self.servers[spare]
        self.mode, rng = mode, self.rng
        if mode != "faults" or rng.random() < 0.8:
            self.settings = replace(self.settings, uncommitted_bytes_max=1 << 20)
        self.session_limits, self.snapshot_chance = SessionLimits(), min(self.snapshot_chance, 0.05)
        self.folds, self.compaction_interval_seconds, self.compaction_log_bytes = False, 0.0, 0
        self.think_seconds_max, self.gap_seconds_max = rng.choice((0.03, 0.1)), rng.choice((0.1, 0.5, 2.0))
        self.slow_share, self.idle_seconds = 0.15 if mode == "handovers" else 0.02, rng.choice((5.0, 10.0))
        kinds = rng.choice((["plain"], ["overlapping"], *[["plain", "overlapping", "overlapping"]] * 2))
        homes = rng.choices(list(self.servers.values()), k=4)
        self.writers = [Writer(self, rng.choice(homes), rng.choice(kinds)) for _ in range(6)]
        self.writers += [Writer(self, rng.choice(homes), "logged") for _ in range(rng.choice((0, 0, 1, 2)))]
        self.transactions: dict[bytes, Transaction] = {}
        self.versions, self.floor = [(NO_TOKEN, EMPTY_PAGES)], 0
        self.entries: dict[int, bytes] = {}
        self._arrived: dict[bytes, None] = {}
        self._open: Transaction | None = None
        self._granting_term = 0
        self._appended: dict[bytes, list[tuple[Any, int, int]]] = {}
        """The entries of each transaction's commit, each as the core of its leader, its term and its index."""
        self._muted, self._hand_over_at = "", math.inf

    def play(self) -> Counter[str]:
        """Run the simulation, and return how often each situation occurred. Raises AssertionError."""
        with ExitStack() as stack:
            stack.callback(logging.disable, logging.NOTSET)
            logging.disable()
            for name in ("enter", "renew", "appended", "grant"):
                stack.enter_context(self._watch(WriteQueue, name))
            stack.enter_context(self._watch(WriteLeaseHandler, "admit"))
            stack.enter_context(self._watch(LocalWriters, "_grant"))
            try:
                self._play()
            except Exception as error:
                raise AssertionError(f"{self.mode}, seed {self.seed}, at {self.now:.6f} s: {error!r}") from error
        return self.counters

    def _play(self) -> None:
        servers, writers = self.servers.values(), self.writers
        for server in servers:
            server.start(self.settings)
        self.wait_until(lambda: "low level" * any(one.store.context.rules is not RULES[-1] for one in servers), 20)
        if self.seed % 3 == 2:
            self._want_read_leases()
        for writer in writers:
            writer.start()
        if self.mode == "faults":
            self.at(1.0, self._strike)
            self.rage(self.seconds)
        else:
            self._hand_over_at = self.now + 1.0 if self.mode == "handovers" else math.inf
            self.agenda.run_until(self.now + self.seconds)
            self._hand_over_at = math.inf
            self.agenda.run_until(self.now + 0.5)
        self.wait_until(self._describe_missing_recovery, cluster.HEAL_SECONDS)
        for writer in writers:
            writer.done, writer.is_last = 0, True
        self.wait_until(lambda: "a writer makes no progress" * any(not one.done for one in writers), PROGRESS_SECONDS)
        self.agenda.run_until(self.now + 1.0)
        self.wait_until(self._describe_leftovers, self.idle_seconds + LEASE_SECONDS)
        self.wait_until(self._describe_lagging_servers, cluster.CATCH_UP_SECONDS)
        self._check_recovered()
        self._check_outcomes()

    def _want_read_leases(self) -> None:
        """Keep all nodes asking for read leases, for which commits and new leaders then wait."""
        for server in self.servers.values():
            if server.raft is not None:
                server.at_once(server.put, ReadLeaseWanted())
        self.at(1.0, self._want_read_leases)

    def _describe_leftovers(self) -> str:
        left = {id: found for id, one in self.servers.items() if (found := [*one.leftovers(), *one.calls.values()])}
        return f"leases or calls are left after all writers have ended: {left}" if left else ""

    # Faults, beside those of the FaultInjector

    def _hand_over(self, home: DatabaseServer) -> None:
        """Replace the leader. home: the node of the lease's holder, which may be slow to notice that."""
        if home.id not in self.leaders() and self.rng.random() < 0.5:
            home.pause(0.3)
        for leader in map(self.servers.__getitem__, self.leaders()):
            if self.rng.random() < 0.5:
                self.injector._transfer(leader)
            else:
                leader.crash()
                self.at(self.rng.uniform(0.1, 1.0), self.start, leader)

    def _strike(self) -> None:
        """End or suspend a writer, or depose a leader that goes on granting leases."""
        if not self.injector.is_active:
            return
        rng, leaders = self.rng, self.leaders()
        writer = self._open.writer if self._open and rng.random() < 0.7 else rng.choice(self.writers[:6])
        kind = rng.choice(("dies", "silent", "entries lost", "entries lost", "entries lost", "stale leader"))
        self.log("", f"strike: {kind}")
        if kind == "dies":
            writer.die()
        elif kind == "silent":
            writer.silent_until = self.now + rng.uniform(0, 7)
        elif leaders and kind == "entries lost":
            self._muted = leaders[0]
            self.at(rng.uniform(0.1, 0.6), self._depose_muted, self.servers[leaders[0]])
        elif leaders:
            self.servers[leaders[0]].pause(seconds := LEASE_SECONDS + rng.random())
            self.injector.cut(self.injector.around(leaders[0]), seconds + 1)
            for other in self.writers:  # their places expire, so that a new writer is the first in the queue
                if other.home.id == leaders[0]:
                    other.silent_until = self.now + seconds + 1
            self.writers.append(Writer(self, self.servers[leaders[0]], "plain"))
            self.at(seconds - 0.1, self.writers[-1].start)
        self.at(rng.uniform(1.0, 3.0), self._strike)

    def _depose_muted(self, leader: DatabaseServer) -> None:
        self._muted = ""
        if self.rng.random() < 0.5:
            self.injector._crash_soon(leader, 1.5)
        else:
            self.injector._cut_if_active(self.injector.around(leader.id), 2.0)

    def send(self, server: Any, to: str, message: PeerMessage) -> None:
        if not (server.id == self._muted and type(message) is AppendEntries):
            super().send(server, to, message)

    # Observation of the leases

    def _watch(self, kind: type, name: str) -> Any:
        real = getattr(kind, name)

        def watched(owner: Any, first: Any, *others: Any) -> Any:
            is_unknown = name == "renew" and not owner._holds(first.token)
            result = real(owner, first, *others)
            if name == "enter" and others[0].kind is CallKind.LEASE:  # an ACQUIRE command waits only for a second
                self._arrived.setdefault(first.token)
            elif name == "renew":
                one = self.transactions[first.token]
                is_ghost = result and self.mode != "faults" and self.now > one.ended_at + GHOST_SECONDS
                require(not is_ghost, f"{one} has ended, and a node still renews its lease")
                self.count("lease presented to a new leader", is_unknown and result and not owner._holder[0])
            elif name == "admit" and not result:
                is_commit = decode_request(first.message).kind is Kind.COMMIT
                self.count("commit held back" if is_commit else "logged ACQUIRE that waited")
            elif name == "admit":
                self.count("commit replaced by a release", result[-1] is not first)
            elif name == "appended" and first.kind is Kind.COMMIT:
                self._appended.setdefault(first.token, []).append((core_of(owner), core_of(owner).term, others[1]))
            elif name == "grant":
                self._check_first_grant(owner, first)
            elif name == "_grant":
                self.count("local pass", owner._passed is not None and others[0] is owner._passed[1])
            return result

        return patch.object(kind, name, watched)

    # Checks

    def _check_first_grant(self, queue: WriteQueue, now: float) -> None:
        """A new leader must wait for read leases and for the holder of the write lease at the same time."""
        raft = core_of(queue)
        if self.mode == "handovers" and raft.term > self._granting_term > 0:
            began_at = raft.leadership.began_at_seconds
            due_at = began_at + FIRST_GRANT_SECONDS
            was_asked = any(place.since < due_at for place in queue.places.values())
            require(now < due_at or not was_asked, f"{raft.id} grants late, after {now - began_at:.2f} s")
            self.count("new leader with read leases", raft.configuration.has_read_leases)
        self._granting_term = raft.term

    def _is_committed(self, version: int, token: bytes) -> bool:
        return version < len(self.versions) and self.versions[version][0] == token

    def _is_durable(self, version: int, token: bytes) -> bool:
        """Return whether the commit is applied, or its entry is committed. _check_outcomes finds a refused entry."""
        return self._is_committed(version, token) or any(
            raft.commit_index >= index and raft.log.term_at(index) == term
            for raft, term, index in self._appended.get(token, ())
        )

    def begin(self, writer: Writer) -> Transaction:
        one = Transaction(writer, b"%016d" % (len(self.transactions) + 1), self.floor, writer.home.life, self.now)
        self.transactions[one.token] = one
        self.log("", f"{one} asks")
        return one

    def opened(self, one: Transaction) -> None:
        assert one.base is not None
        self.log("", f"{one} reads {one.base[:2]}")
        is_durable = self._is_durable(*one.base[:2])
        self.count("grant on pending commits", not is_durable)
        if one.writer.kind != "overlapping":
            self.count("grant before the commit is applied", not self._is_committed(*one.base[:2]))
            require(is_durable, f"{one} reads a version that is not committed")
            require(one.base.version >= one.floor, f"{one} misses an answered commit")
        if self.mode == "calm":
            require(self._open is None, f"{one} and {self._open} are open at once")
            if one.token in self._arrived:
                require(one.token == next(iter(self._arrived)), f"{one} overtakes a writer that has arrived earlier")
                del self._arrived[one.token]
        self._open = one
        if self.now >= self._hand_over_at:
            self._hand_over_at = self.now + 3.5
            self.at(self.rng.uniform(0, self.think_seconds_max), self._hand_over, one.writer.home)

    def closed(self, one: Transaction) -> None:
        self.log("", f"{one} ends its work")
        self._open = None

    def applied(self, index: int, command: bytes, store: MemoryStore) -> None:
        """Check the page store of a node that has applied a command."""
        self.entries[index], head = decode_request(command).token, store.head
        if head.version >= len(self.versions):
            one = self.transactions[head.token]
            assert one.base is not None
            require(one.base[:2] == (len(self.versions) - 1, self.versions[-1][0]), f"{one} breaks the chain")
            require(one.read == self.versions[-1][1], f"{one} has read other pages than those of its base")
            self.versions.append((one.token, one.wrote))
        require(self.versions[head.version] == (head.token, store.pages), f"a node has other pages after entry {index}")

    def ended(self, one: Transaction) -> None:
        self.log("", f"{one}: {one.outcome}")
        self.count(one.outcome)
        writer, base, one.ended_at = one.writer, one.base, self.now
        if one.outcome in ("committed", "read"):
            assert base is not None
            require(self._is_durable(*base[:2]), f"{one} succeeds, and has read a commit that is not durable")
            require(base.version >= one.floor, f"{one} misses an answered commit")
            if one.outcome == "committed":
                require(self._is_committed(base.version + 1, one.token), f"{one} is answered, and not committed")
                self.floor = max(self.floor, base.version + 1)
            writer.done += 1
        elif self.mode == "calm":
            require(False, f"{one} fails without a fault")
        elif self.mode == "handovers" and writer.kind != "overlapping":
            has_crashed = writer.home.life != one.life or writer.home.raft is None
            require(has_crashed, f"{one} does not survive a change of the leader")

    def _check_outcomes(self) -> None:
        committed, entries = {token for token, _ in self.versions}, Counter(self.entries.values())
        for one in self.transactions.values():
            require(one.outcome != "aborted" or one.token not in committed, f"{one} is aborted, and committed")
            if one.base is not None and (one.writer.kind != "overlapping" or one.outcome in ("committed", "read")):
                require(one.base.token in committed, f"{one} has read a commit that was refused")
                pages = self.versions[one.base.version][1]
                require(one.read == pages, f"{one} has read other pages than those of its base")
            self.count("lost commit that a writer had read", bool(one.base and one.base.token not in committed))
            if self.mode == "calm" and not one.is_logged:
                wanted = one.outcome == "committed" or one.is_undurable
                require(entries[one.token] == wanted, f"{one} has {entries[one.token]} log entries")


def run_seeds(mode: str, seeds: Iterable[int]) -> Counter[str]:
    """Return the sum of the counters. Raises AssertionError."""
    return sum((WritersSimulation(mode, seed).play() for seed in seeds), Counter())


if __name__ == "__main__":
    for each in range(int(sys.argv[2]), int(sys.argv[3])):
        WritersSimulation(sys.argv[1], each, print if "--trace" in sys.argv else None).play()
