"""Tells receivers of signals, and Raft, what nobody else says: what lasts, and what ends without a word."""

from __future__ import annotations

from geraft import signals
from geraft.common.logs import Logger
from geraft.core.events import Circumstances
from geraft.core.progress import Progress, ReplicationState
from geraft.runtime.applier import Applier
from geraft.runtime.log_io import LogWriter
from geraft.runtime.raft_driver import Engine
from geraft.runtime.signal_dispatcher import Dispatcher
from geraft.runtime.snapshot_fetch import SnapshotFetch
from geraft.runtime.stalls import Stalls
from geraft.runtime.watchdog import APP_SLOW_SECONDS, Watchdog

log = Logger(__name__)

DISK_SLOW_SECONDS = 1.0
"""So long a write to the log store may take before it is told of."""
LOOK_SECONDS_MAX = 0.5
"""More time between two looks was a pause of our own, and no fault of the disk's."""


class Observer:
    """Looks at each tick, on the node loop."""

    def __init__(
        self,
        engine: Engine,
        dispatcher: Dispatcher,
        watchdog: Watchdog,
        applier: Applier,
        log_writer: LogWriter,
        stalls: Stalls,
        label: str,
    ) -> None:
        self._engine = engine
        self._raft = engine.raft
        self._dispatcher = dispatcher
        self._watchdog = watchdog
        self._applier = applier
        self._log_writer = log_writer
        self._stalls = stalls
        self._label = label
        self.lease_asked = False
        """Whether somebody has asked for how long we are the only leader: he will ask again. Set by any thread."""
        self._circumstances = Circumstances()
        self._behind: set[str] = set()  # followers that lack entries
        self._committed = 0  # at the last look
        self._looked_at = 0.0  # while a write ran
        self._write_since: float | None = None  # of the write that ran then
        self._write_seconds = 0.0
        self._fetch: SnapshotFetch | None = None  # that ran then
        self._fetched_bytes = 0  # what was told of it
        self._stuck = False  # whether that was told of the app

    def look(self, fetch: SnapshotFetch | None) -> None:
        """Tell what has changed since the last look. fetch: the snapshot that is on its way here, if one is."""
        if self._raft.leadership is not None:
            self._look_at_followers(self._raft.leadership.progress)
        elif self._behind:
            self._behind.clear()
        if fetch is not None or self._fetch is not None:
            self.look_at_fetch(fetch)
        if self._raft.applying or self._stuck:
            self._look_at_app()
        since = self._log_writer.busy_since()
        if since is not None:
            self._look_at_disk(since)
        self._look_around()

    def _look_around(self) -> None:
        """Tell Raft how things stand in this process, if that has changed."""
        works = self.lease_asked or self._dispatcher.listened(signals.leader_confirmed, signals.leader_lost)
        starved = self._stalls.come_again(self._engine.clock())
        known = self._circumstances
        if (known.starved, known.leader_works) != (starved, works):
            if starved:
                log.warning("%s: this process stands still again and again: another server shall lead", self._label)
            self._circumstances = Circumstances(starved=starved, leader_works=works)
            self._engine.step(self._circumstances)

    def _look_at_followers(self, followers: dict[str, Progress]) -> None:
        behind, committed = self._behind, self._committed
        for id, progress in followers.items():
            if progress.state is not ReplicationState.PIPELINE:
                behind.add(id)
            elif id in behind and progress.match_index >= committed:
                behind.discard(id)
                self._dispatcher.send(signals.peer_caught_up, peer=id, index=progress.match_index)
        self._committed = self._raft.commit_index

    def look_at_fetch(self, fetch: SnapshotFetch | None) -> None:
        """Also when one begins: it may end before the next look."""
        for one in (self._fetch, fetch):  # the last bytes of one that ended count, too
            if one is not None and one.offset != self._fetched_bytes:
                self._fetched_bytes = one.offset
                self._dispatcher.send(
                    signals.snapshot_fetch,
                    leader_id=one.leader,
                    index=one.last_entry.index,
                    fetched_bytes=one.offset,
                    size_bytes=one.size_bytes,
                )
            if one is not fetch:
                self._fetched_bytes = 0
        self._fetch = fetch

    def _look_at_app(self) -> None:
        seconds = self._watchdog.app_silent_seconds
        if seconds < APP_SLOW_SECONDS:
            self._stuck = False
        elif not self._stuck:
            self._stuck = True
            error = self._watchdog.apply_error
            self._dispatcher.send(signals.apply_stuck, index=self._applier.position, seconds=seconds, error=error)

    def _look_at_disk(self, since: float) -> None:
        now = self._engine.clock()
        passed_seconds, self._looked_at = now - self._looked_at, now
        if since != self._write_since:
            self._write_since, self._write_seconds = since, 0.0
            return
        before = self._write_seconds
        self._write_seconds += min(passed_seconds, LOOK_SECONDS_MAX)
        if before < DISK_SLOW_SECONDS <= self._write_seconds:
            size_bytes = self._log_writer.writes_bytes
            self._dispatcher.send(signals.disk_slow, seconds=self._write_seconds, size_bytes=size_bytes)
