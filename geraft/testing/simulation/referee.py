"""The referee: checks the invariants of a simulated cluster after each step, message and reply, and at the end."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from copy import copy
from typing import Any

from geraft.app import MakeSnapshot
from geraft.core.effects import (
    Alarm,
    AlarmCause,
    CancelFetch,
    ChangeEnded,
    ChangeOutcome,
    CompactLog,
    ConfigurationChanged,
    Effect,
    InstallSnapshot,
    LeaderChanged,
    LeaderConfirmed,
    LeaderLost,
    LogTruncated,
    Persist,
    ProposalAccepted,
    ProposalRefused,
    ReadConfirmed,
    ReadRefused,
    RecordSnapshot,
    RefusalReason,
    RemovedFromCluster,
    Role,
    RoleChanged,
    Send,
    TransferEnded,
)
from geraft.core.election import is_leader_alive
from geraft.core.entries import EntryBatch, EntryId, EntryKind, EntryTime, to_microseconds
from geraft.core.events import ChangeMembership, EntriesLoaded, Event, Propose, ReadRequested, Tick
from geraft.core.invariants import ClusterHistory, InvariantBroken
from geraft.core.membership import Configuration
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    ReadIndexAnswer,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.raft import Raft
from geraft.core.read_leases import held_until_seconds
from geraft.core.reads import holds_lease
from geraft.core.replication import holds_acknowledged
from geraft.feeds.items import FeedPage
from geraft.storage.base import StoredState
from geraft.testing.simulation.claim_leases import ClaimLeases
from geraft.testing.simulation.published_leases import PublishedLeases
from geraft.testing.simulation.register import Cell, Registers, number_of
from geraft.testing.simulation.world import Server

SITUATIONS = (
    "acknowledgement to a deposed leader ignored",
    "answer of a numbered write forgotten",
    "app raised and the command was repeated",
    "append of a deposed leader answered",
    "bootstrap over state refused",
    "call forwarded to the leader",
    "call waited for a leader",
    "change done",
    "change given up",
    "change of an unknown outcome",
    "change refused",
    "change while another is in progress",
    "conflict over several terms",
    "crash between two effects",
    "crash that lost a vote",
    "crash that tore a write",
    "crash during a snapshot transfer",
    "damaged snapshot not used",
    "deposed leader respected its exclusive lease",
    "disk failed",
    "election without a winner",
    "entries loaded for a follower",
    "entry of an earlier term committed by a later one",
    "fold at the interval",
    "fold that a newer snapshot made needless",
    "feed that had to start again",
    "feed with the result of a write",
    "fold requested by the app",
    "forced vote granted",
    "joint configuration",
    "leader deposed with an uncommitted tail",
    "leader stepped down without its quorum",
    "leader warned before the end of its exclusive lease",
    "leader without a vote",
    "lease granted",
    "lease refused",
    "log cut behind a snapshot",
    "log of a follower replaced by a snapshot",
    "messages delivered out of order",
    "invalid message rejected",
    "numbered write was repeated and answered",
    "orphaned snapshot swept",
    "pre-vote refused while a leader lives",
    "proposal refused as too much waits",
    "proposal refused during a transfer",
    "read answered where it was asked",
    "read refused by a step-down",
    "restart from a snapshot",
    "session expired",
    "snapshot requested and created",
    "snapshot folded",
    "snapshot installed",
    "snapshot over a conflicting log",
    "snapshot recorded",
    "snapshot damaged in transfer rejected",
    "snapshot was gone",
    "snapshot transfer cancelled",
    "stream of a snapshot broke",
    "server that lost acknowledged data",
    "server that learnt of its removal",
    "transfer aborted",
    "transfer done",
    "truncation",
    "truncation of a configuration",
    "vote refused to an incomplete log",
    "write answered before its timeout",
    "write with an unknown outcome",
)
"""Rare situations that a series of simulations must cover to be meaningful. Simulation.counters counts them."""


TIME_SLACK_SECONDS = 2.0
"""How far an entry's time may be ahead of true time, because clocks drift."""


NOTIFY_SECONDS = 0.25
"""Time limit for a leader to notify its application that it may be deposed, counted from the end of a process pause."""


def term_in(state: StoredState, index: int) -> int | None:
    """Return the term of a stored entry, or None if the store does not hold the entry."""
    if index == state.base.index:
        return state.base.term
    if not state.first_index <= index <= state.last_entry.index:
        return None
    return state.terms[bisect_right(state.terms, index, key=lambda start: start.first_index) - 1].term


CHANGES = {
    ChangeOutcome.DONE: "change done",
    ChangeOutcome.GIVEN_UP: "change given up",
    ChangeOutcome.UNKNOWN: "change of an unknown outcome",
    ChangeOutcome.PENDING: "change while another is in progress",
}


def require(holds: bool, message: str) -> None:
    if not holds:
        raise InvariantBroken(message)


def is_quorum(ids: Collection[str], configuration: Configuration) -> bool:
    """Whether these servers are a majority of the voters; in a joint configuration, of both sets of voters.

    This does not use the quorum code of the core, because the referee checks that code.
    """
    groups = [configuration.voters, configuration.outgoing] if configuration.outgoing else [configuration.voters]
    return all(2 * sum(member.id in ids for member in group) > len(group) for group in groups)


def voters_of(configuration: Configuration) -> set[str]:
    return {member.id for group in (configuration.voters, configuration.outgoing) for member in group}


