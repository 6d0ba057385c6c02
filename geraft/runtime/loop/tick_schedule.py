"""TickSchedule: when the node loop needs its next tick, so that an idle node seldom wakes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import gevent
from gevent.hub import Waiter

from geraft.common.no_ops import do_nothing
from geraft.core.effects import Role
from geraft.core.quiescence import IDLE_HEARTBEATS
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.loop_events import TICK_DUE, WAKE_UP
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.loop.snapshot_handler import SnapshotHandler
from geraft.threads.inbox import Inbox

EARLY_TICK_SECONDS = 0.006
"""Delay of a tick that tick_now() requests. Because of the delay, several requests in a row cause only one tick."""
COMMIT_NOTICE_SECONDS = 0.003
"""Time after a commit at which the leader sends a commit notice, if no further append has followed.

Followers normally learn the commit index from the next append. A commit notice is an append without entries. A follower
does not wait for it if a read needs an entry, but asks the leader at once. Groups of a RaftHost send no commit notices,
so their followers wait for the next append or heartbeat.
"""
SERIES_SECONDS = 0.025
"""Maximum time between two commits that count as a series of writes, and the delay of the commit notice in a series.

In a series, the next append will probably carry the commit index. The longer delay avoids needless notices, even on a
busy machine.
"""
HOLDER_NOTICE_SECONDS = 0.001
"""Delay of the commit notice while followers hold read leases. Conflicting reads ask the leader until it arrives."""
HOLDER_GAP_SECONDS = 0.015
"""Shortest time between two commits at which holders get that early notice. In a denser series the next entry would
soon stop their local reads again, and the notices cost a tenth of the rate of writes."""
FOLLOWER_TICK_HEARTBEATS = 5
"""Time after which an idle follower ticks if it receives no heartbeats, in heartbeat intervals."""


class TickSchedule:
    """Estimates for the ticker when the next tick is due, and corrects the estimate after events. Hub only."""

    def __init__(self, driver: RaftDriver, inbox: Inbox, callers: WaitingCallers, snapshots: SnapshotHandler) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._inbox = inbox
        self._callers = callers
        self._snapshots = snapshots
        self.may_quiesce = False
        self.ticked_at = -math.inf
        self.expected_at = -math.inf
        """Time of an idle leader's next tick, as last estimated."""
        self._waiter: Any = None  # set while the ticker sleeps
        self.restart_notice_timer: Callable[[float], None] = do_nothing
        """Function that schedules one CommitNoticeDue after the given seconds.

        It does nothing for groups of a RaftHost, because commit notices would double their messages.
        """
        self._committed_at = -math.inf

    def due_seconds(self) -> float:
        """Return the seconds until the next tick is needed if no event arrives; 0 if a tick may be needed at any
        time.

        An idle leader thus ticks once per heartbeat, and an idle follower ticks when a heartbeat arrives
        (tick_with_heartbeat). The time until a campaign is returned exactly, not rounded to the tick interval.
        Otherwise two followers that lose their leader at the same moment would campaign at the same moment.
        """
        raft, now = self._raft, self._driver.clock()
        leader = raft.leadership
        interval_seconds = raft.settings.heartbeat_interval_seconds
        campaign_in_seconds = math.inf if raft.campaign.at_seconds is None else raft.campaign.at_seconds - now
        if (
            self._inbox.items
            or self._callers.any_waiting
            or self._snapshots.fetch is not None
            or (raft.watch.detector.has_exited and raft.campaign.at_seconds is None)
            or (leader.transfer is not None if leader is not None else raft.role is not Role.FOLLOWER)
        ):
            return campaign_in_seconds if campaign_in_seconds < interval_seconds / 4 else 0.0
        if leader is not None:
            heartbeats = 1 if self.may_quiesce else IDLE_HEARTBEATS  # quiescence begins in a tick
            due_at = min(self.ticked_at + heartbeats * interval_seconds, leader.heartbeat_at_seconds)
            self.expected_at = due_at
            return due_at - now
        followed_until = self.ticked_at + FOLLOWER_TICK_HEARTBEATS * interval_seconds
        suspected_from = raft.watch.detector.heard_at_seconds + raft.watch.detector.floor_seconds
        return min(followed_until - now, suspected_from - now, campaign_in_seconds)

    def sleep(self, seconds: float) -> None:
        """Sleep for the time given, or until shortly after tick_now. For the ticker's greenlet."""
        hub = gevent.get_hub()
        waiter = self._waiter = Waiter(hub)
        timer = hub.loop.timer(seconds)
        timer.start(waiter.switch, False)
        try:
            hurried = waiter.get()
        finally:
            self._waiter = None
            timer.stop()
            timer.close()
        if hurried:
            gevent.sleep(EARLY_TICK_SECONDS)

    def tick_now(self) -> None:
        """End the ticker's sleep early. Call this after an event that may need a tick sooner than last estimated."""
        if self._waiter is not None:
            self._waiter.hub.loop.run_callback(self._waiter.switch, True)

    def delay_commit_notice(self) -> None:
        """Schedule a commit notice, replacing any notice scheduled earlier. Call this when the leader's whole log is
        committed."""
        before, self._committed_at = self._committed_at, self._driver.clock()
        leader = self._raft.leadership
        gap_seconds = self._committed_at - before
        if gap_seconds >= HOLDER_GAP_SECONDS and leader is not None and leader.holders.has_leases(self._raft.now):
            self.restart_notice_timer(HOLDER_NOTICE_SECONDS)
            return
        is_series = gap_seconds < SERIES_SECONDS
        self.restart_notice_timer(SERIES_SECONDS if is_series else COMMIT_NOTICE_SECONDS)

    def end_idle_pause(self) -> None:
        """Make an idle leader tick now, instead of at the scheduled time expected_at."""
        self.expected_at = -math.inf
        self.tick_now()

    def tick_with_heartbeat(self) -> None:
        """Add a tick to the turn of the loop in which a heartbeat is handled, unless the last tick was recent."""
        if (
            not self.may_quiesce
            and self._driver.clock() - self.ticked_at >= self._raft.settings.heartbeat_interval_seconds / 2
        ):
            self._inbox.put_without_waking(TICK_DUE)

    def tick_soon(self) -> None:
        """Cause a tick soon, so that parked calls are checked. This wakes a quiescent node."""
        if self.may_quiesce:
            self._inbox.put(WAKE_UP)
        else:
            self.tick_now()
