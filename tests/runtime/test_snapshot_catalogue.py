"""A snapshot is kept while it is read, and released also if its reader is dropped."""

from __future__ import annotations

import threading
from collections.abc import Iterator

from runtime_parts import Journal, wait_until

from geraft.core.entries import EntryId
from geraft.core.membership import NO_MEMBERS
from geraft.core.snapshots import Snapshot
from geraft.runtime.extension import NodeExtension
from geraft.runtime.snapshots.snapshot_catalogue import SnapshotCatalogue


def test_dropped_reader_releases_its_snapshot_without_waiting_for_the_lock() -> None:
    """A garbage collection may end the reader in a thread that holds the lock of the catalogue."""
    forgotten: list[int] = []
    catalogue = SnapshotCatalogue(
        Journal(), NodeExtension(), forget=forgotten.append, found_damaged=print, failed=print
    )
    for index in (1, 2, 3):
        last = EntryId(term=1, index=index)
        catalogue.recorded(
            Snapshot(last_entry=last, configuration=NO_MEMBERS, configuration_index=0, size_bytes=0, checksum=0)
        )

    def read() -> Iterator[None]:
        with catalogue.reading(EntryId(term=1, index=1)):
            yield

    readers = [read()]
    next(readers[0])
    catalogue.collect()
    assert forgotten == []

    def drop() -> None:
        with catalogue._guard:
            readers.clear()

    threading.Thread(target=drop, daemon=True).start()
    wait_until(lambda: forgotten == [1], 10.0)
