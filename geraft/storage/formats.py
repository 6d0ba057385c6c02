"""Format versions of stores on disk: which formats this release opens.

The first program that opens a store of an earlier format migrates it: a node, `geraft log` or `geraft recover`. A crash
during the migration leaves either the old store or the new one.
"""

from __future__ import annotations

from geraft.errors import StorageForeign, StorageFormatTooNew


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
