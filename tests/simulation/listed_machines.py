"""Machines with lists of members, and an operator who starts, stops, copies, restores and deploys them at random.

    python tests/simulation/listed_machines.py FIRST_SEED COUNT

A violation is printed with the story of its seed. This file has the operator, listed_checks.py the properties,
listed_node.py a process, listed_directory.py its data, and listed_network.py time and messages.

The simulation runs the real core, startup code, feature levels and readiness check on up to five machines. Threads,
sockets and the state machine are imitated, and no log is compacted. These things vary:

- Data directories are lost, returned later, reset to an earlier disk image, copied to another member, or started twice.
- Member lists grow from one machine to three and then five, or are shorter or longer. A cluster may have no secret, or
  a secret that names a cluster.
- The operator restores, also the same backup twice or with one machine forgotten. The operator also recovers, and makes
  deploys that wait only for readiness.
- The faults are crashes, partitions, lost and late messages, and outdated answers.

In three cases, a node stays unready until the operator intervenes:

- A data directory dates from before its cluster got an identity, and the leader or all other members have new log
  stores. The operator empties the directory.
- A member was removed, and no other log store has taken over its node id. The operator empties its directory.
- A backup was restored twice, and a node with an empty log has had contact with the leader of the first restore. The
  operator restarts the node.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from types import SimpleNamespace

from listed_checks import Checks, History, Unknowable
from listed_directory import Backup, Directory, restored
from listed_network import Network, address_of
from listed_node import Node

from geraft.core.entries import VOTING_DISABLED
from geraft.core.invariants import InvariantBroken
from geraft.core.membership import Configuration
from geraft.core.quorum import is_quorum
from geraft.recovery import recover
from geraft.runtime.startup.settings import NodeSpec

IDS = ("n1", "n2", "n3", "n4", "n5")
HEAL_SECONDS = 60.0
"""Time in which a node must become ready, or a cluster whole, if nothing prevents it."""


def first_machines(count: int) -> dict[str, str]:
    return {id: address_of(id) for id in IDS[:count]}


class Run:
    """One random order of the operator's moves.

    listed, named: the present list, and the identity in the present secret. Single starts may use earlier ones.
    shelves: by machine, the directories and images that may return.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.network = Network(rng)
        self.mounted = {id: Directory() for id in IDS}
        self.checks = Checks(self.network, self.mounted, self._set_aside)
        self.note = self.checks.note
        self.has_secret = rng.random() < 0.85
        self.listed = first_machines(rng.choice((1, 1, 3, 3, 5)))
        self.named = ""
        self.nodes: dict[str, Node] = {}
        self.shelves: dict[str, list[Directory]] = {id: [] for id in IDS}
        self.backups: list[tuple[Backup, dict[str, str]]] = []

    def run(self) -> None:
        """Raises InvariantBroken."""
        rng = self.rng
        moves: dict[Callable[[], object], int] = {
            self.crash: 4,
            self.lose_directory: 3,
            self.take_images: 2,
            self.return_directory: 4,
            self.copy_to_other_machine: 1,
            self.start_twin: 1,
            self.start_with_other_list: 2,
            self.let_first_machine_stray: 3,
            self.name_cluster_in_secret: 1,
            self.partition: 2,
            self.grow: 3,
            self.deploy: 2,
            self.renew_while_one_is_away: 3,
            self.restore: 2,
            self.recover: 1,
        }
        with self.network.replacing_time_and_chance():
            try:
                self._start_stopped(0.9)
                self.network.pass_time(rng.choice((0.3, 1.0, 3.0, 3.0)))
                self.take_images()
                for move in rng.choices(list(moves), list(moves.values()), k=rng.randint(4, 9)):
                    move()
                    self._start_stopped(0.6)
                    self.network.pass_time(rng.choice((0.1, 0.3, 1.0, 3.0, 6.0)))
                self.end_faults()
            except Unknowable as case:
                self.note(f"unknowable: {case}")

    # Single steps -----------------------------------------------------------------------------------------------------

    def _spec(self, id: str, listed: dict[str, str], advertise: str = "") -> NodeSpec:
        secret = SimpleNamespace(is_from_secret=True, identity_in_secret=self.named) if self.has_secret else None
        return NodeSpec(id=id, bootstrap=listed, advertise=advertise, tls=secret)

    def _runs(self, id: str) -> bool:
        return id in self.nodes and self.nodes[id].is_running

    def _start(self, id: str, listed: dict[str, str] | None = None) -> None:
        self._stop(id)
        listed = listed or self.listed
        self.note("started", f"{id} {self.mounted[id].store_id} with a list of {len(listed)}")
        self.nodes[id] = Node(self.network, self.checks, self._spec(id, listed), self.mounted[id])

    def _start_stopped(self, chance: float) -> None:
        for id in self.listed:
            if not self._runs(id) and self.rng.random() < chance:
                self._start(id)

    def _stop(self, id: str) -> None:
        if self._runs(id):
            self.note("stopped", id)
            self.nodes[id].stop()

    def _mount(self, id: str, directory: Directory) -> None:
        """Replace the directory of the machine, and keep the previous one for later."""
        self._stop(id)
        previous, self.mounted[id] = self.mounted[id], directory
        directory.used_at = self.network.now
        self.checks.is_unmounted(previous)
        if previous.store_id:
            self.shelves[id].append(previous)
        for each in self.shelves[id]:
            each.is_image |= each.store_id == directory.store_id  # it will lack what this directory promises

    def _empty(self, id: str) -> None:
        self.note("emptied", id)
        self._mount(id, Directory())

    def _set_aside(self, node: Node) -> None:
        if self.nodes.get(node.id) is node:
            self.note("set aside", node.id)
            self._mount(node.id, Directory())
            self.nodes[node.id] = Node(self.network, self.checks, node.spec, self.mounted[node.id])

    def _any(self) -> str:
        return self.rng.choice(sorted(self.listed))

    def _leaders(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.leads and node.birth]

    def _is_whole(self) -> bool:
        """Return whether all listed machines are ready, and their stores are the committed voters of one leader."""
        stores = {self.mounted[id].store_id for id in self.listed}
        return any(
            leader.raft.commit_index >= leader.raft.log.configuration_index
            and {member.store_id for member in leader.raft.configuration.voters} == stores
            and all(id in self.nodes and self.nodes[id].is_ready for id in self.listed)
            and all(self.mounted[id].origin == leader.directory.origin for id in self.listed)
            for leader in self._leaders()
        )

    def _becomes_whole(self) -> bool:
        """End the partition, start all machines with the present list, and wait a while for a whole cluster."""
        self.network.cut_off.clear()
        for id in self.listed:
            if not self._runs(id) or self.nodes[id].listed != self.listed:
                self._start(id)
        return self.has_secret and self.network.wait_until(self._is_whole, 6.0)

    # Moves ------------------------------------------------------------------------------------------------------------

    def crash(self) -> None:
        self._stop(self._any())

    def lose_directory(self) -> None:
        self._empty(self._any())

    def take_images(self) -> None:
        for id in self.listed:
            if self.mounted[id].store_id and self.rng.random() < 0.6:
                self.shelves[id].append(self.mounted[id].image())
        for leader in self._leaders():
            state = leader.applier.cluster_state.encode()
            self.backups.append((Backup(leader.identity.cluster_id, leader.raft.last_applied, state), self.listed))

    def return_directory(self) -> None:
        """Mount an earlier directory of a machine, or an image of one. The image may come with the list of its time."""
        if shelf := self.shelves[id := self._any()]:
            directory = shelf.pop(self.rng.randrange(len(shelf)))
            self.note("reset" if directory.is_image else "returned", f"{id} {directory.store_id}")
            self._mount(id, directory)
            if directory.configuration.voter_ids == {"n1"} == {id} and self.rng.random() < 0.5:
                self._start(id, first_machines(1))

    def copy_to_other_machine(self) -> None:
        source, target = self._any(), self._any()
        if source != target and self.mounted[source].node_id == source:
            self.note("copied", f"{source} to {target}")
            self._mount(target, self.mounted[source].image())

    def start_twin(self) -> None:
        """Start a copy of a member under the same id at another address, where it can reach the original."""
        node = self.nodes.get(self._any())
        if node and node.is_ready and node.raft.peer_ids and node.address not in self.network.cut_off:
            self.note("twin", node.id)
            twin = Node(self.network, self.checks, self._spec(node.id, self.listed, "twin:1"), node.directory.image())
            self.network.wait_until(lambda: not twin.is_running, 1.0)

    def start_with_other_list(self) -> None:
        id = self._any()
        listed = first_machines(self.rng.choice([count for count in (1, 3, 5) if id in IDS[:count]]))
        if listed != self.listed:
            self.note("shorter list" if len(listed) < len(self.listed) else "longer list", id)
            if self.rng.random() < 0.4:
                self._empty(id)
            self._start(id, listed)

    def let_first_machine_stray(self) -> None:
        """Make n1 an only voter beside its cluster: by an early image, a restore, or an empty directory."""
        rng, alone = self.rng, first_machines(1)
        if len(self.listed) == 1:
            self.grow()
        self._becomes_whole()
        early = [each for each in self.shelves["n1"] if each.configuration.voter_ids == {"n1"}]
        self.note("strayed")
        if early and rng.random() < 0.6:
            self._mount("n1", rng.choice(early).image())
        elif self.backups and rng.random() < 0.5:
            self._mount("n1", restored(self.backups[-1][0], "n1", alone))
        else:
            self._empty("n1")
        if rng.random() < 0.6:
            self._start("n1", alone)
            self.network.pass_time(rng.choice((1.0, 7.0)))
        self._start("n1")

    def name_cluster_in_secret(self) -> None:
        if self.has_secret and (leaders := self._leaders()):
            self.named = self.rng.choice(leaders).server_report.identity
            self.note("secret named", self.named)

    def partition(self) -> None:
        cut = self.rng.sample(sorted(self.listed), self.rng.randint(0, len(self.listed) // 2))
        self.network.cut_off = set(map(address_of, cut))
        self.note("partition", cut)

    def grow(self) -> None:
        """Add two machines: in any order, or like a stateful set, whose new members must be ready first."""
        if len(self.listed) == len(IDS):
            return
        is_set, old = self.rng.random() < 0.5 and self._becomes_whole(), self.listed
        self.take_images()
        self.listed = first_machines(len(old) + 2)
        self.note(f"grown to {len(self.listed)}")
        if is_set:
            self._roll([*sorted(self.listed.keys() - old), *reversed(old)], lambda id: None)
        else:
            for id in old:
                if self.rng.random() < 0.7:
                    self._start(id)

    def deploy(self) -> None:
        """Restart all machines in turn, some with an empty or an earlier directory, or with a copy."""

        def change_directory(id: str) -> None:
            origin, chance = self.mounted[id].origin, self.rng.random()
            earlier = [each for each in self.shelves[id] if each.origin == origin and each.node_id == id]
            if chance < 0.5:
                self._empty(id)
            elif chance < 0.7 and earlier:
                self.shelves[id].remove(directory := self.rng.choice(earlier))
                self.note("reset" if directory.is_image else "returned", f"{id} {directory.store_id}")
                self._mount(id, directory)

        if len(self.listed) > 1 and self._becomes_whole():
            self._roll(self.rng.sample(sorted(self.listed), len(self.listed)), change_directory)
            self.note("deployed")

    def _roll(self, ids: Iterable[str], change_directory: Callable[[str], None]) -> None:
        """Restart each machine as soon as the previous one is ready. The others must keep a majority meanwhile."""
        history = self.checks.history_of(self.mounted["n1"])
        assert history is not None
        for id in ids:
            self._stop(id)
            if len(self.listed) > 1 and not self._has_quorum(history, filter(self._runs, self.listed)):
                raise InvariantBroken(f"a deploy that waits for readiness loses the majority when it stops {id}")
            change_directory(id)
            self._start(id)
            if not self.network.wait_until(lambda id=id: self.nodes[id].is_ready, HEAL_SECONDS):
                if self.mounted[id].is_image and not self.nodes[id].is_running:
                    return  # the deploy halts, and the node has named what to do
                if self._predates_birth(id):
                    self.note("a directory from before the birth waits", id)
                    return
                raise InvariantBroken(f"a deploy waits in vain for {id}: {self._condition(id)}")

    def renew_while_one_is_away(self) -> None:
        """Give two names to new stores while a member is away, then lose the other two members of five."""
        if len(self.listed) == len(IDS) and self._becomes_whole():
            away, *others = self.rng.sample(IDS, len(IDS))
            self._stop(away)
            for id in others[:2]:
                self._empty(id)
                self._start(id)
                self.network.wait_until(lambda id=id: self.nodes[id].is_ready, HEAL_SECONDS)
            for id in others[2:]:
                self._empty(id)
            self.note("away", away)

    def restore(self) -> None:
        """Restore a backup on some machines, and empty the others. Often it is the previous restore again."""
        if not self.backups:
            return
        backup, voters = self.backups[-1]
        for forgets in self.rng.choice(((0.5,), (0.2, 0.9), (0.2, 0.9))):
            filled = ["n1", *(id for id in voters if id != "n1" and self.rng.random() < 0.6)]
            self.note("restored", f"{backup[:2]} of {len(voters)} on {filled}")
            for id in self._all_but_a_forgotten_one(forgets):
                self._mount(id, restored(backup, id, voters) if id in filled else Directory())
            self.named = self.named and backup.identity
            self._start_stopped(1.0)
            self.network.pass_time(self.rng.choice((1.0, 4.0)))

    def recover(self) -> None:
        """Recover one directory as the only voter, and empty the others."""
        directory = self.mounted[survivor := self._any()]
        if directory.node_id == survivor and survivor in directory.configuration.members and directory.origin[0]:
            self._stop(survivor)
            self.note("recovered", survivor)
            recover(directory.storage)
            directory.is_image, directory.fork = False, ""
            for id in self._all_but_a_forgotten_one(0.5):
                if id != survivor:
                    self._empty(id)

    def _all_but_a_forgotten_one(self, chance: float) -> list[str]:
        forgotten = self._any() if len(self.listed) > 1 and self.rng.random() < chance else ""
        if forgotten:
            self.note("forgotten", forgotten)
        return [id for id in self.listed if id != forgotten]

    # The end ----------------------------------------------------------------------------------------------------------

    def _predates_birth(self, id: str) -> bool:
        """Return whether the directory is from before its cluster had a birth, so that only store ids identify it."""
        directory = self.mounted[id]
        known = directory.configuration
        return bool(known.voters) and known.birth is None and not directory.server.is_newcomer

    def _has_quorum(self, history: History, ids: Iterable[str]) -> bool:
        """Return whether these machines have a majority of sound stores in each configuration that may be in force."""
        stores = {
            id: directory.store_id
            for id in ids
            if self.checks.history_of(directory := self.mounted[id]) is history
            and directory.node_id == id
            and directory.state.ballot.voted_for != VOTING_DISABLED
        }
        configurations: list[Configuration] = [history.configuration]
        for directory in self.mounted.values():
            if self.checks.history_of(directory) is history:
                configurations += [each for at, each in directory.state.configurations if at > history.last_entry.index]
        return all(
            is_quorum(
                {id for id, each in known.members.items() if stores.get(id) == each.store_id}, known.quorum_groups
            )
            for known in configurations
        )

    def end_faults(self) -> None:
        """Require that a cluster with a quorum gets all listed machines as voters.

        The operator only empties the directories of other clusters, and follows the advice of nodes that stop.
        """
        self.note("faults ended")
        self.network.is_calm = True
        if self._becomes_whole():
            self.note("whole")
            return
        sound = [id for id in self.listed if not self.mounted[id].is_image and not self._predates_birth(id)]
        history = next((each for each in self.checks.histories.values() if self._has_quorum(each, sound)), None)
        if history is None or not self.has_secret or history.configuration.birth is None:
            self.note("no quorum" if self.has_secret else "no secret")
            return
        self.named = self.named and history.configuration.birth.identity
        for id in self.listed:
            directory = self.mounted[id]
            is_foreign = directory.cluster_id != history.configuration.birth.cluster_id
            has_entered = directory.configuration.voters or directory.state.ballot.term
            if has_entered and (is_foreign or self.checks.history_of(directory) not in (None, history)):
                self._empty(id)
            elif is_foreign:
                self._stop(id)  # it may wait for entries of the other cluster
        for _ in range(3):  # a node may stop while its cluster has no leader
            for id in self.listed:
                if not self._runs(id) or self.nodes[id].spec != self._spec(id, self.listed):
                    self._start(id)
            if self.network.wait_until(self._is_whole, HEAL_SECONDS / 3):
                self.note("whole")
                return
            for id in self.listed:
                self._help_if_waiting(id, history)
        conditions = "; ".join(f"{id}: {self._condition(id)}" for id in self.listed)
        raise InvariantBroken(f"the cluster has a quorum, but not all machines become voters. {conditions}")

    def _help_if_waiting(self, id: str, history: History) -> None:
        """Act in the three cases in which a node is known to wait for an operator, without being ready."""
        node = self.nodes[id]
        if not node.has_started or node.is_ready:
            return
        if self._predates_birth(id):
            self.note("a directory from before the birth waits", id)
            self._empty(id)
        elif node.raft.is_removed and id not in history.configuration.members:
            self.note("a removed member waits", id)
            self._empty(id)
        elif node.raft.term and not node.raft.log.last_entry.index and self.checks.counts["restored"] > 1:
            self.note("a newcomer of an earlier restore waits", id)
            self._stop(id)

    def _condition(self, id: str) -> str:
        node = self.nodes[id]
        if not node.is_running or not node.has_started:
            return str(node.error or "starts")
        wait = node.join_state.wait
        return wait.reason if wait else node.readiness.not_ready_reason or "ready"


def run_seeds(seeds: Iterable[int]) -> Counter[str]:
    """Run each order, and return in how many of them each kind of event has occurred. Raises InvariantBroken."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        run = Run(seed)
        try:
            run.run()
        except InvariantBroken as error:
            raise InvariantBroken("\n".join([f"seed {seed}: {error}", *run.checks.story])) from None
        counts.update(kind for kind, count in run.checks.counts.items() if count)
    return counts


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    print(dict(sorted(run_seeds(range(first, first + count)).items())))
