"""One server on virtual time: a real Raft instance and a real store, with a disk that writes on request."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence

from geraft.core.effects import CompactLog, LoadEntries, Persist, RecordSnapshot, Send
from geraft.core.entries import Ballot, EntryBatch, EntryId
from geraft.core.events import EntriesLoaded, Event, LogCompacted, Persisted, SnapshotRecorded
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.core.snapshots import Snapshot
from geraft.runtime.loop.raft_driver import log_from, time_of_last_entry
from geraft.storage.base import Identity
from geraft.storage.memory import Image, MemoryStorage


class VirtualServer:
    """A server whose clock and disk are controlled by its owner, which is a scenario or a simulation.

    A crash leaves the store as it is, and drops the writes that wait for the disk.

    raft: the server's Raft instance, or None while the server is down.
    clock_seconds: the server's own clock. The owner advances it and sends Tick.
    starts: the number of starts, by which the owner recognises events from before a restart.
    ballot: the term and vote on the disk.
    catalogue: the snapshot records on the disk.
    """

    def __init__(self, id: str, store_id: str, batches: Sequence[EntryBatch]) -> None:
        self.id = id
        self.store_id = store_id
        self.clock_seconds = 0.0
        self.raft: Raft | None = None
        self.for_disk: deque[Persist | RecordSnapshot | CompactLog] = deque()
        self.catalogue: dict[EntryId, Snapshot] = {}
        self.ballot = Ballot(0)
        self.starts = 0
        self.is_newcomer = False
        self.storage = MemoryStorage()
        self.storage.open()
        self.storage.initialise(Identity("test", id, store_id), batches)
        self.storage.close()

    def write(self, ballot: Ballot | None, batches: Sequence[EntryBatch]) -> None:
        """Write to the store of a server that is down."""
        assert self.raft is None, "a running server writes for itself"
        self.storage.open()
        self.storage.write(ballot, batches)
        self.storage.close()
        self.ballot = ballot or self.ballot

    def start(self, settings: Settings, rng: random.Random) -> Raft:
        """Read the store and create the Raft instance, as a node does at its start."""
        assert self.raft is None, "it runs already"
        state = self.storage.open()
        self.catalogue = {snapshot.last_entry: snapshot for snapshot in state.snapshots}
        self.starts += 1
        self.raft = Raft(
            id=self.id,
            store_id=self.store_id,
            ballot=state.ballot,
            log=log_from(state),
            settings=settings,
            rng=rng,
            now_seconds=self.clock_seconds,
            snapshots=state.snapshots,
            log_time=time_of_last_entry(self.storage, state),
            is_newcomer=self.is_newcomer,
        )
        return self.raft

    def put_back(self, image: Image) -> None:
        """Replace the store of a server that is down by an older copy."""
        assert self.raft is None, "the store of a running server can't be changed"
        self.storage.put_back(image)
        self.ballot = self.storage.state.ballot

    def crash(self) -> None:
        """Cut the power: memory, and data that the disk has not written, are lost."""
        if self.raft is not None:
            self.raft = None
            self.for_disk.clear()
            self.storage.close()

    def write_next(self) -> tuple[tuple[Send, ...], list[Event]]:
        """Finish the oldest operation of the disk.

        Returns the messages that may be sent now, and the events to pass to Raft after that.
        """
        work = self.for_disk.popleft()
        if isinstance(work, CompactLog):
            return (), [LogCompacted(base=self.storage.compact(work.index, work.bytes_max))]
        if isinstance(work, RecordSnapshot):
            self.storage.record_snapshot(work.snapshot)
            return (), [self._recorded(work.snapshot)]
        if work.reset is not None:
            self.storage.reset(work.reset)
        self.storage.write(work.ballot, work.batches)
        self.ballot = work.ballot or self.ballot
        last_entry = work.batches[-1].last_entry if work.batches else work.reset.last_entry if work.reset else None
        events: list[Event] = [Persisted(sequence=work.sequence, last_entry=last_entry, ballot=work.ballot)]
        return work.then, events if work.reset is None else [self._recorded(work.reset), *events]

    @property
    def base_index(self) -> int:
        """Index of the entry before the log. The store must be open."""
        return self.storage.state.base.index

    def _recorded(self, snapshot: Snapshot) -> SnapshotRecorded:
        """Add the snapshot to the catalogue, which keeps the two newest snapshots."""
        self.catalogue[snapshot.last_entry] = snapshot
        for outdated in sorted(self.catalogue.values(), key=lambda each: each.index)[:-2]:
            self.storage.forget_snapshot(outdated.index)
            del self.catalogue[outdated.last_entry]
        return SnapshotRecorded(snapshot=snapshot)

    def load(self, effect: LoadEntries) -> EntriesLoaded:
        batches = self.storage.read(effect.first_index, effect.last_index, effect.bytes_max)
        return EntriesLoaded(peer=effect.peer, first_index=effect.first_index, batches=tuple(batches))
