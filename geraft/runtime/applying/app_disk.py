"""AppDisk: commits the state of an app to its own disk, and resumes from it if the log continues that state."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from google.protobuf.message import DecodeError

from geraft.app import DiskRaftApp
from geraft.common.logs import Logger
from geraft.core.entries import EntryBatch, EntryId
from geraft.core.log import Log
from geraft.errors import Refused, StorageCorrupt, StorageForeign
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.cluster_state import ClusterState
from geraft.runtime.applying.retries import Retrier
from geraft.storage.base import StoredState

log = Logger(__name__)

POSITION = "position"
SESSIONS = "sessions/"
"""Prefix of the names of the records that the app stores on its disk for the node.

These records hold the last applied entry and the parts of the ClusterState.
"""


class AppDiskState(NamedTuple):
    """The state that was found on the app's own disk.

    last_entry: the last entry that the state includes.
    sessions: the encoded ClusterState after that entry.
    """

    last_entry: EntryId
    sessions: bytes


class AppDisk:
    """Stores the node's records together with the state of a DiskRaftApp. Use it only on the applier's thread.

    The log and its snapshots can always rebuild the state. So the state on disk is used only if it certainly belongs to
    this log: the state was written by a node with the same log store, and the log has the state's last entry.

    label: the node's name in log messages.
    """

    def __init__(self, app: DiskRaftApp, retrier: Retrier, label: str) -> None:
        self._app = app
        self._retrier = retrier
        self._label = label
        self._store_id = ""
        self._opened = False
        self._records: Mapping[str, bytes] = {}  # from open_app() until open() has used them
        self._batch: EntryBatch | None = None  # the batch that is being applied
        self._previous_batch: EntryBatch | None = None
        self._after_commit: Callable[[int], None] | None = None

    def open_app(self) -> None:
        """Open the app, unless it is open."""
        if not self._opened:
            self._opened = True
            self._records = self._app.open()

    def open(self, state: StoredState) -> AppDiskState | None:
        """Return the state on the app's disk if the node can resume from it; None if the app needs a snapshot or the
        whole log.

        Raises StorageForeign if the state belongs to another log. Raises StorageCorrupt if the state includes entries
        that the log has lost and that no other voter holds. Continuing without these entries would silently lose
        acknowledged writes.
        """
        assert state.identity is not None
        self._store_id = state.identity.store_id
        self.open_app()
        records, self._records = self._records, {}
        if POSITION not in records:
            return None
        position = _decoded(records)
        reached = EntryId(position.last_entry.term, position.last_entry.index)
        if position.store_id != self._store_id:
            raise StorageForeign(
                f"the app's own state, up to entry {reached.index}, comes from another log than this node's: restore"
                " the log that belongs to the state, which may be the only copy of your data. If that log is lost,"
                ' see "The state on disk does not fit the Raft log" in docs/operations/troubleshooting.md'
            )
        held = Log(base=state.base, last_entry=state.last_entry, terms=state.terms, configurations=state.configurations)
        if reached.index > held.last_entry.index and held.configuration.voter_ids == {state.identity.node_id}:
            raise StorageCorrupt(
                f"the app's own state reaches entry {reached.index}, but the log ends at {held.last_entry.index}, and"
                " no other voter has the rest: restore the complete log. If that log is lost,"
                ' see "The state on disk does not fit the Raft log" in docs/operations/troubleshooting.md'
            )
        why_not = _why_log_does_not_continue(reached, held, state)
        if why_not:
            log.warning("%s: the app's own state reaches entry %d.%d, %s", self._label, *reached, why_not)
            return None
        parts = (part for name, part in sorted(records.items()) if name.startswith(SESSIONS))
        return AppDiskState(reached, b"".join(parts))

    def begin_batch(self, batch: EntryBatch) -> None:
        """Note the batch that is applied next, for commit_preceding()."""
        self._previous_batch = self._batch
        self._batch = batch

    def after_next_commit(self, callback: Callable[[int], None]) -> None:
        """Have the next commit() call the callback with the committed index. It replaces an earlier callback."""
        self._after_commit = callback

    def commit(self, last_entry: EntryId, cluster_state: ClusterState) -> None:
        """Commit the state after last_entry atomically, and retry while the app raises. Raises Stopped."""
        self._retrier.call("commit", self._prepare_commit(last_entry, cluster_state), last_entry.index)
        callback = self._after_commit
        if callback is not None:
            self._after_commit = None
            callback(last_entry.index)

    def commit_without_retries(self, last_entry: EntryId, cluster_state: ClusterState) -> None:
        """Commit the state after last_entry atomically. Exceptions of the app propagate."""
        self._prepare_commit(last_entry, cluster_state)()

    def commit_preceding(self, index: int, cluster_state: ClusterState) -> None:
        """Commit all entries before index, which is in the current batch. Raises Stopped.

        Before a failed entry is retried, this frees memory that the entry may need.
        """
        last_entry = self._entry_before(index)
        if last_entry is None:
            return
        self._retrier.call("commit", self._prepare_commit(last_entry, cluster_state), last_entry.index)
        cluster_state.track_changes()  # the retried entry will change the table again

    def _entry_before(self, index: int) -> EntryId | None:
        """Return the entry before index; None if it is neither in the current batch nor in the previous one."""
        if self._batch is not None and index > self._batch.first_index:
            return EntryId(self._batch.term, index - 1)
        if self._previous_batch is not None and self._previous_batch.last_index == index - 1:
            return self._previous_batch.last_entry
        return None

    def _prepare_commit(self, last_entry: EntryId, cluster_state: ClusterState) -> Callable[[], None]:
        """Return a function that calls the app's commit() for the state after last_entry.

        If the returned function raises, it may be called again.
        """
        position = pb.AppPosition(
            last_entry=pb.EntryId(term=last_entry.term, index=last_entry.index), store_id=self._store_id
        )
        records: dict[str, bytes | None] = {SESSIONS + name: part for name, part in cluster_state.changes().items()}
        records[POSITION] = position.SerializeToString()
        return partial(self._write, records, last_entry.index)

    def _write(self, records: Mapping[str, bytes | None], index: int) -> None:
        try:
            self._app.commit(records, index)
        except Refused as refused:  # callers of process_write would take it for an answer
            raise RuntimeError(f"the app's commit must not raise Refused: {refused}") from refused

    def close(self) -> None:
        if self._opened:
            self._opened = False
            self._app.close()


def _decoded(records: Mapping[str, bytes]) -> pb.AppPosition:
    try:
        return pb.AppPosition.FromString(records[POSITION])
    except DecodeError as error:
        raise StorageCorrupt(
            f"the records that the app's open returned differ from those passed to its commit: {error}"
        ) from None


def _why_log_does_not_continue(reached: EntryId, held: Log, state: StoredState) -> str:
    """Return why the log can't be applied on top of a state whose last entry is `reached`; "" if it can."""
    if reached.index > held.last_entry.index:
        return (
            f"but the log ends at {held.last_entry.index}: the app returns to the state of the log, and gets the rest"
            " from the leader again"
        )
    if reached.index < held.base.index:
        return f"but the log begins after {held.base.index}: the app gets the newest snapshot"
    if held.term_at(reached.index) != reached.term:
        return f"but the log has entry {reached.index} of another term: the state is rebuilt from the log"
    if state.snapshots and reached.index < state.snapshots[-1].index:
        return f"which is older than the newest snapshot, {state.snapshots[-1].index}: the app gets that"
    return ""
