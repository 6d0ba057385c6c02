"""Turns passing time into ticks, and watches for a disk that hangs."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

import gevent
from gevent.hub import Waiter

from geraft.config import Config
from geraft.errors import StorageFailed
from geraft.runtime.log_io import LogWriter
from geraft.runtime.news import TICK_DUE, WOKEN
from geraft.threads.inbox import Inbox
from geraft.threads.native import monotonic
from geraft.threads.stalls import Pulse

LATE_SECONDS = 0.5
"""A tick may be so late; what is more was a pause of ours."""

SURELY_SECONDS = 0.001
"""A timer may end so much too early, and the tick would change nothing."""
HURRY_SECONDS = 0.006
"""Who hurries again and again gets a tick after so long each time."""
SLOWEST_BYTES_PER_SECOND = 1024 * 1024
"""A disk that writes large entries no slower than this does not hang."""


class Ticker:
    """Ticks the node loop, up to a few times per heartbeat. due_seconds: says how long no tick can change anything.
    stalled: told once, when a write to the store hangs. pulse: shows that the hub turns.

    Runs by itself, or is asked to tick by whoever does so for many nodes at a time. An idle follower ticks in the turns
    of the loop that heartbeats cause (NodeLoop.tick_along): so it wakes once for each, and hardly ever for us.
    """

    def __init__(
        self,
        inbox: Inbox,
        log_writer: LogWriter,
        *,
        interval_seconds: float,
        stall_seconds: float,
        stalled: Callable[[BaseException], None],
        pulse: Pulse,
        due_seconds: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.pulse = pulse
        self._due_seconds = due_seconds
        self._inbox = inbox
        self._log_writer = log_writer
        self.interval_seconds = interval_seconds
        self.stall_seconds = stall_seconds
        self._stalled = stalled
        self._ticked_at = monotonic()
        self._write_since: float | None = None  # of the write that ran at the last tick
        self._write_seconds = 0.0  # how long we have seen it run
        self._waiter: Any = None  # of the greenlet that runs, while it sleeps

    def tune(self, config: Config) -> None:
        """Go by other settings from now on."""
        self.interval_seconds = config.heartbeat_interval_seconds / 4
        self.stall_seconds = config.storage_stall_seconds
        self.pulse.bear(config.acceptable_pause_seconds)

    def run(self) -> None:
        while True:
            due_seconds = self._due_seconds()
            seconds = due_seconds + SURELY_SECONDS if due_seconds > 0 else self.interval_seconds
            self.pulse.beat(seconds)
            self._sleep(seconds)
            if not self.tick():
                return
            gevent.sleep(0)  # the loop has its turn first, and knows then when the next tick is due

    def _sleep(self, seconds: float) -> None:
        """So long, or until a moment after hurry()."""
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
            gevent.sleep(HURRY_SECONDS)

    def hurry(self) -> None:
        """Something has come that ticks must look at soon. Hub only."""
        if self._waiter is not None:
            self._waiter.hub.loop.run_callback(self._waiter.switch, True)

    def tick(self) -> bool:
        """False once the store hangs. Hub only.

        Time in which we did not run ourselves is no fault of the disk: this process was halted, or its machine slept.
        """
        if self._due_seconds() <= 0:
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
            told = f"a write to the log store has hung for {now - since:.1f} s"
            self._stalled(StorageFailed(f"{told}: {why}" if why else told))
            return False
        return True

    def wake(self) -> None:
        """End the quiescence of its node. Hub only."""
        self._inbox.put(WOKEN)

    def crashed(self, error: BaseException) -> None:
        """Somebody else could not make us tick: the node would never learn again what time it is."""
        self._stalled(error)


class SharedTicker:
    """Ticks for all nodes of a process at the same moments, so that their heartbeats leave together. Hub only."""

    def __init__(self, interval_seconds: float) -> None:
        self.pulse: Pulse | None = None
        """Shows that the hub turns, once there is one."""
        self._interval_seconds = interval_seconds
        self._tickers: set[Ticker] = set()
        self._wake_at: dict[Ticker, float] = {}
        self._alarms: list[tuple[float, int, Ticker]] = []  # a heap of all that were set, also those of no use any more
        self._count = 0

    def add(self, ticker: Ticker) -> None:
        self._tickers.add(ticker)
        self._wake_at.pop(ticker, None)

    def wake_in(self, ticker: Ticker, seconds: float) -> None:
        """Wake its node, which is quiescent, after so long, unless it is added before."""
        self._count += 1
        at = self._wake_at[ticker] = monotonic() + seconds
        heapq.heappush(self._alarms, (at, self._count, ticker))

    def _ring(self) -> None:
        now = monotonic()
        while self._alarms and self._alarms[0][0] <= now:
            at, _, ticker = heapq.heappop(self._alarms)
            if self._wake_at.get(ticker) == at:
                del self._wake_at[ticker]
                ticker.wake()

    def discard(self, ticker: Ticker) -> None:
        """Its node is quiescent, or is gone; again is no error."""
        self._tickers.discard(ticker)
        self._wake_at.pop(ticker, None)

    def run(self) -> None:
        while True:
            if self.pulse is not None:
                self.pulse.beat(self._interval_seconds)
            gevent.sleep(self._interval_seconds)
            if self._alarms:
                self._ring()
            for ticker in list(self._tickers):
                try:
                    goes_on = ticker.tick()
                except Exception as error:  # of one node: time goes on for the others
                    goes_on = False
                    ticker.crashed(error)
                if not goes_on:
                    self._tickers.discard(ticker)
