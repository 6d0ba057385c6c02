"""MemoryStorage: a log in memory, for tests and for nodes that may lose their state."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Sequence

from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import BootstrapRefused, StorageFailed, StorageLocked
from geraft.storage.base import Identity, RaftStorage, StoredState
from geraft.storage.transitions import (
    EMPTY_STATE,
    after_compact,
    after_reset,
    after_snapshot_forgotten,
    after_snapshot_recorded,
    after_write,
    check_no_gap,
    next_base,
    resolve_overlaps,
    select_entries,
)

Image = tuple[StoredState, tuple[EntryBatch, ...]]


class MemoryStorage(RaftStorage):
    """A log store that keeps its contents as long as the object lives, also across close() and open().

    Members record the id of each other's log store, and a new MemoryStorage does not have the recorded id. So if a node
    restarts with a new MemoryStorage, the other members detect that the node has lost its state.
    """

    durable = False
    native = True

    def __init__(self) -> None:
        self._state = EMPTY_STATE
        # Readers use the list that they found: appends extend it, and a truncation replaces it by another list.
        self._batches: list[EntryBatch] = []
        self._opened = False

    def image(self) -> Image:
        """Return a copy of the contents, like an image of a disk."""
        return self._state, tuple(self._batches)

    def put_back(self, image: Image) -> None:
        """Restore the contents that image() returned. The log store must be closed."""
        assert not self._opened, "close it first"
        self._state, self._batches = image[0], list(image[1])

    @property
    def state(self) -> StoredState:
        """The state that open() would return; also available while closed."""
        return self._state

    def open(self) -> StoredState:
        if self._opened:
            raise StorageLocked(f"this MemoryStorage is open already, in this process ({os.getpid()}): close it first")
        self._opened = True
        return self._state

    def initialise(self, identity: Identity, batches: Sequence[EntryBatch]) -> None:
        self._check_open()
        if self._state.identity is not None or self._state.last_entry != NO_ENTRY:
            raise BootstrapRefused(f"this MemoryStorage already holds the state of {self._state.identity}")
        self._write(identity, None, batches)

    def recover(self, identity: Identity, ballot: Ballot, batches: Sequence[EntryBatch]) -> None:
        self._check_open()
        self._write(identity, ballot, batches)

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        self._check_open()
        self._write(None, ballot, batches)

    def read(self, first_index: int, last_index: int, bytes_max: int) -> list[EntryBatch]:
        self._check_open()
        batches = self._batches
        start = bisect_left(batches, first_index, key=_last_index)
        stored = (batches[position] for position in range(start, len(batches)))
        return select_entries(stored, first_index, last_index, bytes_max)

    def record_snapshot(self, snapshot: Snapshot) -> None:
        self._check_open()
        self._state = after_snapshot_recorded(self._state, snapshot)

    def forget_snapshot(self, index: int) -> None:
        self._check_open()
        self._state = after_snapshot_forgotten(self._state, index)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        self._check_open()
        base = next_base(self._state, self._batches, index, bytes_max)
        if base != self._state.base:
            first_kept = bisect_left(self._batches, base.index + 1, key=_last_index)
            self._batches = self._batches[first_kept:]
            self._state = after_compact(self._state, base)
        return base

    def reset(self, snapshot: Snapshot) -> None:
        self._check_open()
        self._batches = []
        self._state = after_reset(self._state, snapshot)

    def close(self) -> None:
        self._opened = False

    def _check_open(self) -> None:
        if not self._opened:
            raise StorageFailed("this MemoryStorage is not open")

    def _write(self, identity: Identity | None, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        check_no_gap(self._state, batches)
        resolved = resolve_overlaps(batches)
        if resolved and resolved[0].first_index <= self._state.last_entry.index:
            kept = list(self._batches)
            while kept and kept[-1].first_index >= resolved[0].first_index:
                kept.pop()
            if kept and kept[-1].last_index >= resolved[0].first_index:
                kept[-1] = kept[-1].slice(kept[-1].first_index, resolved[0].first_index - 1)
            self._batches = [*kept, *resolved]
        else:
            self._batches.extend(resolved)
        self._state = after_write(self._state, identity, ballot, resolved)


def _last_index(batch: EntryBatch) -> int:
    return batch.last_index
