"""The properties of listed machines (docs/internals/hazards.md, rule 21), judged with knowledge of all machines.

A history is the sequence of entries that a cluster commits after one founding, restore or recovery.

Every run must have these properties:

- No leader overwrites or continues the log of another cluster.
- After a cluster is created, restored or recovered, its nodes commit only one sequence of entries.
- A log store that is up to date is never set aside as outdated.
- A node with an up-to-date log store stops only if its settings are wrong, or if it meets another cluster that takes
  precedence. That cluster takes precedence if it comes from a later restore or recovery, or has at least as many
  voters.

If the cluster has a secret, these properties must hold too:

- Empty nodes create no cluster while a machine in their member list has data.
- A sole voter acknowledges no write while another leader exists.
- A deploy keeps a majority running.
- After the faults have ended, a cluster that has a quorum makes all machines in the member list voters.

No protocol can detect the following two cases, so the checks leave them out:

- A sole voter starts from an older disk image, and no node in its member list answers with a later configuration. Its
  writes count as those of a separate cluster. If that cluster has or gets other members, the run ends.
- A voter starts from an older disk image, and takes part in Raft before any leader has detected its loss of data. If
  this voter follows a deposed leader, the run ends. If it votes, the run ends only when the new leader lacks a
  committed entry, or shares its term with another leader.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from listed_directory import Directory
from listed_network import Network
from listed_node import Node

from geraft.core.effects import Committed
from geraft.core.entries import NO_ENTRY, EntryBatch, EntryId, EntryKind
from geraft.core.invariants import InvariantBroken, check_server
from geraft.core.membership import NO_MEMBERS, Configuration
from geraft.core.messages import AppendEntries, PeerMessage
from geraft.errors import StoreOutdated

CONTACT_SECONDS = 4.0
"""How long the only voter may continue while another leader contacts it. Single messages may be lost."""


class Unknowable(Exception):
    """The operator has brought about a case that no protocol can detect. The run ends without a verdict."""


@dataclass(eq=False)
class History:
    """configuration: the latest committed one. leaders: the store that has led each term."""

    entries: dict[int, EntryBatch] = field(default_factory=dict)
    last_entry: EntryId = NO_ENTRY
    configuration: Configuration = NO_MEMBERS
    leaders: dict[int, str] = field(default_factory=dict)


class Checks:
    """Observes all nodes. Each method raises InvariantBroken or Unknowable.

    mounted: the directory of each machine, by id.
    counts: what has happened, which shows that the runs reach each kind of move.
    on_set_aside: called after a node has stopped in order to join with an empty directory.
    """

    def __init__(self, network: Network, mounted: dict[str, Directory], on_set_aside: Callable[[Node], None]) -> None:
        self.network, self.mounted, self.on_set_aside = network, mounted, on_set_aside
        self.counts: Counter[str] = Counter()
        self.story: list[str] = []
        self.histories: dict[str, History] = defaultdict(History)
        self._acknowledged: set[bytes] = set()
        self._founded: set[str] = set()
        self._terms: dict[str, int] = defaultdict(int)  # by store: the highest term in any of its earlier directories
        self._answers: dict[Node, list[tuple[History | None, Configuration]]] = {}  # of the last round of questions
        self._witnesses: dict[Node, str] = {}  # what an only voter could have learned at its start
        self._contacts: dict[Node, tuple[float, float]] = {}  # first and last contact of another leader

    def note(self, kind: str, detail: object = "") -> None:
        self.counts[kind] += 1
        self.story.append(f"{self.network.now:6.2f} {kind} {detail}")

    def history_of(self, directory: Directory) -> History | None:
        return self.histories.get(directory.origin[1])

    def is_unmounted(self, directory: Directory) -> None:
        """Record the term that the store has reached, as an image of it may run next."""
        self._terms[directory.store_id] = max(self._terms[directory.store_id], directory.state.ballot.term)

    # No leader overwrites the log of another cluster ------------------------------------------------------------------

    def next_write(self, node: Node) -> bytes:
        """Return a write that is unique, and names the write before it in the leader's log."""
        return b"%d after %s" % (next(self.network.numbers), _last_write(node.directory.batches))

    def has_written(self, node: Node, before: Sequence[EntryBatch]) -> None:
        check_server(node.raft)
        batches = node.directory.batches
        if not before:
            node.directory.used_at = self.network.now
        kept = min(len(before), len(batches))
        while kept and before[kept - 1] != batches[kept - 1]:
            kept -= 1
        if any(batch.commands[0] in self._acknowledged for batch in before[kept:]):
            raise InvariantBroken(f"{node.raft.leader_id} has overwritten acknowledged writes in the log of {node.id}")
        for at, batch in enumerate(batches[kept:], kept):
            if batch.kind is EntryKind.COMMAND and batch.commands[0].split(b" after ")[1] != _last_write(batches[:at]):
                raise InvariantBroken(f"the log of {node.id} mixes the writes of two clusters")
        self._check_fork(node)

    # One cluster acknowledges the writes of a history -----------------------------------------------------------------

    def founds(self, node: Node) -> None:
        if not node.spec.has_secret or node.identity.cluster_id in self._founded:
            return
        self._founded.add(node.identity.cluster_id)
        self.note("founded", node.id)
        if node.spec.identity_in_secret:
            raise InvariantBroken(f"{node.id} founds a cluster, although its secret names one")
        for id in node.listed:
            if self.mounted[id].origin[0] and self.mounted[id].used_at < self.network.now - 1:
                raise InvariantBroken(f"{node.id} founds a cluster, although {id} has the state of another")

    def receives(self, node: Node, message: PeerMessage) -> None:
        raft = node.raft
        if not (node.directory.is_image and isinstance(message, AppendEntries) and message.batches):
            return
        if raft.term <= message.term < self._terms[raft.store_id] and not (raft.lost_data or raft.is_only_voter):
            raise Unknowable("an older image has followed a deposed leader")

    def is_elected(self, node: Node) -> None:
        raft, directory = node.raft, node.directory
        self.note("elected", f"{node.id} {raft.store_id} term {raft.term} of {sorted(raft.configuration.voter_ids)}")
        history = self.history_of(directory)
        is_first = history is None or history.leaders.setdefault(raft.term, node.run_id) == node.run_id
        last = history.last_entry if history is not None else None
        if history is None and not any(name.startswith(node.identity.cluster_id) for name in self.histories):
            return
        if is_first and last and last.term < raft.term and raft.log.term_at(last.index) == last.term:
            return
        # The leader may lack committed entries. That is an error once it commits, unless an image has voted for it.
        if raft.is_only_voter and directory.is_image:
            if node not in self._witnesses:
                directory.fork = f" fork {node.run_id}"
                self.note("unknowable: an older image of an only voter reaches no later member at its start", node.id)
                self._check_fork(node)
        elif any(self.mounted[id].is_image for id in (node.id, *raft.leadership.elected_by)):
            raise Unknowable("an older image has voted before a leader could prove its loss")
        elif not is_first:
            raise InvariantBroken(f"term {raft.term} has two leaders")

    def _check_fork(self, node: Node) -> None:
        if node.directory.fork and node.raft.peer_ids:
            raise Unknowable("such an image of an only voter has other members")

    def commits(self, node: Node, committed: Committed) -> None:
        directory, raft = node.directory, node.raft
        origin_index, name = directory.origin
        if not 0 < origin_index <= committed.last_index:
            return
        history, base = self.histories[name], raft.log.base.index
        first_index = max(committed.first_index - 1, base) if history.entries else base
        for batch in directory.batches[first_index - base : committed.last_index - base]:
            if (known := history.entries.get(batch.first_index)) is not None:
                if known != batch:
                    raise InvariantBroken(f"{node.id} commits another entry {batch.first_index} of one history")
                continue
            history.entries[batch.first_index], history.last_entry = batch, batch.last_entry
            history.configuration = raft.log.configuration_at(batch.first_index)[1]
            if batch.kind is EntryKind.COMMAND:
                self._acknowledged.add(batch.commands[0])
                self._check_only_voter(node)
        if raft.log.term_at(committed.last_index) > self._terms[raft.store_id] and not (
            raft.lost_data or directory.fork
        ):
            directory.is_image = False  # it has caught up with all that its store has ever promised

    # A sole voter looks for a second cluster before it acknowledges writes --------------------------------------------

    def asks(self, node: Node, others: Sequence[Node]) -> None:
        """Record which servers answer the node's question about their clusters."""
        self._answers[node] = [(self.history_of(each.directory), each.raft.configuration) for each in others]

    def starts(self, node: Node) -> None:
        """Record what an only voter can learn from the listed servers before it accepts writes."""
        if not node.raft.is_only_voter:
            return
        own = self.history_of(node.directory)
        others = (self.network.reach(node.address, address) for id, address in node.listed.items() if id != node.id)
        for other in filter(None, others):
            history = self.history_of(other.directory)
            committed_index, _ = other.raft.log.configuration_at(other.raft.commit_index)
            is_other = history is not own and (own is not None or other.identity.cluster_id != node.identity.cluster_id)
            if own is not None and history is own and committed_index > node.raft.log.configuration_index:
                self._witnesses[node] = f"{other.id} has later members"
            elif is_other and history is not None and other.leads and other.birth and node.id in other.listed:
                self._witnesses[node] = f"{other.id} leads another cluster"
        self.counts["only voter warned"] += node in self._witnesses

    def has_started(self, node: Node) -> None:
        if node.spec.advertise:
            raise InvariantBroken(f"a copy of {node.id} runs beside its original")

    def contacts(self, leader: Node, node: Node) -> None:
        """Record that a leader connects or sends to a node, if that is the only voter of another history."""
        if not (node.has_started and node.raft.is_only_voter and node.spec.has_secret and leader.birth and node.birth):
            return
        if self.history_of(leader.directory) is not self.history_of(node.directory):
            first, last = self._contacts.get(node, (0.0, -math.inf))
            self._contacts[node] = first if self.network.now - last < 1 else self.network.now, self.network.now
            self.counts["rival contacted"] += 1

    def _check_only_voter(self, node: Node) -> None:
        if not node.raft.is_only_voter:
            return
        if witness := self._witnesses.get(node):
            raise InvariantBroken(f"the only voter {node.id} acknowledges a write, although {witness}")
        first, last = self._contacts.get(node, (0.0, -math.inf))
        if self.network.now - last < 1 and last - first > CONTACT_SECONDS:
            raise InvariantBroken(f"the only voter {node.id} acknowledges a write, although another leader contacts it")

    # A healthy current store is never set aside or stopped ------------------------------------------------------------

    def stops(self, node: Node) -> None:
        directory, error = node.directory, node.error
        self.note("outdated" if isinstance(error, StoreOutdated) else "refused", f"{node.id} {error}")
        history = self.history_of(directory)
        if history is None or directory.is_image or directory.node_id != node.id:
            return
        member = history.configuration.members.get(node.id)
        if member is None or member.store_id not in ("", directory.store_id):
            return
        if isinstance(error, StoreOutdated) or not self._has_reason_to_refuse(node, history):
            raise InvariantBroken(f"the current store of {node.id} was stopped: {error}")

    def _has_reason_to_refuse(self, node: Node, history: History) -> bool:
        """Return whether the settings belong to another cluster, or another cluster answers that may prevail."""
        known, birth = node.directory.configuration, node.directory.configuration.birth
        if not known.voter_ids <= node.listed.keys():
            return True
        if birth is not None and node.spec.identity_in_secret not in ("", birth.identity):
            return True
        for other_history, other in self._answers.get(node, ()):
            if other.voters and other_history is not history:
                is_later = birth and other.birth and other.birth.generation > birth.generation
                if is_later or len(other.voters) >= len(known.voters):
                    return True
        return False


def _last_write(batches: Sequence[EntryBatch]) -> bytes:
    """Return the number of the last write in the log."""
    write = next((batch for batch in reversed(batches) if batch.kind is EntryKind.COMMAND), None)
    return write.commands[0].split()[0] if write is not None else b""
