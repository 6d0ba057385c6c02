"""Checkpoints: lets a node with full snapshots start without reading all its data (docs/internals/hazards.md, rule 49).

A full snapshot is due only when the log has grown by its size. So a start from it reads the snapshot, all pages, and a
log of up to that size. A checkpoint holds the structures and the roots of the synced page stores, and is made often.
It replaces neither a snapshot nor any part of the log: a node that can't use it starts from its snapshot.

A node makes a checkpoint when it stops, and whenever its log has grown by compaction_log_bytes or by the size of its
structures, whichever is larger. It keeps none on a nearly full disk, or with snapshots in another place. After a
start from a checkpoint, the node verifies its snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from geraft.common.logs import Logger
from geraft.errors import StorageCorrupt, StorageError
from geraft.pages.app import DatabasesApp
from geraft.pages.fallback import ReadLog
from geraft.pages.snapshots.checkpoint_file import CheckpointFiles, Position
from geraft.runtime.extension import ResumedState

if TYPE_CHECKING:
    from geraft.core.snapshots import Snapshot
    from geraft.runtime.node_view import NodeView
    from geraft.storage.base import StoredState

log = Logger(__name__)

STOP_BYTES = 2**20
"""A stopping node makes a checkpoint if that spares its next start reading this size."""
READ_BYTES = 2**20
"""Size of the log that a starting node reads at once."""
RETRY_LOOKS = 60
"""Number of looks between a failed checkpoint and the next attempt."""


class Checkpoints:
    """Makes, deletes and restores the checkpoint of one node. Use it on the applier's thread."""

    _node: NodeView

    def __init__(self, app: DatabasesApp) -> None:
        self._app = app
        self._files = CheckpointFiles(app.databases_directory)
        self._stored: Position | None = None
        """The position of the checkpoint that this process has restored or made last."""
        self._may_have_others = True
        self._looks_left = 0

    # The start

    def resume(self, state: StoredState, read_log: ReadLog) -> ResumedState | None:
        """Restore the app from the checkpoint. Return None if there is no usable one."""
        for index in self._files.indexes()[-1:]:
            try:
                position, reference = self._files.open(index)
                _check_history(position, state, read_log)
                _check_unsuspected(position, state, read_log)
                self._app.install_checkpoint(reference, position.entry_index)
            except Exception as error:  # the start from the snapshot reports whatever matters
                log.info("checkpoint %d is not used, so the start reads the snapshot and the log: %s", index, error)
            else:
                self._stored = position
                return ResumedState(position.entry_index, position.sessions, position.log_bytes)
        return None

    def connect(self, node: NodeView) -> None:
        self._node = node

    # The running node

    def look(self) -> None:
        """Delete a checkpoint that is useless or in the way, and begin a new one if it is due. Call this once a
        second, after DatabasesApp.maintain_files."""
        snapshots = self._node.snapshots
        if snapshots.is_storing:
            return
        is_useful = self._valid() and not self._is_suspected() and self._app.may_keep_checkpoint()
        if self._stored is not None and not is_useful:
            self._stored, self._may_have_others = None, True
        self._delete_others()
        self._looks_left -= 1
        if self._looks_left < 0 and self._is_due(snapshots.log_bytes_min) and (store := self._begin()):
            snapshots.store_in_background(store)

    def discard(self) -> None:
        """Delete the checkpoint, as the state may have been wrong when it was made."""
        if not self._node.snapshots.is_storing:
            self._may_have_others |= self._stored is not None
            self._stored = None
            self._delete_others()

    def is_due_at_stop(self) -> bool:
        """Any thread."""
        return self._is_due(min(STOP_BYTES, self._node.snapshots.log_bytes_min))

    def make_at_stop(self) -> None:
        """Make a checkpoint if one is due. No other thread may be storing a snapshot."""
        if self.is_due_at_stop() and (store := self._begin()):
            store()

    def _is_suspected(self) -> bool:
        """Return whether the state may be wrong in a way that a start from the snapshot and the log would correct."""
        return self._node.applier.suspected_index > self._node.snapshots.newest_index

    def _valid(self) -> Position | None:
        """Return the position of the checkpoint, unless the node has got another snapshot since."""
        stored = self._stored
        return stored if stored is not None and stored.snapshot == _name_of(self._node.snapshots.newest) else None

    def _is_due(self, bytes_min: int) -> bool:
        """Return whether a new checkpoint saves at least this size, and no less than it writes."""
        snapshots = self._node.snapshots
        if not snapshots.is_automatic or self._is_suspected():
            return False
        valid = self._valid()
        log_bytes = snapshots.uncovered_bytes - (valid.log_bytes if valid is not None else 0)
        return self._app.wants_checkpoint(log_bytes, bytes_min, has_one=valid is not None)

    def _begin(self) -> Callable[[], None] | None:
        """Copy the state, and return the function that stores it in any thread; None if that is not possible now."""
        applier, snapshots = self._node.applier, self._node.snapshots
        index = applier.last_whole_index
        if index != applier.applied_index or applier.apply_error or not applier.time.elapsed_us:
            return None
        position = Position(
            store_id=self._node.raft.store_id,
            entry_index=index,
            entry_time=applier.time,
            snapshot=_name_of(snapshots.newest),
            log_bytes=snapshots.uncovered_bytes if index > snapshots.newest_index else 0,
            sessions=applier.cluster_state.encode(),
        )
        try:
            save = self._app.copy_checkpoint(partial(self._files.save, position))
        except Exception as error:
            self._note_failure(error)
            return None
        return None if save is None else partial(self._store, position, save)

    def _store(self, position: Position, save: Callable[[], None]) -> None:
        try:
            save()
        except Exception as error:
            self._note_failure(error)
        else:
            self._stored = position
        self._may_have_others = True
        self._delete_others()

    def _note_failure(self, error: Exception) -> None:
        self._looks_left = RETRY_LOOKS
        log.info("%s has made no checkpoint, so its next start may take longer: %s", self._node.label, error)

    def _delete_others(self) -> None:
        if self._may_have_others:
            kept_index = self._stored.entry_index if self._stored is not None else 0
            with suppress(StorageError):  # the next look tries again
                self._files.delete_all_but(kept_index)
                self._may_have_others = False
            if not kept_index:
                self._app.kept_snapshots.forget_checkpoint()