class CheckedRaft(Raft):
    """A Raft instance whose every step the referee checks.

    seen: the part of the state that the referee compares, as of the last step or the start.
    reads_asked: a tuple for each read, by the read's token. It holds the highest committed index and the latest term
    with a leader, both as of the read's arrival, and whether the read is a lease read.
    """

    server: Server
    referee: Referee

    def __init__(self, **state: Any) -> None:
        super().__init__(**state)
        self.seen = self.compared()
        self.reads_asked: dict[int, tuple[int, int, bool]] = {}
        self.leads_since = 0.0
        self.change_began_at = 0  # last index of the log when the current change was requested
        self.configuration_reported = self.log.configuration_index  # index of the one last reported as in force
        self.removed_by = 0  # index of the configuration known to have removed this server

    def compared(self) -> tuple[Any, ...]:
        log = self.log
        return (
            self.commit_index,
            self.last_applied,
            log.last_entry,
            log.configuration_index,
            self.durable_index,
            self.role,
            self.term,
            self.voted_for,
        )

    def step(self, event: Event) -> list[Effect]:
        effects = super().step(event)
        self.referee.stepped(self, event, effects)
        if event is self.referee.nonsense:
            # A forged conflict would stop the node. It goes on instead, so that the run shows that its log is intact.
            return [effect for effect in effects if not isinstance(effect, Alarm)]
        return effects


CALM = frozenset((Tick, Heartbeat, HeartbeatReply, ReadRequested))
"""Events after which the referee skips the checks of the history, provided that the compared state is unchanged."""


