"""Makes a last snapshot when a node stops, if a deploy may change the app's code before the next start.

With this snapshot, the edited code need not apply old entries. The snapshot is made after the node loop has ended and
the app has applied its last entry, so it is recorded without a step of the core.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from geraft import signals
from geraft.app import DiskRaftApp, needs_copied_snapshots
from geraft.common.logs import Logger
from geraft.common.no_ops import do_nothing
from geraft.common.time_limits import time_limits
from geraft.core.compaction import describe_created
from geraft.core.effects import RecordSnapshot
from geraft.core.events import SnapshotCreated
from geraft.replicated.adapters import Adapter
from geraft.runtime.snapshots.empty_snapshots import check_not_empty
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, run_and_answer

if TYPE_CHECKING:
    from geraft.runtime.startup.node_components import NodeComponents

log = Logger(__name__)


def do_last_work(parts: NodeComponents) -> None:
    """Save what the next start needs. This is the applier's last task."""
    if parts.extension.is_editable:
        make_last_snapshot(parts)
    if parts.snapshot_manager.ended and parts.store_opener.is_open:
        parts.extension.after_last_entry()


def _wants_snapshot(parts: NodeComponents) -> bool:
    """Return whether the next start would run the app's code on old entries. On the applier's thread."""
    # Such an app starts from its own disk. Without copy_snapshot, a later fold would run the old entries.
    needs_none = isinstance(parts.app, DiskRaftApp) and type(parts.app).copy_snapshot is not DiskRaftApp.copy_snapshot
    if not parts.store_opener.is_open or needs_none or not parts.extension.before_stop():
        return False
    has_commands = parts.applier.batches.last_command_index > parts.snapshot_manager.newest_index
    return (
        has_commands
        or isinstance(parts.app, DiskRaftApp)
        or parts.extension.is_object
        or needs_copied_snapshots(parts.app)
    )


def make_last_snapshot(parts: NodeComponents) -> None:
    """Make a snapshot by a copy or a fold, if one is wanted."""
    applier, catalogue = parts.applier, parts.snapshot_manager.catalogue
    index = applier.last_whole_index
    if index <= catalogue.newest_index or not parts.snapshot_manager.ended:
        return
    try:
        if not _wants_snapshot(parts):
            return
        # A RaftApp may have changed a part of its state before it raised. A fold leaves that command out.
        may_copy = not applier.batches.stuck_index or isinstance(parts.app, Adapter) or parts.extension.is_object
        store = (may_copy and parts.app.copy_snapshot(index)) or partial(parts.snapshot_manager.store_fold, index)
        _wait_for_store(parts)  # a fold reads from the store
        if not parts.store_opener.is_open:  # after the time limit, another process may have the directory
            return
        store()
        size_bytes, checksum = catalogue.measure(index)
        check_not_empty(parts.app, size_bytes, is_requested=False)
        sessions = applier.cluster_state.encode()
        snapshot = describe_created(
            parts.raft, SnapshotCreated(index=index, size_bytes=size_bytes, checksum=checksum, sessions=sessions)
        )
        if snapshot is None:
            return
        parts.log_writer.queue.put(RecordSnapshot(snapshot=snapshot))
        _wait_for_store(parts)
    except Exception as error:
        log.warning("%s stops without a snapshot, so its next start applies the log again: %s", parts.label, error)
        return
    catalogue.recorded(snapshot)
    catalogue.collect()  # the next start deletes the files
    parts.dispatcher.send(signals.snapshot_created, index=index, size_bytes=size_bytes)


def _wait_for_store(parts: NodeComponents) -> None:
    """Block until the log writer has done its queued work. Raises if it has failed, or hangs."""
    parts.log_writer.run(do_nothing, time_limits.call_seconds, lambda: TimeoutError("the log store hangs"))


def make_snapshot_before_kill(parts: NodeComponents, deadline: float) -> None:
    """Make a snapshot of a running node if its stop would make one. Blocks until then, or until the deadline."""
    if not parts.extension.is_editable:
        return
    is_wanted = Waiter()

    def result_of(waiter: Waiter) -> object:
        return waiter.result(max(deadline - monotonic(), 0.0), lambda: TimeoutError("the time ran out"))

    try:
        parts.applier.run_soon(lambda: run_and_answer(is_wanted, partial(_wants_snapshot, parts)))
        if result_of(is_wanted):
            result_of(parts.snapshot_manager.request(is_optional=True))
    except Exception as error:
        log.warning("%s has made no snapshot, so a start after a kill applies the log again: %s", parts.label, error)
