"""RaftState: the state of one server, and the effects of the current step. The other modules of the core work on it.

Each step ends with at most one Persist effect. That effect writes every change of the log, the vote and the term. It
also carries the messages that must not be sent before these changes are durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from geraft.core.effects import (
    Alarm,
    AlarmCause,
    Apply,
    CancelFetch,
    Committed,
    ConfigurationChanged,
    Effect,
    PeersChanged,
    Persist,
    RemovedFromCluster,
    Role,
    RoleChanged,
    Send,
)
from geraft.core.entries import (
    INDEX_MAX,
    NO_TIME,
    VOTING_DISABLED,
    Ballot,
    EntryBatch,
    EntryId,
    EntryKind,
    EntryTime,
    StateCheck,
    StateHash,
    total_bytes,
)
from geraft.core.failure_detector import FailureDetector
from geraft.core.leadership import Leadership
from geraft.core.log import Log
from geraft.core.log_time import LogClock
from geraft.core.membership import NO_MEMBERS, Configuration, PeerRefusal, advice_after_data_loss, refusal_of
from geraft.core.messages import AppendEntriesReply, PeerMessage
from geraft.core.progress import FollowerProgress
from geraft.core.settings import Settings
from geraft.core.snapshots import Fetch, Snapshot

if TYPE_CHECKING:
    import random

EXITS_MAX = 2
"""Maximum number of PeerExited events for one server that are trusted within ten election timeouts.

