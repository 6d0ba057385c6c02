"""Notices an app that is stuck and a snapshot that can't be read, and has another server lead if that helps."""

from __future__ import annotations

from geraft.calls.requests import Transfer
from geraft.common.logs import Logger
from geraft.core.effects import Role
from geraft.core.events import TransferRequested
from geraft.core.progress import ReplicationState
from geraft.runtime.applier import Applier
from geraft.runtime.callers import Callers
from geraft.runtime.raft_driver import Engine
from geraft.runtime.snapshot_manager import SnapshotManager

log = Logger(__name__)

SNAPSHOT_AGAIN_SECONDS = 5.0
"""While the newest snapshot can't be read, the app is asked for another one after so long; each failure doubles it."""
SNAPSHOT_AGAIN_SECONDS_MAX = 300.0
APP_SLOW_SECONDS = 5.0
"""For so long an app may be with one entry before we say that it hangs."""


class Watchdog:
    """Looks at each tick. apply_stuck_seconds: for so long a leader's app may be stuck; 0 for ever."""

    def __init__(
        self,
        engine: Engine,
        callers: Callers,
        applier: Applier,
        snapshot_manager: SnapshotManager,
        *,
        apply_stuck_seconds: float,
        label: str,
    ) -> None:
        self._engine = engine
        self._raft = engine.raft
        self._callers = callers
        self._applier = applier
        self._snapshot_manager = snapshot_manager
        self.apply_stuck_seconds = apply_stuck_seconds
        self._label = label
        self._app_at = 0  # the entry that the app had when it last got on
        self._app_got_on_at = engine.clock()
        self._hand_over_at = 0.0  # not earlier, if the app is stuck
        self._make_snapshot_at = engine.clock() + SNAPSHOT_AGAIN_SECONDS  # if the newest can't be read then

    @property
    def apply_error(self) -> str:
        """What keeps the app from getting on, "" if it is well. Any thread."""
        error = self._applier.apply_error
        if not error and (silent_seconds := self.app_silent_seconds) >= APP_SLOW_SECONDS:
            error = f"the app has had entry {self._applier.position} for {silent_seconds:.0f} s"
            if why := self._applier.why_silent:
                error += f": {why}"
        return error

    @property
    def state_error(self) -> str:
        """Why nothing may be answered from the app's state, "" if all is well. Any thread."""
        return self._applier.state_error

    @property
    def app_silent_seconds(self) -> float:
        """For how long the app has not got on with what it was given; 0 if it has nothing to do. Any thread."""
        return max(self._engine.clock() - self._app_got_on_at, 0.0) if self._raft.applying else 0.0

    def woken(self) -> None:
        """The node has been quiescent: that the app had nothing to do meanwhile does not mean that it is stuck."""
        self._app_got_on_at = self._engine.clock()

    def watch_app(self) -> None:
        """As a leader whose app is stuck, by an exception or a call that hangs: let one lead whose app is not."""
        now = self._engine.clock()
        at = self._applier.position
        if not self._raft.applying or at != self._app_at:
            self._app_at, self._app_got_on_at = at, now
            self._hand_over_at = 0.0
            return
        stuck_seconds = now - self._app_got_on_at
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
            "%s: the app has been stuck at entry %d for %.1f s: looking for a voter whose app is past it, to lead",
            self._label,
            at,
            stuck_seconds,
        )
        self._let_another_lead(applied_index=at)

    def watch_snapshots(self) -> None:
        """While the newest snapshot can't be read, and no other could be made: ask the app again.

        A leader whose follower needs one meanwhile hands over: the others have snapshots of their own.
        """
        now, raft = self._engine.clock(), self._raft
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
            sentence = "%s: %s can't catch up, as no snapshot can be read or made here: looking for a voter to lead"
            log.error(sentence, self._label, " and ".join(waiting))
            self._let_another_lead()
        self._snapshot_manager.make()

    def _let_another_lead(self, applied_index: int = 0) -> None:
        token = next(self._engine.tokens)
        self._callers.transfers[token] = Transfer("")
        self._engine.step(TransferRequested(token=token, applied_index=applied_index))
