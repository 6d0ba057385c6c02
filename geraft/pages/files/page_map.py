"""The map of a database: a tree that leads from page numbers to blocks.

Each node is a block with 256 entries. The entries of a leaf address pages, those of other nodes address nodes, and
zeros stand for nothing. Each entry has the checksum of its block, so the top entry protects the whole version.

A node is named by its level, which is 0 for leaves, and its index within that level. Leaf i has the pages from
256 i + 1 on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES
from geraft.pages.files.open_files import ENTRY, NO_ENTRY, OpenFiles

FANOUT = PAGE_BYTES // ENTRY.size
CACHED_NODES_MAX = 2048
"""Maximum number of nodes in a cache: 8 MiB, which is the map of 2 GiB."""

NodeCache = dict[tuple[int, int], tuple[bytes, bytes]]
"""The entry and the content of the node that was last read at each level and index. Versions may share it."""


class PageMap(NamedTuple):
    """A map. depth: its number of levels. top: the entry of its highest node."""

    depth: int = 1
    top: bytes = NO_ENTRY


class CountedMap(NamedTuple):
    """A map with the figures that its writer keeps.

    live: the number of its pages and nodes in each file, by the id of the file.
    checksum: the sum of the checksums of its pages.
    """

    map: PageMap
    live: Counter[int]
    checksum: int


EMPTY_MAP = CountedMap(PageMap(), Counter(), 0)


class Node(NamedTuple):
    level: int
    number: int
    """The node's index within its level."""
    entry: bytes


def entry_at(node: bytes, position: int) -> bytes:
    return node[position * ENTRY.size : (position + 1) * ENTRY.size]


def file_of(entry: bytes) -> int:
    return int.from_bytes(entry[:8], "little")


def pages_of(leaf: bytes, index: int) -> list[tuple[int, bytes]]:
    """Return the numbers and entries of the pages in the leaf with this index."""
    entries = (leaf[at : at + ENTRY.size] for at in range(0, PAGE_BYTES, ENTRY.size))
    return [(number, entry) for number, entry in enumerate(entries, index * FANOUT + 1) if entry != NO_ENTRY]


class MapReader:
    """Reads the nodes of one map. Safe in any thread. All methods raise StorageError."""

    def __init__(self, files: OpenFiles, page_map: PageMap, cache: NodeCache) -> None:
        self.files = files
        self.map = page_map
        self._cache = cache

    def node(self, level: int, index: int) -> bytes:
        """Return the content of a node; zeros if the map has no such node.

        Directly above the top, the result is a node that holds the top entry. A growing map starts from that node.
        """
        depth, top = self.map
        if level < depth - 1:
            entry = entry_at(self.node(level + 1, index // FANOUT), index % FANOUT)
        elif index or level > depth:
            entry = NO_ENTRY
        elif level == depth:
            return top.ljust(PAGE_BYTES, b"\0")
        else:
            entry = top
        if entry == NO_ENTRY:
            return EMPTY_PAGE
        cached = self._cache.get((level, index))
        if cached is None or cached[0] != entry:
            cached = entry, self.files.read(entry)
            if len(self._cache) >= CACHED_NODES_MAX:
                self._cache.clear()
            self._cache[level, index] = cached
        return cached[1]

    def entry(self, number: int) -> bytes:
        """Return the entry of a page; NO_ENTRY if the map has no such page."""
        index, position = divmod(number - 1, FANOUT)
        return entry_at(self.node(0, index), position)

    def nodes(self, first_leaf: int = 0) -> Iterator[Node]:
        """Yield the leaves from this index on in order, each after the nodes above it. Reads no leaf."""
        return self._nodes_from(Node(self.map.depth - 1, 0, self.map.top), first_leaf)

    def _nodes_from(self, node: Node, first_leaf: int) -> Iterator[Node]:
        level, index, entry = node
        if entry == NO_ENTRY or (index + 1) * FANOUT**level <= first_leaf:
            return
        yield node
        if level:
            for number, below in pages_of(self.node(level, index), index):
                yield from self._nodes_from(Node(level - 1, number - 1, below), first_leaf)

    def leaves(self, first_leaf: int = 0) -> Iterator[Node]:
        return (node for node in self.nodes(first_leaf) if not node.level)

    def pages(self, after: int = 0) -> Iterator[tuple[int, bytes]]:
        """Yield the numbers and entries of the pages with a number above `after`, in order."""
        for _, index, _ in self.leaves(after // FANOUT):
            yield from (page for page in pages_of(self.node(0, index), index) if page[0] > after)

    def count(self) -> CountedMap:
        """Read the whole map, and return it with its figures."""
        live: Counter[int] = Counter()
        checksum = 0
        for level, index, entry in self.nodes():
            live[file_of(entry)] += 1
            if not level:
                files, _, checksums = zip(*ENTRY.iter_unpack(self.node(0, index)), strict=True)
                live.update(files)
                checksum += sum(checksums)
        del live[0]  # of the unused entries
        return CountedMap(self.map, live, checksum)
