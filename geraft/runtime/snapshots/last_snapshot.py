"""Makes a last snapshot when a node stops, if a deploy may change the app's code before the next start.

With this snapshot, the edited code need not apply old entries. The snapshot is made after the node loop has ended and
the app has applied its last entry, so it is recorded without a step of the core.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from geraft.common.logs import Logger
from geraft.core.compaction import describe_created
from geraft.core.effects import RecordSnapshot
from geraft.core.events import SnapshotCreated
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


def make_last_snapshot(parts: NodeComponents) -> None:
    """Make a snapshot if the app's extension wants one."""
    applier, catalogue = parts.applier, parts.snapshot_manager.catalogue
    index = applier.last_whole_index
    if index <= catalogue.newest_index or not parts.snapshot_manager.ended:
        return
    try:
        if not parts.store_opener.is_open or not parts.extension.before_stop():
            return
        store = parts.app.copy_snapshot(index)
        # After the time limit, another process may have the directory.
        if store is None or not parts.store_opener.is_open:
            return
        store()
        size_bytes, checksum = catalogue.measure(index)
        check_not_empty(parts.app, size_bytes, is_requested=False)
    except Exception as error:
        log.warning("%s stops without a snapshot, so its next start applies the log again: %s", parts.label, error)
        return
    made = SnapshotCreated(
        index=index, size_bytes=size_bytes, checksum=checksum, sessions=applier.cluster_state.encode()
    )
    snapshot = describe_created(parts.raft, made)
    if snapshot is not None:
        parts.log_writer.queue.put(RecordSnapshot(snapshot=snapshot))
        catalogue.recorded(snapshot)
        catalogue.collect()  # the next start deletes the files


def make_snapshot_before_kill(parts: NodeComponents, deadline: float) -> None:
    """Make a snapshot of a running node if its stop would make one. Blocks until then, or until the deadline."""
    if not parts.extension.is_editable:
        return
    is_wanted = Waiter()

    def result_of(waiter: Waiter) -> object:
        return waiter.result(max(deadline - monotonic(), 0.0), lambda: TimeoutError("the time ran out"))

    try:
        parts.applier.run_soon(lambda: run_and_answer(is_wanted, parts.extension.before_stop))
        if result_of(is_wanted):
            result_of(parts.snapshot_manager.request())
    except Exception as error:
        log.warning("%s has made no snapshot, so a start after a kill applies the log again: %s", parts.label, error)
