"""WrappedSnapshots: makes sure that a node can restart from the snapshots of a wrapper around to_raft_app().

A user's wrapper can leave the adapters within it without a safe place for their snapshots (docs/hazards.md, rule 44):
- An adapter that keep_beside() does not reach stores them in memory. The node then keeps a copy of the wrapper's
  snapshot beside its log, and gives the copy back to the wrapper at its next start.
- Adapters that share a directory overwrite each other's files. The node then rejects the snapshot.

Only the adapters that the wrapper's open_snapshot() uses count, because the wrapper may store the bytes by itself.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.replicated.simple_adapter import SimpleAdapter, SimpleAdapters, watch_repositories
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

    @contextmanager
    def securing(self, index: int) -> Iterator[None]:
        """Watch the app while it saves or reads a new snapshot in this context, and then make that snapshot safe.

        Raises ConfigError if the snapshot may not replace the log, and StorageError if its copy can't be stored.
        """
        with watch_repositories() as users:
            yield
        if isinstance(self._app, SimpleAdapter):
            return  # it is no wrapper, so place_snapshots() has checked its repository
        has_several = len(users.union(self._adapters.all())) > 1
        overwritten = {user for user in users if has_several and user._is_overwritten(index)}
        if overwritten or self._needs_copy(users):
            self._secure(index, overwritten)

    def _secure(self, index: int, overwritten: set[SimpleAdapter]) -> None:
        with watch_repositories() as sources:
            for _ in self._app.open_snapshot(index):
                pass
        name = type(self._app).__name__
        if overwritten & sources:
            raise ConfigError(
                f"the apps within {name} overwrite each other's snapshots: give each of them a directory of its own,"
                " with to_raft_app(app, FileRepository(directory))"
            )
        if not self._needs_copy(sources):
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

    def _needs_copy(self, adapters: set[SimpleAdapter]) -> bool:
        return self._is_log_durable and any(adapter._stores_in_memory() for adapter in adapters)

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
