"""Machines with one list of members and a secret, which are started, stopped and emptied in a random order.

Each machine runs the real core and `next_move` on virtual time. Messages, answers and requests are delayed or lost, so
that moves rest on outdated answers. The rest imitates runtime/startup/listed_entry.py.

    python tests/simulation/listed_machines.py FIRST_SEED COUNT
"""

from __future__ import annotations

import heapq
import itertools
import random
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from geraft.core.effects import Apply, LoadEntries, Persist, Role, Send
from geraft.core.entries import EntryKind
from geraft.core.events import Applied, ChangeMembership, Event, Found, Propose, Tick
from geraft.core.founding import Applicant, Enter, Request, Standing, first_entry, next_move
from geraft.core.invariants import InvariantBroken, check_server
from geraft.core.membership import AddServer, MembershipChange, initial_cluster_id, initial_configuration
from geraft.core.messages import PeerMessage
from geraft.core.settings import Settings
from geraft.testing.virtual import VirtualServer

TICK_SECONDS = 0.1
SETTINGS = Settings(append_bytes_max=1)  # one batch per append, so that a newcomer holds a part of the log for a while


class Machine:
    """A machine with an empty disk. cluster_id: "" while it is undecided."""

    def __init__(self, id: str, store_id: str) -> None:
        self.server = VirtualServer(id, store_id, [])
        self.cluster_id = ""


