"""What a simulated server keeps: its log store and its snapshots, which fail and are damaged as disks are."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from zlib import crc32

from geraft.core.effects import CompactLog, Persist, RecordSnapshot
from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageFailed
from geraft.runtime.log_io import ForgetSnapshot
from geraft.simple import MemoryRepository
from geraft.storage.base import StoredState
from geraft.storage.memory import MemoryStorage


class SimulatedDisk(MemoryStorage):
    """Durable when a write returns. broken: every write fails. ballot, last_index: what it holds.

    watch: called after a write that took entries back. recorded: told of each snapshot whose record it has.
    """

    def __init__(self) -> None:
        super().__init__()
        self.broken = False
        self.ballot = Ballot(0)
        self.last_index = 0
        self.watch: Callable[[], None] = lambda: None
        self.recorded: Callable[[Snapshot], None] = lambda snapshot: None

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
            raise StorageFailed("the simulated disk does not write any more")

    def carry_out(self, item: Any) -> None:
        """One item of the log writer's queue, without telling anybody."""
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
                pass  # somebody wants to know that it came so far


class SimulatedFiles(MemoryRepository):
    """The snapshots of a server: they outlive a crash. saved: told of each that is stored, before anything else is.

    fails: asked before and after each is stored, whether the disk fails then. damaged: those that are not what the
    store's record tells of; one that was made in the place of such a one counts once it is recorded.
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
        """The store has a new record of it."""
        if crc32(self._snapshots.get(snapshot.index, b"")) == snapshot.checksum:
            self.damaged.discard(snapshot.index)

    def copy(self) -> SimulatedFiles:
        """The snapshots as they are now."""
        copied = SimulatedFiles(self._saved, self._fails)
        copied._snapshots, copied.damaged = dict(self._snapshots), set(self.damaged)
        return copied

    def damage(self, snapshot_index: int, rng: random.Random) -> None:
        """One bit of it turns; an empty one can't be damaged."""
        snapshot = self._snapshots[snapshot_index]
        if snapshot:
            self._snapshots[snapshot_index] = with_a_bit_turned(snapshot, rng)
            self.damaged.add(snapshot_index)


def with_a_bit_turned(content: bytes, rng: random.Random) -> bytes:
    turned = bytearray(content)
    turned[rng.randrange(len(turned))] ^= 1 << rng.randrange(8)
    return bytes(turned)
