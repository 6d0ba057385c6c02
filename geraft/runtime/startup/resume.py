"""How a node resumes from its store: it opens the store, restores the app, and derives the first state of the core."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from geraft.app import RaftApp, overrides_state_hash
from geraft.core.entries import NO_TIME
from geraft.core.parts.app import StateCheckMode
from geraft.core.snapshots import Snapshot
from geraft.runtime.applying.applier import Applier
from geraft.runtime.clock_anchor import ClockAnchorFile
from geraft.runtime.commit_record import CommitRecord
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.extension import NodeExtension
from geraft.runtime.log_io import read_log
from geraft.runtime.loop.raft_driver import time_of_last_entry
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager
from geraft.storage.base import RaftStorage, StoredState


class StoreOpener:
    """Opens and closes the store of one node. Call its methods on the log writer's thread.

    is_open: whether this node has the store open. Any thread may read it.
    log_time: the log time of the last entry when the store was opened.
    """

    def __init__(self, storage: RaftStorage, disk: DiskReserve, anchor: ClockAnchorFile, commits: CommitRecord) -> None:
        self._storage = storage
        self._disk = disk
        self._anchor = anchor
        self._commits = commits
        self.is_open = False
        self.log_time = NO_TIME

    def open(self) -> StoredState:
        """Open the store, measure the free space of its disk, and return its state."""
        state = self._storage.open()
        self.is_open = True
        self._disk.measure()
        self.log_time = time_of_last_entry(self._storage, state)
        self._anchor.load(state)
        self._commits.load(state)
        return state

    def close(self) -> None:
        """Close the store, but only if this node opened it. Otherwise another node may be using it."""
        if self.is_open:
            self.is_open = False
            self._storage.close()


def restore_app(
    state: StoredState,
    storage: RaftStorage,
    extension: NodeExtension,
    applier: Applier,
    snapshot_manager: SnapshotManager,
) -> Snapshot | None:
    """Restore the app from its own disk or files, or else from the newest readable snapshot. On the applier's thread.

    Return the newest snapshot that is not newer than the restored state.
    """
    skipped = extension.before_restore(state, partial(read_log, storage))
    if applier.resume_from_app_disk(state):
        return snapshot_manager.keep(state)
    if not skipped and (resumed := extension.resume(state, partial(read_log, storage))):
        applier.resume_after(resumed.last_index, resumed.sessions)
        snapshot = snapshot_manager.keep(state)
        snapshot_manager.schedule_first(resumed.log_bytes)
        return snapshot
    snapshot = snapshot_manager.recover(state, skipped)
    snapshot_manager.schedule_first()
    applier.resume_from_snapshot(snapshot)
    return snapshot


def usable_snapshots(state: StoredState, restored: Snapshot | None) -> list[Snapshot]:
    """Return the recorded snapshots that are not newer than the app's state. restored: the result of restore_app."""
    if restored is None:
        return []
    return [snapshot for snapshot in state.snapshots if snapshot.index <= restored.index]


def edited_index_at_start(applied_index: int, feed_indexes: Iterable[int]) -> int:
    """Return the entry up to which followers get a snapshot, as the app's code may have been edited since the stop.

    That is the last applied entry, unless a feed needs earlier entries: a feed must not lose entries at each restart.
    The first entry is always withheld, so a new member, which has no feed yet, starts from a snapshot.
    """
    return min([applied_index, *(max(index, 1) for index in feed_indexes)])


def state_check_mode(app: RaftApp, *, is_advisory: bool) -> StateCheckMode:
    """Return how the states of the members are compared. is_advisory: whether the app has only a default hash."""
    if is_advisory:
        return StateCheckMode.ADVISORY
    return StateCheckMode.BINDING if overrides_state_hash(app) else StateCheckMode.NONE
