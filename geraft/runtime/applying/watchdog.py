"""Detects a stuck app, an unreadable snapshot and repeated stalls of the process, so that another server can lead."""

from __future__ import annotations

from collections import deque

from geraft.calls.requests import TransferRequest
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.core.effects import Role
from geraft.core.events import TransferRequested
from geraft.core.progress import ReplicationState
from geraft.runtime.applying.applier import Applier
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager

log = Logger(__name__)


SNAPSHOT_AGAIN_SECONDS = 5.0
"""Interval at which the app is asked for a new snapshot while the newest is unreadable. Doubles with each failure."""
SNAPSHOT_AGAIN_SECONDS_MAX = 300.0

STUCK_SECONDS = 60.0
"""Time for which the app must be stuck at an entry before the status gives advice on an entry that no node can
apply."""
BLOCKING_SECONDS = 0.5
"""Time for which the app must be stuck at an entry before the status sends waiting reads to other members."""


class Watchdog:
    """Checks the app and the snapshots at each tick.

    apply_stuck_seconds: how long a leader's app may be stuck before the node transfers leadership; 0 for no limit.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        applier: Applier,
        snapshot_manager: SnapshotManager,
        *,
        apply_stuck_seconds: float,
        label: str,
    ) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._callers = callers
        self._applier = applier
        self._snapshot_manager = snapshot_manager
        self.apply_stuck_seconds = apply_stuck_seconds
        self._label = label
        self._app_at = 0  # the entry at which the app made its last progress
        self._app_progress_at = driver.clock()
        self._hand_over_at = 0.0  # earliest time of the next transfer because of a stuck app
        # Time of the next request for a snapshot, made if the newest one is unreadable.
        self._make_snapshot_at = driver.clock() + SNAPSHOT_AGAIN_SECONDS

    @property
    def apply_error(self) -> str:
        """Why the app makes no progress, "" if it does. Any thread."""
        error, silent_seconds = self._applier.apply_error, self.app_silent_seconds
        if not error and silent_seconds >= time_limits.slow_app_seconds:
            error = f"the app has been working on entry {self._applier.position} for {silent_seconds:.0f} s"
            if why := self._applier.stall_reason:
                error += f": {why}"
        if error and silent_seconds >= STUCK_SECONDS and (stuck_advice := self._applier.stuck_advice):
            error += f". {stuck_advice}"
        return error

    @property
    def is_blocking_reads(self) -> bool:
        """Whether the app has stalled, and the running queries seem to wait for it. Any thread."""
        return self.app_silent_seconds >= BLOCKING_SECONDS and self._applier.read_gate.are_all_behind_applier()

    @property
    def state_error(self) -> str:
        """Why the app's state is in quarantine, "" if it is not. Any thread."""
        return self._applier.state_error

    @property
    def app_silent_seconds(self) -> float:
        """How long the app has made no progress with its entries; 0 if it has none to apply. Any thread."""
        return max(self._driver.clock() - self._app_progress_at, 0.0) if self._raft.applying else 0.0

    def reset_app_timer(self) -> None:
        """Restart the timer of the app's progress. Call this after quiescence, during which the app had nothing to
        apply.
        """
        self._app_progress_at = self._driver.clock()

    def watch_app(self) -> None:
        """Transfer leadership if this leader's app is stuck in an exception or a hanging call."""
        now = self._driver.clock()
        at = self._applier.position
        if not self._raft.applying or at != self._app_at:
            self._app_at, self._app_progress_at = at, now
            self._hand_over_at = 0.0
            return
        stuck_seconds = now - self._app_progress_at
        if (
            not self.apply_stuck_seconds
            or stuck_seconds < self.apply_stuck_seconds
            or now < self._hand_over_at
            or self._raft.role is not Role.LEADER
            or self._raft.is_transferring
        ):
            return
        self._hand_over_at = now + self.apply_stuck_seconds
        log.error(
            "%s: the app has been stuck at entry %d for %.1f s: looking for a voter with a more advanced app to lead%s",
            self._label,
            at,
            stuck_seconds,
            f". {stuck_advice}" if (stuck_advice := self._applier.stuck_advice) else "",
        )
        self._transfer_leadership(applied_index=at)

    def watch_snapshots(self) -> None:
        """Ask the app for a new snapshot while the newest one is unreadable.

        Transfer leadership if a follower needs a snapshot meanwhile, because the other voters have snapshots of their
        own.
        """
        now, raft = self._driver.clock(), self._raft
        if not self._snapshot_manager.lacks_newest:
            self._make_snapshot_at = now + SNAPSHOT_AGAIN_SECONDS
            return
        if now < self._make_snapshot_at:
            return
        failures = self._snapshot_manager.failures
        self._make_snapshot_at = now + min(SNAPSHOT_AGAIN_SECONDS * 2.0**failures, SNAPSHOT_AGAIN_SECONDS_MAX)
        followers = raft.leadership.progress if raft.leadership is not None else {}
        waiting = [id for id, progress in followers.items() if progress.state is ReplicationState.SNAPSHOT]
        has_older = raft.snapshot is not None and raft.snapshot.index >= raft.log.base.index
        if waiting and failures and not has_older and not raft.is_transferring:
            message = "%s: %s can't catch up, as no snapshot can be read or made here: looking for a voter to lead"
            log.error(message, self._label, " and ".join(waiting))
            self._transfer_leadership()
        self._snapshot_manager.make()

    def _transfer_leadership(self, applied_index: int = 0) -> None:
        token = next(self._driver.tokens)
        self._callers.transfers[token] = TransferRequest("")
        self._driver.step(TransferRequested(token=token, applied_index=applied_index))


STALL_LIMIT = 3
"""Number of stalls within STALL_WINDOW_SECONDS after which a leader transfers leadership."""
STALL_WINDOW_SECONDS = 30.0
STALL_RECOVERY_SECONDS = 60.0
"""Time without a stall after which a server may lead again. The long delay keeps leadership from moving back and
forth."""


class StallHistory:
    """Counts stalls of the process and its hub. Any thread may add a stall, and the node loop evaluates them.

    count: the number of stalls since the node was created.
    seconds: the total duration of these stalls.
    """

    def __init__(self) -> None:
        self.count = 0
        self.seconds = 0.0
        self._recent: deque[float] = deque(maxlen=STALL_LIMIT)  # times of the last stalls
        self._is_starved = False

    def note(self, now: float, seconds: float) -> None:
        self.count += 1
        self.seconds += seconds
        self._recent.append(now)

    def is_starved(self, now: float) -> bool:
        """Whether the process has stalled so often lately that it should not lead."""
        if not self.count:
            return False
        recent = [*self._recent]
        if self._is_starved:
            self._is_starved = now - recent[-1] < STALL_RECOVERY_SECONDS
        else:
            self._is_starved = len(recent) == STALL_LIMIT and now - recent[0] < STALL_WINDOW_SECONDS
        return self._is_starved
