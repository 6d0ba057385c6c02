"""The only greenlet that calls Raft.step, so Raft needs no locks."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

from geraft import signals
from geraft.calls.requests import AdminRequest, Barrier, Call, CallKind, Change, OwnRead, RemoteCall, Transfer
from geraft.common.logs import Logger
from geraft.core.effects import (
    Apply,
    CancelFetch,
    Committed,
    CompactLog,
    DiscardSnapshot,
    FetchSnapshot,
    InstallSnapshot,
    LeaderChanged,
    LoadEntries,
    PeersChanged,
    Persist,
    RecordSnapshot,
    Removed,
    Role,
    Send,
    SnapshotWanted,
)
from geraft.core.events import Applied, LogCompacted, PeerGone, Persisted, SettingsChanged, SnapshotRecorded
from geraft.core.messages import AppendEntriesReply, PeerMessage, RequestVote
from geraft.core.progress import ReplicationState
from geraft.core.quiescence import IDLE_HEARTBEATS
from geraft.core.raft import Raft
from geraft.core.replication import agreed_index
from geraft.errors import GeraftError, NoLeader
from geraft.replicated import sessions
from geraft.runtime.admin_requests import Administration
from geraft.runtime.applier import Applier
from geraft.runtime.apply_work import ApplyWork, FetchWork, InstallWork
from geraft.runtime.call_handler import Calls
from geraft.runtime.callers import Callers
from geraft.runtime.key_authorizer import Judge
from geraft.runtime.log_io import LogWriter
from geraft.runtime.log_reader import LogReader
from geraft.runtime.mail import Mail
from geraft.runtime.news import TICK_DUE, WOKEN, IndexTold, LeaderWanted, TickDue, Tuning, Woken
from geraft.runtime.node_signals import Announcer
from geraft.runtime.observer import Observer
from geraft.runtime.raft_driver import Engine
from geraft.runtime.read_workers import Readers
from geraft.runtime.signal_dispatcher import Dispatcher
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshot_manager import SnapshotManager
from geraft.runtime.stalls import Stalls
from geraft.runtime.traces import Steps
from geraft.runtime.watchdog import Watchdog
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.waiters import fail, finish
from geraft.transport.keepalive import QuiesceAnswer, QuiesceOffer

log = Logger(__name__)

TICK_RESOLUTION_SECONDS = 0.01
"""Raft is told the time no more often while events pour in, unless a campaign is due."""
SOON_SECONDS = 0.05
"""A tick that is due within that time comes soon enough for a read that nobody answers."""
DEFAULT_LIMITS = sessions.Limits()
SWEEP_SECONDS = 1.0
"""How often callers are looked for who stopped waiting."""
FOLLOWER_TICK_HEARTBEATS = 5
"""An idle follower that hears no heartbeat ticks after so many intervals between them."""
ACKS_TO_WAIT_MAX = 8
"""Messages in flight to a peer up to which its late acknowledgements may wait."""


class Quiescing(Protocol):
    """What the loop needs of a node's quiescence (quiescence.Quiescence), where there is one."""

    def take(self, items: list[Any]) -> list[Any]: ...

    def tick(self) -> None: ...

    def offered(self, offer: QuiesceOffer) -> None: ...