More events mean that the server or the detection is faulty. The server is then suspected only if it stays silent.
"""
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
    applied_index: the last entry that the app has applied, if its state is newer than the last snapshot. Otherwise the
    app has the state of that snapshot.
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
        applied_index: int = 0,
    ) -> None:
        self.id = id
        self.store_id = store_id
        self.settings = settings
        self.rng = rng
        self.now = now_seconds
        self.clock = LogClock(id=id, latest=log_time, settings=settings)

        # Durable state as it is in memory. The durable_ fields say how much of it is on disk.
        self.term = max(ballot.term, log.last_entry.term)  # a bootstrapped log starts in a term without votes
        self.voted_for = ballot.voted_for if ballot.term == self.term or ballot.voted_for == VOTING_DISABLED else ""
        self.log = log
        self.durable_term = self.term
        self.durable_index = log.last_entry.index
        # the first Persist after the last truncation: entries written by earlier ones may be gone
        self.first_valid_persist = 0

        # Volatile state of every server.
        self.role = Role.FOLLOWER
        self.leader_id = ""
        applied = max(applied_index, snapshots[-1].index if snapshots else 0)
        assert log.base.index <= applied <= log.last_entry.index, "the log continues the state of the app"
        self.commit_index = self.last_applied = self.handed_to_app = applied
        self.applying: deque[tuple[int, int]] = deque()  # (last index, bytes) of each unanswered Apply
        self.applying_bytes = 0
        self.connected: set[str] = set()
        self.store_ids: dict[str, str] = {id: store_id}  # by member: id of the store from which its first message came
        # other members whose stores have lost votes or entries that they had acknowledged
        self.members_with_lost_data: set[str] = set()
        self.is_newcomer = False  # we are not a founder, and were added to the cluster with our store id
        self.is_counted = False  # whether the last leader that named a store for our id named ours
        self.catch_up_term = self.catch_up_index = 0  # the leader's progress when its first entries of that term came
        self.rival_id, self.rival_until_seconds = "", 0.0  # see admission.meet_rival
        self.removed_at = 0  # index of the last committed configuration known not to contain us
        members = log.configuration.members
        # peers that we need connections to
        self.addresses = {peer: members[peer].address for peer in members if peer != id}
        self.snapshots = list(snapshots[-2:])  # the two newest that are recorded and readable
        self.damaged: Snapshot | None = None  # the newest recorded one while it is unreadable
        self.compacting = 0  # up to where the store is cutting the log now; 0 if it is not
        self.feeds_need_after = INDEX_MAX  # feeds need the entries after this one
        self.feed_entries_max = 0  # the most entries that are kept for feeds
        self.futile_cut_index = 0  # no whole batch ends up to there, so a cut frees nothing
        self.compact_to = log.base.index  # target of the cut that is under way in steps
        self.fetching: Fetch | None = None
        self.fetched_snapshot: Snapshot | None = None  # installed once the app has applied its entries
        self.hashes_state = False  # whether the app can compute a hash of its state
        self.checks_are_advisory = False  # whether it has only a default hash (advisory_checks.py)
        self.hash_seconds = 0.0  # duration of the last advisory hash
        self.last_check_index = 0  # the last entry with a state check; 0 if there was none since the start
        self.state_hashes: tuple[StateHash, ...] = ()  # of the last state checks
        self.diverged = False  # the app's state differs from that of a majority, so it receives no entries
        self.wants_replacement_state = False  # it is to be replaced by the state of another server
        self.installed_index = 0  # index of the snapshot installed last
        self.edited_index = 0  # earlier code of the app may have applied the log up to here

        # State of followers and candidates.
        self.detector = FailureDetector(**settings.detector, now_seconds=now_seconds)
        # We neither vote nor campaign before both times have passed. The first protects a leader that we heard, or may
        # have heard before a restart, from needless elections. The second is a granted lease, on which the leader's
        # reads may rest.
        self.leader_alive_until_seconds = now_seconds + (settings.election_timeout_seconds if ballot.term > 0 else 0)
        self.last_leader_id = ""  # the last known leader; "" once we have voted for another server
        self.heartbeat_term = 0  # the last term in which a heartbeat has checked our store for lost data
        self.campaign = 0  # number of our latest campaign
        self.campaign_at_exit = 0  # its value when we learned that the leader's process had ended
        # servers whose process had ended, and when
        self.recent_exits: deque[tuple[str, float]] = deque(maxlen=EXITS_MAX)
        self.granted_until_seconds = now_seconds + ballot.silent_seconds
        self.pending_grant_seconds = 0.0  # lease granted since the last tick; the next tick sets its end
        # (number of the Persist, Ballot.silent_seconds) of the durable ballot and of those being written: a restart may
        # find any of them.
        self.restart_silences: deque[tuple[int, float]] = deque([(0, ballot.silent_seconds)])
        self.campaign_at_seconds: float | None = None
        self.votes: set[str] = set()  # voters that have voted for us in this campaign
        self.forced_by = ""  # during an election that the leader requested: that leader

        # State of this process, from ProcessHealth.
        self.starved_since_seconds: float | None = None
        self.needs_exclusive_lease = False
        self.unreachable_leader = ""
        self.disk_space = 0, 0
        self.is_leaving = False  # the process stops, and first applies the commands in its log (leaving.py)

        # State of leaders.
        self.leadership: Leadership | None = None
        # The earliest next transfer to a preferred voter. It outlives our leadership: a voter that fails whenever it
        # leads would otherwise be handed leadership again and again.
        self.transfer_again_at_seconds = 0.0
        # The same for transfers because followers can't call us, and the pause that ends then.
        self.unreachable_again_at_seconds = self.unreachable_pause_seconds = 0.0

        # State of the current step.
        self._effects: list[Effect] = []
        self._unsaved_ballot = False
        self._unsaved_reset: Snapshot | None = None
        self._unsaved_batches: list[EntryBatch] = []
        self._sends_after_persist: list[Send] = []
        self._persists_sent = 0
        self._persists_done = 0

        if log.configuration.voter_ids == {id} or ballot.term == 0:
            # There is no other leader to disturb, so campaign without waiting for a silence.
            self.campaign_at_seconds = now_seconds + rng.uniform(0, settings.heartbeat_interval_seconds)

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
        return self.snapshots[-1] if self.snapshots else None

    @property
    def sendable_after(self) -> int:
        """The index after which entries may be sent to followers. A follower that needs earlier entries is offered a
        snapshot.

        This is the base of the log, unless the app's code may have been edited. Entries from before the edit are not
        sent if a snapshot has them, because the edited code could compute results that differ from the results that
        callers have received.
        """
        if self.edited_index and not self.diverged and self.snapshots:
            return max(self.log.base.index, min(self.edited_index, self.snapshots[-1].index))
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
    def next_persist(self) -> int:
        """Number of the Persist effect that ends this step, if it needs one."""
        return self._persists_sent + 1

    @property
    def is_durable(self) -> bool:
        """Whether the disk holds the whole log, the vote and the term."""
        return (
            self.durable_term == self.term
            and self.durable_index == self.log.last_entry.index
            and self._persists_done == self._persists_sent
        )

    @property
    def longest_step_seconds(self) -> float:
        """The longest normal time between two ticks. A longer one counts as a pause of this process."""
        return min(self.settings.acceptable_pause_seconds, self.settings.election_timeout_seconds / 2)

    @property
    def lost_data(self) -> bool:
        """Whether our store has lost votes or entries that it had acknowledged.

        Then we never vote, and no majority includes us.
        """
        return self.voted_for == VOTING_DISABLED

    @property
    def withholds_votes(self) -> bool:
        """Whether we refuse votes and do not campaign: we heard a leader recently, or have granted it a lease."""
        until = max(self.leader_alive_until_seconds, self.granted_until_seconds)
        return self.pending_grant_seconds > 0 or self.now < until

    @property
    def wants_lease(self) -> bool:
        """Whether we lead and need leases from followers, for lease reads or for work that only the leader may do."""
        leader = self.leadership
        return leader is not None and (self.needs_exclusive_lease or self.now < leader.leases_wanted_until_seconds)

    @property
    def is_removed(self) -> bool:
        """Whether this server has learned that it is no longer a member. A later configuration may add it again."""
        return self.removed_at >= self.log.configuration_index > 0

    @property
    def was_member(self) -> bool:
        """Whether a configuration in the log contains this server.

        The id alone does not decide that: a new member also receives earlier configurations, in which a lost server may
        have had the same id. They may even name its store, as that of a founder that never got an entry. So a newcomer
        skips the first configurations of the log that have its id as a voter.
        """
        stores = (self.store_id,) if self.is_newcomer else (self.store_id, "")
        is_skipping = self.is_newcomer
        for index, configuration in list(self.log.configurations):
            is_skipping = is_skipping and self.id in configuration.voter_ids and index > self.log.base.index
            member = configuration.members.get(self.id)
            if not is_skipping and member is not None and member.store_id in stores:
                return True
        return False

    def was_promoted_by(self, index: int) -> bool:
        """Return whether our store has become a voter between its last admission and the entry at index. Any thread.

        A founder that was removed before it got its first entry is admitted again with the same store.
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
        return store_id == self.store_id or (not store_id and not self.is_newcomer)

    @property
    def has_rival(self) -> bool:
        """Whether we are the only voter, and the leader of another cluster has recently contacted us."""
        return bool(self.rival_id) and self.now < self.rival_until_seconds

    def refusal_of(self, sender: str, sender_store: str) -> PeerRefusal | None:
        """Return why this sender is not the member of its name; None if it may be.

        All senders are accepted while our latest configuration is older than our own admission. The members in that
        configuration may have been replaced since.
        """
        refusal = refusal_of(self.log.configuration, self.store_ids, sender, sender_store)
        if refusal is not None and self.is_newcomer and not self.was_member:
            return refusal_of(NO_MEMBERS, self.store_ids, sender, sender_store)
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

    def grant_lease(self, seconds_max: float | None) -> float:
        """Grant the leader a lease, and return its length.

        During the lease we neither vote for another server nor campaign. The lease is never longer than the time that
        we wait after a restart. It is counted from the next tick, because the time of the last tick is already in the
        past.

        seconds_max: the length that the leader asks for; None for the longest lease that we grant.
        """
        wanted = self.lease_seconds if seconds_max is None else min(seconds_max, self.lease_seconds)
        if self.restart_silences[-1][1] < wanted:
            self._unsaved_ballot = True  # once this is durable, we can grant more
        granted = min(wanted, min(seconds for _, seconds in self.restart_silences))
        self.pending_grant_seconds = max(self.pending_grant_seconds, granted)
        return granted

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

    @property
    def _has_unsaved(self) -> bool:
        """Whether this step ends with a Persist."""
        return bool(self._unsaved_batches or self._sends_after_persist or self._unsaved_ballot or self._unsaved_reset)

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
        if self.durable_term == self.term:
            self.send(to, message)
        else:
            self._sends_after_persist.append(Send(to=to, message=message))

    def send_when_durable(self, to: str, message: PeerMessage) -> None:
        """Send a message that depends on our vote or log: once all earlier Persists are durable (3.8)."""
        if self._has_unsaved or self._persists_sent > self._persists_done:
            self._sends_after_persist.append(Send(to=to, message=message))
        else:
            self.send(to, message)

    def finish_step(self) -> list[Effect]:
        """Return the effects of this step. All its durable changes go into one Persist."""
        if self._has_unsaved:
            self._persists_sent += 1
            self._effects.append(
                Persist(
                    sequence=self._persists_sent,
                    ballot=self._new_ballot() if self._unsaved_ballot else None,
                    batches=tuple(self._unsaved_batches),
                    then=tuple(self._sends_after_persist),
                    reset=self._unsaved_reset,
                )
            )
            self._unsaved_ballot = False
            self._unsaved_reset = None
            self._unsaved_batches.clear()
            self._sends_after_persist.clear()
        return self._effects

    def _new_ballot(self) -> Ballot:
        silent_seconds = max(self.lease_seconds, self.pending_grant_seconds, self.granted_until_seconds - self.now)
        self.restart_silences.append((self._persists_sent, silent_seconds))
        return Ballot(self.term, self.voted_for, silent_seconds)

    # Term, vote and log -----------------------------------------------------------------------------------------------

    def enter_term(self, term: int) -> None:
        """Enter a later term, in which we have not voted yet."""
        assert term > self.term, "a term never falls"
        self.term = term
        self.voted_for = VOTING_DISABLED if self.lost_data else ""
        self._unsaved_ballot = True

    def vote_for(self, candidate: str) -> None:
        self.voted_for = candidate
        self._unsaved_ballot = True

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

    def reset_to(self, snapshot: Snapshot) -> None:
        """Replace the log on disk with the snapshot. Entries that were written earlier no longer count as durable."""
        assert not self._unsaved_batches, "a log is replaced by an event of its own"
        self._unsaved_reset = snapshot
        self.first_valid_persist = self.next_persist

    def append(self, batch: EntryBatch) -> None:
        """Append the batch to the log and to this step's Persist. A configuration in it is in force from now on."""
        self.log.append(batch)
        self.clock.advance_to(batch.time)
        self._unsaved_batches.append(batch)
        if batch.configuration is not None:
            self.configuration_changed()
        if batch.check is not None:
            self.last_check_index = batch.first_index

    def append_own(
        self,
        kind: EntryKind,
        commands: tuple[bytes, ...],
        configuration: Configuration | None = None,
        trace: bytes = b"",
        check: StateCheck | None = None,
    ) -> int:
        """Append entries as the leader, in our current term. Return the index of the first entry."""
        first_index = self.log.last_entry.index + 1
        batch = EntryBatch(
            term=self.term,
            first_index=first_index,
            kind=kind,
            commands=commands,
            configuration=configuration,
            time=self.clock.stamp(self.now, self.configuration),
            trace=trace,
            check=check,
        )
        self.append(batch)
        if (leader := self.leadership) is not None:
            leader.appended(batch.last_index, batch.size_bytes)
            interval_seconds = self.settings.heartbeat_interval_seconds
            if leader.heartbeat_at_seconds > self.now + interval_seconds:
                # We were idle. The followers need to learn soon that this entry is committed.
                leader.heartbeat_at_seconds = self.now + interval_seconds / 2
        return first_index

    def configuration_changed(self) -> None:
        """Adopt the configuration now in force, after an append or after a truncation that rolled one back."""
        configuration = self.log.configuration
        self.emit(ConfigurationChanged(configuration=configuration, index=self.log.configuration_index))
        if self.store_id in configuration.lossy_stores:
            self.disable_voting("entries in another copy of its directory")
        for id, store_id in list(self.store_ids.items()):
            member = configuration.members.get(id)
            if id != self.id and (member is None or member.store_id not in ("", store_id)):
                del self.store_ids[id]  # a removed member may be added again with another store
                self.members_with_lost_data.discard(id)
                self.votes.discard(id)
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
            addresses.setdefault(id, self.addresses.get(id, ""))
        for id in (self.leader_id, self.forced_by):
            # Also a leader that is being removed: we forward calls to it, and it needs to learn who takes over.
            if id != self.id and self.addresses.get(id):
                addresses.setdefault(id, self.addresses[id])
        if addresses != self.addresses:
            self.addresses = addresses
            self.emit(PeersChanged(addresses=addresses))

    def change_role(self, new: Role) -> None:
        self.votes = set()
        self.campaign_at_seconds = None
        if self.forced_by:
            self.forced_by = ""
            self.update_peers()
        if new is not self.role:
            old, self.role = self.role, new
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
        if self.fetching is not None and self.fetching.last_entry.index <= index and not self.diverged:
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
        if index > self.removed_at and index >= self.log.configuration_index > 0:
            self.removed_at = index
            self.emit(RemovedFromCluster(index=index))
            if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
                self.change_role(Role.FOLLOWER)

    def hand_to_app(self) -> None:
        """Emit Apply effects for committed entries, a bounded amount at a time."""
        if self.fetched_snapshot is not None or self.diverged:
            return  # a snapshot is to be installed first, and includes the other entries
        bytes_max = self.settings.apply_bytes_max
        while self.handed_to_app < self.commit_index and (not self.applying or self.applying_bytes < bytes_max):
            first_index = self.handed_to_app + 1
            batches = self.log.cached(first_index, self.commit_index, bytes_max)
            if batches is None:
                last_index = min(self.commit_index, self.log.cached_from - 1)
                batches = ()
                size_bytes = bytes_max
            else:
                last_index = batches[-1].last_index
                size_bytes = total_bytes(batches)
            self.handed_to_app = last_index
            self.applying.append((last_index, size_bytes))
            self.applying_bytes += size_bytes
            self.emit(Apply(first_index=first_index, last_index=last_index, batches=batches))
            self.evict_cached_entries()

    def evict_cached_entries(self) -> None:
        """Keep the cache of the log within its limit."""
        self.log.evict(self.durable_index, self.settings.cache_bytes_max, self.handed_to_app)

    def cancel_fetch(self) -> None:
        """Cancel the snapshot fetch, because the leader has changed or our log has advanced beyond the snapshot."""
        self.fetching = None
        self.emit(CancelFetch())
