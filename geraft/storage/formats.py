"""Format versions of stores on disk: which formats this release opens, and when a store gets a newer format.

A release without feature levels would misapply the entries of a cluster above level 1. So a store that holds such
entries, or a snapshot made after them, gets a format that such a release refuses to open.

The first program that opens a store of an earlier format migrates it: a node, `geraft log` or `geraft recover`. A crash
during the migration leaves either the old store or the new one.
"""

from __future__ import annotations

from collections.abc import Iterable

from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageForeign, StorageFormatTooNew
from geraft.replicated.encoding import level_in_session_table


def contain_level_entry(batches: Iterable[EntryBatch]) -> bool:
    """Whether the batches contain a LEVEL entry, which sets the feature level. Such entries exist only from level 2
    on."""
    return any(batch.kind is EntryKind.LEVEL for batch in batches)


def follows_level_entry(snapshot: Snapshot) -> bool:
    """Whether the snapshot was made after a LEVEL entry, that is, at feature level 2 or above."""
    return level_in_session_table(snapshot.sessions) > 1


def check_format(path: str, found: int, ours: int, oldest: int) -> None:
    """Check that this release can open the format of the store at path.

    found: the format version of the store.
    ours: the newest format version that this release supports.
    oldest: the oldest format version from which a store can be migrated.

    Raises StorageFormatTooNew for a newer format, and StorageForeign for a format that never existed.
    """
    if found > ours:
        raise StorageFormatTooNew(
            f"{path} has format {found}, and this geraft supports formats up to {ours}: install the newer geraft",
            path=path,
        )
    if found < oldest:
        raise StorageForeign(f"{path} has format {found}, which no geraft has written: name another path", path=path)
