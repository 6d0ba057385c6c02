"""Raft.step(event) -> effects: the entry point of the core, and its dispatch tables.

Equal state and event give equal effects. A step first compares the term of a message with ours. Then it looks up the
function for the event and the present role in HANDLERS. For example, a vote request goes to
election.answer_vote_request, an append to replication.answer_append. No module of the core imports this one.

Code outside the core changes its state only through the constructor and Raft.step (tests/core/test_entry_points.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from geraft.core import (
    admission,
    commit,
    compaction,
    election,
    exclusive_lease,
    founding,
    leaving,
    membership_changes,
    quarantine,
    quiescence,
    read_leases,
    reads,
    replication,
    reply_checks,
    roles,
    snapshot_fetching,
    state_checks,
    time_entries,
    transfer,
)
from geraft.core.effects import (
    AlarmCause,
    Effect,
    Role,
)
from geraft.core.entries import TERM_LEAP_MAX
from geraft.core.events import (
    AbsenceAllowed,
    AppCodeEdited,
    Applied,
    AppStateDiverged,
    ChangeMembership,
    CommitNoticeDue,
    CommitReported,
    DeadlineUpdated,
    EntriesLoaded,
    Event,
    Found,
    HeartbeatRequested,
    LogCompacted,
    LogRetentionChanged,
    NewcomerMarkChanged,
    PeerConnected,
    PeerDisconnected,
    PeerExited,
    Persisted,
    ProbationPassed,
    ProcessHealth,
    ProcessStopping,
    Propose,
    Quiesced,
    ReadLeaseGivenUp,
    ReadLeaseWanted,
    ReadRequested,
    RecordBirth,
    ReplaceDivergedState,
    RepliesChecked,
    RepliesGiven,
    RivalLeaderSeen,
    SettingsChanged,
    SnapshotCreated,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotFetchFailed,
    SnapshotRecorded,
    StateHashed,
    Tick,
    TimeHoldChanged,
    TransferRequested,
)
from geraft.core.leadership import Leadership
from geraft.core.membership import advice_after_data_loss
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.settings import Settings as Settings  # an argument of Raft
from geraft.core.state import RaftState


class Raft(RaftState):
    """The Raft algorithm of one server: pass it events, carry out the effects that it returns."""

    def step(self, event: Event) -> list[Effect]:
        """Process one event, and return its effects in order. Never raises, whatever a peer has sent."""
        self._effects = []
        leader = self.leadership
        if not isinstance(event, RaftMessage) or self._settle_term(event):
            handler = HANDLERS.get((self.role, type(event)))
            if handler is not None:
                handler(self, event)
        effects = self.finish_step()
        if leader is not None:
            exclusive_lease.update_exclusive_lease(self, leader, event, effects)
        return effects

    def _settle_term(self, message: PeerMessage) -> bool:
        """Adopt a later term, and return whether to handle the message (Raft dissertation 3.3).

        Messages of an earlier term are not handled; REPLIES_TO_STALE_LEADERS answers some of them. Vote requests are
        handled in any term.
        """
        members: Collection[str] = self.log.configuration.members
        if self.refusal_of(message.sender, message.sender_store) is not None:
            if self.log.configuration.birth is None or not isinstance(message, REQUESTS):
                return False
            # The transport has compared the births (admission.py). So this is a server of our cluster that our
            # configuration lacks, and is treated like one with an unknown name.
            members = set(members) - {message.sender}
        if message.term > self.term + TERM_LEAP_MAX and (self.term or members):
            # A cluster that adopted it would have no higher term left for its next election.
            self.alarm(
                f"{message.sender} sent term {message.term}, but we are in {self.term}: refused, as no cluster gets so"
                " far; if it is a member, remove it and add it again with an empty store"
            )
            if isinstance(message, RequestVote):
                election.refuse_vote(self, message)
            return False
        if message.sender in members or not members:
            self.peers.store_ids.setdefault(message.sender, message.sender_store)
            if message.lost_data and message.sender not in self.peers.with_lost_data:
                self.peers.with_lost_data.add(message.sender)
                self.alarm(
                    f"{message.sender} has lost entries or a vote that it had acknowledged, so no majority may include"
                    f" it: {advice_after_data_loss(message.sender)}",
                    AlarmCause.LOST_DATA,
                )
        if isinstance(message, RequestVoteReply) and message.removed_at:
            self.note_removal(message.removed_at)
        if isinstance(message, RequestVote):
            return True  # handled in any term; election.answer_vote_request decides when to adopt it
        if message.term >= self.term and not self._accepts_term_of(message, members):
            return False
        if message.term > self.term:
            if isinstance(message, RequestVoteReply) and message.pre_vote and message.granted:
                return True  # carries the term that the candidate would enter; no server is in it yet
            roles.become_follower(self, message.term, "")
            if isinstance(message, Heartbeat | AppendEntries | OfferSnapshot) and message.acknowledged is not None:
                replication.detect_lost_term(self, message.acknowledged)
            return True
        if message.term < self.term:
            if type(message) in REPLIES_TO_STALE_LEADERS:
                self.reply(message.sender, REPLIES_TO_STALE_LEADERS[type(message)](self, message))
            return False
        return True

    def _accepts_term_of(self, message: PeerMessage, members: Collection[str]) -> bool:
        """Return whether to accept the term of the message, which is our term or a later one.

        The terms of members are always accepted. A server outside our configuration may be the leader under a later
        configuration, so we follow it, but only if we have no other live leader. In this way a server that was down
        while all members were replaced finds the cluster again, and an unknown server can't disturb a working cluster.

        The only voter of a cluster never follows an outside server, because any later configuration would have been
        appended by that voter itself. The outside server must have been removed, or must lead a rival of this
        cluster (docs/internals/hazards.md, rule 21).
        """
        if not members or message.sender in members or message.sender == self.leader_id:
            return True
        if isinstance(message, AppendEntries | Heartbeat | OfferSnapshot):
            if self.configuration.voter_ids == {self.id} and election.may_campaign(self):
                if self.leadership is not None or self.has_rival:
                    admission.note_rival_leader(self, RivalLeaderSeen(leader=message.sender))
                return False
            has_leader = bool(self.leader_id) or message.term > self.term
            return not (has_leader and election.is_leader_alive(self))
        return message.term == self.term  # from a removed member that still receives the log

    def tick(self, event: Tick) -> None:
        passed = event.now_seconds - self.now
        if passed < 0:
            return
        leader = self.leadership
        self.now = event.now_seconds
        self.clock.read_clocks(event.now_seconds, event.wall_us)
        if self.granted_lease.pending_seconds:
            self.granted_lease.start_counting(self.now)
        if leader is not None and event.was_quiescent:
            leader.clock.count_quiescence(passed)
        paused = passed - self.longest_step_seconds
        if paused > 0:
            # This process did not run, so it could not receive messages: the pause does not count as silence of the
            # others. One normal step of it counts, or a server that stalls again and again would never notice a dead
            # leader.
            self.watch.detector.exclude_pause(paused)
            if leader is not None:
                for progress in leader.progress.values():
                    progress.heard_at_seconds += paused
                # A sole voter counts its pauses, as its machine may sleep for most of the time.
                if not event.was_quiescent and self.configuration.voter_ids != {self.id}:
                    leader.clock.exclude_pause(paused)
        if leader is None:
            election.tick(self)
        else:
            for topic in LEADER_TOPICS:
                if self.leadership is leader:  # an earlier tick function may have ended the leadership
                    topic.tick(self, leader)
        compaction.tick(self)

    def persisted(self, event: Persisted) -> None:
        """Record that a write is durable. This may commit a leader's entries, or complete a candidate's votes
        (10.2.1)."""
        self.granted_lease.persisted(event.sequence)
        if self.writes.persisted(event, self.log):
            self.evict_cached_entries()
        if self.leadership is not None:
            commit.advance_commit_index(self, self.leadership)
        elif self.role is Role.CANDIDATE and event.ballot is not None and event.ballot[:2] == (self.term, self.id):
            election.count_own_vote(self)
        if self.app.handed_index < self.commit_index:
            self.hand_to_app()

    def settings_changed(self, event: SettingsChanged) -> None:
        """Apply new settings. Leases that we have granted keep their length."""
        settings = self.settings = event.settings
        self.watch.detector.tune(**settings.detector)
        self.clock.tune(settings)
        if (leader := self.leadership) is not None:
            next_at_seconds = self.now + settings.heartbeat_interval_seconds
            leader.heartbeat_at_seconds = min(leader.heartbeat_at_seconds, next_at_seconds)
        self.campaign.start_by(self.now + settings.election_timeout_seconds)

    def process_health_changed(self, event: ProcessHealth) -> None:
        self.process.update(event, self.now)

    def applied(self, event: Applied) -> None:
        self.last_applied = max(self.last_applied, event.index)
        self.app.applied(event.index)
        if self.snapshots.fetched is not None:
            snapshot_fetching.install_fetched(self)
        self.hand_to_app()

    def app_code_edited(self, event: AppCodeEdited) -> None:
        self.app.edited_index, self.app.owes_snapshot = event.index, False

    def peer_connected(self, event: PeerConnected) -> None:
        self.peers.connected.add(event.peer)
        if self.leadership is not None:
            replication.peer_connected(self, self.leadership, event.peer)
            transfer.peer_connected(self, self.leadership, event.peer)
            state_checks.peer_connected(self.leadership, event.peer)

    def peer_disconnected(self, event: PeerDisconnected) -> None:
        self.peers.connected.discard(event.peer)
        if event.peer == self.leader_id:
            self.watch.patient_until_seconds = 0.0
        if self.leadership is not None:
            replication.peer_disconnected(self.leadership, event.peer)
            reads.peer_disconnected(self, self.leadership)


Handler = Callable[[Raft, Any], None]

LEADER_TOPICS = (
    read_leases,
    replication,
    commit,
    reads,
    transfer,
    membership_changes,
    time_entries,
    state_checks,
    reply_checks,
)
"""The modules whose function `tick` a leader calls, in this order."""

REQUESTS = (RequestVote, AppendEntries, Heartbeat, OfferSnapshot)

REPLIES_TO_STALE_LEADERS: dict[type[Any], Callable[[Raft, Any], PeerMessage]] = {
    AppendEntries: lambda raft, append: raft.append_reply(rejected=append.prev, hint=raft.log.last_entry),
    OfferSnapshot: lambda raft, offer: raft.append_reply(rejected=offer.last_entry, hint=raft.log.last_entry),
    Heartbeat: lambda raft, heartbeat: raft.message(HeartbeatReply, round=0),
}
"""Functions that build the reply to a leader of an earlier term, by message type. The later term in the reply makes
that leader step down."""


def _for_leader(handler: Callable[[Raft, Leadership, Any], None]) -> Handler:
    """Wrap a handler that runs on leaders only, and pass it the Leadership."""

    def handle(raft: Raft, event: Any) -> None:
        leader = raft.leadership
        assert leader is not None, "a leader has a Leadership"
        handler(raft, leader, event)

    return handle


def _by_role(rows: Iterable[tuple[Iterable[Role], type[Any], Handler]]) -> dict[tuple[Role, type[Any]], Handler]:
    return {(role, kind): handler for roles, kind, handler in rows for role in roles}


EVERY_ROLE = tuple(Role)
NOT_LEADING = (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE)

HANDLERS: dict[tuple[Role, type[Any]], Handler] = _by_role(
    [
        (EVERY_ROLE, Tick, Raft.tick),
        (EVERY_ROLE, Found, founding.found),
        (EVERY_ROLE, RecordBirth, founding.record_birth),
        (EVERY_ROLE, RivalLeaderSeen, admission.note_rival_leader),
        (EVERY_ROLE, NewcomerMarkChanged, founding.note_newcomer_mark),
        (EVERY_ROLE, Persisted, Raft.persisted),
        (EVERY_ROLE, Applied, Raft.applied),
        (EVERY_ROLE, DeadlineUpdated, time_entries.update_deadline),
        (EVERY_ROLE, AppCodeEdited, Raft.app_code_edited),
        (EVERY_ROLE, StateHashed, state_checks.record_own_hash),
        (EVERY_ROLE, RepliesGiven, reply_checks.note_replies),
        (EVERY_ROLE, RepliesChecked, reply_checks.record_own),
        (EVERY_ROLE, AppStateDiverged, quarantine.begin),
        (EVERY_ROLE, ProbationPassed, quarantine.end_probation),
        (EVERY_ROLE, ReplaceDivergedState, quarantine.renew),
        (EVERY_ROLE, SettingsChanged, Raft.settings_changed),
        (EVERY_ROLE, ProcessHealth, Raft.process_health_changed),
        (EVERY_ROLE, ProcessStopping, leaving.begin),
        (EVERY_ROLE, ReadLeaseWanted, read_leases.want),
        (EVERY_ROLE, ReadLeaseGivenUp, read_leases.give_up),
        (EVERY_ROLE, PeerConnected, Raft.peer_connected),
        (EVERY_ROLE, PeerDisconnected, Raft.peer_disconnected),
        (EVERY_ROLE, PeerExited, election.peer_exited),
        (EVERY_ROLE, RequestVote, election.answer_vote_request),
        ([Role.PRE_CANDIDATE], RequestVoteReply, election.count_pre_vote),
        ([Role.CANDIDATE], RequestVoteReply, election.count_vote),
        ([Role.FOLLOWER], TimeoutNow, election.answer_timeout_now),
        (NOT_LEADING, AppendEntries, replication.answer_append),
        (NOT_LEADING, Heartbeat, replication.answer_heartbeat),
        (NOT_LEADING, CommitReported, commit.adopt_reported),
        (NOT_LEADING, OfferSnapshot, snapshot_fetching.answer_offer),
        ([Role.LEADER], AppendEntriesReply, _for_leader(commit.handle_append_reply)),
        ([Role.LEADER], HeartbeatReply, _for_leader(reads.handle_heartbeat_reply)),
        ([Role.LEADER], CommitNoticeDue, _for_leader(replication.send_commit_notices)),
        ([Role.LEADER], HeartbeatRequested, _for_leader(replication.make_heartbeat_due)),
        ([Role.LEADER], Quiesced, _for_leader(quiescence.drop_exclusive_lease)),
        ([Role.LEADER], EntriesLoaded, _for_leader(replication.send_loaded)),
        (EVERY_ROLE, TimeHoldChanged, time_entries.change_hold),
        (EVERY_ROLE, SnapshotCreated, compaction.record_created),
        (EVERY_ROLE, SnapshotRecorded, compaction.note_recorded),
        (EVERY_ROLE, SnapshotDamaged, compaction.note_damaged),
        (EVERY_ROLE, LogCompacted, compaction.note_compacted),
        (EVERY_ROLE, LogRetentionChanged, compaction.note_retention),
        (EVERY_ROLE, AbsenceAllowed, compaction.note_allowance),
        (EVERY_ROLE, SnapshotFetched, snapshot_fetching.take_fetched),
        (EVERY_ROLE, SnapshotFetchFailed, snapshot_fetching.fetch_failed),
        ([Role.LEADER], Propose, _for_leader(replication.append_proposal)),
        (NOT_LEADING, Propose, replication.refuse_proposal),
        ([Role.LEADER], ReadRequested, _for_leader(reads.queue_read)),
        (NOT_LEADING, ReadRequested, reads.refuse_read),
        ([Role.LEADER], TransferRequested, _for_leader(transfer.start)),
        (NOT_LEADING, TransferRequested, transfer.refuse),
        ([Role.LEADER], ChangeMembership, _for_leader(membership_changes.start)),
        (NOT_LEADING, ChangeMembership, membership_changes.refuse),
    ]
)

IGNORED: dict[tuple[Role, type[Any]], str] = {
    (Role.FOLLOWER, RequestVoteReply): "the reply belongs to an election that is over",
    (Role.LEADER, RequestVoteReply): "votes beyond the majority change nothing",
    (Role.PRE_CANDIDATE, TimeoutNow): "a campaign is already running",
    (Role.CANDIDATE, TimeoutNow): "a campaign is already running",
    (Role.LEADER, TimeoutNow): "we lead; a leader of the same term can't exist",
    (Role.LEADER, AppendEntries): "a second leader of our term can't exist; a forged one is dropped",
    (Role.LEADER, OfferSnapshot): "a second leader of our term can't exist; a forged one is dropped",
    (Role.LEADER, Heartbeat): "a second leader of our term can't exist; a forged one is dropped",
    (Role.LEADER, CommitReported): "the answer is from the leader of an earlier term",
    (Role.FOLLOWER, AppendEntriesReply): "we no longer lead",
    (Role.PRE_CANDIDATE, AppendEntriesReply): "we no longer lead",
    (Role.CANDIDATE, AppendEntriesReply): "we no longer lead",
    (Role.FOLLOWER, EntriesLoaded): "we no longer lead",
    (Role.PRE_CANDIDATE, EntriesLoaded): "we no longer lead",
    (Role.CANDIDATE, EntriesLoaded): "we no longer lead",
    (Role.FOLLOWER, CommitNoticeDue): "we no longer lead",
    (Role.PRE_CANDIDATE, CommitNoticeDue): "we no longer lead",
    (Role.CANDIDATE, CommitNoticeDue): "we no longer lead",
    (Role.FOLLOWER, HeartbeatRequested): "we no longer lead",
    (Role.PRE_CANDIDATE, HeartbeatRequested): "we no longer lead",
    (Role.CANDIDATE, HeartbeatRequested): "we no longer lead",
    (Role.FOLLOWER, Quiesced): "only a leader has an exclusive lease",
    (Role.PRE_CANDIDATE, Quiesced): "only a leader has an exclusive lease",
    (Role.CANDIDATE, Quiesced): "only a leader has an exclusive lease",
    (Role.FOLLOWER, HeartbeatReply): "we no longer lead",
    (Role.PRE_CANDIDATE, HeartbeatReply): "we no longer lead",
    (Role.CANDIDATE, HeartbeatReply): "we no longer lead",
}
