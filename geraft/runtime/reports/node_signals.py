"""Sends the node's signals and log lines, for Raft events and for lasting conditions such as a slow disk."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from geraft import signals
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.core.effects import (
    Alarm,
    AlarmCause,
    ConfigurationChanged,
    LeaderChanged,
    LeaderConfirmed,
    LeaderLost,
    LogTruncated,
    Role,
    RoleChanged,
)
from geraft.core.events import ProcessHealth
from geraft.core.lease_holders import LeaseHolder
from geraft.core.membership import Member
from geraft.core.progress import FollowerProgress, ReplicationState
from geraft.errors import StorageForeign
from geraft.runtime.applying.applier import Applier
from geraft.runtime.applying.watchdog import StallHistory, Watchdog
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.log_io import LogWriter
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.loop.snapshot_handler import SnapshotHandler
from geraft.runtime.reports.readiness import Readiness
from geraft.runtime.reports.recent_commits import RecentCommits
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.threads.stalls import Stall
from geraft.threads.worker import Routine

log = Logger(__name__)


ELECTION_REASONS = ("leader_silent", "leader_gone", "no_leader", "undecided", "handed_over")
"""Reasons for which a node starts an election. Measurements explains them."""

OTHER_HISTORY_ADVICE = (
    "A member was probably started from an old disk image or copy. This node has erased nothing, and its data directory"
    " may hold the only copy of acknowledged writes: keep it. To read its data, run geraft recover on a copy of it"
    ' (docs/operations/recovery.md, "A node has writes that its cluster lacks")'
)


class RaftSignals:
    """Sends signals and log lines for changes of role, leader and members. For the node loop only.

    elections: number of elections in which this node was a candidate, by reason. leader_changes: how often the node
    learned of another leader. leaderless_since: the time at which the node lost its leader, or began to run without
    one; infinite while it has a leader. first_commit_index: the commit index at the node's start.
    on_conflict: a callback that is called before the node stops because its log contradicts the leader's.
    """

    def __init__(
        self, driver: RaftDriver, dispatcher: SignalDispatcher, label: str, on_conflict: Callable[[], None]
    ) -> None:
        self._on_conflict = on_conflict
        self._driver = driver
        self._dispatcher = dispatcher
        self._label = label
        self._alarms = AlarmLog(label, driver.clock)
        self._leader_id = ""  # as last reported
        self._members = ", ".join(sorted(driver.raft.configuration.members))  # as last reported
        self._configuration = driver.raft.configuration
        self._why_campaign = "no_leader"
        self.elections = dict.fromkeys(ELECTION_REASONS, 0)
        self.leader_changes = 0
        self.first_commit_index = driver.raft.commit_index
        self.leaderless_since = math.inf
        driver.add_handlers(
            {
                RoleChanged: self._role_changed,
                LeaderConfirmed: self._leader_confirmed,
                LeaderLost: self._leader_lost,
                ConfigurationChanged: self._configuration_changed,
                LogTruncated: self._truncated_to,
                Alarm: self._alarm,
            }
        )

    def restart_leaderless_time(self) -> None:
        """Count the time without a leader from now on."""
        self.leaderless_since = math.inf if self._leader_id else self._driver.clock()

    def leaderless_seconds(self) -> float:
        """Return for how long the node has been running without a leader. Any thread."""
        return max(self._driver.clock() - self.leaderless_since, 0.0)

    def _role_changed(self, effect: RoleChanged) -> None:
        log.info("%s: %s -> %s in term %d", self._label, effect.old.value, effect.new.value, effect.term)
        if effect.new is Role.PRE_CANDIDATE:
            if effect.old is Role.CANDIDATE:
                self._why_campaign = "undecided"
            elif self._driver.raft.watch.detector.has_exited:
                self._why_campaign = "leader_gone"
            else:
                self._why_campaign = "leader_silent" if self._leader_id else "no_leader"
        elif effect.new is Role.CANDIDATE:
            self.elections["handed_over" if self._driver.raft.campaign.forced_by else self._why_campaign] += 1
        self._dispatcher.send(
            signals.role_changed, old_role=effect.old.value, new_role=effect.new.value, term=effect.term
        )

    def leader_changed(self, effect: LeaderChanged) -> None:
        """Report a new leader. Called by PeerHandler, which handles the effect itself."""
        log.event("%s: %s leads term %d", self._label, effect.leader or "no known node", effect.term)
        self._leader_id = effect.leader
        self.restart_leaderless_time()
        self.leader_changes += bool(effect.leader)
        self._dispatcher.send(signals.leader_changed, leader_id=effect.leader, term=effect.term)

    def _leader_confirmed(self, effect: LeaderConfirmed) -> None:
        self._dispatcher.send(signals.leader_confirmed, term=effect.term)

    def _leader_lost(self, effect: LeaderLost) -> None:
        self._dispatcher.send(signals.leader_lost, term=effect.term, seconds_left=effect.seconds_left)

    def end(self) -> None:
        """Send the signal leader_lost if this node is the leader. Call this when the node stops."""
        leader = self._driver.raft.leadership
        if leader is not None and leader.exclusive_configuration_index:
            seconds_left = max(leader.exclusive_until_seconds - self._driver.clock(), 0.0)
            self._leader_lost(LeaderLost(term=leader.term, seconds_left=seconds_left))

    def _configuration_changed(self, effect: ConfigurationChanged) -> None:
        def addresses(members: Iterable[Member]) -> dict[str, str]:
            return {member.id: member.address for member in members}

        before, self._configuration = self._configuration, effect.configuration
        if before == effect.configuration and before.has_read_leases != effect.configuration.has_read_leases:
            return  # the members are the same
        members = ", ".join(sorted(effect.configuration.members))
        if members != self._members:
            log.event("%s: the members are %s", self._label, members)
            self._members = members
        self._dispatcher.send(
            signals.configuration_changed,
            voters=addresses(effect.configuration.voters),
            learners=addresses(effect.configuration.learners),
            outgoing=addresses(effect.configuration.outgoing),
            index=effect.index,
        )

    def _truncated_to(self, effect: LogTruncated) -> None:
        log.info("%s: entries after %d.%d were replaced by the leader's", self._label, *effect.last)

    def _alarm(self, effect: Alarm) -> None:
        if effect.cause is AlarmCause.OTHER_HISTORY:
            # The exception ends the node loop, so that no further message of this leader changes the log.
            raise self.begin_conflict(effect.message)
        self._alarms.report(effect.message)

    def begin_conflict(self, reason: str) -> StorageForeign:
        """Prepare the node's stop because its log contradicts the leader's, and return the error for that stop."""
        self._on_conflict()
        return StorageForeign(f"{reason}. {OTHER_HISTORY_ADVICE}")


ALARMS_MAX = 20
ALARM_PERIOD_SECONDS = 60.0


class AlarmLog:
    """Logs protocol violations of other servers. Logs at most ALARMS_MAX per period, as a faulty sender may never
    stop."""

    def __init__(self, label: str, clock: Callable[[], float]) -> None:
        self._label = label
        self._clock = clock
        self._count = 0
        self._until = 0.0

    def report(self, message: str) -> None:
        now = self._clock()
        if now >= self._until:
            self._count, self._until = 0, now + ALARM_PERIOD_SECONDS
        self._count += 1
        if self._count <= ALARMS_MAX:
            log.error("%s: %s", self._label, message)
        if self._count == ALARMS_MAX:
            log.error("%s: further alarms are not logged for up to %.0f s", self._label, self._until - now)


TICK_PAUSE_SECONDS_MAX = 0.5
"""Longest normal gap between two ticks. A longer gap counts as a pause of this process, not as a slow disk."""


class StallReporter:
    """Counts the stalls that the stall detector finds, and sends a signal for each."""

    def __init__(self, stalls: StallHistory, dispatcher: SignalDispatcher, clock: Callable[[], float]) -> None:
        self._stalls = stalls
        self._dispatcher = dispatcher
        self._clock = clock

    def stalled(self, stall: Stall) -> None:
        """Report a stall of a hub or of the process. On the stall detector's thread."""
        self._stalls.note(self._clock(), stall.seconds)
        self._dispatcher.send(signals.hub_stalled, what=stall.what, seconds=stall.seconds, stack=stall.stack)