class Referee:
    """Checks the invariants at each step of a simulation.

    leases_hold: whether the clocks differ so little that lease reads must be fresh.
    log_step: a function that writes each step to the trace, before the checks.
    servers: the simulated servers, which the simulation sets.
    calm_for: the servers that have no reason to campaign at present.
    nonsense: a forged message, which its receiver must reject.
    read_leases: the check of the read leases that the servers publish.
    """

    servers: Mapping[str, Server]

    def __init__(
        self, *, leases_hold: bool, log_step: Callable[[str, Event, list[Effect]], None] | None = None
    ) -> None:
        self._log_step = log_step
        self.leases_hold = leases_hold
        self.calm_for: frozenset[str] = frozenset()
        self.nonsense: PeerMessage | None = None
        self.counters: Counter[str] = Counter(dict.fromkeys(SITUATIONS, 0))
        self.history = ClusterHistory()
        self.read_leases = PublishedLeases(must_hold=leases_hold, committed_terms=self.history.committed)
        self._claim_leases = ClaimLeases()
        self.forgetful: set[str] = set()  # servers that returned without entries they had acknowledged
        self.wrong = ""  # the server in whose app state a bit has flipped
        self._committed = 0  # the last index that any server committed
        self._led = 0  # the last term that had a leader
        self._before: tuple[Any, ...] = ()  # compared state of the current server before its step
        self._silent_until: dict[str, float] = {}  # by server: end of the lease that it granted, by its clock
        # By server: its process, and the end of its exclusive lease by its clock. No other server may lead until then,
        # even if the leader was deposed.
        self._sole_until: dict[str, tuple[int, float]] = {}
        self._works: dict[str, int] = {}  # by server: its process, while notified that it leads alone
        self._offered: dict[tuple[str, str], tuple[int, EntryId]] = {}  # by leader and follower: term and last entry
        self._state_wanted: dict[tuple[str, str], float] = {}  # by leader and follower: last request for another state
        self._reported_votes: dict[tuple[str, int], str] = {}
        self._applied: dict[int, bytes] = {}
        self._truth = Registers(lambda index, command: MakeSnapshot.NONE, self.index_of)  # state that apps must reach
        self._states: list[tuple[int, bytes]] = [(0, self._truth.cells())]  # its states after each command
        self._applied_at: dict[int, int] = {}  # index by number of the write
        self._promised_at: dict[int, int] = {}  # number by index, of writes answered when committed
        self._nothing_happened: set[int] = set()
        self._floor: dict[bytes, int] = {}
        self.on_entry_time: Callable[[EntryTime], None] | None = None
        """In simulations with clock jumps, a function that is called once with the time of each entry."""
        self._times: dict[int, EntryTime] = {}  # by index: log time at the first server that applied the entry
        self._first_answers: dict[tuple[int, int], bytes | int] = {}  # by session and number
        self._judge_effect: dict[type[Any], Callable[[CheckedRaft, Event, Any], None]] = {
            Alarm: self._alarm,
            ReadConfirmed: self._read_confirmed,
            ReadRefused: self._read_refused,
            RoleChanged: self._role_changed,
            TransferEnded: self._transfer_ended,
            ProposalAccepted: self._proposal_accepted,
            ProposalRefused: self._proposal_refused,
            LogTruncated: self._truncated_to,
            RecordSnapshot: self._counted("snapshot recorded"),
            CompactLog: self._compact_log,
            CancelFetch: self._counted("snapshot transfer cancelled"),
            InstallSnapshot: self._install_snapshot,
            ChangeEnded: self._change_ended,
            LeaderChanged: self._leader_changed,
            LeaderConfirmed: self._leader_confirmed,
            LeaderLost: self._leader_lost,
            RemovedFromCluster: self._removed,
            ConfigurationChanged: self._configuration_changed,
        }
        self._judge_event: dict[type[Any], Callable[[CheckedRaft, Any, list[Effect]], None]] = {
            Tick: self._ticked,
            AppendEntriesReply: self._append_answered,
            ChangeMembership: self._change_asked,
            RequestVote: self._vote_asked,
            EntriesLoaded: self._entries_loaded,
            AppendEntries: self._append_asked,
            ReadRequested: self._read_asked,
            Heartbeat: self._heartbeat_answered,
            HeartbeatReply: self._round_answered,
        }

    def forgets(self, id: str) -> None:
        """Record that a server returns with an older copy of its disk, and so lacks entries and votes that it
        acknowledged."""
        self.forgetful.add(id)

    def time_passed(self, server: Server, batch: EntryBatch, time: EntryTime) -> None:
        """Check the log time with which a server has applied a batch. It must be the same on all servers, must not be
        ahead of true time, and must end no lease early."""
        now, drift = server.world.now, server.world.faults.clock_drift
        if self.on_entry_time is not None and batch.last_index not in self._times:
            self.on_entry_time(time)
        for index in (batch.first_index, batch.last_index):
            first = self._times.setdefault(index, time)
            require(first == time, f"{server.id} applies entry {index} at {time}, and another server did at {first}")
        self._claim_leases.applied(EntryId(batch.term, batch.first_index), time)
        longest = now * (1 + drift) + TIME_SLACK_SECONDS
        require(
            time.elapsed_us <= to_microseconds(longest),
            f"entry {batch.first_index} has the time {time}, but it is {now:.3f} s",
        )
        if self.on_entry_time is not None:
            return  # the clocks of a majority may be wrong
        true_wall_us = to_microseconds(server.world.wall_clock() + TIME_SLACK_SECONDS)
        require(time.wall_us <= true_wall_us, f"entry {batch.first_index} goes by the one wall clock that is ahead")

    # After each step --------------------------------------------------------------------------------------------------

    def stepped(self, raft: CheckedRaft, event: Event, effects: list[Effect]) -> None:
        if self._log_step is not None:
            self._log_step(raft.id, event, effects)
        log = raft.log
        leader = raft.leadership
        if leader is not None and leader.exclusive_lease_in_use:  # as node.lease_seconds() returns it
            self._record_exclusive_lease(raft, leader.exclusive_until_seconds)
        before = raft.seen
        raft.seen = after = raft.compared()
        kind = type(event)
        if after != before or kind not in CALM:
            self.history.check(raft)
            if raft.leader_id and raft.leader_id != self.history.leaders.get(raft.term):
                raise InvariantBroken(
                    f"{raft.id} follows {raft.leader_id} in term {raft.term}, which has another leader"
                )
            self._moved(raft, before)
        self._before = before
        judges = self._judge_effect
        for effect in effects:
            judge_effect = judges.get(type(effect))
            if judge_effect is not None:
                judge_effect(raft, event, effect)
        judge = self._judge_event.get(kind)
        if judge is not None:
            judge(raft, event, effects)
        if log.configuration_index != raft.configuration_reported:
            raise InvariantBroken(
                f"{raft.id} uses the configuration of entry {log.configuration_index}, but has reported that of entry"
                f" {raft.configuration_reported}"
            )

    def _moved(self, raft: CheckedRaft, before: tuple[Any, ...]) -> None:
        commit_index, last_applied, last_entry, _, durable_index, role, _, _ = before
        raft.server.term = raft.term
        if raft.role is Role.LEADER:
            world = raft.server.world
            for index in range(last_entry.index + 1, raft.log.last_entry.index + 1):
                self._claim_leases.appended(EntryId(raft.term, index), world.now * (1 + world.faults.clock_drift))
        if raft.commit_index < commit_index:
            raise InvariantBroken(f"{raft.id}: its commit index fell from {commit_index}")
        if raft.last_applied < last_applied:
            raise InvariantBroken(f"{raft.id}: its applied index fell from {last_applied}")
        if raft.durable_index != durable_index:
            index = raft.durable_index
            term, on_disk = raft.log.term_at(index), term_in(raft.server.disk.state, index)
            if term is not None and on_disk not in (term, None):
                raise InvariantBroken(f"{raft.id} treats {term}.{index} as durable, but its disk has {on_disk}.{index}")
            if raft.server.disk.last_index < index:
                raise InvariantBroken(
                    f"{raft.id} treats {index} as durable, but its disk ends at {raft.server.disk.last_index}"
                )
        if raft.commit_index > self._committed:
            self._committed = raft.commit_index
            if raft.role is Role.LEADER and raft.peers.with_lost_data:
                self._check_commit_excludes_lost_data(raft)
            if role is Role.LEADER and raft.log.term_at(commit_index + 1) != raft.term:
                self.counters["entry of an earlier term committed by a later one"] += 1
            self.check_committed_lasts(f"{raft.id} committed {raft.log.term_at(self._committed)}.{self._committed}")

    def _check_commit_excludes_lost_data(self, leader: CheckedRaft) -> None:
        """Require that a majority has the committed entries on disk.

        Servers that the leader knows to have lost data do not count.
        """
        index = leader.commit_index
        term = leader.log.term_at(index)
        disks = {id: server.disk.state for id, server in self.servers.items() if id not in leader.peers.with_lost_data}
        holding = {id for id, state in disks.items() if index < state.first_index or term_in(state, index) == term}
        require(
            is_quorum(holding, leader.configuration),
            f"{leader.id} commits {term}.{index}, which only {sorted(holding)} hold"
            f" besides {sorted(leader.peers.with_lost_data)}",
        )

    def check_committed_lasts(self, what_happened: str) -> None:
        """Require that, if all servers lost power now, only a server with the last committed entry could be elected.

        Only the contents of the disks count. For each server that lacks the entry, so many voters must have newer logs
        that the server can't win a majority.
        """
        index = self._committed
        term = self.history.committed.get(index)
        if term is None:
            return
        states = {id: server.disk.state for id, server in self.servers.items() if id not in self.forgetful}
        for id, state in states.items():
            if index < state.first_index or term_in(state, index) == term or not state.configurations:
                continue
            configuration = state.configurations[-1][1]
            if id not in voters_of(configuration):
                continue
            behind = {other for other, its in states.items() if its.last_entry <= state.last_entry}
            require(
                not is_quorum(behind, configuration),
                f"{what_happened}, but {id} lacks {term}.{index} and could be elected by {sorted(behind)}"
                " if the power failed now",
            )

    def _role_changed(self, raft: CheckedRaft, event: Event, effect: RoleChanged) -> None:
        counters = self.counters
        require(raft.id not in self.calm_for, f"{raft.id} turns {effect.new.value} without any fault in the cluster")
        if effect.old is Role.LEADER:
            counters["leader deposed with an uncommitted tail"] += raft.log.last_entry.index > raft.commit_index
            counters["leader stepped down without its quorum"] += type(event) is Tick
            process, until = self._sole_until.get(raft.id, (0, 0.0))
            counters["leader deposed within its lease"] += process == raft.server.process and raft.now < until
        elif effect.old is Role.CANDIDATE and effect.new is Role.PRE_CANDIDATE:
            counters["election without a winner"] += 1
        if effect.new is Role.LEADER:
            raft.leads_since = raft.server.world.now
            self._led = max(self._led, raft.term)
            self.counters["leader without a vote"] += raft.id not in raft.configuration.voter_ids
            self._check_election_lasts(raft)
            if self.leases_hold:
                self._check_no_lease(raft)
                if not self.forgetful:
                    self._check_earlier_leaders_notified(raft)
            raft.server.world.injector.leads(raft.id)
        elif effect.new is Role.CANDIDATE:
            if type(event) is TimeoutNow:  # from the leader that got the lease
                self._silent_until.pop(raft.id, None)
            elif voters_of(raft.configuration) != {raft.id}:
                self._check_silence_is_over(raft, "campaigns")
            raft.server.world.injector.campaigns(raft.id)
        elif effect.new is Role.PRE_CANDIDATE and 0 < raft.log.configuration_index <= raft.removed_by:
            raise InvariantBroken(f"{raft.id} campaigns, although it knows that entry {raft.removed_by} removed it")

    def _heartbeat_answered(self, raft: CheckedRaft, event: Heartbeat, effects: list[Effect]) -> None:
        """Record the lease that a follower grants with a heartbeat reply. The lease begins now, by the follower's
        clock.

        Replies that wait for the disk are ignored. So are replies to heartbeats of round 0: such a heartbeat only
        stands in for the last keep-alive of a quiescent period, and the leader derives no lease from it.
        """
        if not event.round:
            return
        for effect in effects:
            if type(effect) is Send and type(effect.message) is HeartbeatReply and effect.message.silent_seconds:
                until = raft.server.clock() + effect.message.silent_seconds
                self._silent_until[raft.id] = max(until, self._silent_until.get(raft.id, until))

    def _round_answered(self, raft: CheckedRaft, reply: HeartbeatReply, effects: list[Effect]) -> None:
        if reply.state_wanted_from:
            self._state_wanted[raft.id, reply.sender] = raft.server.world.now

    def _check_silence_is_over(self, raft: CheckedRaft, what_it_does: str) -> None:
        now, until = raft.server.clock(), self._silent_until.get(raft.id, 0.0)
        require(now >= until, f"{raft.id} {what_it_does} at {now}, although it granted a lease until {until}")

    def _change_ended(self, raft: CheckedRaft, event: Event, ended: ChangeEnded) -> None:
        """Require that a change reported as done is committed, and that the joint configuration has been left."""
        self.counters[CHANGES.get(ended.outcome, "change refused")] += 1
        if ended.outcome is ChangeOutcome.DONE:
            # The same step may have appended a configuration that adds store ids, but has the same members.
            done = [at for index, at in raft.log.configurations if index <= raft.commit_index][-1]
            now = raft.configuration
            require(
                not done.outgoing and (done.voter_ids, set(done.members)) == (now.voter_ids, set(now.members)),
                f"{raft.id}: a change is done by {done}, with {raft.commit_index} committed, but {now} is in force",
            )

    def _removed(self, raft: CheckedRaft, event: Event, effect: RemovedFromCluster) -> None:
        self.counters["server that learnt of its removal"] += 1
        raft.removed_by = effect.index
        require(
            effect.index <= self._committed,
            f"{raft.id} considers itself removed by entry {effect.index}, which is not committed",
        )

    def _check_election_lasts(self, raft: CheckedRaft) -> None:
        """Require that enough votes are on disk: if all servers lost power now, no other server could be elected in
        this term."""
        free = set()
        for id, server in self.servers.items():
            ballot = server.disk.ballot
            if id in self.forgetful:
                continue
            if ballot.term < raft.term or (ballot.term == raft.term and ballot.voted_for != raft.id):
                free.add(id)
        require(
            not is_quorum(free, raft.configuration),
            f"{raft.id} leads term {raft.term}, but {sorted(free)} could elect another in it if the power failed now",
        )

    def _check_no_lease(self, raft: CheckedRaft) -> None:
        """Require that no earlier leader would still answer a lease read now."""
        for id, server in self.servers.items():
            other = server.raft
            if id == raft.id or other is None or other.role is not Role.LEADER or other.term >= raft.term:
                continue
            if server.paused_until > server.world.now:
                continue
            at_present = copy(other)  # the server's own time is that of its last tick
            at_present.now = server.clock()
            leased = holds_lease(at_present)
            require(not leased, f"{raft.id} leads term {raft.term}, but {id} still holds a lease of term {other.term}")

    def _check_earlier_leaders_notified(self, raft: CheckedRaft) -> None:
        """Require, when a server becomes the leader, that the exclusive leases of earlier leaders have expired.

        Also require that the process of each earlier leader was notified that it no longer leads. A paused process may
        be notified late, but the other servers must respect its lease during the pause. A lease is valid as long as its
        holder's process lives, even if the node in that process has stopped.
        """
        for id, (process, until) in self._sole_until.items():
            server = self.servers[id]
            if id == raft.id or process != server.process or not server.process_runs:
                continue
            now = server.clock()
            require(now >= until, f"{raft.id} leads term {raft.term}, {until - now:.3f} s before {id} announced")
            runs = max(server.paused_until, server.awake_since) + NOTIFY_SECONDS <= server.world.now
            reported = self._works.get(id) != process
            require(not runs or reported, f"{raft.id} leads term {raft.term}, and {id} was not notified")
            self.counters["leader warned before the end of its exclusive lease"] += 1
            deposed = server.raft is None or server.raft.leadership is None
            self.counters["deposed leader respected its exclusive lease"] += deposed

    def _record_exclusive_lease(self, raft: CheckedRaft, until: float) -> None:
        """Record an exclusive lease: until the given time, the server's process may assume that no other server
        leads."""
        process, before = self._sole_until.get(raft.id, (0, until))
        process_now = raft.server.process
        self._sole_until[raft.id] = process_now, max(before, until) if process == process_now else until

    def _leader_confirmed(self, raft: CheckedRaft, event: Event, effect: LeaderConfirmed) -> None:
        self._works[raft.id] = raft.server.process

    def _leader_lost(self, raft: CheckedRaft, event: Event, effect: LeaderLost) -> None:
        self._works.pop(raft.id, None)
        if raft.process.needs_exclusive_lease:
            self._record_exclusive_lease(raft, raft.now + effect.seconds_left)

    def _ticked(self, raft: CheckedRaft, event: Tick, effects: list[Effect]) -> None:
        """Check the deadlines after a tick.

        Transfers must end in time. A leader must leave a committed joint configuration, and must step down in time if
        it gets no messages from a quorum.
        """
        server = raft.server
        now = server.world.now
        bound = server.world.patience_seconds
        while server.transfers and server.transfers[0][1].done:
            del server.transfers[0]
            server.transfer_ended_at = now  # later transfers had to wait for this one
        if server.transfers:
            begun_at = max(server.transfers[0][0], server.transfer_ended_at)
            if not (now - max(begun_at, server.awake_since) <= bound):
                raise InvariantBroken(f"{raft.id} does not end a transfer in time")
        if raft.role is not Role.LEADER:
            return
        if (
            raft.configuration.outgoing
            and not raft.is_transferring
            and server.clock() >= self._sole_until.get(raft.id, (0, 0.0))[1] + NOTIFY_SECONDS  # a lease may delay this
            and raft.log.configuration_index <= raft.commit_index
            and raft.log.term_at(raft.commit_index) == raft.term
        ):
            raise InvariantBroken(f"{raft.id} leads in a joint configuration that is committed, and does not leave it")
        if now - max(raft.leads_since, server.awake_since) <= bound:
            return
        heard = {id for id, at in server.heard.items() if now - at <= bound}
        heard.add(raft.id)
        heard -= self.forgetful
        if not is_quorum(heard, raft.configuration):
            raise InvariantBroken(
                f"{raft.id} still leads term {raft.term}, although it received messages only from {sorted(heard)} in"
                f" the last {bound} s"
            )

    def _read_asked(self, raft: CheckedRaft, event: ReadRequested, effects: list[Effect]) -> None:
        if raft.role is not Role.LEADER:
            return
        confirmed = any(type(effect) is ReadConfirmed for effect in effects)
        if event.lease:
            self.counters["lease granted" if confirmed else "lease refused"] += 1
        if not confirmed:
            raft.reads_asked[event.token] = (self._committed, self._led, event.lease)

    def _read_confirmed(self, raft: CheckedRaft, event: Event, effect: ReadConfirmed) -> None:
        """Require that a confirmed read sees all entries that any server had committed when the read was requested."""
        for token in effect.tokens:
            if type(event) is ReadRequested and event.token == token:
                committed, led, lease = self._committed, self._led, event.lease
            else:
                committed, led, lease = raft.reads_asked.pop(token)
            if lease and not self.leases_hold:
                continue
            has_read_lease = lease and raft.now < held_until_seconds(raft)  # a later leader commits nothing meanwhile
            require(
                led <= raft.term or has_read_lease,
                f"{raft.id} of term {raft.term} confirms a read that began when term {led} had a leader",
            )
            require(
                effect.read_index >= committed,
                f"{raft.id} confirms a read at {effect.read_index}; {committed} was committed before it began",
            )

    def read_question_sent(self, sender: str) -> Callable[[ReadIndexAnswer], None]:
        """Return a function that checks the answer to a follower's read-index request.

        The function applies the same check as _read_confirmed() applies to a read.
        """
        committed, led = self._committed, self._led

        def check(answer: ReadIndexAnswer) -> None:
            self.counters["follower confirmed its leader" if answer.read_index else "follower's question refused"] += 1
            require(
                not answer.read_index or (led <= answer.term and answer.read_index >= committed),
                f"a read of {sender} is confirmed at {answer.read_index} in term {answer.term}; before it began,"
                f" {committed} was committed and term {led} had a leader",
            )

        return check

    def _read_refused(self, raft: CheckedRaft, event: Event, effect: ReadRefused) -> None:
        for token in effect.tokens:
            raft.reads_asked.pop(token, None)
        if effect.reason is RefusalReason.STEPPED_DOWN:
            self.counters["read refused by a step-down"] += len(effect.tokens)

    def _alarm(self, raft: CheckedRaft, event: Event, effect: Alarm) -> None:
        if event is self.nonsense:
            self.counters["invalid message rejected"] += 1
        else:
            returns = self.on_entry_time is not None and effect.cause is AlarmCause.WALL_CLOCK
            require(
                returns or (bool(self.forgetful) and effect.cause is AlarmCause.LOST_DATA),
                f"{raft.id}: {effect.message}",
            )

    def _transfer_ended(self, raft: CheckedRaft, event: Event, effect: TransferEnded) -> None:
        if effect.reason is None:
            self.counters["transfer done"] += 1
        elif effect.reason is RefusalReason.TIMED_OUT:
            self.counters["transfer aborted"] += 1

    def _proposal_accepted(self, raft: CheckedRaft, event: Event, effect: ProposalAccepted) -> None:
        assert type(event) is Propose
        self.read_leases.proposed(event, effect.term, effect.first_index)

    def _proposal_refused(self, raft: CheckedRaft, event: Event, effect: ProposalRefused) -> None:
        if effect.reason is RefusalReason.OVERLOADED:
            self.counters["proposal refused as too much waits"] += 1
        elif effect.reason is RefusalReason.TRANSFERRING:
            self.counters["proposal refused during a transfer"] += 1

    def _counted(self, situation: str) -> Callable[[CheckedRaft, Event, Any], None]:
        def count(raft: CheckedRaft, event: Event, effect: Any) -> None:
            self.counters[situation] += 1

        return count

    def _install_snapshot(self, raft: CheckedRaft, event: Event, effect: InstallSnapshot) -> None:
        self.counters["log of a follower replaced by a snapshot"] += 1
        commit_index, _, last, *_ = self._before
        there = self.history.committed.get(last.index)
        if last.index > commit_index and (last.index > effect.snapshot.index or there not in (None, last.term)):
            self.counters["snapshot over a conflicting log"] += 1

    def _compact_log(self, raft: CheckedRaft, event: Event, effect: CompactLog) -> None:
        """Require that a log compaction keeps all entries after the second-newest snapshot.

        It must also keep the trailing entries (Settings.trailing_entries), as far as they are in the cache.
        """
        self.counters["log cut behind a snapshot"] += 1
        catalogue = raft.server.disk.state.snapshots
        older, newest = (each.index for each in catalogue[-2:]) if len(catalogue) > 1 else (0, 0)
        trailing_from = max(newest - raft.settings.trailing_entries, raft.log.evicted_to)
        require(
            effect.index <= min(older, trailing_from, raft.last_applied),
            f"{raft.id} cuts its log up to {effect.index}, with snapshots {older} and {newest}, {raft.last_applied}"
            f" applied, and trailing entries to be kept from {trailing_from} on",
        )
        for id, progress in raft.leadership.progress.items() if raft.leadership is not None else ():
            if progress.offered is not None and raft.now - progress.heard_at_seconds < 0.5:
                require(
                    effect.index <= max(progress.offered.index, progress.match_index),
                    f"{raft.id} cuts its log up to {effect.index}, while {id} fetches {progress.offered.index} from it",
                )

    def _truncated_to(self, raft: CheckedRaft, event: Event, effect: LogTruncated) -> None:
        self.counters["truncation"] += 1
        self.counters["truncation of a configuration"] += effect.last.index < self._before[3]
        index = raft.log.configuration_index
        batches = raft.log.cached(index, index, 1)
        require(
            not batches or batches[0].kind is EntryKind.CONFIGURATION,
            f"{raft.id}: the configuration in force is that of entry {index}, which is not in the log",
        )

    def _configuration_changed(self, raft: CheckedRaft, event: Event, effect: ConfigurationChanged) -> None:
        configuration = effect.configuration
        raft.configuration_reported = effect.index
        self.counters["joint configuration"] += bool(configuration.outgoing)
        require(bool(configuration.voters) or not raft.log.configurations, f"{raft.id}: there are no voters")
        for member in configuration.members.values():
            server = self.servers.get(member.id)
            if server is not None and member.store_id not in ("", *server.store_ids):
                raise InvariantBroken(f"{raft.id}: {member.id} is a member with the store {member.store_id!r}")
        if raft.role is Role.LEADER:
            for other in self.servers:  # a server that returns is offered another snapshot
                self._offered.pop((raft.id, other), None)
            self._judge_change(raft, event, configuration)
            self._count_switch(raft)
            raft.server.world.injector.changes_configuration(raft.id)

    def _count_switch(self, leader: CheckedRaft) -> None:
        before, after = (configuration.has_read_leases for _, configuration in leader.log.configurations[-2:])
        if before != after:
            self.counters["read leases switched on" if after else "read leases switched off"] += 1

    def _judge_change(self, raft: CheckedRaft, event: Event, configuration: Configuration) -> None:
        """Check a membership change of a leader (Raft dissertation 4.1, 4.2.1).

        The change must be a single step, must come after the previous change is complete, and must lead to a
        configuration that can be committed.
        """
        if len(raft.log.configurations) < 2:
            return
        (before_index, before), (_, after) = raft.log.configurations[-2:]
        require(
            before_index <= raft.commit_index,
            f"{raft.id} appends a configuration while that of {before_index} is not committed: {after}",
        )
        require(
            raft.log.term_at(raft.commit_index) == raft.term,
            f"{raft.id} appends a configuration before anything of its term {raft.term} is committed: {after}",
        )
        if before.outgoing or voters_of(before) == voters_of(after):
            return
        server = raft.server
        began_at = raft.log.configuration_index - 1 if type(event) is ChangeMembership else raft.change_began_at
        for id in voters_of(after) - voters_of(before) - {raft.id}:
            newcomer = self.servers.get(id)
            require(newcomer is not None, f"{raft.id} makes {id} a voter, which was never started")
            assert newcomer is not None
            require(
                newcomer.disk.last_index >= began_at or newcomer.disk.ballot.term > raft.term,
                f"{raft.id} makes {id} a voter, whose log ends at {newcomer.disk.last_index};"
                f" the leader's ended at {began_at} when that was asked for",
            )
        now, bound = server.world.now, 1.1 * raft.settings.election_timeout_seconds + 0.5
        if now - max(raft.leads_since, server.awake_since) > bound:
            heard = {id for id, at in server.heard.items() if now - at <= bound} | {raft.id}
            require(
                is_quorum(heard, after),
                f"{raft.id} appends a configuration that could not be committed: it received messages only from"
                f" {sorted(heard)} in the last {bound} s: {after}",
            )

    def _change_asked(self, raft: CheckedRaft, event: ChangeMembership, effects: list[Effect]) -> None:
        leader = raft.leadership
        if leader is not None and leader.change is not None and leader.change.token == event.token:
            raft.change_began_at = self._before[2].index

    def _leader_changed(self, raft: CheckedRaft, event: Event, effect: LeaderChanged) -> None:
        fetch = raft.snapshots.fetching
        require(
            fetch is None or effect.leader in ("", fetch.leader),
            f"{raft.id} follows {effect.leader}, and continues to fetch a snapshot from {fetch and fetch.leader}",
        )

    def _entries_loaded(self, raft: CheckedRaft, event: EntriesLoaded, effects: list[Effect]) -> None:
        self.counters["entries loaded for a follower"] += bool(event.batches)

    def _append_asked(self, raft: CheckedRaft, event: AppendEntries, effects: list[Effect]) -> None:
        self.counters["append of a deposed leader answered"] += event.term < raft.term
        if event.term == raft.term and event.sender == raft.leader_id:
            answered = any(type(effect) in (Send, Persist, Alarm) for effect in effects)
            reported = event.acknowledged  # a follower that lost such entries reports it in a heartbeat reply
            lost = (
                reported is not None
                and reported.store_id == raft.store_id
                and not holds_acknowledged(raft, reported.entry)
            )
            require(answered or lost, f"{raft.id} does not answer what its leader appends")

    def _append_answered(self, raft: CheckedRaft, reply: AppendEntriesReply, effects: list[Effect]) -> None:
        if raft.role is not Role.LEADER:
            self.counters["acknowledgement to a deposed leader ignored"] += reply.rejected is None
            return
        offered = self._offered.get((raft.id, reply.sender))
        if offered is not None and (reply.rejected is not None or reply.match_index >= offered[1].index):
            del self._offered[raft.id, reply.sender]
        if reply.rejected is not None:
            self.counters["conflict over several terms"] += reply.hint.term + 1 < reply.rejected.term

    def _vote_asked(self, raft: CheckedRaft, request: RequestVote, effects: list[Effect]) -> None:
        replies = [effect.message for effect in effects if type(effect) is Send]
        replies += [send.message for effect in effects if type(effect) is Persist for send in effect.then]
        for reply in replies:
            if type(reply) is not RequestVoteReply:
                continue
            if reply.granted:
                self.counters["forced vote granted"] += request.forced and not request.pre_vote
                if not request.forced and not request.pre_vote:
                    self._check_silence_is_over(raft, f"votes for {request.sender}")
            elif is_leader_alive(raft):
                self.counters["pre-vote refused while a leader lives"] += request.pre_vote
            else:
                self.counters["vote refused to an incomplete log"] += request.last_entry < raft.log.last_entry

    # At each message --------------------------------------------------------------------------------------------------

    def leaves(self, server: Server, to: str, message: PeerMessage) -> None:
        """Require that the term, vote and log that a message reports are on the sender's disk when the message is sent.

        See Raft dissertation 3.8.
        """
        ballot = server.disk.ballot
        kind = type(message)
        if kind is AppendEntries and message.batches and server.loop.callers.proposed:  # type: ignore[union-attr]
            raise InvariantBroken(f"{server.id} sends entries before their callers are registered")
        if kind is RequestVoteReply or kind is RequestVote:
            if message.pre_vote and (kind is RequestVote or message.granted):  # type: ignore[union-attr]
                return
            if kind is RequestVote or message.granted:  # type: ignore[union-attr]
                vote = server.id if kind is RequestVote else to
                if not (ballot.term > message.term or ballot[:2] == (message.term, vote)):
                    raise InvariantBroken(
                        f"{server.id} reports its vote for {vote} in term {message.term}, its disk holds {ballot}"
                    )
                reported = self._reported_votes.setdefault((server.id, message.term), vote)
                if reported != vote:
                    raise InvariantBroken(
                        f"{server.id} reported votes for both {reported} and {vote} in term {message.term}"
                    )
        elif kind is OfferSnapshot:
            catalogue = server.disk.state.snapshots
            if not catalogue or catalogue[-1].index < message.last_entry.index:  # type: ignore[union-attr]
                raise InvariantBroken(f"{server.id} offers snapshot {message.last_entry.index} before it is recorded")  # type: ignore[union-attr]
            self._judge_offer(server, to, message)  # type: ignore[arg-type]
        elif kind is AppendEntriesReply and message.match_index > 0 and ballot.term == message.term:  # type: ignore[union-attr]
            match_index = message.match_index  # type: ignore[union-attr]
            if server.disk.last_index < match_index:
                raise InvariantBroken(
                    f"{server.id} acknowledges {match_index}, its disk ends at {server.disk.last_index}"
                )
        if 0 < ballot.term < message.term:
            raise InvariantBroken(f"{server.id} reports term {message.term}, its disk has {ballot.term}")

    def _judge_offer(self, server: Server, to: str, offer: OfferSnapshot) -> None:
        """Require that a leader keeps offering the same snapshot until the follower has it or can no longer get it.

        Otherwise the transfer might restart forever. The check skips a follower that has a correct log and requests a
        new state, because such a follower finishes fetching the first snapshot by itself.
        """
        assert server.raft is not None
        if self._state_wanted.get((server.id, to)) == server.world.now:
            return
        term, entry = self._offered.get((server.id, to), (0, offer.last_entry))
        require(
            term != offer.term or entry == offer.last_entry or entry.index < server.raft.log.base.index,
            f"{server.id} offers {to} snapshot {offer.last_entry.index} while that fetches {entry.index}",
        )
        self._offered[server.id, to] = offer.term, offer.last_entry

    # What callers see -------------------------------------------------------------------------------------------------

    def applied(self, server: str, index: int, command: bytes) -> None:
        """Check a command that a server's app applies: it must be the same on all servers, and applied once."""
        known = self._applied.get(index)
        if known is not None:
            require(known == command, f"{server} applies {command!r} at {index}, where another applied {known!r}")
            return
        number = number_of(command)
        at = self._applied_at.setdefault(number, index)
        require(at == index, f"write {number} is applied twice, at {at} and at {index}")
        require(
            number not in self._nothing_happened,
            f"write {number} is applied; its caller got the answer that it never would be",
        )
        promised = self._promised_at.get(index, number)
        require(promised == number, f"write {promised} was answered as committed at {index}, now {number} is there")
        self._applied[index] = command
        self._truth.process_write(command, index)
        self._states.append((index, self._truth.cells()))

    def fed(self, server: str, after: int, page: FeedPage) -> None:
        """Check a page of a feed: it must contain exactly the commands that were applied after its starting entry."""
        if page.compacted is not None:
            self.counters["feed that had to start again"] += 1
            require(page.compacted.index > after, f"{server} sends a feed back from {after} to {page.compacted.index}")
            return
        first, end = (bisect_right(self._states, index, key=lambda state: state[0]) for index in (after, page.upto))
        right = [(index, self._applied[index]) for index, _ in self._states[first:end]]
        given = [(item.index, item.command) for item in page.items]
        require(given == right, f"{server} feeds {given} after {after}, up to {page.upto}; it was {right}")
        for item in page.items:
            self.counters["feed with the result of a write"] += item.result is not None
            if item.command.startswith(b"set") and item.result is not None:
                wrote = b"%d %d" % (item.index, number_of(item.command))
                require(item.result == wrote, f"{server} feeds {item.result!r} as the answer to {item.command!r}")

    def index_of(self, command: bytes) -> int:
        """Return the index at which apps applied the command."""
        index = self._applied_at.get(number_of(command))
        if index is None:
            raise InvariantBroken(f"{command!r} is folded into a snapshot, but no app has applied it")
        return index

    def _state_at(self, index: int) -> bytes:
        return self._states[bisect_right(self._states, index, key=lambda state: state[0]) - 1][1]

    def installed(self, server: str, index: int, state: bytes) -> None:
        """Check the state of a server's app after it installed a snapshot."""
        right = self._state_at(index)
        require(state == right, f"{server} becomes the state of snapshot {index}: {state!r}, but it was {right!r}")

    def saved(self, server: str, index: int, state: bytes) -> None:
        """Check a snapshot that a server has created or received. The registers in the snapshot may be in any order."""
        if server == self.wrong:
            return  # no server may install it, which installed() checks
        right = self._state_at(index)
        require(
            sorted(state.splitlines()) == right.splitlines(),
            f"{server} stores {state!r} as snapshot {index}, but the state was {right!r}",
        )

    def nothing_happened(self, number: int) -> None:
        """Check a write whose caller got the reply that it had no effect: it must never be applied."""
        require(
            number not in self._applied_at,
            f"write {number} is applied; its caller gets the answer that it never happened",
        )
        self._nothing_happened.add(number)

    def floor(self, key: bytes) -> int:
        """Return the lowest version of the key that a read may return if it begins now."""
        return self._floor.get(key, 0)

    def write_committed(self, key: bytes, number: int, index: int, *, unconditional: bool) -> None:
        """Check a write that was answered with the index of its entry.

        unconditional: whether the write changes the key regardless of its old value. Every later read must then see the
        write, even if no app has applied it yet.
        """
        require(
            self._promised_at.setdefault(index, number) == number and self._applied_at.get(number, index) == index,
            f"write {number} is answered with index {index}, which it is not",
        )
        known = self._applied.get(index)
        require(known is None or number_of(known) == number, f"{index} holds {known!r}, not {number}")
        if unconditional:
            self._floor[key] = max(self.floor(key), index)

    def write_done(self, key: bytes, number: int, cell: Cell) -> None:
        """Check a write whose reply contains the register's resulting version and value (`cell`)."""
        require(number in self._applied_at, f"write {number} is answered, but no app has applied it")
        self._floor[key] = max(self.floor(key), cell.version)

    def numbered_write_done(
        self, name: tuple[int, int], number: int, index: int | None, answer: bytes | int | None
    ) -> None:
        """Check the answer to a write of a session. Answers to repetitions of the write are checked too.

        name: the session and the write's sequence number in it.
        number: the unique number by which the referee identifies the write.
        index: the log index at which the answer says that the write was applied.
        answer: the answer, or None if the write was applied but its answer is no longer stored.
        """
        applied_at = self._applied_at.get(number)
        require(applied_at is not None, f"write {number} is answered, but no app has applied it")
        if answer is not None:
            require(index == applied_at, f"write {number}, applied at {applied_at}, is answered as if at {index}")
            first = self._first_answers.setdefault(name, answer)
            require(first == answer, f"write {name[1]} of session {name[0]} is answered {answer!r}, before {first!r}")

    def read_done(self, key: bytes, floor: int, cell: Cell, *, lease: bool, server: str) -> None:
        """Check the register version and value (`cell`) that a read returned.

        floor: the lowest version that the read may return, as of its start.
        """
        if lease and not self.leases_hold:
            return
        require(
            cell.version >= floor,
            f"a read {'under a lease ' if lease else ''}through {server} gives {key.decode()} of {cell.version},"
            f" but {floor} was known before it began",
        )
        self._floor[key] = max(self.floor(key), cell.version)
