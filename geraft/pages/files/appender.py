"""Appender: appends pages, and the changed nodes of their map, to the data files of one database."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping

from zlib_ng.zlib_ng import crc32

from geraft.common.platform import sync_file
from geraft.files import make_directory, open_file, write_all
from geraft.pages.deltas import EMPTY_PAGE, PAGE_BYTES
from geraft.pages.files.names import data_path
from geraft.pages.files.open_files import ENTRY, NO_ENTRY, File, OpenFiles
from geraft.pages.files.page_map import FANOUT, CountedMap, MapReader, NodeCache, PageMap, file_of
from geraft.pages.files.roots import Root
from geraft.pages.state import Head

FILE_BLOCKS_MIN = 1024
FILE_SHARE = 8
"""A file is complete when it has FILE_BLOCKS_MIN blocks and an eighth of the size of its database."""


def file_blocks(live_blocks: int) -> int:
    """Return the number of blocks at which a file is complete, in a database with so many live blocks."""
    return max(FILE_BLOCKS_MIN, live_blocks // FILE_SHARE)


class Appender:
    """Makes new maps from old ones. One thread at a time may use it. All methods raise OSError and StorageError, and
    leave all maps that exist valid.

    files: the open files.
    sizes: their sizes in blocks, by id.
    active: the id of the file that is appended to; 0 if the next write begins a new one.
    """

    def __init__(self, files: OpenFiles, sizes: Mapping[int, int]) -> None:
        self.files = files
        self.sizes = dict(sizes)
        self.active = 0
        self._active_file: File | None = None
        self._cache: NodeCache = {}

    def reader(self, counted: CountedMap) -> MapReader:
        return MapReader(self.files, counted.map, self._cache)

    def root(self, head: Head, pages: CountedMap, staged: CountedMap) -> Root:
        sizes = {file: size for file, size in self.sizes.items() if file in pages.live or file in staged.live}
        return Root(head, pages.map, staged.map, sizes)

    def append(
        self,
        old: CountedMap,
        *,
        pages: Iterable[tuple[int, bytes]] = (),
        entries: Iterable[tuple[int, bytes]] = (),
        moved_nodes: Iterable[tuple[int, int]] = (),
    ) -> CountedMap:
        """Append a changed map in one write, and return it.

        pages: the new pages, with their numbers.
        entries: the numbers and entries of pages that are stored already. NO_ENTRY removes a page.
        moved_nodes: the levels and indexes of nodes that are appended again, even if they do not change.
        """
        if not self.active:
            self._begin_file()
        assert self._active_file is not None, "a file is active"
        change = _MapChange(old, self.reader(old), self.active, self.sizes[self.active])
        changed = dict(entries) | {number: change.add_block(page, number) for number, page in pages}
        new = change.apply(changed, set(moved_nodes))
        write_all(self._active_file.fileno(), change.blocks, self.sizes[self.active] * PAGE_BYTES)
        self.sizes[self.active] += len(change.blocks)
        return new

    def _begin_file(self) -> None:
        prefix = self.files.prefix
        file = int.from_bytes(os.urandom(8)) | 1  # 0 stands for no file
        make_directory(os.path.dirname(prefix))
        created = File(open_file(data_path(prefix, file), os.O_WRONLY | os.O_CREAT | os.O_EXCL), "w")
        self.files = OpenFiles(prefix, [*self.sizes, file], self.files)
        self.sizes[file] = 0
        self.active = file
        self._active_file = created

    def sync(self) -> None:
        """Write the active file to the disk."""
        if self._active_file is not None:
            sync_file(self._active_file.fileno())

    def end_file_if_complete(self, live_blocks: int) -> None:
        if self.active and self.sizes[self.active] >= file_blocks(live_blocks):
            self.end_file()

    def end_file(self) -> None:
        self.active = 0
        self._active_file = None

    def close_unused(self, *maps: CountedMap) -> bool:
        """Close the files that are not active and that none of the maps needs. Return whether there were any."""
        needed = {self.active}.union(*(one.live for one in maps))
        if self.sizes.keys() <= needed:
            return False
        self.sizes = {file: size for file, size in self.sizes.items() if file in needed}
        self.files = OpenFiles(self.files.prefix, self.sizes, self.files)
        return True


class _MapChange:
    """Computes the blocks of one write, which begins at a slot of a file."""

    def __init__(self, old: CountedMap, reader: MapReader, file: int, slot: int) -> None:
        self.blocks: list[bytes] = []
        self._old = old
        self._reader = reader
        self._file = file
        self._first_slot = slot
        self._live = dict(old.live)
        self._checksum = old.checksum

    def add_block(self, block: bytes, number: int = 0) -> bytes:
        """Return the entry of a new block. number: the number of the page; 0 for a node."""
        entry = ENTRY.pack(self._file, self._first_slot + len(self.blocks), crc32(block, number))
        self.blocks.append(block)
        return entry

    def apply(self, entries: Mapping[int, bytes], moved_nodes: set[tuple[int, int]]) -> CountedMap:
        """Add the nodes above the changed entries of pages, level by level, and return the new map."""
        changed = {number - 1: entry for number, entry in entries.items()}
        old_depth, top = self._old.map
        depth = old_depth
        while max(changed, default=0) >= FANOUT**depth:
            moved_nodes.add((depth, 0))  # the new parent of the present top
            depth += 1
        for level in range(depth):
            moved = [index for of_level, index in moved_nodes if of_level == level]
            nodes = self._change_nodes(level, changed, moved)
            changed = {index: NO_ENTRY if node == EMPTY_PAGE else self.add_block(node) for index, node in nodes}
        if changed:
            self._move_block(file_of(top) if depth == old_depth else 0, file_of(changed[0]))
            top = changed[0]
        live = Counter({file: count for file, count in self._live.items() if file and count})
        return CountedMap(PageMap(depth, top), live, self._checksum)

    def _change_nodes(self, level: int, entries: Mapping[int, bytes], moved: list[int]) -> list[tuple[int, bytes]]:
        """Return the indexes and contents of the nodes of a level that get these entries, or that move."""
        indexes = sorted({position // FANOUT for position in entries}.union(moved))
        nodes = {index: bytearray(self._reader.node(level, index)) for index in indexes}
        for position, entry in entries.items():
            node = nodes[position // FANOUT]
            at = position % FANOUT * ENTRY.size
            old_file, _, old_checksum = ENTRY.unpack_from(node, at)
            file, _, checksum = ENTRY.unpack(entry)
            node[at : at + ENTRY.size] = entry
            self._move_block(old_file, file)
            if not level:
                self._checksum += checksum - old_checksum
        return [(index, bytes(node)) for index, node in nodes.items()]

    def _move_block(self, old_file: int, file: int) -> None:
        live = self._live
        live[old_file] = live.get(old_file, 0) - 1
        live[file] = live.get(file, 0) + 1
