"""The size and CRC-32 of the pages in a full snapshot, computed from their map without reading a page.

A CRC is linear: crc32(data, a) ^ crc32(data, b) depends only on a ^ b and the length of the data. It is the product of
a ^ b and x^(8 length), as polynomials modulo that of the CRC. So the stored CRC of a page gives its effect on any CRC.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, reduce
from typing import NamedTuple
from zlib import crc32

from geraft.pages.deltas import HEAD, PAGE_BYTES, WHOLE
from geraft.pages.files.open_files import ENTRY
from geraft.pages.files.page_map import FANOUT, MapReader, pages_of
from geraft.pages.files.version import PAGES_AT_ONCE, Version, in_batches
from geraft.pages.snapshots.stream import RECORD, Record, encode_name

POLYNOMIAL = 0xEDB88320
ONE = 1 << 31
"""The polynomial 1. The highest bit of a CRC-32 is the coefficient of x^0."""
LEAF_BYTES = FANOUT * (HEAD.size + PAGE_BYTES) + FANOUT // PAGES_AT_ONCE * RECORD.size
"""The size of the records of a leaf that has all its pages."""


class Measure(NamedTuple):
    """The size and the CRC-32 of some bytes."""

    size_bytes: int = 0
    checksum: int = 0

    @classmethod
    def of(cls, chunks: Iterable[bytes]) -> Measure:
        return reduce(cls.add, chunks, cls())

    def add(self, data: bytes) -> Measure:
        return Measure(self.size_bytes + len(data), crc32(data, self.checksum))

    def join(self, other: Measure) -> Measure:
        """Return the measure of these bytes followed by the other ones."""
        checksum = _multiply(self.checksum, _factor(other.size_bytes)) ^ other.checksum
        return Measure(self.size_bytes + other.size_bytes, checksum)


class MeasuredChunks:
    """Passes chunks on. measure: the measure of those that have been taken."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = chunks
        self.measure = Measure()

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self._chunks:
            self.measure = self.measure.add(chunk)
            yield chunk


class PageMeasures:
    """Measures the records that encode_pages() yields. It keeps the results for the leaves of the last call, so the
    time of a call follows the changes since then. One thread at a time may use it."""

    def __init__(self) -> None:
        self._of_leaves: dict[bytes, int] = {}
        """The CRC-32 of the records of each complete leaf, by the leaf's entry."""

    def measure(self, versions: Mapping[str, Version]) -> Measure:
        """Raises StorageError."""
        total = Measure()
        of_leaves: dict[bytes, int] = {}
        for name, version in sorted(versions.items()):
            total = total.add(encode_name(name))
            total = self._add_map(total, Record.STAGED, version.staged, of_leaves)
            total = self._add_map(total, Record.PAGES, version.pages, of_leaves)
        self._of_leaves = of_leaves
        return total

    def _add_map(self, total: Measure, kind: Record, reader: MapReader, of_leaves: dict[bytes, int]) -> Measure:
        shift = _shift_by(LEAF_BYTES)
        for _, index, entry in reader.leaves():
            checksum = self._of_leaves.get(entry)
            if checksum is None:
                pages = pages_of(reader.node(0, index), index)
                if len(pages) < FANOUT:  # from here on, a record may span two leaves
                    return _add_pages(total, kind, reader.pages(after=index * FANOUT))
                checksum = _add_pages(Measure(), kind, pages).checksum
            of_leaves[entry] = checksum
            total = Measure(total.size_bytes + LEAF_BYTES, shift(total.checksum) ^ checksum)
        return total


def _add_pages(total: Measure, kind: Record, pages: Iterable[tuple[int, bytes]]) -> Measure:
    """Add the records of these pages, which are given by number and entry."""
    size_bytes, checksum = total
    shift = _shift_by(PAGE_BYTES)
    for batch in in_batches(pages, PAGES_AT_ONCE):
        content_bytes = len(batch) * (HEAD.size + PAGE_BYTES)
        size_bytes += RECORD.size + content_bytes
        checksum = crc32(RECORD.pack(kind, content_bytes), checksum)
        for number, entry in batch:
            checksum = crc32(HEAD.pack(number, WHOLE), checksum)
            checksum = shift(checksum ^ number) ^ ENTRY.unpack(entry)[2]
    return Measure(size_bytes, checksum)


@cache
def _shift_by(size_bytes: int) -> Callable[[int], int]:
    """Return a fast function that multiplies by _factor(size_bytes). It has a table for each byte of its argument."""
    factor = _factor(size_bytes)
    first, second, third, fourth = ([_multiply(byte << at, factor) for byte in range(256)] for at in (0, 8, 16, 24))
    return lambda crc: first[crc & 255] ^ second[crc >> 8 & 255] ^ third[crc >> 16 & 255] ^ fourth[crc >> 24]


def _factor(size_bytes: int) -> int:
    """Return x^(8 size_bytes)."""
    result = ONE
    power = ONE >> 8
    while size_bytes:
        if size_bytes & 1:
            result = _multiply(result, power)
        power = _multiply(power, power)
        size_bytes >>= 1
    return result


def _multiply(one: int, other: int) -> int:
    product = 0
    for bit in reversed(range(32)):
        if one >> bit & 1:
            product ^= other
        other = other >> 1 ^ (POLYNOMIAL if other & 1 else 0)
    return product
