"""Format versions of stores on disk: which ones this release opens, and what makes earlier releases refuse a store.

A release without feature levels would misapply the entries of a cluster above level 1. So a store that holds such
entries, or a snapshot made after them, gets a format that the release does not know.
"""

from __future__ import annotations

from collections.abc import Iterable

from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.snapshots import Snapshot
from geraft.errors import StorageForeign, StorageFormatTooNew
from geraft.replicated.encoding import level_in_session_table


def contain_level_entry(batches: Iterable[EntryBatch]) -> bool:
    """Whether one of the entries raises the feature level of the cluster, which no entry does below level 2."""
    return any(batch.kind is EntryKind.LEVEL for batch in batches)


def follows_level_entry(snapshot: Snapshot) -> bool:
    """Whether such an entry precedes the snapshot."""
    return level_in_session_table(snapshot.sessions) > 1


def check_format(path: str, found: int, ours: int, oldest: int) -> None:
    """Raise StorageFormatTooNew, or StorageForeign for a format that does not exist, unless this release can open it.

    oldest: the first format from which a store can be migrated.
    """
    if found > ours:
        raise StorageFormatTooNew(
            f"{path} has format {found}, and this geraft supports formats up to {ours}: install the newer geraft",
            path=path,
        )
    if found < oldest:
        raise StorageForeign(f"{path} has format {found}, which no geraft has written: name another path", path=path)
