"""The free disk space that cleaning and snapshots need, and that the leader keeps free of writes (rule 36)."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

from geraft.pages.deltas import HEAD, PAGE_BYTES
from geraft.pages.files.appender import file_blocks
from geraft.pages.files.cleaning import TIGHT_DEAD_SHARE_MAX, cost_bytes, tight_active_dead_blocks
from geraft.pages.files.page_map import FANOUT
from geraft.pages.files.store import PageStore
from geraft.replicated.fetch_need import FetchNeed
from geraft.replicated.space_needs import UpkeepRoom
from geraft.storage.snapshot_repositories import CHUNK_BYTES

SNAPSHOTS_KEPT = 2
SENT_PAGE_BYTES = HEAD.size + PAGE_BYTES
"""The size of a page in a full snapshot."""
MAP_BLOCKS = 3
"""The blocks of the map that are written with each FANOUT pages of a snapshot."""


def room_for_cleaning(stores: Iterable[PageStore]) -> UpkeepRoom:
    """Return the room that the page stores need. Any thread.

    The working room holds a copy of the fullest file of all stores. The planned room holds that twice, so that writes
    go on while a file is copied. It also holds the dead blocks that may yet arise before cleaning is due.
    """
    working_bytes = 0
    future_dead_blocks = 0
    for store in stores:
        if store.head.is_dropped:
            continue
        live = store.live
        live_blocks = live.total()
        complete_blocks = file_blocks(live_blocks)
        fullest_blocks = max([min(complete_blocks, live_blocks), *live.values()])
        working_bytes = max(working_bytes, cost_bytes(fullest_blocks, live_blocks))
        tolerated_blocks = int(TIGHT_DEAD_SHARE_MAX * live_blocks) + tight_active_dead_blocks(live_blocks)
        future_dead_blocks += max(live_blocks + tolerated_blocks - store.stored_blocks, 0)
    return UpkeepRoom(working_bytes, 2 * working_bytes + future_dead_blocks * PAGE_BYTES)


def room_for_fetch(size_bytes: int, page_count: int, *, may_refer: bool) -> FetchNeed:
    """Return the room for a snapshot of another node, which has this size and so many pages.

    may_refer: whether the pages go straight into data files. Otherwise they are copied there from a full snapshot.
    """
    file_bytes = (page_count + MAP_BLOCKS * page_count // FANOUT) * PAGE_BYTES
    if may_refer:
        return FetchNeed(max(size_bytes - page_count * SENT_PAGE_BYTES, 0), file_bytes=file_bytes)
    return FetchNeed(size_bytes, install_bytes=file_bytes)


def snapshot_sizes(directory: str) -> list[int]:
    """Return the sizes of the snapshots in a directory, the oldest first. One that is being written counts too."""
    sizes = []
    with suppress(OSError):
        for name in sorted(os.listdir(directory)):
            with suppress(FileNotFoundError):
                sizes.append(os.path.getsize(os.path.join(directory, name)))
    return sizes


def room_for_snapshots(size_bytes: int, sizes: list[int], reserve_bytes: int) -> int:
    """Return the room that a node needs to replace its kept snapshots by new ones of this size.

    sizes: the result of snapshot_sizes().
    reserve_bytes: the default reserve. Snapshots of several chunks leave more of it free than deletes and cleaning do.
    """
    growth_bytes = max(SNAPSHOTS_KEPT * size_bytes - sum(sizes[:SNAPSHOTS_KEPT]), 0)
    unwritten_bytes = max(size_bytes - sum(sizes[SNAPSHOTS_KEPT:]), 0)
    margin_bytes = reserve_bytes // 3 if size_bytes > CHUNK_BYTES // 2 else 0
    return growth_bytes + unwritten_bytes + margin_bytes
