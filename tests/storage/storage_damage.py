"""A store that contains everything that can be damaged."""

from __future__ import annotations

import random

from storage_batches import UNLIMITED

from geraft.core.entries import Ballot, EntryBatch
from geraft.storage import Identity, RaftStorage
from geraft.testing.storage_suite import commands, membership, noop, snapshot_of


def fill(storage: RaftStorage, rng: random.Random, *, steps: int, kept_entries: int) -> None:
    """Write small and large entries, truncations, and snapshots with compaction."""
    storage.initialise(Identity("cluster", "n1", "store-1"), [membership(1, 1)])
    next_index, term = 2, 1
    for step in range(steps):
        batches: list[EntryBatch] = []
        if step % 30 == 29:
            term, next_index = term + 1, next_index - 5
            batches = [noop(term, next_index), membership(term, next_index + 1)]
            next_index += 2
        length = rng.choice((1, 1, 2, 3))
        batches.append(commands(term, next_index, next_index + length - 1, rng.choice((50, 100, 200, 3000))))
        next_index += length
        storage.write(Ballot(term, "n2") if step % 30 == 29 else None, batches)
        if step % 50 == 25:
            storage.record_snapshot(snapshot_of(term, next_index - 1, sessions=rng.randbytes(300)))
            storage.compact(max(next_index - kept_entries, 5), UNLIMITED)
