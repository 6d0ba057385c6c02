"""Sequence numbers for the writes to a write-ahead log (WAL). They reveal a lost write.

SQLite and RocksDB treat damaged bytes in their WAL as a write that a crash has torn, and silently drop all that
follows. But geraft syncs each write before the next one begins, so a crash can tear only the last write. Let N be the
number of the last readable write. If the WAL also contains write N + 2 or a later one, a synced write was lost.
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
    """The sequence number of one write to a store. Its encoded form in the WAL is called a stamp.

    series: random bytes that identify the store, so that other data in the WAL is not mistaken for a stamp.
    """

    series: bytes
    number: int

    @classmethod
    def first(cls) -> Self:
        return cls(os.urandom(SERIES_BYTES), 0)

    @classmethod
    def of(cls, stamp: object) -> Self | None:
        """Decode the result of the property `stamp`; return None if the value is not a valid stamp."""
        if not isinstance(stamp, bytes) or len(stamp) != STAMP_BYTES or crc32(stamp[:-4]) != _number(stamp[-4:]):
            return None
        return cls(stamp[:SERIES_BYTES], _number(stamp[SERIES_BYTES:-4]))

    @property
    def next(self) -> WriteNumber:
        return WriteNumber(self.series, self.number + 1)

    @property
    def stamp(self) -> bytes:
        """This write number, encoded with a checksum. The write stores these bytes in the WAL."""
        head = self.series + self.number.to_bytes(8, "big")
        return head + crc32(head).to_bytes(4, "big")

    def newest_in(self, content: bytes) -> int:
        """Return the highest write number of this store anywhere in the content; 0 if there is none."""
        newest, at = 0, content.find(self.series)
        while at >= 0:
            stamp = content[at : at + STAMP_BYTES]
            # The checksum is verified only for numbers above the highest one found so far.
            if _number(stamp[SERIES_BYTES:-4]) > newest and (found := self.of(stamp)) is not None:
                newest = found.number
            at = content.find(self.series, at + 1)
        return newest


def newest_in(chunks: Iterable[bytes], last: WriteNumber) -> int:
    """Scan a file, given in chunks, and return the highest write number in it.

    last: any write number of the store. Only numbers of the same series count.
    """
    newest, kept = 0, b""
    for chunk in chunks:
        content = kept + chunk
        newest = max(newest, last.newest_in(content))
        kept = content[1 - STAMP_BYTES :]  # a stamp may continue in the next chunk
    return newest


def read_chunks(path: str, start: int = 0, end: int | None = None) -> Iterator[bytes]:
    """Yield the bytes [start, end) of the file, by default all. Raises OSError."""
    with open(path, "rb") as file:
        file.seek(start)
        while chunk := file.read(CHUNK_BYTES if end is None else min(CHUNK_BYTES, max(end - file.tell(), 0))):
            yield chunk


def _number(encoded: bytes) -> int:
    return int.from_bytes(encoded, "big")
