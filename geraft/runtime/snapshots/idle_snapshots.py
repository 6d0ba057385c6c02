"""IdleSnapshots: keeps replays short by a snapshot whenever the commands of a user's class pause."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import gevent
from gevent.event import Event

from geraft.common.logs import Logger
from geraft.errors import NodeStopped, StorageFailed
from geraft.runtime.startup.node_components import NodeComponents
from geraft.storage.outcome_record import OutcomeRecord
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

    Create it and call run() on the hub, and call the other methods on the applier's thread.

    post: a function that runs a function on the hub.
    """

    def __init__(self, parts: NodeComponents, record: OutcomeRecord, post: Callable[..., None]) -> None:
        assert parts.user_class is not None
        self._parts = parts
        self._app = parts.user_class
        self._record = record
        self._post = post
        self._wanted = Event()
        self._is_look_pending = False
        self._command_index = 0
        self._commanded_at = 0.0
        self._covered_index = 0  # the last command that a requested snapshot includes
        self._error = ""

    def run(self) -> None:
        while self._wanted.wait():
            self._wanted.clear()
            gevent.sleep(LOOK_SECONDS)
            self._parts.applier.queue.put(self._look)

    def look_soon(self) -> None:
        """Schedule the next look. Call this after entries were applied."""
        if self._command_index != self._app.command_index:
            self._command_index, self._commanded_at = self._app.command_index, monotonic()
        if not self._is_look_pending:
            self._is_look_pending = True
            with suppress(NodeStopped):
                self._post(self._wanted.set)

    def _look(self) -> None:
        self._is_look_pending = False
        manager = self._parts.snapshot_manager
        manager.run_in_background(self._sync)
        newest = manager.newest
        size_bytes = max(self._app.state_bytes, newest.size_bytes if newest is not None else 0)
        if (
            self._command_index <= max(manager.catalogue.newest_index, self._covered_index)
            or size_bytes > STATE_BYTES_MAX
        ):
            return
        if monotonic() - self._commanded_at < max(IDLE_SECONDS, size_bytes / BYTES_PER_SECOND):
            self.look_soon()
        elif manager.is_automatic and not manager.failures:
            self._make_snapshot()

    def _make_snapshot(self) -> None:
        """Start a snapshot, unless it would lose something that a replay keeps."""
        parts = self._parts
        try:
            if self._app.wants_snapshot(parts.snapshot_manager.catalogue.newest_index, parts.applier.feed_indexes):
                self._covered_index = self._command_index
                parts.snapshot_manager.make()
        except Exception as error:
            if self._error != str(error):
                self._error = str(error)
                log.info("%s makes no snapshot while it is idle: %s", parts.label, error)

    def _sync(self) -> None:
        try:
            self._record.sync()
        except StorageFailed as error:
            log.warning("%s: %s", self._parts.label, error)
