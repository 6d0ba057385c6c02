"""WrappedSnapshots: makes sure that a node can restart from the snapshots of a wrapper around to_raft_app().

An adapter within a user's wrapper keeps a snapshot only in memory if keep_beside() has not reached it, or if another
adapter has taken its place in a shared directory. If the wrapper answers the node from that memory, the node keeps a
copy of the wrapper's snapshot beside its log, and gives it back at the next start (docs/hazards.md, rule 44).

A wrapper that answers from another source has stored the snapshot by itself, perhaps encrypted, and gets no copy.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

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
        # An adapter is no wrapper, so place_snapshots() has checked its repository.
        self._may_need_copies = storage.durable and not isinstance(app, SimpleAdapter)
        self._needs_copies = False  # stays True, because a cache of the wrapper may answer a repeated attempt
        self._directory = wrapped_snapshots_path(storage) if storage.durable else ""
        self._has_warned = False

    @contextmanager
    def securing(self, index: int) -> Iterator[None]:
        """Watch the first read of a snapshot that the app has just stored, and then copy the snapshot if necessary.

        A second read would prove nothing, because the wrapper may have a cache.

        Raises ConfigError if the snapshot may not replace the log, and StorageError if its copy can't be stored.
        """
        adapters = self._adapters.all() if self._may_need_copies else []
        reads_before = [adapter._count_memory_reads(index) for adapter in adapters]
        try:
            yield
        finally:
            if reads_before != [adapter._count_memory_reads(index) for adapter in adapters]:
                self._needs_copies = True
        if self._needs_copies:
            self._copy(index)

    def secure(self, index: int) -> None:
        """Like securing(), for a fetched or restored snapshot, which the node does not read otherwise."""
        if self._may_need_copies and any(adapter._has_in_memory(index) for adapter in self._adapters.all()):
            with self.securing(index):
                for _ in self._app.open_snapshot(index):
                    pass

    def _copy(self, index: int) -> None:
        name = type(self._app).__name__
        if not self._directory or not all(adapter._has_plain_repository() for adapter in self._adapters.all()):
            raise ConfigError(
                f"an app within {name} has no place of its own for snapshots, so a restart would lose the state: give"
                " each app a directory, with to_raft_app(app, FileRepository(directory))"
            )
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "an app within %s has no directory of its own for snapshots, so the node keeps plain copies in %s",
                name,
                self._directory,
            )
        FileRepository(self._directory).save(index, self._app.open_snapshot(index))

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
