"""The only door to a server's Raft state: Raft.step(event) -> effects.

Equal state and event give equal effects. The term is settled first, then HANDLERS says who answers: a vote request is
answered in election.answer_vote_request, an append in replication.answer_append, and so on. Nothing in the core imports
this file.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from geraft.core import commit, compaction, election, quarantine, reads, replication, roles, state_checks, transfer
from geraft.core import exclusive_lease as sole_leader
from geraft.core import membership_changes as changes
from geraft.core import time_entries as ticks
from geraft.core.effects import (
    Effect,
    Role,
)
from geraft.core.entries import TERM_LEAP_MAX
from geraft.core.events import (
    Applied,
    ChangeMembership,
    Circumstances,
    DeadlineTold,
    EntriesLoaded,
    Event,
    LogCompacted,
    LogNeeded,
    PeerConnected,
    PeerDisconnected,
    PeerGone,
    Persisted,
    Propose,
    ReadRequested,
    RenewState,
    SettingsChanged,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotFetchFailed,
    SnapshotMade,
    SnapshotRecorded,
    StateDiverged,
    StateHashed,
    Tick,
    TransferRequested,
)
from geraft.core.leadership import Leadership
from geraft.core.membership import advice_for_forgetful, refusal_of
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    OfferSnapshot,
    PeerMessage,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.core.settings import Settings as Settings  # whoever makes a Raft needs one
from geraft.core.state import RaftState


class Raft(RaftState):
    """One server's Raft: feed it events, carry out the effects."""

    def step(self, event: Event) -> list[Effect]:
        """What to do about the event, in order. Never raises, whatever a peer sent."""
        self._effects = []
        leader = self.leadership
        if not isinstance(event, Message) or self._settle(event):
            handler = HANDLERS.get((self.role, type(event)))
            if handler is not None:
                handler(self, event)
        effects = self.finish_step()
        if leader is not None:
            sole_leader.judge(self, leader, event, effects)
        return effects

    def _settle(self, message: PeerMessage) -> bool:
        """Whether the message is to be handled, once terms are settled (Raft dissertation 3.3).

        A later term is adopted first, ours changes nothing, and an earlier one is not handled: TO_THE_DEPOSED says who
        gets an answer all the same. Requests for votes are answered in any term.
        """
        configuration = self.log.configuration
        if refusal_of(configuration, self.store_ids, message.sender, message.sender_store) is not None:
            return False
        members = configuration.members
        if message.term > self.term + TERM_LEAP_MAX and (self.term or members):
            # The terms of a cluster must not end: one that went along would have none left for its next election.
            self.alarm(
                f"{message.sender} speaks of term {message.term}, but we are in {self.term}: refused, as no cluster"
                " comes so far; if it is a member, remove it and add it again with an empty store"
            )
            if isinstance(message, RequestVote):
                election.refuse_vote(self, message)
            return False
        if message.sender in members or not members:
            self.store_ids.setdefault(message.sender, message.sender_store)
            if message.forgot and message.sender not in self.forgetful:
                self.forgetful.add(message.sender)
                self.alarm(
                    f"{message.sender} has lost entries or a vote that it had acknowledged, so no majority may rest on"
                    f" it: {advice_for_forgetful(message.sender)}"
                )
        if isinstance(message, RequestVoteReply) and message.removed_at:
            self.note_removal(message.removed_at)
        if isinstance(message, RequestVote):
            return True  # answered whatever its term; only election.answer_vote_request knows when to adopt that
        if message.term >= self.term and not self._may_follow(message, members):
            return False
        if message.term > self.term:
            if isinstance(message, RequestVoteReply) and message.pre_vote and message.granted:
                return True  # carries the term asked about, which nobody is in yet
            roles.become_follower(self, message.term, "")
            if isinstance(message, Heartbeat | AppendEntries | OfferSnapshot) and message.told is not None:
                replication.lost_term(self, message.told)
            return True
        if message.term < self.term:
            if type(message) in TO_THE_DEPOSED:
                self.reply(message.sender, TO_THE_DEPOSED[type(message)](self, message))
            return False
        return True

    def _may_follow(self, message: PeerMessage, members: Collection[str]) -> bool:
        """Whether the sender may tell us of its term, which is ours or later: any member may.

        A server that our configuration does not name may lead by a later one. It is followed as soon as we hear no
        other leader: so a server that slept through a change of all members finds back, and a stranger disturbs nobody.
        """
        if not members or message.sender in members or message.sender == self.leader_id:
            return True
        if isinstance(message, AppendEntries | Heartbeat | OfferSnapshot):
            has_leader = bool(self.leader_id) or message.term > self.term
            return not (has_leader and election.hears_leader(self))
        return message.term == self.term  # of one that left, and is still told of that

    def tick(self, event: Tick) -> None:
        passed = event.now_seconds - self.now
        if passed < 0:
            return
        leader = self.leadership
        self.now = event.now_seconds
        self.clock.ticked(event.now_seconds, event.wall_us)
        if self.promise_due_seconds:
            self.promised_until_seconds = max(self.promised_until_seconds, self.now + self.promise_due_seconds)
            self.promise_due_seconds = 0.0
        paused = passed - self.longest_step_seconds
        if paused > 0:
            # We did not run, so we could not hear: the silence of the others is no news. A part of it counts all the
            # same, or a server that stumbles from pause to pause would never miss anybody.
            self.detector.forgive(paused)
            if leader is not None:
                for progress in leader.progress.values():
                    progress.heard_at_seconds += paused
        if leader is None:
            election.tick(self)
        else:
            for topic in (replication, reads, transfer, changes, ticks, state_checks):
                if self.leadership is leader:  # the one before may have ended it
                    topic.tick(self, leader)
        compaction.tick(self)

    def persisted(self, event: Persisted) -> None:
        """Part of the log or the vote is on disk: count it, ours like a follower's (10.2.1)."""
        self._persists_done = max(self._persists_done, event.sequence)
        while len(self.silences) > 1 and self.silences[1][0] <= event.sequence:
            self.silences.popleft()
        if event.ballot is not None:
            self.durable_term = max(self.durable_term, event.ballot.term)
        if (
            event.last_entry is not None
            and event.sequence >= self.persists_count_from
            and self.log.term_at(event.last_entry.index) == event.last_entry.term
        ):
            # Of an equal last entry all before it is equal too. What was truncated since it was handed over does not
            # count, even if the same entries are back in the log: the disk may be about to drop them first.
            self.durable_index = max(self.durable_index, event.last_entry.index)
            self.log.evict(self.durable_index, self.settings.cache_bytes_max)
        if self.leadership is not None:
            commit.advance(self, self.leadership)
        elif self.role is Role.CANDIDATE and event.ballot is not None and event.ballot[:2] == (self.term, self.id):
            election.count_own_vote(self)

    def settings_changed(self, event: SettingsChanged) -> None:
        """Go by other settings from now on. Silence that was promised is kept, and leases that rest on it hold."""
        settings = self.settings = event.settings
        self.detector.tune(**settings.detector)
        self.clock.tune(settings)
        if (leader := self.leadership) is not None:
            next_at_seconds = self.now + settings.heartbeat_interval_seconds
            leader.heartbeat_at_seconds = min(leader.heartbeat_at_seconds, next_at_seconds)
        if self.campaign_at_seconds is not None:
            self.campaign_at_seconds = min(self.campaign_at_seconds, self.now + settings.election_timeout_seconds)

    def circumstances_changed(self, event: Circumstances) -> None:
        self.leader_works = event.leader_works
        if not event.starved:
            self.starved_since_seconds = None
        elif self.starved_since_seconds is None:
            self.starved_since_seconds = self.now

    def applied(self, event: Applied) -> None:
        self.last_applied = max(self.last_applied, event.index)
        applying = self.applying
        while applying and applying[0][0] <= event.index:
            self.applying_bytes -= applying.popleft()[1]
        if self.arrived is not None:
            compaction.install_arrived(self)
        self.hand_to_app()

    def peer_connected(self, event: PeerConnected) -> None:
        self.connected.add(event.peer)
        if self.leadership is not None:
            replication.peer_connected(self, self.leadership, event.peer)

    def peer_disconnected(self, event: PeerDisconnected) -> None:
        self.connected.discard(event.peer)
        if self.leadership is not None:
            replication.peer_disconnected(self.leadership, event.peer)
            reads.disconnected(self, self.leadership)


