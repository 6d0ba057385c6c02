"""FileCare: lets an app with databases look after its files once a second, and does what they need."""

from __future__ import annotations

from collections.abc import Callable

from geraft.common.logs import Logger
from geraft.errors import StorageError
from geraft.replicated.app_databases import AppDatabases, PagesDamaged
from geraft.runtime.applying.applier import Applier
from geraft.runtime.disk_reserve import DiskReserve
from geraft.runtime.snapshots.snapshot_manager import SnapshotManager
from geraft.threads.worker import Routine

log = Logger(__name__)


class FileCare:
    """Starts the repair of damaged files, the verification of cold pages, and the snapshots that free space.

    label: the node's name in log messages.
    """

    def __init__(
        self, databases: AppDatabases, applier: Applier, manager: SnapshotManager, disk: DiskReserve, label: str
    ) -> None:
        self._databases = databases
        self._applier = applier
        self._manager = manager
        self._disk = disk
        self._label = label
        self._is_look_queued = False
        self._is_verifying = False
        self._looks_since_attempt = 0
        self._error = ""

    def look_soon(self) -> None:
        """Queue a look, unless one is queued. For the node loop."""
        if not self._is_look_queued and self._databases._geraft_has_files():
            self._is_look_queued = True
            self._applier.queue.put(Routine(self._look))

    def _look(self) -> None:
        self._is_look_queued = False
        applier = self._applier
        manager = self._manager
        if not applier.last_whole_index:
            return  # the state is about to be replaced
        try:
            needs = self._databases._geraft_look_after_files(
                reserve_bytes=self._disk.wanted_bytes, log_bytes=manager.kept_log_bytes
            )
        except StorageError as error:
            self._handle(error)
            return
        self._error = ""
        if needs.verify is not None and not self._is_verifying:
            self._is_verifying = True
            manager.run_in_background(Routine(self._verify, needs.verify))
        if needs.wants_snapshot:
            self._ask_for_snapshot()

    def _ask_for_snapshot(self) -> None:
        """Start a snapshot if one is possible. Each failure doubles the number of looks between two attempts."""
        manager = self._manager
        is_new = self._applier.applied_index > manager.catalogue.newest_index
        if manager.is_automatic and is_new and not manager.is_storing:
            self._looks_since_attempt += 1
            if self._looks_since_attempt >= 2**manager.failures:
                self._looks_since_attempt = 0
                manager.make()

    def _verify(self, verify: Callable[[], None]) -> None:
        verify()
        self._is_verifying = False

    def _handle(self, error: StorageError) -> None:
        if isinstance(error, PagesDamaged) and self._applier.retrier.may_repair():
            self._applier.repair(str(error))
        elif self._error != str(error):
            self._error = str(error)
            log.error("%s: %s", self._label, error)
