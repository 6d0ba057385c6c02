"""The rule that frees space: while the files exceed 1.3 times the live blocks, the live blocks of the emptiest file are
appended again. That file is then deleted, as soon as no snapshot needs it.

The active file does not count. Any other file counts as at least a quarter of a complete one, so the same rule merges
small files, and a database has about 45 files at most.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from geraft.pages.files.appender import Appender, file_blocks
from geraft.pages.files.page_map import FANOUT, CountedMap, file_of, pages_of

DEAD_SHARE_MAX = 0.3
STEP_BLOCKS = FANOUT
"""Approximate number of blocks that one step reads."""


class Cleaning(NamedTuple):
    """The file that is being emptied, and the leaf of the map at which the search for its blocks goes on."""

    file: int
    next_leaf: int = 0


def file_to_clean(appender: Appender, live: Counter[int]) -> int:
    """Return the id of the file that has to be emptied next; 0 if there is none."""
    live_blocks = live.total()
    least_blocks = file_blocks(live_blocks) // 4
    sizes = {file: max(size, least_blocks) for file, size in appender.sizes.items() if file != appender.active}
    dead_blocks = sum(sizes.values()) - (live_blocks - live[appender.active])
    if dead_blocks <= DEAD_SHARE_MAX * live_blocks:
        return 0
    return min(sizes, key=lambda file: live[file] / sizes[file])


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