Handler = Callable[[Raft, Any], None]

TO_THE_DEPOSED: dict[type[Any], Callable[[Raft, Any], PeerMessage]] = {
    AppendEntries: lambda raft, append: raft.append_reply(rejected=append.prev, hint=raft.log.last_entry),
    OfferSnapshot: lambda raft, offer: raft.append_reply(rejected=offer.last_entry, hint=raft.log.last_entry),
    Heartbeat: lambda raft, heartbeat: raft.message(HeartbeatReply, round=0),
}
"""What a leader of an earlier term is told: the term in the answer makes it step down."""


def _leading(handler: Callable[[Raft, Leadership, Any], None]) -> Handler:
    """A leader's handler, given the state that only a leader has."""

    def handle(raft: Raft, event: Any) -> None:
        leader = raft.leadership
        assert leader is not None, "who leads has a leadership"
        handler(raft, leader, event)

    return handle


def _table(rows: Iterable[tuple[Iterable[Role], type[Any], Handler]]) -> dict[tuple[Role, type[Any]], Handler]:
    return {(role, kind): handler for roles, kind, handler in rows for role in roles}


EVERY_ROLE = tuple(Role)
NOT_LEADING = (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE)

HANDLERS: dict[tuple[Role, type[Any]], Handler] = _table(
    [
        (EVERY_ROLE, Tick, Raft.tick),
        (EVERY_ROLE, Persisted, Raft.persisted),
        (EVERY_ROLE, Applied, Raft.applied),
        (EVERY_ROLE, DeadlineTold, ticks.note_deadline),
        (EVERY_ROLE, StateHashed, state_checks.note_own),
        (EVERY_ROLE, StateDiverged, quarantine.begin),
        (EVERY_ROLE, RenewState, quarantine.renew),
        (EVERY_ROLE, SettingsChanged, Raft.settings_changed),
        (EVERY_ROLE, Circumstances, Raft.circumstances_changed),
        (EVERY_ROLE, PeerConnected, Raft.peer_connected),
        (EVERY_ROLE, PeerDisconnected, Raft.peer_disconnected),
        (EVERY_ROLE, PeerGone, election.peer_gone),
        (EVERY_ROLE, RequestVote, election.answer_vote_request),
        ([Role.PRE_CANDIDATE], RequestVoteReply, election.count_pre_vote),
        ([Role.CANDIDATE], RequestVoteReply, election.count_vote),
        ([Role.FOLLOWER], TimeoutNow, election.campaign_now),
        (NOT_LEADING, AppendEntries, replication.answer_append),
        (NOT_LEADING, Heartbeat, replication.answer_heartbeat),
        (NOT_LEADING, OfferSnapshot, compaction.answer_offer),
        ([Role.LEADER], AppendEntriesReply, _leading(commit.count_append_reply)),
        ([Role.LEADER], HeartbeatReply, _leading(reads.count_heartbeat_reply)),
        ([Role.LEADER], EntriesLoaded, _leading(replication.send_loaded)),
        (EVERY_ROLE, SnapshotMade, compaction.record_made),
        (EVERY_ROLE, SnapshotRecorded, compaction.count_recorded),
        (EVERY_ROLE, SnapshotDamaged, compaction.count_damaged),
        (EVERY_ROLE, LogCompacted, compaction.count_compacted),
        (EVERY_ROLE, LogNeeded, compaction.note_needed),
        (EVERY_ROLE, SnapshotFetched, compaction.take_fetched),
        (EVERY_ROLE, SnapshotFetchFailed, compaction.fetch_failed),
        ([Role.LEADER], Propose, _leading(replication.append_proposal)),
        (NOT_LEADING, Propose, replication.refuse_proposal),
        ([Role.LEADER], ReadRequested, _leading(reads.queue_read)),
        (NOT_LEADING, ReadRequested, reads.refuse_read),
        ([Role.LEADER], TransferRequested, _leading(transfer.start)),
        (NOT_LEADING, TransferRequested, transfer.refuse),
        ([Role.LEADER], ChangeMembership, _leading(changes.start)),
        (NOT_LEADING, ChangeMembership, changes.refuse),
    ]
)

