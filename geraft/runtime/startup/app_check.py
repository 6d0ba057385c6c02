"""AppCheck: compares the app of a starting node with the app that its directory records (docs/internals/hazards.md,
rule 46)."""

from __future__ import annotations

from geraft.app import RaftApp
from geraft.common.app_base import class_name_of, declared_name_of
from geraft.common.logs import Logger
from geraft.errors import StorageFailed
from geraft.runtime.extension import NodeExtension
from geraft.storage.app_record import AppRecord, check_declared_name, read_app_record, write_app_record
from geraft.storage.base import RaftStorage

log = Logger(__name__)


class AppCheck:
    """The names of a node's app. The methods block, as they use the disk.

    class_name, declared_name: the values of NodeStatus.app and NodeStatus.declared_name.
    label: the node's name in log messages.
    """

    def __init__(self, app: RaftApp, extension: NodeExtension, storage: RaftStorage, label: str) -> None:
        self.class_name = extension.app_name or class_name_of(app)
        self.declared_name = declared_name_of(app)
        self._own = AppRecord(self.declared_name or self.class_name, bool(self.declared_name))
        self._store_path = storage.path if storage.durable else ""
        self._label = label

    def check(self) -> None:
        """Raise StorageForeign if the directory has a declared name, and the app has another one."""
        check_declared_name(self._store_path, self._own.name)

    def record(self) -> None:
        """Record the name, and warn if it has changed. Call this once the app has accepted the stored state, so that a
        failed start with a wrong app leaves the record as it is."""
        self.check()  # another process may have run here before this one got the lock
        found, own = read_app_record(self._store_path), self._own
        if found is not None and (found == own or found.is_declared):
            return
        if found is not None and found.name not in (own.name, self.class_name):  # a class may begin to declare a name
            log.warning(
                "%s: %s was last used by the app %r, and is now used by %r. If these are different apps, stop this"
                " node at once, and start it with the earlier app",
                self._label,
                self._store_path,
                found.name,
                own.name,
            )
        try:
            write_app_record(self._store_path, own)
        except StorageFailed as error:  # a full disk must not prevent the start
            log.warning("%s: the name of the app is not recorded, as %s", self._label, error)