class Run:
    """One random order. `counts` has what happened, which shows that the orders reach each kind of move."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.listed = {f"n{number}": f"n{number}:1" for number in range(1, rng.choice((3, 3, 5)) + 1)}
        self.numbers = itertools.count(1)
        self.machines = {id: self._empty_machine(id) for id in self.listed}
        self.now = 0.0
        self.is_calm = False
        self.agenda: list[tuple[float, int, Callable[[], None]]] = []
        self.counts: Counter[str] = Counter()
        self.committed: dict[str, dict[int, int]] = defaultdict(dict)
        """By cluster: the term of each committed entry."""
        self.leaders: dict[tuple[str, int], str] = {}
        self.writer = ""
        """The cluster that committed the last entry."""
        if rng.random() < 0.4:  # n1 has run alone before it got the list
            alone, machine = {"n1": self.listed["n1"]}, self.machines["n1"]
            machine.server.write(None, [first_entry(initial_configuration(alone))])
            machine.cluster_id = initial_cluster_id(alone)
            self._start("n1")
            self._pass(1.0)

    def _empty_machine(self, id: str) -> Machine:
        return Machine(id, f"store{next(self.numbers)}")

    def run(self) -> None:
        """Raises InvariantBroken. In the end all machines run without faults."""
        rng = self.rng
        for _ in range(rng.randint(8, 20)):
            id = rng.choice(sorted(self.listed))
            if self.machines[id].server.raft is not None:
                self.machines[id].server.crash()
                if rng.random() < 0.4:
                    self.machines[id] = self._empty_machine(id)
                    self.counts["emptied"] += 1
            for other in self.listed:
                if self.machines[other].server.raft is None and rng.random() < 0.55:
                    self._start(other)
            self._pass(rng.choice((0.1, 0.3, 1.0, 4.0, 6.0)))
        self.is_calm = True
        for id, machine in self.machines.items():
            if machine.server.raft is None:
                self._start(id)
        for _ in range(30):
            self._pass(1.0)
            if self.is_whole:
                return

    @property
    def is_whole(self) -> bool:
        """Whether a leader has committed a configuration in which the present store of each machine votes."""
        stores = {machine.server.store_id for machine in self.machines.values()}
        return any(
            raft.role is Role.LEADER
            and raft.commit_index >= raft.log.configuration_index
            and {member.store_id for member in raft.configuration.voters} == stores
            for raft in (machine.server.raft for machine in self.machines.values())
            if raft is not None
        )

    @property
    def has_quorum(self) -> bool:
        """Whether no machine belongs to a cluster, or the stores of most voters in the longest log still exist."""
        stores = {machine.server.store_id for machine in self.machines.values()}
        logs = [machine.server.raft.log for machine in self.machines.values() if machine.server.raft is not None]
        voters = max(logs, key=lambda log: log.last_entry).configuration.voters
        is_decided = any(machine.cluster_id for machine in self.machines.values())
        return not is_decided or 2 * sum(member.store_id in stores for member in voters) > len(voters)

    def _start(self, id: str) -> None:
        machine = self.machines[id]
        raft = machine.server.start(SETTINGS, self.rng)
        if not raft.term:
            machine.cluster_id = ""

    def _later(self, run: Callable[[], None]) -> None:
        chance = 1.0 if self.is_calm else self.rng.random()
        if chance > 0.03:
            delay = self.rng.uniform(0, 1.5 if chance < 0.08 else 0.02)
            heapq.heappush(self.agenda, (self.now + delay, next(self.numbers), run))

    def _pass(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            end = self.now + TICK_SECONDS
            while self.agenda and self.agenda[0][0] <= end:
                self.now, _, run = heapq.heappop(self.agenda)
                run()
            self.now = end
            for machine in self.machines.values():
                if machine.server.raft is not None:
                    self._tick(machine)

    def _tick(self, machine: Machine) -> None:
        server, raft = machine.server, machine.server.raft
        assert raft is not None
        server.clock_seconds += TICK_SECONDS
        self._step(machine, Tick(now_seconds=server.clock_seconds))
        if self.rng.random() > 0.4:
            return
        if raft.role is Role.LEADER:
            self._step(machine, Propose(token=0, commands=(b"x",), kind=EntryKind.COMMAND))
        if not machine.cluster_id or (raft.is_newcomer and not raft.was_member):
            answers = {
                id: self._standing(id) for id in self.listed if id != server.id and self.machines[id].server.raft
            }
            self._later(partial(self._move, machine, server.starts, answers))
        elif raft.is_newcomer and raft.id not in raft.configuration.voter_ids:
            promotion = AddServer(id=raft.id, address=self.listed[raft.id], store_id=raft.store_id)
            self._later(partial(self._request, machine.cluster_id, promotion))

    def _standing(self, id: str) -> Standing:
        machine = self.machines[id]
        raft = machine.server.raft
        assert raft is not None
        return Standing(
            cluster_id=machine.cluster_id or initial_cluster_id(self.listed),
            store_id=raft.store_id,
            is_undecided=not machine.cluster_id,
            term=raft.term,
            leader_id=raft.leader_id,
            configuration=raft.configuration,
            listed=self.listed,
        )

    def _move(self, machine: Machine, starts: int, answers: dict[str, Standing]) -> None:
        server, raft = machine.server, machine.server.raft
        if raft is None or server.starts != starts:
            return
        own = Applicant(id=server.id, store_id=server.store_id, listed=self.listed, has_secret=True)
        move = next_move(own, answers, machine.cluster_id)
        if isinstance(move, Request):
            raft.is_newcomer = server.is_newcomer = True
            self.counts[type(move.change).__name__] += 1
            self._later(partial(self._request, move.cluster_id, move.change))
        elif isinstance(move, Enter) and not machine.cluster_id:
            machine.cluster_id = move.cluster_id
            if server.id in move.configuration.voter_ids:
                raft.is_newcomer = server.is_newcomer = False
            if move.is_first:
                self._step(machine, Found(configuration=move.configuration))

    def _request(self, cluster_id: str, change: MembershipChange) -> None:
        for machine in self.machines.values():
            if machine.cluster_id == cluster_id and machine.server.raft is not None:
                self._step(machine, ChangeMembership(token=0, change=change, timeout_seconds=5.0))

    def _deliver(self, cluster_id: str, to: str, message: PeerMessage) -> None:
        machine = self.machines[to]
        if machine.cluster_id == cluster_id and machine.server.raft is not None:
            self._step(machine, message)

    def _step(self, machine: Machine, event: Event) -> None:
        server, raft = machine.server, machine.server.raft
        assert raft is not None
        before = raft.commit_index
        effects = raft.step(event)
        self._check(machine, before)
        for effect in effects:
            sends: tuple[Send, ...] = (effect,) if isinstance(effect, Send) else ()
            events: list[Event] = []
            if isinstance(effect, Persist):
                server.for_disk.append(effect)
                sends, events = server.write_next()
            elif isinstance(effect, Apply):
                events = [Applied(index=effect.last_index)]
            elif isinstance(effect, LoadEntries):
                events = [server.load(effect)]
            for send in sends:
                self._later(partial(self._deliver, machine.cluster_id, send.to, send.message))
            for each in events:
                self._step(machine, each)

    def _check(self, machine: Machine, committed_before: int) -> None:
        raft, cluster_id = machine.server.raft, machine.cluster_id
        assert raft is not None
        check_server(raft)
        committed = self.committed[cluster_id]
        if (
            raft.role is Role.LEADER
            and self.leaders.setdefault((cluster_id, raft.term), raft.store_id) != raft.store_id
        ):
            raise InvariantBroken(f"term {raft.term} has two leaders")
        for index in range(committed_before + 1, raft.commit_index + 1):
            if committed.setdefault(index, raft.log.term_at(index)) != raft.log.term_at(index):
                raise InvariantBroken(f"{raft.id} has committed another entry {index}: an acknowledged write is lost")
            if self.writer != cluster_id:
                self._check_no_store_is_left_of(self.writer)
                self.writer = cluster_id
                self.counts["clusters"] += 1

    def _check_no_store_is_left_of(self, cluster_id: str) -> None:
        """A second cluster may accept writes only after every store with entries of the first was emptied."""
        for id, machine in self.machines.items():
            if cluster_id and machine.cluster_id == cluster_id and machine.server.ballot.term:
                raise InvariantBroken(f"a second cluster accepts writes, though {id} has the state of the first")


def run_seeds(seeds: range) -> Counter[str]:
    """Run each order, and require that a cluster with a quorum ends with all machines as voters."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        run = Run(seed)
        try:
            run.run()
        except InvariantBroken as error:
            raise InvariantBroken(f"seed {seed}: {error}") from None
        if run.has_quorum and not run.is_whole:
            raise InvariantBroken(f"seed {seed}: the cluster has a quorum, but not all machines became voters")
        counts += run.counts + Counter(["whole" if run.is_whole else "without a quorum"])
    return counts


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    print(dict(run_seeds(range(first, first + count))))
