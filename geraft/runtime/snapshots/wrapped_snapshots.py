"""WrappedSnapshots: makes sure that a node can restart from the snapshots of a wrapper around to_raft_app().

A user's wrapper can leave the adapters within it without a safe place for their snapshots (docs/hazards.md, rule 44):
- An adapter that keep_beside() does not reach stores them in memory. The node then keeps a copy of the wrapper's
  snapshot beside its log, and gives the copy back to the wrapper at its next start. The wrapper may also store the
  bytes by itself, but the node can't tell that from a cache.
- Adapters that share a directory overwrite each other's files. The node then rejects the snapshot.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.replicated.simple_adapter import SimpleAdapter, SimpleAdapters
from geraft.storage.base import RaftStorage
from geraft.storage.node_files import wrapped_snapshots_path
from geraft.storage.snapshot_repositories import FileRepository, snapshot_files

log = Logger(__name__)


class WrappedSnapshots:
    """Checks each new snapshot of a wrapper, and stores the copies. Any thread may use it, but only one per index.

    storage: the node's log store.
    adapters: the adapters that hold the app's state.
    """

    def __init__(self, app: RaftApp, storage: RaftStorage, adapters: SimpleAdapters) -> None:
        self._app = app
        self._adapters = adapters
        self._is_log_durable = storage.durable
        self._directory = wrapped_snapshots_path(storage) if storage.durable else ""
        self._has_warned = False

    def secure(self, index: int) -> None:
        """Make a snapshot safe that the app has just stored. Call this before the snapshot is recorded.

        Raises ConfigError if the snapshot may not replace the log, and StorageError if its copy can't be stored.
        """
        if isinstance(self._app, SimpleAdapter):
            return  # it is no wrapper, so place_snapshots() has checked its repository
        adapters, name = self._adapters.all(), type(self._app).__name__
        if len(adapters) > 1 and any(adapter._is_overwritten(index) for adapter in adapters):
            raise ConfigError(
                f"the apps within {name} overwrite each other's snapshots: give each of them a directory of its own,"
                " with to_raft_app(app, FileRepository(directory))"
            )
        if not self._is_log_durable or not any(adapter._has_snapshots_in_memory() for adapter in adapters):
            return
        if not self._directory:
            raise ConfigError(
                f"an app within {name} keeps its snapshots in memory, so a restart would lose the state: give it a"
                " directory, with to_raft_app(app, FileRepository(directory))"
            )
        FileRepository(self._directory).save(index, self._app.open_snapshot(index))
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "an app within %s keeps its snapshots in memory, so the node keeps copies of them in %s",
                name,
                self._directory,
            )

    def copied_indexes(self) -> set[int]:
        """Return the indexes of the copies. Changes nothing, so the log store need not be locked."""
        return set(snapshot_files(self._directory))

    def open_copy(self, index: int) -> Iterator[bytes]:
        return FileRepository(self._directory).open(index)

    def delete_copy(self, index: int) -> None:
        """Delete the copy; no error if there is none."""
        if os.path.isdir(self._directory):
            FileRepository(self._directory).delete(index)

    def delete_partial_copies(self) -> None:
        """Delete the temporary files that a crash has left. Call it at the start, once the log store is locked."""
        if os.path.isdir(self._directory):
            FileRepository(self._directory).indexes()  # its first call deletes them
