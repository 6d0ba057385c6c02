"""AppCheck: compares the app of a starting node with the app that its directory records (docs/internals/hazards.md,
rule 46)."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import class_name_of, declared_name_of
from geraft.common.logs import Logger
from geraft.errors import StorageFailed
from geraft.runtime.extension import NodeExtension, bound_name_of
from geraft.storage.app_record import AppRecord, check_app_record, read_app_record, write_app_record
from geraft.storage.base import RaftStorage

log = Logger(__name__)


class AppCheck:
    """The names of a node's app. The methods block, as they use the disk.

    name: the name that the cluster records.
    class_name, declared_name: the values of NodeStatus.app and NodeStatus.declared_name.
    label: the node's name in log messages.
    """

    def __init__(self, app: RaftApp, extension: NodeExtension, storage: RaftStorage, label: str) -> None:
        self.class_name = extension.app_name or class_name_of(app)
        self.declared_name = declared_name_of(app)
        self.name = bound_name_of(app, extension)
        shown_name = self.name if self.declared_name or not extension.app_name else extension.app_name
        self._own = AppRecord(shown_name, bool(self.declared_name))
        self._store_path = storage.path if storage.durable else ""
        self._label = label

    def check(self) -> None:
        """Raise StorageForeign if the directory has recorded another name."""
        check_app_record(self._store_path, self.name)

    def record(self) -> None:
        """Record the name. Call this once the app has accepted the stored state, so that a failed start with a wrong
        app leaves the record as it is."""
        self.check()  # another process may have run here before this one got the lock
        if read_app_record(self._store_path) != self._own:
            self._write(self._own)

    def correct(self, name: str) -> None:
        """Record the name of the cluster's app, as a new member has been started with another one."""
        self._write(AppRecord(name, is_declared=True))

    def _write(self, record: AppRecord) -> None:
        try:
            write_app_record(self._store_path, record)
        except StorageFailed as error:  # a full disk must not prevent the start
            log.warning("%s: the name of the app is not recorded, as %s", self._label, error)
