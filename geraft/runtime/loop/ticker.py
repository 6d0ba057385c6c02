"""Ticker: gives the node loop its ticks, and detects a hanging write to the log store."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

import gevent

from geraft.config import Config
from geraft.core.events import CommitNoticeDue
from geraft.errors import StorageFailed
from geraft.runtime.log_io import LogWriter
from geraft.runtime.loop.loop_events import TICK_DUE, WAKE_UP
from geraft.runtime.loop.tick_schedule import TickSchedule
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.stalls import WatchedHub

LATE_SECONDS = 0.5
"""Maximum normal delay of a tick. A longer delay counts as a pause of this process, not as a slow disk."""

TIMER_TOLERANCE_SECONDS = 0.001
"""Margin that is added to the sleep before a tick. Without it a timer could fire slightly early, and the tick would
have no effect."""
SLOWEST_BYTES_PER_SECOND = 1024 * 1024
"""Lowest assumed write rate of a disk. A large write gets extra time at this rate before it counts as hanging."""


class Ticker:
    """Puts ticks into the node loop's inbox, up to four per heartbeat interval.

    The ticker runs as a greenlet of the node, or is called by a SharedTicker. It hardly ever has to wake an idle
    follower, which ticks whenever a heartbeat wakes its loop (TickSchedule.tick_with_heartbeat).

    stalled: a callback that is called once if a write to the store hangs.
    pulse: the object through which the ticker shows the stall detector that the hub is running.
    """

    def __init__(
        self,
        inbox: Inbox,
        log_writer: LogWriter,
        schedule: TickSchedule,
        *,
        interval_seconds: float,
        stall_seconds: float,
        stalled: Callable[[BaseException], None],
        pulse: WatchedHub,
    ) -> None:
        self.pulse = pulse
        self._schedule = schedule
        self._inbox = inbox
        self._log_writer = log_writer
        self.interval_seconds = interval_seconds
        self.stall_seconds = stall_seconds
        self._stalled = stalled
        self._ticked_at = monotonic()
        self._write_since: float | None = None  # start of the write that was running at the last tick
        self._write_seconds = 0.0  # how long it has run, without pauses of this process

    def tune(self, config: Config) -> None:
        """Apply changed settings."""
        self.interval_seconds = config.heartbeat_interval_seconds / 4
        self.stall_seconds = config.storage_stall_seconds
        self.pulse.allow_pause(config.acceptable_pause_seconds)

    def run(self) -> None:
        while True:
            due_seconds = self._schedule.due_seconds()
            seconds = due_seconds + TIMER_TOLERANCE_SECONDS if due_seconds > 0 else self.interval_seconds
            self.pulse.beat(seconds)
            self._schedule.sleep(seconds)
            if not self.tick():
                return
            gevent.sleep(0)  # lets the node loop run first, as it determines when the next tick is due

    def tick(self) -> bool:
        """Tick if a tick is due, and check the current write to the store. Return False if that write hangs. Hub
        only.

        Pauses of this process or its machine are not counted in the duration of the write.
        """
        if self._schedule.due_seconds() <= 0:
            self._inbox.put(TICK_DUE)
        now = monotonic()
        passed_seconds, self._ticked_at = now - self._ticked_at, now
        since = self._log_writer.busy_since()
        if since is None or since != self._write_since:
            self._write_since, self._write_seconds = since, 0.0
            return True
        self._write_seconds += min(passed_seconds, 2 * self.interval_seconds + LATE_SECONDS)
        if self._write_seconds > self.stall_seconds + self._log_writer.writes_bytes / SLOWEST_BYTES_PER_SECOND:
            why = self._log_writer.storage_warning
            message = f"a write to the log store has hung for {now - since:.1f} s"
            self._stalled(StorageFailed(f"{message}: {why}" if why else message))
            return False
        return True

    def wake(self) -> None:
        """Wake the quiescent node. Hub only."""
        self._inbox.put(WAKE_UP)

    def crashed(self, error: BaseException) -> None:
        """Stop the node because its ticker has failed. Without ticks, time would stand still for the core."""
        self._stalled(error)


class CommitNoticeTimer:
    """One-shot timer that puts CommitNoticeDue into the inbox. Each call of restart() replaces the earlier delay.
    Hub only."""

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._loop: Any = gevent.get_hub().loop
        self._timer: Any = None

    def restart(self, seconds: float) -> None:
        self.stop()
        self._timer = self._loop.timer(seconds)
        self._timer.start(self._inbox.put, CommitNoticeDue(), update=True)

    def stop(self) -> None:
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.stop()
            timer.close()


class SharedTicker:
    """Ticks all nodes of a process at the same moments, so that their heartbeats are sent together. Hub only."""

    def __init__(self, interval_seconds: float) -> None:
        self.pulse: WatchedHub | None = None
        """The object through which the ticker shows the stall detector that the hub is running; None before the
        start."""
        self.interval_seconds = interval_seconds
        self._tickers: set[Ticker] = set()
        self._wake_at: dict[Ticker, float] = {}
        self._alarms: list[tuple[float, int, Ticker]] = []  # heap of wake-up times; may contain outdated ones
        self._count = 0

    def add(self, ticker: Ticker) -> None:
        self._tickers.add(ticker)
        self._wake_at.pop(ticker, None)

    def wake_in(self, ticker: Ticker, seconds: float) -> None:
        """Wake the quiescent node of `ticker` after the given seconds, unless its regular ticks resume earlier."""
        self._count += 1
        at = self._wake_at[ticker] = monotonic() + seconds
        heapq.heappush(self._alarms, (at, self._count, ticker))

    def _wake_due_nodes(self) -> None:
        now = monotonic()
        while self._alarms and self._alarms[0][0] <= now:
            at, _, ticker = heapq.heappop(self._alarms)
            if self._wake_at.get(ticker) == at:
                del self._wake_at[ticker]
                ticker.wake()

    def discard(self, ticker: Ticker) -> None:
        """Stop ticking a node that is quiescent or has ended. May be repeated."""
        self._tickers.discard(ticker)
        self._wake_at.pop(ticker, None)

    def run(self) -> None:
        while True:
            if self.pulse is not None:
                self.pulse.beat(self.interval_seconds)
            gevent.sleep(self.interval_seconds)
            if self._alarms:
                self._wake_due_nodes()
            for ticker in list(self._tickers):
                try:
                    goes_on = ticker.tick()
                except Exception as error:  # concerns one node; the others need their ticks
                    goes_on = False
                    ticker.crashed(error)
                if not goes_on:
                    self._tickers.discard(ticker)