class NodeLoop:
    """Takes all that waits in the inbox, tells Raft, and hands each effect to whoever carries it out.

    Never waits for anything but news. why_no_leader: a sentence for callers who could not be served. leader_changed:
    told the id of the leader, "" for none; must not block. why_refused: for a peer's id, why it does not hear us or we
    not it, as the end of a sentence. clock: that of the calls' deadlines. session_limits: for sessions that are opened
    while this node leads. label: what the log calls this node, by default its id.
    """

    def __init__(
        self,
        raft: Raft,
        inbox: Inbox,
        *,
        mail: Mail,
        log_writer: LogWriter,
        applier: Applier,
        readers: Readers,
        snapshot_manager: SnapshotManager,
        dispatcher: Dispatcher,
        log_reader: LogReader,
        stalls: Stalls,
        append_bytes_max: int,
        session_limits: sessions.Limits = DEFAULT_LIMITS,
        why_no_leader: Callable[[], str],
        apply_stuck_seconds: float = 0.0,
        leader_changed: Callable[[str], None] = lambda leader_id: None,
        why_refused: Callable[[str], str] = lambda peer: "",
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time.time,
        label: str = "",
        judge: Judge | None = None,
    ) -> None:
        self._label = label = label or raft.id
        self.raft = raft
        self.inbox = inbox
        self.quiescence: Quiescing | None = None
        self.hurry: Callable[[], None] = lambda: None
        """Has the ticker tick at once, not when it last thought that a tick would be due."""
        self.callers = callers = Callers()
        self.engine = engine = Engine(raft, clock, wall_clock)
        self.step = engine.step
        self._mail = mail
        self._applier = applier
        self._snapshot_manager = snapshot_manager
        self._dispatcher = dispatcher
        self._why_no_leader = why_no_leader
        self._tell_leader_changed = leader_changed
        self.announcer = Announcer(engine, dispatcher, label, clock)
        self.committing, self.applying = Steps("commit", dispatcher), Steps("apply", dispatcher)
        self.watchdog = Watchdog(
            engine, callers, applier, snapshot_manager, apply_stuck_seconds=apply_stuck_seconds, label=label
        )
        self.observer = Observer(engine, dispatcher, self.watchdog, applier, log_writer, stalls, label)
        self.calls = calls = Calls(
            engine,
            callers,
            inbox,
            mail,
            readers,
            self.watchdog,
            self.committing,
            append_bytes_max=append_bytes_max,
            session_limits=session_limits,
            why_no_leader=why_no_leader,
            judge=judge or Judge(),
        )
        self._administration = administration = Administration(
            engine,
            callers,
            mail,
            not_leader=calls.not_leader,
            why_no_leader=why_no_leader,
            why_refused=why_refused,
            transfer_ended=partial(dispatcher.send, signals.transfer_ended),
            label=label,
        )
        self.fetch: SnapshotFetch | None = None
        self._ticked = False  # by this batch of news
        self._ticked_at = -math.inf
        self._tick_expected_at = -math.inf  # as an idle leader has said last
        self._quiesce_offers: dict[str, QuiesceOffer] = {}  # in it, the last one of each sender
        self._swept_at = clock()
        self._why_ended: Callable[[], BaseException] | None = None
        self.applied_is_urgent = False  # whether something waits for the app, so that its progress must wake the loop
        engine.carry_out_by(
            {
                Send: self._send,
                Persist: log_writer.queue.put,
                RecordSnapshot: log_writer.queue.put,
                SnapshotWanted: lambda _: snapshot_manager.make(),
                CompactLog: log_writer.queue.put,
                FetchSnapshot: self._fetch_snapshot,
                CancelFetch: lambda _: self.cancel_fetch(),
                DiscardSnapshot: lambda effect: snapshot_manager.discard(effect.index, fetched=effect.fetched),
                InstallSnapshot: self._install_snapshot,
                Apply: self._apply,
                LoadEntries: log_reader.queue.put,
                Committed: self._committed,
                LeaderChanged: self._leader_changed,
                PeersChanged: self._peers_changed,
                Removed: self._removed,
            }
        )
        self._take: dict[type[Any], Callable[[Any], None]] = {
            TickDue: self._take_tick,
            PeerGone: self._take_what_may_elect,
            RequestVote: self._take_what_may_elect,
            Barrier: self.calls.take_index_call,
            OwnRead: lambda read: callers.new_reads.append(read),
            Transfer: administration.take,
            Change: administration.take,
            LeaderWanted: administration.take_leader_wanted,
            IndexTold: self._take_index_told,
            Tuning: self._take_tuning,
            SnapshotRecorded: self._take_recorded,
            LogCompacted: self._take_compacted,
            QuiesceOffer: self._take_quiesce_offer,
            QuiesceAnswer: lambda _: None,  # of an offer that nobody waits for any more
            Woken: lambda _: None,
        }

    def run(self) -> None:
        inbox, engine, raft, callers, calls = self.inbox, self.engine, self.raft, self.callers, self.calls
        items = inbox.items
        while True:
            inbox.wait()
            # All that waits now, but no more: under a flood of calls the time must still be told.
            taken = [items.popleft() for _ in range(len(items))]
            if self.quiescence is not None:
                callers.untaken = iter(taken)
                taken = self.quiescence.take(taken)
                if not taken:
                    continue
            now = engine.clock()
            untaken = callers.untaken = iter(taken)
            if now - raft.now >= TICK_RESOLUTION_SECONDS:
                engine.tell_time(now)
            for item in untaken:
                kind = type(item)
                if kind is Call or kind is RemoteCall:
                    if item.kind is CallKind.READ:
                        callers.new_reads.append(item)
                    elif item.kind is CallKind.INDEX or item.kind is CallKind.READ_INDEX:
                        calls.take_index_call(item)
                    else:
                        (callers.new_writes if item.session is None else callers.new_session_writes).append(item)
                elif kind in self._take:
                    self._take[kind](item)
                else:
                    self.step(item)
                    if kind is Applied:
                        calls.run_ready_reads()
            calls.start()
            leader = raft.leadership
            if leader is not None and leader.reads_confirming and self._tick_expected_at > now + SOON_SECONDS:
                self._end_idle_pause()  # a tick asks more followers if the quickest ones keep silent
            if self.quiescence is not None:
                self._think_of_quiescence(self.quiescence)
            self.applied_is_urgent = callers.reads.waiting or raft.handed_to_app < raft.commit_index or calls.holds_back

    # What comes in

    def tick_due_seconds(self) -> float:
        """For how long no tick can change anything if nothing comes in; 0 if anything may change soon. Hub only.

        So an idle leader ticks once per heartbeat, and an idle follower with each that comes (tick_along). When a
        campaign begins is not rounded: two that see their leader end at the same moment would begin it together.
        """
        raft, now = self.raft, self.engine.clock()
        leader = raft.leadership
        interval_seconds = raft.settings.heartbeat_interval_seconds
        campaign_in_seconds = math.inf if raft.campaign_at_seconds is None else raft.campaign_at_seconds - now
        if (
            self.inbox.items
            or self.callers.any_waiting
            or self.fetch is not None
            or (raft.detector.is_gone and raft.campaign_at_seconds is None)
            or (leader.transfer is not None if leader is not None else raft.role is not Role.FOLLOWER)
        ):
            return campaign_in_seconds if campaign_in_seconds < interval_seconds / 4 else 0.0
        if leader is not None:
            heartbeats = IDLE_HEARTBEATS if self.quiescence is None else 1  # a tick sees that it may quiesce
            due_at = min(self._ticked_at + heartbeats * interval_seconds, leader.heartbeat_at_seconds)
            self._tick_expected_at = due_at
            return due_at - now
        followed_until = self._ticked_at + FOLLOWER_TICK_HEARTBEATS * interval_seconds
        suspected_from = raft.detector.heard_at_seconds + raft.detector.floor_seconds
        return min(followed_until - now, suspected_from - now, campaign_in_seconds)

    def _end_idle_pause(self) -> None:
        self._tick_expected_at = -math.inf
        self.hurry()

    def tick_along(self) -> None:
        """A heartbeat is about to turn the loop: let it tick in the same turn, if it has not done so for a while."""
        if (
            self.quiescence is None
            and self.engine.clock() - self._ticked_at >= self.raft.settings.heartbeat_interval_seconds / 2
        ):
            self.inbox.put_quietly(TICK_DUE)

    def _take_what_may_elect(self, event: PeerGone | RequestVote) -> None:
        self.step(event)
        self.hurry()  # if a campaign of ours is due now, a tick begins it

    def _take_tick(self, _: TickDue) -> None:
        self.calls.sweep_parked()
        self._administration.take_parked()
        now = self._ticked_at = self.engine.clock()
        campaign_at_seconds = self.raft.campaign_at_seconds
        if campaign_at_seconds is not None and self.raft.now < campaign_at_seconds <= now:
            self.engine.tell_time(now)
        if now - self._swept_at > SWEEP_SECONDS:
            self._swept_at = now
            self.calls.sweep()
        self.watchdog.watch_app()
        self.watchdog.watch_snapshots()
        self.observer.look(self.fetch)
        self._dispatcher.look_after()
        self._ticked = True

    @property
    def tells_receivers(self) -> bool:
        """Whether a receiver of a signal is at work, who must not keep the others: that takes ticks."""
        return self._dispatcher.telling

    def _take_index_told(self, told: IndexTold) -> None:
        self.calls.follower_reads.told(told)
        self.calls.run_ready_reads()

    def _take_quiesce_offer(self, offer: QuiesceOffer) -> None:
        self._quiesce_offers[offer.sender] = offer

    def _think_of_quiescence(self, quiescence: Quiescing) -> None:
        """After all else of a batch: who is quiescent begins nothing, and an offer that came together with its end is
        none."""
        if self._quiesce_offers:
            offers, self._quiesce_offers = self._quiesce_offers, {}
            for offer in offers.values():
                quiescence.offered(offer)
        if self._ticked:
            self._ticked = False
            quiescence.tick()

    def park_admin_request(self, admin_request: AdminRequest) -> None:
        """The leader of a moment ago leads no more: wait for the next one. Hub only."""
        if self._why_ended is not None:
            fail([admin_request], self._why_ended())
        elif admin_request.deadline <= self.engine.clock():
            fail([admin_request], NoLeader(self._why_no_leader()))
        else:
            self.callers.admin_requests_parked.append(admin_request)
            self._look_again()

    def _take_tuning(self, tuning: Tuning) -> None:
        try:
            answer, settings = tuning.change()
        except GeraftError as error:
            fail([tuning], error)
            return
        self.step(SettingsChanged(settings=settings))
        finish([tuning], [answer])

    def _take_recorded(self, event: SnapshotRecorded) -> None:
        snapshot = event.snapshot
        self.step(event)
        self._snapshot_manager.recorded(snapshot)
        log.info("%s: snapshot %d.%d is recorded, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._dispatcher.send(signals.snapshot_created, index=snapshot.index, size_bytes=snapshot.size_bytes)

    def _take_compacted(self, event: LogCompacted) -> None:
        self.step(event)
        self._dispatcher.send(signals.log_compacted, index=event.base.index)

    def app_applied(self, index: int) -> None:
        """The app has come as far as index. Any thread."""
        self.inbox.put_quietly(Applied(index=index))
        if self.applied_is_urgent:
            self.inbox.put(TICK_DUE)

    def disk_persisted(self, event: Persisted) -> None:
        """The disk has come as far as the event says. Any thread.

        Urgent only if something depends on it: an election, or a commit that lacked nothing but our own disk.
        """
        self.inbox.put_quietly(event)  # first: if the loop learns meanwhile what makes it urgent, it finds it
        raft = self.raft
        if raft.role is Role.CANDIDATE or (
            (leader := raft.leadership) is not None
            and event.last_entry is not None
            and agreed_index(raft, leader, event.last_entry.index) > raft.commit_index
        ):
            self.inbox.wake()

    def message_arrived(self, message: PeerMessage) -> None:
        """A peer's message, of any thread. An acknowledgement of what is committed can wait for other news."""
        raft = self.raft
        if (
            type(message) is AppendEntriesReply
            and message.rejected is None
            and message.match_index <= raft.commit_index
            and message.term == raft.term
            and not raft.is_transferring
            and (progress := raft.progress_of(message.sender)) is not None
            and progress.state is ReplicationState.PIPELINE
            and len(progress.inflight) <= ACKS_TO_WAIT_MAX
            and progress.next_index > raft.log.last_entry.index  # else it makes room for what is to be sent
        ):
            self.inbox.put_quietly(message)
        else:
            self.inbox.put(message)

    def park(self, calls: list[Call]) -> None:
        """Keep calls of which nothing came until a leader is known again, or their time is up. Hub only."""
        if self._why_ended is not None:
            fail(calls, self._why_ended())
        else:
            self.callers.parked += calls
            self._look_again()

    def _look_again(self) -> None:
        """The next tick looks at what is parked, so it shall come soon; who is quiescent has none until it is woken."""
        if self.quiescence is not None:
            self.inbox.put(WOKEN)
        else:
            self.hurry()

    # What goes out

    def _send(self, effect: Send) -> None:
        self._mail.send(effect.to, effect.message)

    def _apply(self, effect: Apply) -> None:
        proposals = self.callers.writes.take_until(effect.last_index)
        for batch in effect.batches:
            if batch.trace:
                self.applying.begin(batch.last_index, batch.trace)
        self._applier.queue.put(ApplyWork(effect.first_index, effect.last_index, effect.batches, proposals))

    def _fetch_snapshot(self, effect: FetchSnapshot) -> None:
        self.cancel_fetch()
        fetch = self.fetch = SnapshotFetch(effect.leader, effect.last_entry)
        self.observer.look_at_fetch(fetch)
        self._applier.queue.put(FetchWork(fetch))
        self._mail.fetch_snapshot(effect.leader, fetch)

    def cancel_fetch(self) -> None:
        """Let go of a snapshot that is on its way. Any thread."""
        fetch, self.fetch = self.fetch, None
        if fetch is not None:
            fetch.cancel()

    def _install_snapshot(self, effect: InstallSnapshot) -> None:
        self.fetch = None
        self.observer.look_at_fetch(None)  # before anybody is told that it is installed
        proposals = self.callers.writes.take_until(effect.snapshot.index)
        self._applier.queue.put(InstallWork(effect.snapshot, proposals))

    def _committed(self, effect: Committed) -> None:
        leader = self.raft.leadership
        if leader is not None and leader.heartbeat_at_seconds < self._tick_expected_at:
            self._end_idle_pause()  # it has something to tell now
        self.callers.writes.committed(effect.last_index)
        self.committing.reach(effect.last_index)
        if (timings := self.engine.timings) is not None:
            timings.commit.reach(effect.last_index)
            timings.apply.begin(effect.last_index)
        self._dispatcher.send(signals.committed, first_index=effect.first_index, last_index=effect.last_index)

    def _leader_changed(self, effect: LeaderChanged) -> None:
        self._tell_leader_changed(effect.leader)
        self.announcer.leader_changed(effect)
        if effect.leader or self.raft.is_removed:  # nobody tells one who was removed who leads now
            self.calls.unpark()
        if effect.leader:
            wanted, self.callers.leader_wanted = self.callers.leader_wanted, []
            finish(wanted, [effect.leader] * len(wanted))

    def _peers_changed(self, effect: PeersChanged) -> None:
        self._mail.set_peers(effect.addresses)

    def _removed(self, effect: Removed) -> None:
        log.warning("%s: removed from the cluster, as of entry %d", self._label, effect.index)
        self.calls.unpark()  # nobody will lead us any more

    # The end

    def end(self, unknown: BaseException, why_ended: Callable[[], BaseException], untaken: Iterable[Any]) -> None:
        """The node is done, and the loop has ended: answer every caller, once. Hub only.

        unknown: for writes that may still commit; why_ended: for everything else. untaken: what is left of the inbox.
        """
        if self._why_ended is not None:
            return
        self._why_ended = why_ended
        self.announcer.end()
        self.cancel_fetch()
        self.callers.end(unknown, why_ended(), untaken)
