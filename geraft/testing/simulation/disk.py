"""Simulated storage of a server: a log store and snapshots, with write errors and damage as on real disks."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from zlib import crc32

from geraft.common.no_ops import do_nothing
from geraft.core.effects import CompactLog, Persist, RecordSnapshot
from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.runtime.log_io import ForgetSnapshot
from geraft.simple import MemoryRepository
from geraft.storage.base import StoredState
from geraft.storage.memory import MemoryStorage


class SimulatedDisk(MemoryStorage):
    """A simulated log store whose writes are durable when they return.

    broken: whether every write fails.
    ballot: the stored term and vote.
    last_index: the index of the last stored entry.
    watch: a function that is called after each write that removed entries.
    recorded: a function that is called with each snapshot whose record was stored.
    """

    def __init__(self) -> None:
        super().__init__()
        self.broken = False
        self.ballot = Ballot(0)
        self.last_index = 0
        self.watch: Callable[[], None] = do_nothing
        self.recorded: Callable[[Snapshot], None] = do_nothing

    def open(self) -> StoredState:
        state = super().open()
        self.ballot, self.last_index = state.ballot, state.last_entry.index
        return state

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        self._check_works()
        super().write(ballot, batches)
        self.ballot = ballot or self.ballot
        if batches:
            last_index, self.last_index = self.last_index, batches[-1].last_index
            if batches[0].first_index <= last_index:
                self.watch()

    def record_snapshot(self, snapshot: Snapshot) -> None:
        self._check_works()
        super().record_snapshot(snapshot)
        self.recorded(snapshot)

    def forget_snapshot(self, index: int) -> None:
        self._check_works()
        super().forget_snapshot(index)

    def compact(self, index: int, bytes_max: int) -> EntryId:
        self._check_works()
        return super().compact(index, bytes_max)

    def reset(self, snapshot: Snapshot) -> None:
        self._check_works()
        super().reset(snapshot)
        self.recorded(snapshot)
        self.last_index = snapshot.index
        self.watch()

    def _check_works(self) -> None:
        if self.broken:
            raise StorageFailed("the simulated disk has failed")

    def carry_out(self, item: Any) -> None:
        """Carry out one item of the log writer's queue, without a report to any other component."""
        match item:
            case Persist():
                if item.reset is not None:
                    self.reset(item.reset)
                self.write(item.ballot, item.batches)
            case RecordSnapshot():
                self.record_snapshot(item.snapshot)
            case CompactLog():
                self.compact(item.index, item.bytes_max)
            case ForgetSnapshot():
                self.forget_snapshot(item.snapshot_index)
            case _:
                pass  # a caller that waits until the log writer gets here


class SimulatedFiles(MemoryRepository):
    """The snapshot files of a simulated server, which survive a crash.

    saved: a function that is called with each stored snapshot, before any other component sees the snapshot.
    fails: a function that returns whether the disk fails now. It is called before and after each snapshot is stored.
    damaged: the indexes of the snapshots that do not match their records in the log store. If a damaged snapshot is
    replaced, its index stays in this set until the record of the new snapshot is stored.
    """

    def __init__(self, saved: Callable[[int, bytes], None], fails: Callable[[], bool]) -> None:
        super().__init__()
        self._saved = saved
        self._fails = fails
        self.damaged: set[int] = set()

    def save(self, snapshot_index: int, chunks: Iterable[bytes]) -> None:
        if self._fails():
            raise StorageFailed("there is no room for a snapshot")
        super().save(snapshot_index, chunks)
        self._saved(snapshot_index, self._snapshots[snapshot_index])
        if self._fails():
            raise StorageFailed("the directory could not be synced")

    def recorded(self, snapshot: Snapshot) -> None:
        """Note that the log store has stored a new record of the snapshot."""
        if crc32(self._snapshots.get(snapshot.index, b"")) == snapshot.checksum:
            self.damaged.discard(snapshot.index)

    def copy(self) -> SimulatedFiles:
        """Return a copy of the present snapshots."""
        copied = SimulatedFiles(self._saved, self._fails)
        copied._snapshots, copied.damaged = dict(self._snapshots), set(self.damaged)
        return copied

    def damage(self, snapshot_index: int, rng: random.Random) -> None:
        """Flip one bit of the snapshot. Does nothing if the snapshot is empty."""
        snapshot = self._snapshots[snapshot_index]
        if snapshot:
            self._snapshots[snapshot_index] = with_flipped_bit(snapshot, rng)
            self.damaged.add(snapshot_index)


def with_flipped_bit(content: bytes, rng: random.Random) -> bytes:
    turned = bytearray(content)
    turned[rng.randrange(len(turned))] ^= 1 << rng.randrange(8)
    return bytes(turned)
