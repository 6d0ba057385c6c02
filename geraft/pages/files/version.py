"""Version: reads the pages of one root, in any process of the machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from zlib_ng.zlib_ng import crc32

from geraft.errors import StorageCorrupt
from geraft.files import wait_for_disk
from geraft.pages.files.open_files import NO_ENTRY, OpenFiles
from geraft.pages.files.page_map import CACHED_NODES_MAX, FANOUT, MapReader, NodeCache, entry_at, pages_of
from geraft.pages.files.roots import Root

PAGES_AT_ONCE = 64
"""Number of pages in each record of a snapshot. The checksums of stored snapshots depend on it."""

Pages = list[tuple[int, bytes]]
"""Pages with their numbers."""
Read = Callable[[int, int], bytes]
"""A function that takes a size and an offset, and returns these bytes of a database's file."""


class Version:
    """One version of a database. It stays readable while this object exists, despite later commits and deleted files.

    Safe in any thread. All methods raise StorageError, and verify each page that they return.
    """

    def __init__(self, files: OpenFiles, root: Root, cache: NodeCache) -> None:
        self.files = files
        self.root = root
        self.head = root.head
        self.cache = cache
        self.pages = MapReader(files, root.pages, cache)
        self.staged = MapReader(files, root.staged, cache)
        self._leaves: dict[int, bytes] = {}

    def page(self, number: int) -> bytes:
        index, position = divmod(number - 1, FANOUT)
        entry = entry_at(self._leaves.get(index) or self._load_leaf(index), position)
        if entry == NO_ENTRY:  # the map is intact, so all nodes lack this page
            raise StorageCorrupt(f"no transaction has written page {number} of the database", path=self.files.prefix)
        return self.files.read(entry, number)

    def _load_leaf(self, index: int) -> bytes:
        if len(self._leaves) >= CACHED_NODES_MAX:
            self._leaves.clear()
        leaf = self._leaves[index] = self.pages.node(0, index)
        return leaf

    def all_pages(self) -> Iterator[Pages]:
        """Yield the committed pages in order, PAGES_AT_ONCE at a time, while other greenlets go on."""
        return self._batches(self.pages)

    def staged_pages(self) -> Iterator[Pages]:
        return self._batches(self.staged)

    def _batches(self, reader: MapReader) -> Iterator[Pages]:
        entries = reader.pages()

        def read_batch() -> Pages:
            return [(number, self.files.read(entry, number)) for number, entry in islice(entries, PAGES_AT_ONCE)]

        while batch := wait_for_disk(read_batch):
            yield batch

    def verify_leaf(self, index: int) -> None:
        """Read the pages of one leaf of the map."""
        for number, entry in pages_of(self.pages.node(0, index), index):
            self.files.read(entry, number)

    def sum_checksums(self) -> int:
        """Return the sum of the checksums of the pages, which are read from the disk."""
        return sum(crc32(page, number) for pages in self.all_pages() for number, page in pages)

    @property
    def leaf_count(self) -> int:
        return -(-self.head.page_count // FANOUT)


def in_batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