def _name_of(snapshot: Snapshot | None) -> tuple[int, int]:
    return (0, 0) if snapshot is None else (snapshot.index, snapshot.checksum)


def _check_history(position: Position, state: StoredState, read_log: ReadLog) -> None:
    """Raise StorageError unless the newest snapshot and the log of this store lead to the checkpoint."""
    if state.identity is None or position.store_id != state.identity.store_id:
        raise StorageCorrupt("it belongs to another log store")
    if position.snapshot != _name_of(state.snapshots[-1] if state.snapshots else None):
        raise StorageCorrupt("the node has got another snapshot since")
    index = position.entry_index
    if not state.base.index <= position.snapshot[0] <= index <= state.last_entry.index:
        raise StorageCorrupt("the log does not reach from the snapshot to its entry")
    if index > position.snapshot[0] and read_log(index, index, 1)[0].time != position.entry_time:
        raise StorageCorrupt("the log has another entry at its index")


def _check_unsuspected(position: Position, state: StoredState, read_log: ReadLog) -> None:
    """Raise StorageError if a check of whole states follows the checkpoint, because its state may then be wrong."""
    index = position.entry_index
    while index < state.last_entry.index:
        batches = read_log(index + 1, state.last_entry.index, READ_BYTES)
        if any(batch.check is not None and batch.check.full for batch in batches):
            raise StorageCorrupt("the hashes of the nodes' states have differed since")
        index = batches[-1].last_entry.index
