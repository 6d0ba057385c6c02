"""IdleSnapshots: keeps replays short by a snapshot whenever the commands of a user's class pause."""

from __future__ import annotations

from functools import partial

from geraft.common.logs import Logger
from geraft.errors import StorageFailed
from geraft.objects.outcome_record import OutcomeRecord
from geraft.objects.state_machine.user_class import UserClassChecks
from geraft.runtime.node_view import NodeView
from geraft.threads.native import monotonic

log = Logger(__name__)

LOOK_SECONDS = 1.0
IDLE_SECONDS = 2.0
BYTES_PER_SECOND = 100_000
"""A large state needs one idle second for this many bytes. That limits the disk writes for these snapshots."""
STATE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a state whose snapshot counts as cheap. A write waits for such a snapshot for about 0.1 s."""


class IdleSnapshots:
    """Looks at a node once a second while it applies entries: syncs the record of outcomes, and makes a snapshot if no
    command of the user has run for a while. An idle node is not woken.

    Use it only on the applier's thread.
    """

    def __init__(self, checks: UserClassChecks, record: OutcomeRecord, node: NodeView) -> None:
        self._checks = checks
        self._record = record
        self._node = node
        self._is_look_pending = False
        self._command_index = 0
        self._commanded_at = 0.0
        self._covered_index = 0  # the last command that a requested snapshot includes
        self._error = ""

    def look_soon(self) -> None:
        """Schedule the next look. Call this after entries were applied."""
        if self._command_index != self._checks.command_index:
            self._command_index, self._commanded_at = self._checks.command_index, monotonic()
        if not self._is_look_pending:
            self._is_look_pending = True
            self._node.call_later(LOOK_SECONDS, partial(self._node.applier.run_soon, self._look))

    def _look(self) -> None:
        self._is_look_pending = False
        snapshots = self._node.snapshots
        snapshots.run_in_background(self._sync)
        newest = snapshots.newest
        size_bytes = max(self._checks.state_bytes, newest.size_bytes if newest is not None else 0)
        if self._command_index <= max(snapshots.newest_index, self._covered_index) or size_bytes > STATE_BYTES_MAX:
            return
        if monotonic() - self._commanded_at < max(IDLE_SECONDS, size_bytes / BYTES_PER_SECOND):
            self.look_soon()
        elif snapshots.is_automatic and not snapshots.failures:
            self._make_snapshot()

    def _make_snapshot(self) -> None:
        """Start a snapshot, unless it would lose something that a replay keeps."""
        node = self._node
        try:
            if self._checks.wants_snapshot(node.snapshots.newest_index, node.applier.feed_indexes):
                self._covered_index = self._command_index
                node.snapshots.make()
        except Exception as error:
            if self._error != str(error):
                self._error = str(error)
                log.info("%s makes no snapshot while it is idle: %s", node.label, error)

    def _sync(self) -> None:
        try:
            self._record.sync()
        except StorageFailed as error:
            log.warning("%s: %s", self._node.label, error)