IGNORED: dict[tuple[Role, type[Any]], str] = {
    (Role.FOLLOWER, RequestVoteReply): "an answer to an election that is over",
    (Role.LEADER, RequestVoteReply): "votes beyond the majority change nothing",
    (Role.PRE_CANDIDATE, TimeoutNow): "a campaign runs already",
    (Role.CANDIDATE, TimeoutNow): "a campaign runs already",
    (Role.LEADER, TimeoutNow): "we lead; a leader of the same term can't exist",
    (Role.LEADER, AppendEntries): "a second leader of our term can't exist; a forged one is dropped",
    (Role.LEADER, OfferSnapshot): "a second leader of our term can't exist; a forged one is dropped",
    (Role.LEADER, Heartbeat): "a second leader of our term can't exist; a forged one is dropped",
    (Role.FOLLOWER, AppendEntriesReply): "we no longer lead",
    (Role.PRE_CANDIDATE, AppendEntriesReply): "we no longer lead",
    (Role.CANDIDATE, AppendEntriesReply): "we no longer lead",
    (Role.FOLLOWER, EntriesLoaded): "we no longer lead",
    (Role.PRE_CANDIDATE, EntriesLoaded): "we no longer lead",
    (Role.CANDIDATE, EntriesLoaded): "we no longer lead",
    (Role.FOLLOWER, HeartbeatReply): "we no longer lead",
    (Role.PRE_CANDIDATE, HeartbeatReply): "we no longer lead",
    (Role.CANDIDATE, HeartbeatReply): "we no longer lead",
}
