"""Finds the newest snapshot from which a node's own files and log lead to its whole state. Changes no file.

A starting node and `geraft recover` share this search, so the command accepts the directories that the node can read.

The two snapshots share all pages that did not change between them, so only another node or a backup can replace a
damaged shared page.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from geraft.core.entries import EntryBatch
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageCorrupt, StorageError
from geraft.pages.directory import record_of_history
from geraft.pages.files.names import store_prefix
from geraft.pages.files.open_files import PagesDamaged
from geraft.pages.files.recovery import open_verified
from geraft.pages.files.roots import Root
from geraft.pages.snapshots.checksums import Measure
from geraft.pages.snapshots.references import split_reference
from geraft.pages.snapshots.stream import decode_snapshot
from geraft.storage.base import StoredState
from geraft.storage.snapshot_repositories import SnapshotRepository

READ_BYTES = 1 << 20

ReadLog = Callable[[int, int, int], list[EntryBatch]]
"""A function with the arguments and the result of RaftStorage.read."""


class StartingPoint(NamedTuple):
    """The result of a search.

    snapshot_index: the snapshot to start from; 0 for the empty state before a log that was never cut.
    skipped: the errors of all newer snapshots, by index.
    """

    snapshot_index: int
    skipped: Mapping[int, StorageError]


class StartingPointSearch:
    """A search in the files of a node that does not run yet. directory: that of its page stores."""

    def __init__(self, repository: SnapshotRepository, directory: str, state: StoredState, read_log: ReadLog) -> None:
        self._repository = repository
        self._directory = directory
        self._state = state
        self._read_log = read_log

    def find(self, *, reads_all: bool) -> StartingPoint:
        """Return the starting point. Raises StorageError if there is none.

        reads_all: False accepts the newest snapshot without reading its pages and the log, if its files are complete
        and not marked. An older snapshot is accepted only after all of that has been read.
        """
        try:
            return self._find(reads_all, uses_root_files=False)
        except StorageError:
            # This is the last resort, because a power failure may lose the newest root.
            return self._find(reads_all, uses_root_files=True)

    def _find(self, reads_all: bool, *, uses_root_files: bool) -> StartingPoint:
        state = self._state
        skipped: dict[int, StorageError] = {}
        index = 0
        for snapshot in reversed(state.snapshots):
            if state.base.index <= snapshot.index <= state.last_entry.index:
                try:
                    self._verify_snapshot(snapshot, reads_all or bool(skipped), uses_root_files)
                except PagesDamaged as error:  # its advice is for a running node
                    skipped[snapshot.index] = StorageCorrupt(f"{error.path} is missing or damaged", path=error.path)
                except StorageError as error:
                    skipped[snapshot.index] = error
                else:
                    index = snapshot.index
                    break
        if index < state.base.index:
            reasons = [f"snapshot {at} can't be read: {error}" for at, error in skipped.items()]
            raise StorageCorrupt("; ".join([*reasons, f"the log begins after entry {state.base.index}"]))
        if reads_all or skipped:
            self._verify_log_after(index)
        return StartingPoint(index, skipped)

    def _verify_snapshot(self, snapshot: Snapshot, reads_all: bool, uses_root_files: bool) -> None:
        reference, chunks = split_reference(self._repository.open(snapshot.index))
        start = Measure.of(chunks)  # the repository verifies the checksum of its file
        if reference is None:
            return
        if start.join(reference.pages) != (snapshot.size_bytes, snapshot.checksum):
            raise StorageCorrupt("its checksum differs from that in the log store")
        for name, root in reference.roots.items():
            try:
                open_verified(store_prefix(self._directory, name), root, root.sizes, reads_all=reads_all)
            except PagesDamaged:
                if not (uses_root_files and self._has_whole_store(name, root, snapshot.index)):
                    raise

    def _has_whole_store(self, name: str, root: Root, index: int) -> bool:
        """Return whether the node keeps the newest root of a database, and so needs no page of the snapshot's root."""
        snapshot = decode_snapshot(split_reference(self._repository.open(index))[1])
        if record := record_of_history(self._directory, name, snapshot, index, self._read_command):
            with suppress(PagesDamaged):
                open_verified(store_prefix(self._directory, name), record.root, root.sizes, reads_all=True)
                return True
        return False

    def _read_command(self, index: int) -> bytes:
        if index > self._state.last_entry.index:
            return b""
        batch = self._read_log(index, index, 1)[0]
        return batch.commands[index - batch.first_index]

    def _verify_log_after(self, index: int) -> None:
        last_index = self._state.last_entry.index
        while index < last_index:
            index = self._read_log(index + 1, last_index, READ_BYTES)[-1].last_index
