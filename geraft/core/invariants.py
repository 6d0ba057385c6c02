"""Invariants that hold after every step, of one server and of a whole cluster (Raft dissertation, figure 3.2)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import TYPE_CHECKING

from geraft.core.effects import Role
from geraft.core.entries import Ballot
from geraft.core.quorum import quorums_meet

if TYPE_CHECKING:
    from geraft.core.state import RaftState


class InvariantBroken(AssertionError):
    """A safety property is violated. The message names it and shows the state."""


def _require(holds: bool, message: str) -> None:
    if not holds:
        raise InvariantBroken(message)


def check_server(raft: RaftState) -> None:
    """Check the invariants of one server.

    The server's indexes must be in order, a durable snapshot must cover all entries that were cut from its log, and a
    leader's current term must be the term in which it was elected.
    """
    log = raft.log
    base_index = log.base.index
    last_index = log.last_entry.index
    pending = raft.app.pending
    if not (
        base_index <= raft.app.handed_index
        and raft.last_applied <= raft.app.handed_index <= raft.commit_index <= last_index
        and (base_index <= raft.last_applied or (bool(pending) and pending[0][0] == base_index))
    ):
        raise InvariantBroken(
            f"{raft.id}: expected base {base_index} <= applied {raft.last_applied} <= handed {raft.app.handed_index}"
            f" <= committed {raft.commit_index} <= last {last_index}"
        )
    snapshots = raft.snapshots.readable
    if 0 < base_index <= raft.durable_index and not (snapshots and snapshots[-1].index >= base_index):
        recorded = max([each.index for each in (*snapshots, raft.snapshots.damaged) if each is not None], default=0)
        if recorded < base_index:
            raise InvariantBroken(
                f"{raft.id}: the log starts after {base_index}, but the newest durable snapshot is of {recorded}"
            )
    fetching = raft.snapshots.fetching
    if fetching is not None and fetching.last_entry.index <= raft.commit_index and not raft.app.halted:
        raise InvariantBroken(f"{raft.id}: fetches a snapshot of committed entries")
    if base_index > 0 and not log.configurations:
        raise InvariantBroken(f"{raft.id}: the configuration in force was cut off with the log")
    if raft.durable_index > last_index:
        raise InvariantBroken(f"{raft.id}: the durable index is beyond the end of the log")
    if log.configuration_index > last_index:
        raise InvariantBroken(
            f"{raft.id}: the configuration of entry {log.configuration_index} is in force, but the log ends before it"
        )
    if log.last_entry.term > raft.term:
        raise InvariantBroken(f"{raft.id}: an entry has a later term than the server")
    if (raft.role is Role.LEADER) != (raft.leadership is not None):
        raise InvariantBroken(f"{raft.id}: the role {raft.role.value} does not match the presence of a Leadership")
    if (leader := raft.leadership) is not None:
        if leader.term != raft.term:
            raise InvariantBroken(f"{raft.id}: leads term {leader.term}, but its current term is {raft.term}")
        if raft.leader_id != raft.id:
            raise InvariantBroken(f"{raft.id}: a leader follows {raft.leader_id!r}")
        members, departing = raft.configuration.members.keys() - {raft.id}, leader.departing.keys()
        if leader.progress.keys() != (members | departing if departing else members) or members & departing:
            raise InvariantBroken(
                f"{raft.id}: the leader tracks {sorted(leader.progress)}, but the other members are {sorted(members)}"
                f" and the departing members are {sorted(departing)}"
            )
        end_index = last_index + 1
        for id, progress in leader.progress.items():
            if not progress.match_index < progress.next_index <= end_index:
                raise InvariantBroken(
                    f"{raft.id}: expected match {progress.match_index} < next {progress.next_index} <= {end_index}"
                    f" for follower {id}"
                )


class ClusterHistory:
    """Checks the history of one cluster: call check() after each step of any of its servers."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, int] = {}  # term by index, of every entry that any server has committed
        self._committed_in: dict[int, int] = {}  # by index, the term of the first server seen to commit it
        self._leading: dict[str, RaftState] = {}  # servers that led at their last check
        self.votes: dict[tuple[str, int], str] = {}
        self._seen: dict[str, tuple[int, int]] = {}  # (commit_index, term) by server
        self._configurations_seen: dict[str, tuple[int, int]] = {}  # (index, count) by server

    def check(self, raft: RaftState) -> None:
        """Check election safety, one vote per term, state machine safety and leader completeness.

        Also check that terms never fall, and that the majorities of successive configurations share a voter. Each call
        examines only what is new: an entry when it is committed, and the whole history when a server wins an election.
        """
        check_server(raft)
        id, term_now, log = raft.id, raft.term, raft.log
        elected = False
        if raft.role is Role.LEADER:
            leader = self.leaders.setdefault(term_now, id)
            if leader != id:
                raise InvariantBroken(f"term {term_now} has two leaders: {leader} and {id}")
            elected = self._leading.get(id) is not raft
            self._leading[id] = raft
        else:
            self._leading.pop(id, None)
        if raft.voted_for and not raft.lost_data:
            vote = self.votes.setdefault((id, term_now), raft.voted_for)
            if vote != raft.voted_for:
                raise InvariantBroken(f"{id} voted twice in term {term_now}: {vote}, {raft.voted_for}")
        commit_seen, term_seen = self._seen.get(id, (0, 0))
        if term_now < term_seen:
            raise InvariantBroken(f"{id}: its term fell from {term_seen} to {term_now}")
        commit_now = raft.commit_index
        for index in range(commit_seen + 1, commit_now + 1) if commit_now > commit_seen else ():
            term = log.term_at(index)
            if term is None:
                continue
            known = self.committed.setdefault(index, term)
            if known != term:
                raise InvariantBroken(f"{raft.id} committed {term}.{index}, another server committed {known}.{index}")
            if index not in self._committed_in:
                self._committed_in[index] = term_now
                for leader_of_now in self._leading.values():
                    self._require_complete(leader_of_now, index)
        self._seen[id] = commit_now if commit_now > commit_seen else commit_seen, term_now
        configurations = log.configurations
        seen = log.configuration_index, len(configurations)
        if seen != self._configurations_seen.get(id):
            self._configurations_seen[id] = seen
            for (_, before), (index, after) in pairwise(configurations):
                _require(
                    quorums_meet(before.quorum_groups, after.quorum_groups),
                    f"{raft.id}: not every two majorities meet of the configuration at {index} and the one before it",
                )
        if elected:
            for index in self.committed:
                self._require_complete(raft, index)

    def _require_complete(self, leader: RaftState, index: int) -> None:
        """Require that the leader holds the entry at index, which was committed in its term or an earlier one.

        A leader of an earlier term, which has not stepped down yet, may lack the entry.
        """
        term = self.committed[index]
        _require(
            leader.term < self._committed_in[index]
            or leader.log.term_at(index) == term
            or index <= leader.log.base.index,
            f"leader {leader.id} of term {leader.term} lacks committed entry {term}.{index}",
        )

    def restarted(self, id: str, ballot: Ballot) -> None:
        """Record that a server restarts with this ballot from its disk, without its memory.

        Its commit index is reset. A term or vote that had not reached the disk is lost, which is harmless: no message
        that depends on it was sent.
        """
        self._leading.pop(id, None)
        self._seen[id] = (0, ballot.term)
        for server, term in list(self.votes):
            if server == id and (term > ballot.term or (term == ballot.term and not ballot.voted_for)):
                del self.votes[server, term]


def check_logs_match(servers: Iterable[RaftState]) -> None:
    """Check log matching: where two logs hold an equal entry, they are equal up to it."""
    servers = list(servers)
    for position, one in enumerate(servers):
        for other in servers[position + 1 :]:
            last = min(one.log.last_entry.index, other.log.last_entry.index)
            agreed = False
            for index in range(last, max(one.log.base.index, other.log.base.index), -1):
                terms = one.log.term_at(index), other.log.term_at(index)
                same = terms[0] == terms[1]
                _require(
                    same or not agreed,
                    f"{one.id} and {other.id} agree after {index} but hold terms {terms[0]} and {terms[1]} there",
                )
                agreed = agreed or same