class ConditionMonitor:
    """Polls the conditions that have no event of their own, and reports changes as signals and to the core.

    At each tick it checks the app, the disk, followers that catch up, slow holders of read leases, a snapshot that is
    being fetched, stalls of the process and blocked receivers of signals. For the node loop only.

    free_space: a callback that is called with each measurement of the disk.
    """

    def __init__(
        self,
        driver: RaftDriver,
        dispatcher: SignalDispatcher,
        watchdog: Watchdog,
        readiness: Readiness,
        applier: Applier,
        log_writer: LogWriter,
        snapshots: SnapshotHandler,
        stalls: StallHistory,
        disk: DiskReserve,
        free_space: Callable[[], None],
        label: str,
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._dispatcher = dispatcher
        self._watchdog = watchdog
        self._readiness = readiness
        self._applier = applier
        self._log_writer = log_writer
        self._snapshots = snapshots
        self._stalls = stalls
        self._disk = disk
        self._free_space = free_space
        self._label = label
        self.lease_requested = False
        """Whether a caller has asked for the remaining time of the exclusive lease. Any thread may set this.

        The caller is expected to ask again, so the leader keeps its lease alive from then on.
        """
        self.recent_commits = RecentCommits()
        self._health = ProcessHealth()
        self._behind: set[str] = set()  # followers that lag
        self._refused_until: dict[str, float] = {}  # the end of each holder's last reported refusal
        self._committed = 0  # commit index at the last tick
        self._looked_at = 0.0  # time of the last tick during a write
        self._write_since: float | None = None  # start of that write
        self._write_seconds = 0.0
        self._stuck = False  # whether apply_stuck was sent

    def look(self) -> None:
        """Run the checks of a tick, and report what has changed since the last one."""
        self._watchdog.watch_app()
        self._watchdog.watch_snapshots()
        self._readiness.check()
        self.recent_commits.note(self._raft.now, self._raft.commit_index)
        if self._raft.leadership is not None:
            self._check_followers(self._raft.leadership.progress)
            self._check_holders(self._raft.leadership.holders.by_id)
        elif self._behind:
            self._behind.clear()
        self._snapshots.report_fetch_progress()
        if self._raft.applying or self._stuck:
            self._check_app()
        since = self._log_writer.busy_since()
        if since is not None:
            self._check_disk(since)
        if self._disk.is_due(self._driver.clock()):
            self._log_writer.queue.put(Routine(self._disk.measure))
            self._free_space()
        self._check_process()
        leader = self._raft.leadership
        self._dispatcher.serve_late_receivers(is_lease_guaranteed=leader is not None and leader.exclusive_lease_in_use)
        self._dispatcher.replace_blocked_thread()

    def _check_process(self) -> None:
        """Report stalls, free space, the need for a lease and an unreachable leader to the core, if they have
        changed."""
        stalls, disk = self._stalls.is_starved(self._driver.clock()), self._disk.report
        works = self.lease_requested or self._dispatcher.has_receivers(signals.leader_confirmed, signals.leader_lost)
        known, unreachable = self._health, self._readiness.leader_to_replace
        health = ProcessHealth(
            starved=stalls or disk.is_using_reserve,
            needs_exclusive_lease=works,
            unreachable_leader=unreachable,
            disk_space=disk,
        )
        if health != known:
            if unreachable and unreachable != known.unreachable_leader:
                log.warning("%s: can't connect to the leader %s, and asks it to hand over", self._label, unreachable)
            if stalls and not known.starved:
                log.warning("%s: this process stalls repeatedly: another server is to lead", self._label)
            self._health = health
            self._driver.step(health)

    def _check_followers(self, followers: dict[str, FollowerProgress]) -> None:
        behind, committed = self._behind, self._committed
        for id, progress in followers.items():
            if progress.state is not ReplicationState.PIPELINE:
                behind.add(id)
            elif id in behind and progress.match_index >= committed:
                behind.discard(id)
                self._dispatcher.send(signals.peer_caught_up, peer=id, index=progress.match_index)
        self._committed = self._raft.commit_index

    def _check_holders(self, holders: dict[str, LeaseHolder]) -> None:
        """Log a warning for each new refusal of a read lease."""
        for id, holder in holders.items():
            seconds = holder.refused_until_seconds - self._raft.now
            if seconds > 0 and self._refused_until.get(id) != holder.refused_until_seconds:
                self._refused_until[id] = holder.refused_until_seconds
                log.warning(
                    "%s: %s has held writes up, and gets no read lease for %.0f s. Unless it is down, check its disk,"
                    " stalls of its process, and the network",
                    self._label,
                    id,
                    seconds,
                )

    def _check_app(self) -> None:
        seconds = self._watchdog.app_silent_seconds
        if seconds < time_limits.slow_app_seconds:
            self._stuck = False
        elif not self._stuck:
            self._stuck = True
            error = self._watchdog.apply_error
            self._dispatcher.send(signals.apply_stuck, index=self._applier.position, seconds=seconds, error=error)

    def _check_disk(self, since: float) -> None:
        now = self._driver.clock()
        passed_seconds, self._looked_at = now - self._looked_at, now
        if since != self._write_since:
            self._write_since, self._write_seconds = since, 0.0
            return
        before = self._write_seconds
        self._write_seconds += min(passed_seconds, TICK_PAUSE_SECONDS_MAX)
        if before < time_limits.slow_disk_seconds <= self._write_seconds:
            size_bytes = self._log_writer.writes_bytes
            self._dispatcher.send(signals.disk_slow, seconds=self._write_seconds, size_bytes=size_bytes)
