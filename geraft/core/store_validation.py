"""Decides whether a server may continue with its existing log store, by comparing it with what the other servers
report. It must not if the store is outdated, is a copy of a running server's store, or conflicts with another cluster
(docs/internals/hazards.md, rule 21).

The server asks its members and the servers in its list. `find_store_problem` is pure, and
runtime/startup/store_validator.py carries out its result. An answer may be outdated when it arrives. So a store counts
as outdated only because of committed entries, which stay true.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING

from geraft.core.entries import NO_ENTRY, EntryId, TermMark
from geraft.core.membership import Birth, Configuration

if TYPE_CHECKING:
    from geraft.core.state import RaftState


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReport:
    """A server's report of its cluster, leader and configuration, sent in answer to another server's query.

    leader_id: the id of its leader; "" if it has no leader.
    listed: the members in its settings.
    run_id: a random id that the server draws at each start.
    identity: the identity of its cluster; "" if it is not known yet.
    committed_index: the index of the latest configuration that is known to be committed.
    has_other_name: whether its cluster name differs from that of the asking server.
    commit_index: the index up to which it knows its log to be committed.
    seeks_partner: whether it is a learner that wants its vote together with another learner.
    term_marks: those of its log if it leads.
    app_name: the name of its app, if it is undecided.
    """

    cluster_id: str
    store_id: str
    is_undecided: bool
    term: int
    leader_id: str
    configuration: Configuration
    listed: Mapping[str, str]
    node_id: str = ""
    run_id: str = ""
    identity: str = ""
    committed_index: int = 0
    has_other_name: bool = False
    commit_index: int = 0
    seeks_partner: bool = False
    term_marks: tuple[TermMark, ...] = ()
    app_name: str = ""

    @property
    def birth(self) -> Birth | None:
        return self.configuration.birth_in(self.cluster_id)

    @property
    def shows_leader(self) -> bool:
        """Whether the cluster has a leader, or needs no vote to get one. A learner names its last leader for ever."""
        voter_ids = self.configuration.voter_ids
        is_led = bool(self.leader_id) and self.node_id in (self.leader_id, *voter_ids)
        return is_led or (voter_ids == {self.node_id} and self.configuration.members[self.node_id].store_id != "")


@dataclass(frozen=True, slots=True)
class Outdated:
    """Result for an outdated store: the cluster has a leader, and never counts this store again. An empty store may
    take its name."""

    reason: str


@dataclass(frozen=True, slots=True)
class Conflict:
    """The server must not run, and an operator has to decide which data to keep."""

    reason: str


class Superseded(Conflict):
    """A conflict of a sole voter that holds at later starts too, as it needs no other server to lead."""


class OtherHistory(Conflict):
    """The leader lacks entries that this learner has seen committed (docs/internals/hazards.md, rule 39)."""


@dataclass(frozen=True, slots=True)
class Suspicion:
    """Result for a suspected conflict or outdated store that the answers do not settle. The server waits, and reports
    the reason. If it is the only voter, it must not lead."""

    reason: str


def has_minority_of(listed: Mapping[str, str], raft: RaftState) -> bool:
    """Return whether the listed servers that are no voters make up half of the list, and so may be another cluster."""
    return bool(listed) and 2 * len(listed.keys() - raft.configuration.voter_ids - {raft.id}) >= len(listed)


def has_moved(raft: RaftState, listed: Mapping[str, str], advertise: str) -> bool:
    """Return whether the server has a new address, so that its original may still run at the old one.

    A server without peers whose list lacks the new address does not count: `any_port` moves a copy on purpose.
    """
    member = raft.configuration.members.get(raft.id)
    is_new = member is not None and advertise not in ("", member.address)
    return is_new and (bool(raft.peer_ids) or advertise == listed.get(raft.id))


def committed_configuration_index(raft: RaftState) -> int:
    """Return the index of the latest configuration that is known to be committed. Any thread.

    A leader appends a configuration only after the previous one is committed, so this needs no commit index. Any
    thread may call the function.
    """
    commit_index = raft.commit_index  # read first, as no later step replaces the entries up to it
    indexes = [index for index, _ in list(raft.log.configurations)]
    if indexes and indexes[-1] > commit_index:
        indexes.pop()
    return max(indexes, default=0)


def find_store_problem(
    raft: RaftState,
    cluster_id: str,
    listed: Mapping[str, str],
    answers: Iterable[ServerReport],
    committed_before: EntryId = NO_ENTRY,
) -> Outdated | Conflict | Suspicion | None:
    """Return why the server must not continue with its store; None if it may.

    Call this after the answers have arrived, so that the server's own log is not older than they are.

    committed_before: the last entry that the server had seen committed before it asked.
    """
    member = raft.configuration.members.get(raft.id)
    if member is None or not raft.was_member:
        return None
    found: Conflict | Suspicion | None = None
    for answer in answers:
        if answer.is_undecided or answer.store_id == raft.store_id:
            continue
        if _leads_other_history(answer, raft, cluster_id, committed_before):
            return OtherHistory(raft.describe_conflict(answer.node_id))
        if reason := _why_superseded(raft, cluster_id, answer, listed.get(raft.id, member.address)):
            found = Superseded(
                f'{reason}. See "Another node has newer data than the only voter" in docs/operations/troubleshooting.md'
            )
        elif reason := _why_outdated(raft, cluster_id, answer):
            if answer.shows_leader:
                return Outdated(reason)
            advice = "start the other members with the directories that they had last, or see geraft recover"
            found = found or Suspicion(f"{reason}. This node needs a leader to admit it again: {advice}")
        elif answer.shows_leader and _expects(answer, raft.id, listed.get(raft.id, member.address)):
            conflict = _conflict_with(answer, raft, cluster_id, listed)
            found = conflict if isinstance(conflict, Conflict) else found or conflict
    return found


def _is_of_own_cluster(answer: ServerReport, raft: RaftState, cluster_id: str) -> bool:
    """Return whether the answer has our birth. If our log is from before the birth, a common store is the proof."""
    if birth := raft.configuration.birth_in(cluster_id):
        return answer.birth == birth
    if answer.birth is not None and answer.birth.generation:
        return False  # a second restore may have recorded a store of the first, from its request for a vote
    stores = {member.store_id for member in raft.configuration.members.values()} - {""}
    theirs = answer.configuration.members.values()
    return answer.cluster_id == cluster_id and any(member.store_id in stores for member in theirs)


def _leads_other_history(answer: ServerReport, raft: RaftState, cluster_id: str, committed_before: EntryId) -> bool:
    """Return whether we are a learner, and the leader of our voters lacks entries that we have seen committed.

    That leader sends us no probe if its log is from before we joined. A leader with other voters may itself be the
    outdated one, and a leader of an earlier term may merely be deposed. A leader that was resumed from an image of
    its memory has our marks, but a lower commit index than it has told us.
    """
    voters = raft.configuration.voter_ids
    has_our_voters = answer.configuration.voter_ids == voters and _is_of_own_cluster(answer, raft, cluster_id)
    if raft.id in voters or not has_our_voters:
        return False
    if answer.term < raft.term:
        return raft.history.shows_second_leader(answer.term_marks)
    if answer.term_marks and answer.term == committed_before.term and answer.commit_index < committed_before.index:
        return True
    return raft.history.differs_from(answer.term_marks, raft.seen_committed)


def _why_outdated(raft: RaftState, cluster_id: str, answer: ServerReport) -> str:
    """Return how the answer proves that our store is outdated; "" if it does not."""
    if not _is_of_own_cluster(answer, raft, cluster_id):
        return ""
    if raft.lost_data and raft.id not in answer.configuration.voter_ids and raft.id in answer.configuration.members:
        return f"the store of {raft.id} has lost data that it had acknowledged, as an older copy does"
    if answer.committed_index <= raft.log.configuration_index:
        return ""
    if raft.is_only_voter:  # it would have appended each later configuration itself
        return f"the store of {raft.id} is a copy from the time when it was the only voter of its cluster"
    member = answer.configuration.members.get(raft.id)
    if member is not None and member.store_id not in ("", raft.store_id):
        return f"the cluster has replaced the store of {raft.id} by another one"
    return ""


def _why_superseded(raft: RaftState, cluster_id: str, answer: ServerReport, address: str) -> str:
    """Return how the answer shows newer data than that of a sole voter that does not lead; "" if it does not."""
    if not raft.is_only_voter or raft.leader_id:
        return ""
    if _is_earlier(raft.configuration.birth_in(cluster_id), answer.birth) and _expects(answer, raft.id, address):
        return (
            f"the cluster was restored or recovered, and {answer.node_id} runs the result. This store is from before,"
            " and may have writes that the result lacks: to join, move this directory away, and keep it"
        )
    is_our_learner = _is_of_own_cluster(answer, raft, cluster_id) and answer.configuration.voter_ids == {raft.id}
    if is_our_learner and answer.commit_index > raft.log.last_entry.index:
        return (
            f"this store is an older copy, and lacks acknowledged writes that {answer.node_id} has: stop"
            f" {answer.node_id}, and run geraft recover there"
        )
    return ""


def _is_earlier(birth: Birth | None, other: Birth | None) -> bool:
    """Return whether `other` has come from `birth` by a restore or a recovery."""
    return bool(birth and other and birth.identity == other.identity and birth.generation < other.generation)


def _expects(answer: ServerReport, id: str, address: str) -> bool:
    """Return whether the answering server has this member in its list or among its voters."""
    voters = {voter.id: voter.address for voter in answer.configuration.voters}
    return not answer.has_other_name and address in (answer.listed.get(id), voters.get(id))


def _conflict_with(
    answer: ServerReport, raft: RaftState, cluster_id: str, listed: Mapping[str, str]
) -> Conflict | Suspicion | None:
    """Return the conflict with a cluster that has a leader and expects this server, if it is another cluster.

    Only the smaller of two unrelated clusters stops, so a stray server can't stop a whole cluster.
    """
    ours, theirs = raft.configuration.birth_in(cluster_id), answer.birth
    if _is_earlier(theirs, ours) and not answer.leader_id:
        return None  # a sole voter that is still starting, and that our own answer stops
    if _is_earlier(ours, theirs) and not raft.leader_id:
        return Conflict(
            f"the cluster was restored or recovered, and {answer.node_id} runs the result. This store is from before,"
            " and may have writes that the result lacks: to join, move this directory away, and keep it."
            ' See "Only some machines were restored" in docs/operations/troubleshooting.md'
        )
    is_other = answer.cluster_id != cluster_id or (ours is not None and theirs not in (None, ours))
    # No other server can be elected beside the only voter. This needs no births.
    is_beside = raft.is_only_voter and answer.leader_id not in ("", raft.id) and answer.term > raft.term
    is_as_large = len(answer.configuration.voters) >= len(raft.configuration.voters)
    if (is_other or is_beside) and is_as_large and has_minority_of(listed, raft):
        return Conflict(conflict_of_clusters(ours.name if ours else cluster_id, answer))
    if raft.log.base.term == raft.log.last_entry.term == 1 and raft.configuration.voter_ids != {raft.id}:
        reason = (
            f"this store was restored, but {answer.node_id} runs in a cluster without it. To join that cluster without"
            " the restored data, move this directory away, and start without the restore."
            ' See "Only some machines were restored" in docs/operations/troubleshooting.md'
        )
        member = answer.configuration.members.get(raft.id)
        if answer.cluster_id != cluster_id:
            return Suspicion(reason)  # the operator may be restoring one machine after the other
        if member is None or member.store_id not in ("", raft.store_id):
            return Conflict(reason)  # a second restore of the same backup
    return None


def conflict_of_clusters(own_name: str, answer: ServerReport) -> str:
    """Return the message for a server that finds a member of another cluster at an address in its list."""
    return (
        f"the store holds the state of cluster {own_name}, but a member of another cluster,"
        f" {answer.birth.name if answer.birth else answer.cluster_id}, answers at the addresses of the list: correct"
        " the list or the directory. If both clusters are yours, each may have writes that the other lacks:"
        ' see "A new machine was first started alone" in docs/operations/troubleshooting.md'
    )


def conflict_with_original(
    identity: tuple[str, str, str], run_id: str, homes: Set[str], answers: Mapping[str, ServerReport]
) -> Conflict | None:
    """Return a conflict if another process runs our store at one of our own addresses.

    identity: our cluster id, node id and store id.
    homes: the addresses that the log, the list and the settings have for this server.
    answers: the answers by address.
    """
    cluster_id, id, store_id = identity
    for address in sorted(homes & answers.keys()):
        answer = answers[address]
        if answer.cluster_id == cluster_id and answer.store_id in ("", store_id) and answer.run_id != run_id:
            return Conflict(
                f"node {id!r} of cluster {cluster_id} still runs at {address}, so this store is a copy of its store:"
                " give this node its own id and an empty directory. To move or clone a node,"
                ' see "The data directory is a copy of a running node" in docs/operations/troubleshooting.md'
            )
    return None


def is_spare(store_id: str, birth: Birth | None, configuration_index: int, answers: Iterable[ServerReport]) -> bool:
    """Return whether the cluster can do without a store that was found under the name of another member.

    That is so if the cluster has a leader, and either the original of the store runs or the cluster has replaced it.
    Any member may show the leader, as the original can't if it is a learner.
    """
    answers = list(answers)
    originals = {(answer.cluster_id, answer.birth) for answer in answers if answer.store_id == store_id}
    for answer in answers:
        is_later = birth is not None and answer.birth == birth and answer.committed_index > configuration_index
        is_replaced = is_later and all(each.store_id != store_id for each in answer.configuration.members.values())
        if answer.shows_leader and ((answer.cluster_id, answer.birth) in originals or is_replaced):
            return True
    return False
