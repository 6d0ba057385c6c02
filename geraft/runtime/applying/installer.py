"""Installer: replaces the app's state as a whole, at the start and with a snapshot of the leader."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.core.snapshots import Snapshot
from geraft.errors import Refused, StorageCorrupt, StorageForeign
from geraft.runtime.applying.app_disk import AppDisk
from geraft.runtime.applying.batches import BatchApplier
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.applying.pauses import Stopped
from geraft.runtime.applying.progress import Progress
from geraft.runtime.applying.read_gate import ReadGate
from geraft.runtime.applying.retries import Retrier
from geraft.runtime.reads.recent_entries import RecentEntries
from geraft.runtime.snapshots.fetch_room import FetchRoom, NoRoomToFetch
from geraft.runtime.snapshots.snapshot_fetch import FetchCancelled, SnapshotFetch
from geraft.storage.base import StoredState

log = Logger(__name__)

NO_ROOM_SECONDS = 1.0
"""Pause after a snapshot that did not fit. The leader reads and sends several megabytes for each attempt."""


class Installer:
    """Resumes from a stored state, and stores and installs fetched snapshots. Use it only on the applier's thread.

    app_disk: the app's own disk; None if it has none.
    on_replaced: a callback that is called when a fetched snapshot has replaced the state, before that is committed
    to the app's disk and reported.
    pause: a function that sleeps for so many seconds, and raises Stopped.
    label: the node's name in log messages.
    """

    def __init__(
        self,
        app: RaftApp,
        *,
        app_disk: AppDisk | None,
        batches: BatchApplier,
        progress: Progress,
        recent: RecentEntries,
        retrier: Retrier,
        read_gate: ReadGate,
        links: NodeLinks,
        on_replaced: Callable[[], None],
        pause: Callable[[float], None],
        label: str,
    ) -> None:
        self._app = app
        self._app_disk = app_disk
        self._batches = batches
        self._progress = progress
        self._recent = recent
        self._retrier = retrier
        self._read_gate = read_gate
        self._on_replaced = on_replaced
        self._label = label
        self._links = links
        self._pause = pause
        self.room: FetchRoom | None = None
        """The guard of the node's disk space; None in a replay."""
        self._fetch_error = ""  # of the last failed fetch

    def resume_from_app_disk(self, state: StoredState) -> bool:
        """Resume from the state on the app's own disk. Return False if there is no state that fits this log."""
        found = self._app_disk.open(state) if self._app_disk is not None else None
        if found is None:
            return False
        self.resume_after(found.last_entry.index, found.sessions)
        return True

    def resume_after(self, index: int, sessions: bytes) -> None:
        """Continue after this entry, whose state the app has. sessions: the encoded ClusterState after it."""
        self._progress.reset_to(index)
        self._batches.restore(sessions, index)

    def resume_from_snapshot(self, snapshot: Snapshot) -> None:
        """Continue after a snapshot that the app has installed at the start. Exceptions of the app propagate."""
        self.resume_after(snapshot.index, snapshot.sessions)
        if self._app_disk is not None:
            self._app_disk.commit_without_retries(snapshot.last_entry, self._batches.cluster_state)

    def install(self, snapshot: Snapshot) -> None:
        """Replace the state with a fetched snapshot, and retry while the app raises.

        Raises Stopped; the next start then installs the snapshot again. Raises StorageCorrupt and StorageForeign, as
        the same bytes would fail at every attempt.
        """
        self._read_gate.before_installation()
        replace_state = partial(self._replace_state, snapshot)
        self._retrier.call("install_snapshot", replace_state, snapshot.index, final=(StorageCorrupt, StorageForeign))
        self._on_replaced()
        cluster_state = self._batches.cluster_state
        if self._app_disk is not None:
            self._app_disk.commit(snapshot.last_entry, cluster_state)
        self._read_gate.open()
        self._progress.reset_to(snapshot.index)
        log.info("%s: installed snapshot %d.%d, %d bytes", self._label, *snapshot.last_entry, snapshot.size_bytes)
        self._batches.deadlines.report(cluster_state.time.entry)  # the log time has changed with the snapshot
        self._links.events.applied(snapshot.index)
        self._links.events.installed(snapshot)
        self._recent.wake()

    def _replace_state(self, snapshot: Snapshot) -> None:
        """Make one attempt to install the snapshot. After a failure, the state may be neither the old nor the new."""
        try:
            if self.room is None:
                self._app.install_snapshot(snapshot.index)
            else:
                self.room.install(snapshot, self._pause)
            self._recent.forget()
            self._batches.restore(snapshot.sessions, snapshot.index)
        except BaseException as error:
            self._read_gate.close()
            if isinstance(error, Refused):  # the retrier would take it for a result
                raise RuntimeError(f"a snapshot can't be refused: {error}") from error
            raise

    def save_fetched(self, fetch: SnapshotFetch) -> Snapshot | None:
        """Store a snapshot while it arrives. Return the snapshot, or None if the fetch failed.

        This blocks the applier, which has nothing to apply until the snapshot is complete.
        """
        self._links.snapshots.on_fetch_started(fetch.last_entry.index)
        try:
            snapshot = fetch.save(partial(self._save, fetch))
        except Exception as error:
            self._links.snapshots.discard(fetch.last_entry.index, fetched=True)
            if isinstance(error, FetchCancelled):
                log.info("%s: fetching snapshot %d.%d was cancelled", self._label, *fetch.last_entry)
            else:
                self._report_failed_fetch(fetch, error)
            return None
        self._links.events.fetched(fetch, snapshot)
        return snapshot

    def _save(self, fetch: SnapshotFetch, chunks: Iterator[bytes], index: int) -> None:
        if self.room is None:
            self._app.save_snapshot(chunks, index)
        else:
            assert fetch.snapshot is not None, "the record comes first"
            self.room.save(fetch.snapshot, chunks)

    def _report_failed_fetch(self, fetch: SnapshotFetch, error: Exception) -> None:
        """End the fetch, and report its failure after a pause, which delays the next attempt."""
        fetch.cancel()
        fetch.error = str(error)
        level = logging.INFO if fetch.error == self._fetch_error else logging.WARNING  # retries repeat the error
        self._fetch_error = fetch.error
        message = "%s: snapshot %d.%d could not be fetched from %s: %s"
        log.log(level, message, self._label, *fetch.last_entry, fetch.leader, error)
        with contextlib.suppress(Stopped):
            if isinstance(error, NoRoomToFetch):
                self._pause(NO_ROOM_SECONDS)
            else:
                self._retrier.pause_once()
        self._links.events.fetched(fetch, None)
