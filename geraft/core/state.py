"""RaftState: the state of one server, and the effects of the current step. The other modules of the core work on it.

The fields of the Raft algorithm (dissertation, figure 3.1) are attributes of RaftState itself. All other state belongs
to one of the parts in geraft.core.parts, or to the Leadership. Code outside the core may read the state, but changes it
only through Raft.step.

Only the node loop calls Raft.step, which never yields, so the other greenlets of its thread never see a half-finished
step. Other threads read the state without a lock. They may see a half-finished step, or two values of different steps.
Their code follows these rules, which rely on the GIL:

- Use a value only as a hint, unless a docstring or comment at that read shows why you can rely on it. For example, any
  thread may read the role to route a call, because the node loop or the leader corrects a wrong route.
- If a field may become None, read it only once, into a local variable.
- Copy a dict or a list before you iterate over it.
- Never call Log.term_at or Log.cached while the node loop runs. They read several lists, which a step changes one after
  the other.

A Configuration or an EntryId is never seen half changed, because it is immutable and a step replaces it as a whole.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from geraft.core.effects import (
    Alarm,
    AlarmCause,
    CancelFetch,
    Committed,
    ConfigurationChanged,
    Effect,
    PeersChanged,
    RemovedFromCluster,
    Role,
    RoleChanged,
    Send,
)
from geraft.core.entries import (
    NO_TIME,
    VOTING_DISABLED,
    Ballot,
    EntryBatch,
    EntryId,
    EntryKind,
    EntryTime,
    StateCheck,
    TermMark,
)
from geraft.core.leadership import Leadership, TransferPauses
from geraft.core.log import Log
from geraft.core.log_time import LogClock
from geraft.core.membership import NO_MEMBERS, Configuration, PeerRefusal, advice_after_data_loss, refusal_of
from geraft.core.messages import AppendEntriesReply, PeerMessage
from geraft.core.parts.app import AppHandOver, OwnStateChecks, StateCheckMode
from geraft.core.parts.disk_writes import DiskWrites
from geraft.core.parts.elections import Campaign, LeaderWatch
from geraft.core.parts.granted_lease import GrantedLease
from geraft.core.parts.history import History
from geraft.core.parts.process import ProcessState
from geraft.core.parts.read_lease import HeldReadLease
from geraft.core.parts.snapshots import HeldSnapshots, LogCut
from geraft.core.parts.stores import Peers, StoreMembership
from geraft.core.progress import FollowerProgress
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot

if TYPE_CHECKING:
    import random

    from geraft.core.events import LogRetentionChanged

LEASE_HEARTBEATS = 10
"""The longest lease that a follower grants, in heartbeat intervals.

