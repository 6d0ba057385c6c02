"""The rule that frees space: while too many blocks are dead, the live blocks of the emptiest file are appended again.
That file is then deleted, as soon as no snapshot needs it.

The active file does not count. Any other file counts as at least a quarter of a complete one, so the same rule merges
small files, and a database has about 45 files at most.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.files.appender import FILE_SHARE, Appender, file_blocks
from geraft.pages.files.page_map import FANOUT, CountedMap, file_of, pages_of

DEAD_SHARE_MAX = 0.3
"""Maximum number of dead blocks, as a share of the live ones."""
TIGHT_DEAD_SHARE_MAX = 0.1
"""The same on a tight disk. Below about half of this, the nodes of the map that cleaning replaces outweigh its gain."""
SMALL_DEAD_SHARE_MAX = 2
SMALL_DEAD_BLOCKS_MAX = 8192
"""A small database may have the larger share, up to this number of blocks (32 MiB). Its pages are copied less often."""
STEP_BLOCKS = FANOUT
"""Approximate number of blocks that one step reads."""


class Cleaning(NamedTuple):
    """The file that is being emptied, and the leaf of the map at which the search for its blocks goes on."""

    file: int
    next_leaf: int = 0


@dataclass
class CleaningBudget:
    """The disk space that the page stores of a node may take for copies. FileUpkeep renews it once a second.

    is_tight: whether space is so short that fewer blocks may be dead.
    taken_bytes: the cost of the files that the stores have begun to empty since they were last idle.
    """

    is_tight: bool = False
    left_bytes: float = math.inf
    taken_bytes: int = 0

    def take(self, size_bytes: int) -> None:
        self.left_bytes -= size_bytes
        self.taken_bytes += size_bytes


def cost_bytes(moved_blocks: int, live_blocks: int) -> int:
    """Return the space that emptying a file takes: its live blocks, their leaves, and the upper nodes of each step."""
    nodes = min(moved_blocks, live_blocks // 200) + moved_blocks // 64
    return (moved_blocks + nodes) * PAGE_BYTES


def tight_active_dead_blocks(live_blocks: int) -> int:
    """Return the number of dead blocks at which the active file ends on a tight disk, so that it can be emptied.

    Otherwise each of many small databases would keep a whole file of dead blocks.
    """
    return max(live_blocks, file_blocks(0)) // FILE_SHARE


def files_to_clean(appender: Appender, live: Counter[int], *, is_tight: bool) -> list[int]:
    """Return the ids of the files that are worth emptying, the emptiest first; none if few blocks are dead."""
    live_blocks = live.total()
    least_blocks = file_blocks(live_blocks) // 4
    sizes = {file: max(size, least_blocks) for file, size in appender.sizes.items() if file != appender.active}
    dead_blocks = sum(sizes.values()) - (live_blocks - live[appender.active])
    share = TIGHT_DEAD_SHARE_MAX if is_tight else DEAD_SHARE_MAX
    of_small = 0 if is_tight else min(SMALL_DEAD_SHARE_MAX * live_blocks, SMALL_DEAD_BLOCKS_MAX)
    if dead_blocks <= max(share * live_blocks, of_small):
        return []
    worthwhile = [file for file, size in sizes.items() if size - live[file] > share * live[file]]
    return sorted(worthwhile, key=lambda file: live[file] / sizes[file])


def clean_step(appender: Appender, old: CountedMap, cleaning: Cleaning) -> tuple[CountedMap, Cleaning]:
    """Append some of the map's blocks that are in the file. Return the new map, and the position for the next step."""
    reader = appender.reader(old)
    wanted = cleaning.file.to_bytes(8, "little")
    pages: list[tuple[int, bytes]] = []
    moved_nodes = []
    next_leaf = 0
    for node_count, (level, index, entry) in enumerate(reader.nodes(cleaning.next_leaf), 1):
        if file_of(entry) == cleaning.file:
            moved_nodes.append((level, index))
        if level:
            continue
        leaf = reader.node(0, index)
        if wanted in leaf:
            found = [page for page in pages_of(leaf, index) if page[1].startswith(wanted)]
            pages += [(number, reader.files.read(at, number)) for number, at in found]
        if node_count + len(pages) >= STEP_BLOCKS:
            next_leaf = index + 1
            break
    return appender.append(old, pages=pages, moved_nodes=moved_nodes), Cleaning(cleaning.file, next_leaf)
