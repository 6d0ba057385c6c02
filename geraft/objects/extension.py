"""ObjectExtension: the hooks by which a node keeps an edit of a replicated class from changing the results of old log
entries. A node calls these hooks in addition to the methods of RaftApp.

The user may edit the class between two starts. So the node records the outcome of each entry, and compares its replay
with that record. It also makes a snapshot when it is idle or stops, so that the edited class need not apply old
entries.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from geraft.app import RaftApp
from geraft.common.no_ops import return_false
from geraft.errors import Refused, StorageError
from geraft.objects.registry import schema_checksums
from geraft.objects.state_machine.user_class import UserClassChecks
from geraft.runtime.extension import NodeExtension

if TYPE_CHECKING:
    from geraft.calls.requests import Call
    from geraft.core.entries import EntryBatch
    from geraft.objects.idle_snapshots import IdleSnapshots
    from geraft.objects.outcome_record import OutcomeRecord
    from geraft.runtime.node_view import NodeView
    from geraft.runtime.reports.status import NodeStatus
    from geraft.storage.base import StoredState


class ObjectExtension(NodeExtension):
    """The extension of an ObjectApp. NodeExtension documents the hooks.

    It records nothing if the class has no code of the user, or if the node has no directory.

    outer: the app that the node runs. The class is checked only if `outer.app` is the ObjectApp. A wrapper that hides
    it may lack what the checks need, such as copy_snapshot.
    """

    _node: NodeView
    _idle_snapshots: IdleSnapshots

    def __init__(self, checks: UserClassChecks, outer: object) -> None:
        self._checks = checks
        self._record: OutcomeRecord | None = None
        adapted = getattr(outer, "app", None) if isinstance(outer, RaftApp) else None
        self._is_checked = getattr(adapted, "_geraft_user_class", None) is checks
        self._has_user_app = not all(type(app).__module__.startswith("geraft.") for app in (outer, adapted))
        self.app_name = f"object {checks.object_name}" if self._is_checked else ""
        self.is_editable = self._is_checked and checks.has_user_code
        self.is_hidden = checks.has_user_code and not self._is_checked
        self.default_hash = checks.default_hash if self._is_checked else None
        self.make_adapter = checks.make_adapter

    def is_locked_for(self, read: bytes | None) -> bool:
        return self._checks.is_locked()

    # Start and stop

    def before_restore(
        self, state: StoredState, read_log: Callable[[int, int, int], list[EntryBatch]]
    ) -> Mapping[int, StorageError]:
        is_for_database = self.may_change_files or return_false
        self._checks.name_guard.begin(state, read_log, is_for_database=is_for_database, is_wrapped=self._has_user_app)
        return {}

    def on_foreign_snapshot(self) -> bool:
        return self._checks.name_guard.can_skip_snapshot()

    def before_empty_state(self) -> None:
        self._checks.name_guard.check_log()

    def on_start(self, node: NodeView) -> int:
        # Here, as they load gevent and the core, which an object without a node does not need.
        from geraft.objects.idle_snapshots import IdleSnapshots
        from geraft.objects.outcome_record import OutcomeRecord

        self._node = node
        self._checks.name_guard.watch(node.raft.log_base_index)
        if not (self.is_editable and node.snapshots_path):
            return 0
        self._record = OutcomeRecord(node.snapshots_path, node.raft.store_id, node.raft.log_base_index)
        self._idle_snapshots = IdleSnapshots(self._checks, self._record, node)
        last_index = self._expect_outcomes(self._record)
        if declared := self._checks.declared:
            has_snapshot = node.raft.last_applied > 0
            declared.on_node_start(node.snapshots_path, has_snapshot=has_snapshot, has_replay=last_index > 0)
        return last_index

    def _expect_outcomes(self, record: OutcomeRecord) -> int:
        """Load the recorded outcomes of the entries after the snapshot. Return the last of these entries, or 0."""
        raft = self._node.raft
        batches = []
        last_index = 0
        for entry, batch in record.read():
            # An entry may be applied before it is durable, so the log may lack it or hold the entry that it replaced.
            if entry.index > raft.last_applied and raft.log_holds(entry):
                batches.append(batch)
                last_index = max(last_index, entry.index)
        self._checks.expect(batches, last_index, raft.store_id, is_alone=raft.is_only_member())
        return last_index

    def after_replay(self) -> bool:
        return self._checks.end_replay(self._node.snapshots.newest_index, self._node.applier.feed_indexes)

    def before_stop(self) -> bool:
        return self._checks.wants_snapshot(self._node.snapshots.newest_index, self._node.applier.feed_indexes)

    def on_stop(self) -> None:
        if self._record is not None:
            self._record.close()

    # Applying entries

    def before_batch(self) -> None:
        if self.is_editable:
            self._checks.begin_batch()

    def after_batch(self, batch: EntryBatch) -> None:
        guard = self._checks.name_guard
        # Until the present term, calls of this class may follow: a log of 0.6.0 may change its class name.
        if guard.is_watching and (error := guard.error) and batch.last_entry.term >= self._node.raft.term:
            raise error
        if not self.is_editable:
            return
        last_entry = batch.last_entry
        outcomes, has_failure = self._checks.end_batch(last_entry.index)
        if self._record is None:
            return
        if outcomes:
            append = partial(self._record.append, last_entry, outcomes, is_durable=has_failure)
            self._node.applier.call_with_retries("recording the outcome", append, last_entry.index)
        self._idle_snapshots.look_soon()

    def before_snapshot(self) -> bool:
        return self._checks.prepare_snapshot()

    # Calls

    def before_append(self, calls: list[Call]) -> list[Call]:
        guard = self._checks.name_guard
        if not guard.is_watching:
            return calls
        return [call for call in calls if not _refuse(call, guard.why_refused(call.message))]

    # Reports

    def on_status(self, status: NodeStatus) -> NodeStatus:
        if not self._is_checked:
            return status
        explanation = "; ".join(filter(None, [status.explanation, self._checks.describe_variables()]))
        return replace(status, explanation=explanation)

    def on_stuck(self, index: int) -> str:
        return self._checks.way_out(index)

    def schema_checksums(self) -> bytes:
        return schema_checksums()

    def needs_newer_code(self) -> bool:
        return self._is_checked and self._checks.take_missing_method()


def _refuse(call: Call, reason: str) -> bool:
    """Refuse a write for the app if there is a reason, and return whether it was refused."""
    if not reason:
        return False
    # Here, as they load gevent.
    from geraft.calls.requests import CallKind
    from geraft.threads.waiters import fail

    is_for_app = call.kind in (CallKind.APPLY, CallKind.COMMIT)
    if is_for_app:
        fail([call], Refused(reason))
    return is_for_app