Each heartbeat renews the lease. After a restart, a follower has to wait for the length of a lease before it votes.
"""


class RaftState:
    """A server's term, vote, log and indexes, and all other state that it keeps between steps.

    id, store_id: the ids of this server and of its store.
    ballot, log: the ballot and the log as read from the store.
    now_seconds: the present time, on the same clock as Tick.now_seconds.
    snapshots: the snapshots in the store's catalogue, in ascending order.
    log_time: the log time of the last entry.
    history: the history of the log; None if it is unknown.
    applied_index: the last entry that the app has applied, if its state is newer than the last snapshot. Otherwise the
    app has the state of that snapshot.
    edited_index: as in AppCodeEdited; 0 if no earlier code of the app has applied entries.
    owes_snapshot: whether the app is to make a snapshot for a follower that lacks that entry.
    on_probation: whether the app's state was in quarantine before this start.
    check_mode: whether the app can hash its state, and what follows if the hashes differ.
    retention: the part of the log that feeds need; None if there are no feeds.
    is_newcomer: whether the store is marked as a newcomer (NewcomerMarkChanged).
    wall_us: the wall clock, as in Tick. Replies before the first tick need it too. A leader would otherwise take its
    own clock for right, which may be the wrong one.
    tick_seconds: the interval between ticks, if it can't be derived from the settings.
    """

    def __init__(
        self,
        *,
        id: str,
        store_id: str,
        ballot: Ballot,
        log: Log,
        settings: Settings,
        rng: random.Random,
        now_seconds: float,
        snapshots: Sequence[Snapshot] = (),
        log_time: EntryTime = NO_TIME,
        history: History | None = None,
        applied_index: int = 0,
        edited_index: int = 0,
        owes_snapshot: bool = False,
        on_probation: bool = False,
        check_mode: StateCheckMode = StateCheckMode.NONE,
        retention: LogRetentionChanged | None = None,
        is_newcomer: bool = False,
        wall_us: int = 0,
        tick_seconds: float = 0.0,
    ) -> None:
        self.id = id
        self.store_id = store_id
        self.settings = settings
        self.rng = rng
        self.now = now_seconds
        self.clock = LogClock(
            id=id, latest=log_time, last_term=log.last_entry.term, settings=settings, tick_seconds=tick_seconds
        )
        self.clock.read_clocks(now_seconds, wall_us)

        # Durable state as it is in memory. `writes` records how much of it is on disk.
        self.term = max(ballot.term, log.last_entry.term)  # a bootstrapped log starts in a term without votes
        self.voted_for = ballot.voted_for if ballot.term == self.term or ballot.voted_for == VOTING_DISABLED else ""
        self.log = log
        self.history = history or History()
        self.writes = DiskWrites(term=self.term, last_index=log.last_entry.index)

        # Volatile state of every server.
        applied = max(applied_index, snapshots[-1].index if snapshots else 0)
        assert log.base.index <= applied <= log.last_entry.index, "the log continues the state of the app"
        self.role = Role.FOLLOWER
        self.leader_id = ""
        self.commit_index = applied
        self.last_applied = applied
        self.app = AppHandOver(applied_index=applied, edited_index=edited_index, on_probation=on_probation)
        self.app.owes_snapshot = owes_snapshot
        self.checks = OwnStateChecks(check_mode, resumed_index=log.last_entry.index if ballot.term else 0)
        self.snapshots = HeldSnapshots(snapshots)
        self.cut = LogCut(log.base.index)
        if retention is not None:
            self.cut.keep_for_feeds(retention)
        self.store_membership = StoreMembership(is_newcomer=is_newcomer)
        self.peers = Peers(id, store_id, log.configuration)
        self.process = ProcessState()
        self.read_lease = HeldReadLease()

        # State of followers and candidates.
        self.watch = LeaderWatch(settings, now_seconds, may_have_had_leader=ballot.term > 0)
        self.granted_lease = GrantedLease(now_seconds, ballot.silent_seconds)
        self.campaign = Campaign()

        # State of leaders.
        self.leadership: Leadership | None = None  # set exactly while the role is LEADER
        self.transfer_pauses = TransferPauses()

        self._effects: list[Effect] = []  # of the current step

        if log.configuration.voter_ids == {id} or ballot.term == 0:
            # There is no other leader to disturb, so campaign without waiting for a silence.
            self.campaign.at_seconds = now_seconds + rng.uniform(0, settings.heartbeat_interval_seconds)

    # Queries ----------------------------------------------------------------------------------------------------------

    def progress_of(self, id: str) -> FollowerProgress | None:
        """Return the progress of a follower; None if we do not lead it."""
        leader = self.leadership
        return leader.progress.get(id) if leader is not None else None

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer is under way."""
        leader = self.leadership
        return leader is not None and leader.transfer is not None

    @property
    def uncommitted_bytes(self) -> int:
        """Bytes appended by this leader that are not committed yet."""
        leader = self.leadership
        return leader.uncommitted_bytes if leader is not None else 0

    @property
    def is_changing_members(self) -> bool:
        """Whether a requested membership change is under way."""
        leader = self.leadership
        return leader is not None and leader.change is not None

    @property
    def snapshot(self) -> Snapshot | None:
        """The newest readable snapshot, which followers can be offered."""
        readable = self.snapshots.readable
        return readable[-1] if readable else None

    @property
    def durable_index(self) -> int:
        """The last entry of the log that is on disk.

        A new leader may replace uncommitted entries, and the old ones stay on disk for a moment. A step that replaces
        entries lowers this index before it raises the commit index. So another thread first reads the commit index or
        the applied index, and then this one. Up to the lower of the two, the store holds exactly the committed entries.
        """
        return self.writes.durable_index

    @property
    def seen_committed(self) -> EntryId:
        """The last entry that this server has seen committed, in this run or an earlier one."""
        index = max(self.commit_index, self.history.earlier_commit_index)
        return EntryId(self.log.term_at(index) or 0, index)

    def describe_conflict(self, leader_id: str) -> str:
        """Return the message for a leader that lacks entries which this server has seen committed."""
        return (
            f"the log of the leader {leader_id} conflicts with the log of this node, which has seen the entries up to"
            f" {self.seen_committed.index} committed"
        )

    @property
    def applying(self) -> bool:
        """Whether the app has received entries or a snapshot that it has not applied yet."""
        return bool(self.app.pending)

    @property
    def sendable_after(self) -> int:
        """The index after which entries may be sent to followers. A follower that needs earlier entries is offered a
        snapshot.

        This is the base of the log, unless the app's code may have been edited. Entries from before the edit are not
        sent if a snapshot has them or is going to, because the edited code could compute results that differ from the
        results that callers have received.
        """
        if self.app.owes_snapshot and not self.app.diverged:
            return max(self.log.base.index, self.app.edited_index)
        if self.app.edited_index and not self.app.diverged and (snapshot := self.snapshot) is not None:
            return max(self.log.base.index, min(self.app.edited_index, snapshot.index))
        return self.log.base.index

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self.log.configuration

    @property
    def peer_ids(self) -> list[str]:
        """All members but this server."""
        return [id for id in self.log.configuration.members if id != self.id]

    @property
    def is_durable(self) -> bool:
        """Whether the disk holds the whole log, the vote and the term."""
        writes = self.writes
        has_all = writes.durable_term == self.term and writes.durable_index == self.log.last_entry.index
        return has_all and not writes.is_writing

    @property
    def longest_step_seconds(self) -> float:
        """The longest normal time between two ticks. A longer one counts as a pause of this process."""
        return min(self.settings.acceptable_pause_seconds, self.settings.election_timeout_seconds / 2)

    def patience_with(self, peer: str) -> float:
        """Return the time that is added to each limit for an answer of this peer."""
        return self.settings.patience_seconds if peer in self.peers.connected else 0.0

    @property
    def lost_data(self) -> bool:
        """Whether our store has lost votes or entries that it had acknowledged.

        Then we never vote, and no majority includes us.
        """
        return self.voted_for == VOTING_DISABLED

    @property
    def withholds_votes(self) -> bool:
        """Whether we refuse votes and do not campaign: we heard a leader recently, or have granted it a lease."""
        return self.now < self.watch.alive_until_seconds or self.granted_lease.is_running(self.now)

    @property
    def wants_lease(self) -> bool:
        """Whether we lead and need leases from followers, for lease reads or for work that only the leader may do."""
        leader = self.leadership
        if leader is None:
            return False
        return self.process.needs_exclusive_lease or self.now < leader.leases_wanted_until_seconds

    @property
    def is_removed(self) -> bool:
        """Whether this server has learned that it is no longer a member. A later configuration may add it again."""
        return self.store_membership.removed_at >= self.log.configuration_index > 0

    @property
    def was_member(self) -> bool:
        """Whether a configuration in the log contains this server.

        The id alone does not decide that: a new member also receives earlier configurations, in which a lost server may
        have had the same id. They may even name its store, as that of a founder that never got an entry. So a newcomer
        skips the first configurations of the log that have its id as a voter.
        """
        stores = (self.store_id,) if self.store_membership.is_newcomer else (self.store_id, "")
        is_skipping = self.store_membership.is_newcomer
        for index, configuration in list(self.log.configurations):
            is_skipping = is_skipping and self.id in configuration.voter_ids and index > self.log.base.index
            member = configuration.members.get(self.id)
            if not is_skipping and member is not None and member.store_id in stores:
                return True
        return False

    def was_promoted_by(self, index: int) -> bool:
        """Return whether a configuration up to the entry at index has made our store a voter. Any thread.

        Only the configurations since the store was last added count. A founder that was removed before it got its first
        entry is added again with the same store, and its place in the first configuration is no promotion.
        """
        for at, configuration in reversed(list(self.log.configurations)):
            member = configuration.members.get(self.id)
            if member is None or member.store_id != self.store_id:
                return False
            if at <= index and self.id in configuration.voter_ids:
                return True
        return False

    @property
    def is_only_voter(self) -> bool:
        """Whether the latest configuration has no voter but this server with its present store."""
        configuration = self.log.configuration
        if configuration.voter_ids != {self.id}:
            return False
        store_id = configuration.members[self.id].store_id
        return store_id == self.store_id or (not store_id and not self.store_membership.is_newcomer)

    @property
    def has_rival(self) -> bool:
        """Whether we are the only voter, and the leader of another cluster has recently contacted us."""
        return bool(self.store_membership.rival_id) and self.now < self.store_membership.rival_until_seconds

    def refusal_of(self, sender: str, sender_store: str) -> PeerRefusal | None:
        """Return why this sender is not the member of its name; None if it may be.

        All senders are accepted while our latest configuration is older than our own admission. The members in that
        configuration may have been replaced since.
        """
        refusal = refusal_of(self.log.configuration, self.peers.store_ids, sender, sender_store)
        if refusal is not None and self.store_membership.is_newcomer and not self.was_member:
            return refusal_of(NO_MEMBERS, self.peers.store_ids, sender, sender_store)
        return refusal

    def agrees(self, entry: EntryId) -> bool:
        """Return whether our log equals the leader's up to this committed entry."""
        return entry.index <= self.commit_index or self.log.term_at(entry.index) == entry.term

    # Leases granted to the leader -------------------------------------------------------------------------------------

    @property
    def lease_seconds(self) -> float:
        """The longest lease that we grant under the present settings."""
        settings = self.settings
        return min(settings.election_timeout_seconds, LEASE_HEARTBEATS * settings.heartbeat_interval_seconds)

    def grant_lease(self, seconds_max: float) -> float:
        """Grant the leader a lease, and return its length.

        During the lease we neither vote for another server nor campaign. The lease is never longer than the time that
        we wait after a restart. It is counted from the next tick, because the time of the last tick is already in the
        past.

        seconds_max: the length that the leader asks for.
        """
        wanted = min(seconds_max, self.lease_seconds)
        if self.granted_lease.needs_new_ballot(wanted):
            self.writes.save_ballot()  # once this is durable, we can grant more
        return self.granted_lease.grant(wanted)

    # Effects of the current step --------------------------------------------------------------------------------------

    def message(self, kind: type[Any], **fields: Any) -> Any:
        """Return a message from this server in its current term."""
        return kind(sender=self.id, sender_store=self.store_id, term=self.term, lost_data=self.lost_data, **fields)

    def append_reply(
        self,
        match_index: int = 0,
        rejected: EntryId | None = None,
        hint: EntryId = EntryId(0, 0),
        attempt: int = 0,
    ) -> AppendEntriesReply:
        return AppendEntriesReply(
            sender=self.id,
            sender_store=self.store_id,
            term=self.term,
            match_index=match_index,
            rejected=rejected,
            hint=hint,
            attempt=attempt,
            lost_data=self.lost_data,
        )

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def alarm(self, message: str, cause: AlarmCause = AlarmCause.OTHER) -> None:
        """Report an event that is impossible in a sound cluster, and was refused."""
        self.emit(Alarm(message=message, cause=cause))

    def send(self, to: str, message: PeerMessage) -> None:
        """Send without waiting for the disk."""
        self._effects.append(Send(to=to, message=message))

    def reply(self, to: str, message: PeerMessage) -> None:
        """Send a message that depends only on our term. Send it at once if the term is durable, else after the Persist
        (3.8)."""
        if self.writes.durable_term == self.term:
            self.send(to, message)
        else:
            self.writes.send_after_persist(Send(to=to, message=message))

    def send_when_durable(self, to: str, message: PeerMessage) -> None:
        """Send a message that depends on our vote or log: once all earlier Persists are durable (3.8)."""
        if self.writes.has_unsaved or self.writes.is_writing:
            self.writes.send_after_persist(Send(to=to, message=message))
        else:
            self.send(to, message)

    def finish_step(self) -> list[Effect]:
        """Return the effects of this step. All its durable changes go into one Persist."""
        writes = self.writes
        if writes.has_unsaved:
            ballot = self._new_ballot() if writes.has_unsaved_ballot else None
            self._effects.append(writes.take_persist(ballot))
        return self._effects

    def _new_ballot(self) -> Ballot:
        silent_seconds = self.granted_lease.silence_for_ballot(self.writes.next_persist, self.lease_seconds, self.now)
        return Ballot(self.term, self.voted_for, silent_seconds)

    # Term, vote and log -----------------------------------------------------------------------------------------------

    def enter_term(self, term: int) -> None:
        """Enter a later term, in which we have not voted yet."""
        assert term > self.term, "a term never falls"
        self.term = term
        self.read_lease.drop()  # a message in this term ends the new leader's wait for us
        self.voted_for = VOTING_DISABLED if self.lost_data else ""
        self.writes.save_ballot()

    def vote_for(self, candidate: str) -> None:
        self.voted_for = candidate
        self.writes.save_ballot()

    def disable_voting(self, what_is_lost: str) -> None:
        """Disable voting permanently, because our store has lost data that we had acknowledged, and may have lost
        votes too."""
        if not self.lost_data:
            self.vote_for(VOTING_DISABLED)
            self.alarm(
                f"the store of {self.id} has lost {what_is_lost}, which it had acknowledged: an older copy of it was"
                f" restored, or the disk lost synced data. No majority may include this server any more:"
                f" {advice_after_data_loss(self.id)}",
                AlarmCause.LOST_DATA,
            )

    def append(self, batch: EntryBatch) -> None:
        """Append the batch to the log and to this step's Persist. A configuration in it is in force from now on."""
        if batch.term != self.log.last_entry.term:
            self.history.begin_term(TermMark(batch.term, batch.first_index, batch.time.wall_us))
        self.log.append(batch)
        self.clock.record_last_entry(batch.term, batch.time)
        self.writes.save_batch(batch)
        if batch.configuration is not None:
            self.configuration_changed()
        if batch.check is not None and not batch.check.of_replies:
            self.checks.last_index = batch.first_index

    def append_own(
        self,
        kind: EntryKind,
        commands: tuple[bytes, ...],
        configuration: Configuration | None = None,
        trace: bytes = b"",
        check: StateCheck | None = None,
    ) -> int:
        """Append entries as the leader, in our current term. Return the index of the first entry."""
        leader = self.leadership
        assert leader is not None, "only a leader appends entries of its own"
        first_index = self.log.last_entry.index + 1
        batch = EntryBatch(
            term=self.term,
            first_index=first_index,
            kind=kind,
            commands=commands,
            configuration=configuration,
            time=leader.clock.stamp(self.now, self.configuration),
            trace=trace,
            check=check,
        )
        self.append(batch)
        leader.appended(batch.last_index, batch.size_bytes)
        interval_seconds = self.settings.heartbeat_interval_seconds
        if leader.heartbeat_at_seconds > self.now + interval_seconds:
            # We were idle. The followers need to learn soon that this entry is committed.
            leader.heartbeat_at_seconds = self.now + interval_seconds / 2
        return first_index

    def configuration_changed(self) -> None:
        """Adopt the configuration now in force, after an append or after a truncation that rolled one back."""
        configuration = self.log.configuration
        self.read_lease.drop()  # this configuration may remove us, or switch read leases off
        self.emit(ConfigurationChanged(configuration=configuration, index=self.log.configuration_index))
        if self.store_id in configuration.lossy_stores:
            self.disable_voting("entries in another copy of its directory")
        for id in self.peers.drop_replaced_stores(configuration):
            self.campaign.votes.discard(id)
            if self.leadership is not None:
                self.leadership.elected_by.discard(id)
        if self.leadership is not None:
            next_index = self.log.last_entry.index + 1
            self.leadership.configuration_changed(self.peer_ids, next_index=next_index, now_seconds=self.now)
        self.update_peers()

    def update_peers(self) -> None:
        """Emit PeersChanged if the set of peers that we need connections to has changed."""
        leader = self.leadership
        addresses = {id: member.address for id, member in self.configuration.members.items() if id != self.id}
        for id in leader.departing if leader is not None else ():
            addresses.setdefault(id, self.peers.addresses.get(id, ""))
        for id in (self.leader_id, self.campaign.forced_by):
            # Also a leader that is being removed: we forward calls to it, and it needs to learn who takes over.
            if id != self.id and self.peers.addresses.get(id):
                addresses.setdefault(id, self.peers.addresses[id])
        if addresses != self.peers.addresses:
            self.peers.addresses = addresses
            self.emit(PeersChanged(addresses=addresses))

    def change_role(self, new: Role) -> None:
        was_forced = bool(self.campaign.forced_by)
        self.campaign.end()
        if was_forced:
            self.update_peers()
        if new is not self.role:
            old = self.role
            self.role = new
            self.emit(RoleChanged(old=old, new=new, term=self.term))

    # What is committed ------------------------------------------------------------------------------------------------

    def commit_to(self, index: int) -> None:
        """Set the commit index. It never falls, and never passes the end of the log."""
        index = min(index, self.log.last_entry.index)
        if index <= self.commit_index:
            return
        first_index = self.commit_index + 1
        self.commit_index = index
        if self.leadership is not None:
            self.leadership.committed(index)
        self.emit(Committed(first_index=first_index, last_index=index))
        self._configuration_committed(first_index - 1)
        fetching = self.snapshots.fetching
        if fetching is not None and fetching.last_entry.index <= index and not self.app.halted:
            self.cancel_fetch()
        self.hand_to_app()

    def _configuration_committed(self, before: int) -> None:
        """Handle the commit of the latest configuration, if that configuration has just been committed.

        The configuration may remove this server. Other removed members receive heartbeats for a while longer.

        before: the previous commit index.
        """
        index = self.log.configuration_index
        if not before < index <= self.commit_index:
            return
        if self.id not in self.configuration.members and self.was_member:
            self.note_removal(index)
        if self.leadership is not None:
            for id in self.leadership.departing:  # until then, heartbeats carry the commit index to them
                self.leadership.departing[id] = self.now + self.settings.election_timeout_seconds

    def note_removal(self, index: int) -> None:
        """Record that the committed configuration at index does not contain us."""
        if index > self.store_membership.removed_at and index >= self.log.configuration_index > 0:
            self.store_membership.removed_at = index
            self.emit(RemovedFromCluster(index=index))
            if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
                self.change_role(Role.FOLLOWER)

    def hand_to_app(self) -> None:
        """Emit Apply effects for committed entries, a bounded amount at a time."""
        app = self.app
        if self.snapshots.fetched is not None or app.halted:
            return  # a snapshot is to be installed first, and includes the other entries
        if self.writes.durable_term != self.term or self.writes.has_replaced_entries:
            return  # after a crash, the app's files would make entries of the old log seem committed (rule 39)
        bytes_max = self.settings.apply_bytes_max
        while app.handed_index < self.commit_index and (not app.pending or app.pending_bytes < bytes_max):
            self.emit(app.hand_next(self.log, self.commit_index, bytes_max))
            self.evict_cached_entries()

    def evict_cached_entries(self) -> None:
        """Keep the cache of the log within its limit."""
        self.log.evict(self.writes.durable_index, self.settings.cache_bytes_max, self.app.handed_index)

    def cancel_fetch(self) -> None:
        """Cancel the snapshot fetch, because the leader has changed or our log has advanced beyond the snapshot."""
        self.snapshots.end_fetch()
        self.emit(CancelFetch())
