"""FileCare: schedules the maintenance of a node's database files. Once a second, it has FileUpkeep (upkeep.py) examine
the files, and then starts the repairs, verifications, checkpoints and snapshots that are due.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from geraft.common.logs import Logger
from geraft.errors import StorageError
from geraft.pages.app import DatabasesApp
from geraft.pages.checkpoints import Checkpoints
from geraft.pages.files.open_files import PagesDamaged
from geraft.pages.second_copy import SecondCopyCheck
from geraft.threads.worker import Routine

if TYPE_CHECKING:
    from geraft.runtime.node_view import NodeView

log = Logger(__name__)

LOOK_SECONDS = 1.0


class FileCare:
    """Starts the repair of damaged files, the verifications, the checkpoints, and the snapshots that free space."""

    def __init__(
        self,
        app: DatabasesApp,
        node: NodeView,
        checkpoints: Checkpoints | None = None,
        second_copy: SecondCopyCheck | None = None,
    ) -> None:
        self._checkpoints = checkpoints
        self._second_copy = second_copy
        self._app = app
        self._node = node
        self._look_at = 0.0
        self._is_look_queued = False
        self._is_verifying = False
        self._looks_since_attempt = 0
        self._error = ""

    def tick(self) -> None:
        """Queue a look for the applier if one is due, unless one is queued. For the node loop."""
        now = self._node.loop.clock()
        if now < self._look_at:
            return
        self._look_at = now + LOOK_SECONDS
        if not self._is_look_queued and self._app.has_files():
            self._is_look_queued = True
            self._node.applier.run_soon(Routine(self._look))

    def end(self) -> None:
        if self._second_copy is not None:
            self._second_copy.end()

    def _look(self) -> None:
        self._is_look_queued = False
        node = self._node
        index = node.applier.last_whole_index
        if not index:
            if self._checkpoints is not None:
                self._checkpoints.discard()
            return  # the state is about to be replaced
        try:
            needs = self._app.maintain_files(
                reserve_bytes=node.disk_reserve_bytes(), log_bytes=node.snapshots.kept_log_bytes
            )
        except StorageError as error:
            self._handle(error)
            return
        self._error = ""
        if self._second_copy is not None and self._second_copy.is_done:
            self._second_copy = None
        if (needs.verify is not None or self._second_copy is not None) and not self._is_verifying:
            self._is_verifying = True
            node.snapshots.run_in_background(Routine(self._verify, needs.verify))
        if needs.wants_snapshot:
            self._ask_for_snapshot(index)
        if self._checkpoints is not None:
            self._checkpoints.look()

    def _ask_for_snapshot(self, index: int) -> None:
        """Start a snapshot if one is possible. Each failure doubles the number of looks between two attempts."""
        snapshots = self._node.snapshots
        if snapshots.is_automatic and index > snapshots.newest_index and not snapshots.is_storing:
            self._looks_since_attempt += 1
            if self._looks_since_attempt >= 2**snapshots.failures:
                self._looks_since_attempt = 0
                snapshots.make()

    def _verify(self, verify_pages: Callable[[], None] | None) -> None:
        if verify_pages is not None:
            verify_pages()
        if (second_copy := self._second_copy) is not None:
            second_copy.step()
        self._is_verifying = False

    def _handle(self, error: StorageError) -> None:
        applier = self._node.applier
        if isinstance(error, PagesDamaged) and applier.may_repair():
            applier.repair(str(error))
        elif self._error != str(error):
            self._error = str(error)
            log.error("%s: %s", self._node.label, error)
