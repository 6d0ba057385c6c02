"""SnapshotHandler: carries out the core's effects about snapshots, and tracks the one that is being fetched."""

from __future__ import annotations

from geraft import signals
from geraft.common.logs import Logger
from geraft.core.effects import (
    CancelFetch,
    CreateSnapshot,
    DiscardSnapshot,
    FailProbation,
    FetchSnapshot,
    InstallSnapshot,
)
from geraft.core.events import LogCompacted, SnapshotRecorded
from geraft.runtime.applying.applier import Applier, FetchWork, InstallWork
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import PeerTransport, RaftDriver
from geraft.runtime.reports.signal_dispatcher import SignalDispatcher
from geraft.runtime.snapshots.snapshot_fetch import SnapshotFetch
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager

log = Logger(__name__)


class SnapshotHandler:
    """Carries out the core's effects about snapshots. For the node loop only.

    fetch: the snapshot that is being fetched from the leader, if any.
    """

    def __init__(
        self,
        driver: RaftDriver,
        callers: WaitingCallers,
        transport: PeerTransport,
        applier: Applier,
        snapshot_manager: SnapshotManager,
        dispatcher: SignalDispatcher,
        label: str,
    ) -> None:
        self._driver = driver
        self._callers = callers
        self._transport = transport
        self._applier = applier
        self._snapshot_manager = snapshot_manager
        self._dispatcher = dispatcher
        self._label = label
        self.fetch: SnapshotFetch | None = None
        self._reported_fetch: SnapshotFetch | None = None
        self._fetched_bytes = 0  # as last reported
        driver.add_handlers(
            {
                CreateSnapshot: lambda _: snapshot_manager.make(),
                DiscardSnapshot: lambda effect: snapshot_manager.discard(effect.index, fetched=effect.fetched),
                FailProbation: lambda _: applier.run_soon(applier.fail_probation),
                FetchSnapshot: self._fetch_snapshot,
                CancelFetch: lambda _: self.cancel_fetch(),
                InstallSnapshot: self._install_snapshot,
            }
        )

    def take_recorded(self, event: SnapshotRecorded) -> None:
        snapshot = event.snapshot
        self._driver.step(event)
        self._snapshot_manager.recorded(snapshot)
        log.info("%s: snapshot %d.%d is recorded, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._dispatcher.send(signals.snapshot_created, index=snapshot.index, size_bytes=snapshot.size_bytes)

    def take_compacted(self, event: LogCompacted) -> None:
        self._driver.step(event)
        self._dispatcher.send(signals.log_compacted, index=event.base.index)

    def _fetch_snapshot(self, effect: FetchSnapshot) -> None:
        self.cancel_fetch()
        fetch = self.fetch = SnapshotFetch(effect.leader, effect.last_entry)
        self.report_fetch_progress()
        self._applier.queue.put(FetchWork(fetch))
        self._transport.fetch_snapshot(effect.leader, fetch)

    def cancel_fetch(self) -> None:
        """Cancel the fetch of a snapshot, if there is one. Any thread."""
        fetch, self.fetch = self.fetch, None
        if fetch is not None:
            fetch.cancel()

    def _install_snapshot(self, effect: InstallSnapshot) -> None:
        self.fetch = None
        self.report_fetch_progress()  # before the signal snapshot_installed
        proposals = self._callers.writes.take_until(effect.snapshot.index)
        self._applier.queue.put(InstallWork(effect.snapshot, proposals))

    def report_fetch_progress(self) -> None:
        """Send the signal snapshot_fetch.

        Called at each tick, and also when a fetch begins, as the fetch may end before the next tick.
        """
        fetch = self.fetch
        # The previous one may have received its last bytes since the last report.
        for one in (self._reported_fetch, fetch):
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
        self._reported_fetch = fetch
