"""Numbers in all that is written to a write-ahead log (WAL), which show whether a write of it was lost.

SQLite and RocksDB take whatever follows damaged bytes in their WAL for the end that a crash tore, and drop it without a
word. But each write of ours is synced before the next one begins, so a crash tears the last one alone. If the bytes of
the WAL show a write that comes two or more after the last one that was read back, the one between had been synced.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, Self
from zlib import crc32

SERIES_BYTES: Final = 8
STAMP_BYTES: Final = SERIES_BYTES + 8 + 4
CHUNK_BYTES: Final = 1024 * 1024


class WriteNumber(NamedTuple):
    """The number of a write, and of which store: series is drawn at random, so that no other bytes pass for a stamp."""

    series: bytes
    number: int

    @classmethod
    def first(cls) -> Self:
        return cls(os.urandom(SERIES_BYTES), 0)

    @classmethod
    def of(cls, stamp: object) -> Self | None:
        """What the stamp says; None if it is none."""
        if not isinstance(stamp, bytes) or len(stamp) != STAMP_BYTES or crc32(stamp[:-4]) != _number(stamp[-4:]):
            return None
        return cls(stamp[:SERIES_BYTES], _number(stamp[SERIES_BYTES:-4]))

    @property
    def next(self) -> WriteNumber:
        return WriteNumber(self.series, self.number + 1)

    @property
    def stamp(self) -> bytes:
        """What the write puts into the WAL."""
        head = self.series + self.number.to_bytes(8, "big")
        return head + crc32(head).to_bytes(4, "big")

    def newest_in(self, content: bytes) -> int:
        """The highest number of this store that stands anywhere in the content; 0 if there is none."""
        newest, at = 0, content.find(self.series)
        while at >= 0:
            stamp = content[at : at + STAMP_BYTES]
            # Most are old ones, whose checksum matters to nobody.
            if _number(stamp[SERIES_BYTES:-4]) > newest and (found := self.of(stamp)) is not None:
                newest = found.number
            at = content.find(self.series, at + 1)
        return newest


def newest_in(chunks: Iterable[bytes], last: WriteNumber) -> int:
    """The highest number that stands anywhere in a file, given in chunks, of the store that `last` is of."""
    newest, kept = 0, b""
    for chunk in chunks:
        content = kept + chunk
        newest = max(newest, last.newest_in(content))
        kept = content[1 - STAMP_BYTES :]  # the beginning of a stamp that goes on in the next chunk
    return newest


def chunks_of(path: str, start: int = 0, end: int | None = None) -> Iterator[bytes]:
    """The bytes [start, end) of the file, by default all. Raises OSError."""
    with open(path, "rb") as file:
        file.seek(start)
        while chunk := file.read(CHUNK_BYTES if end is None else min(CHUNK_BYTES, max(end - file.tell(), 0))):
            yield chunk


def _number(encoded: bytes) -> int:
    return int.from_bytes(encoded, "big")
