"""WrappedSnapshots: makes sure that a node can restart from the snapshots of a wrapper around to_raft_app().

An adapter within a user's wrapper may have a snapshot only in memory. If the wrapper answers the node from that memory,
the cure depends on the cause (docs/hazards.md, rule 44):

- Another adapter has taken its place in a shared directory. The node keeps a copy of the wrapper's snapshot beside its
  log, and gives it back at the next start.
- The adapter has no durable repository, because keep_beside() has not reached it. That may be deliberate: the wrapper
  may store the snapshot by itself, encrypted, and a copy would expose it. So the node keeps its log instead, unless its
  start has shown that the wrapper brings snapshots back.

A wrapper that answers from another source has stored the snapshot by itself.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakSet

from geraft.app import RaftApp
from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.replicated.simple_adapter import SimpleAdapter, SimpleAdapters, present_adapters
from geraft.storage.base import RaftStorage
from geraft.storage.node_files import wrapped_snapshots_path
from geraft.storage.snapshot_repositories import FileRepository, snapshot_files

log = Logger(__name__)


class WrappedSnapshots:
    """Checks each new snapshot of a wrapper, and stores the copies. Any thread may use it, but only one per index.

    storage: the node's log store.
    adapters: the adapters that hold the app's state.
    keeps_log: whether a restart may lose new snapshots, so that the log and the earlier snapshots must stay.
    """

    def __init__(self, app: RaftApp, storage: RaftStorage, adapters: SimpleAdapters) -> None:
        self._app = app
        self._adapters = adapters
        # An adapter is no wrapper, so place_snapshots() has checked its repository.
        self._is_watched = storage.durable and not isinstance(app, SimpleAdapter)
        self._needs_copies = False  # stays True, because a cache of the wrapper may answer a repeated attempt
        self.keeps_log = False  # stays True for the same reason
        self._stores_by_itself = False
        self._left_out: WeakSet[SimpleAdapter] = WeakSet()  # adapters that the start has not brought back
        self._directory = wrapped_snapshots_path(storage) if storage.durable else ""
        self._has_warned = False

    @contextmanager
    def securing(self, index: int) -> Iterator[None]:
        """Watch the first read of a snapshot that the app has just stored. Then copy it or keep the log, if necessary.

        A second read would prove nothing, because the wrapper may have a cache.

        Raises ConfigError if the snapshot may not replace the log, and StorageError if its copy can't be stored.
        """
        if not self._is_watched:
            yield
            return
        reads_before = self._count_reads(index)
        token = present_adapters.set(self._adapters)  # for an adapter that the wrapper has created in another thread
        try:
            yield
        finally:
            present_adapters.reset(token)
            read = list(self._count_reads(index) - reads_before)
            if any(adapter._has_durable_repository() for adapter in read):
                self._needs_copies = True
            elif any(not self._stores_by_itself or adapter in self._left_out for adapter in read):
                self._keep_log(read)
        if self._needs_copies:
            self._copy(index)

    def _count_reads(self, index: int) -> Counter[SimpleAdapter]:
        return Counter({adapter: adapter._count_memory_reads(index) for adapter in self._adapters.all()})

    def secure(self, index: int) -> None:
        """Like securing(), for a fetched or restored snapshot, which the node does not read otherwise."""
        if self._is_watched and any(adapter._has_in_memory(index) for adapter in self._adapters.all()):
            with self.securing(index):
                for _ in self._app.open_snapshot(index):
                    pass

    def read_in_memory(self, index: int) -> list[SimpleAdapter]:
        """Return the adapters without a durable repository whose last opened snapshot has this index."""
        return [adapter for adapter in self._unplaced() if adapter._last_memory_read == index]

    def note_start(self, index: int, verified: Sequence[SimpleAdapter], *, is_conclusive: bool) -> None:
        """Note that the node has started from this snapshot, which is the trial of a wrapper that stores by itself.

        verified: the result of read_in_memory() between the check of the snapshot and its installation.
        is_conclusive: False if the snapshot may be that of an empty state, which a wrapper provides without storing it.
        """
        if not self._is_watched or index in self.copied_indexes():
            return
        unplaced = self._unplaced()
        if any(adapter._may_lose_snapshots for adapter in unplaced):
            self._keep_log(unplaced)  # an earlier node of this process may have left the snapshot in memory
            return
        if not is_conclusive:
            return
        # The files of other adapters may have provided the snapshot, while its installation only set up a new app.
        has_files = any(adapter._has_durable_repository() for adapter in self._adapters.all())
        brought_back = verified if has_files else self.read_in_memory(index)
        self._stores_by_itself = bool(brought_back) or not has_files
        if brought_back:
            self._left_out = WeakSet(adapter for adapter in unplaced if adapter not in brought_back)

    def _unplaced(self) -> list[SimpleAdapter]:
        adapters = self._adapters.all() if self._is_watched else []
        return [adapter for adapter in adapters if not adapter._has_durable_repository()]

    def _keep_log(self, adapters: Iterable[SimpleAdapter]) -> None:
        for adapter in adapters:
            adapter._may_lose_snapshots = True
        if not self.keeps_log:
            self.keeps_log = True
            log.warning(
                "an app within %s has its snapshots only in memory: pass keep_beside() on to it, or give it a durable"
                " repository. Until a restart has shown that the wrapper stores them by itself, the node keeps its"
                " whole log. If the wrapper does not store them, a restored or fetched snapshot is lost at a restart",
                type(self._app).__name__,
            )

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
