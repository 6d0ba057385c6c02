"""Sequence numbers for the writes to a write-ahead log (WAL). They reveal a lost write.

SQLite and RocksDB treat damaged bytes in their WAL as a write that a crash has torn, and silently drop all that
follows. But geraft syncs each write before the next one begins, so a crash can tear only the last write. Let N be the
number of the last readable write. If the WAL also contains write N + 2 or a later one, a synced write was lost.

A SqliteStorage skips a random amount of numbers after each start. So two copies of a log never use the same numbers.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, Self
from zlib import crc32

SERIES_BYTES: Final = 8
STAMP_BYTES: Final = SERIES_BYTES + 8 + 4
CHUNK_BYTES: Final = 1024 * 1024
SKIP_UNIT: Final = 2**22
SKIP_UNITS_MAX: Final = 2**18
SKIP_NUMBER_MAX: Final = 2**63
"""Number above which nothing is skipped, so that eight bytes always suffice. It takes about 16 million starts."""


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

    def skip_beyond(self, number: int) -> WriteNumber:
        """Return a random write number, above `number`, that counts as the write after this one."""
        if self.number > SKIP_NUMBER_MAX:
            return self.next
        units = max(number - self.number, 0) // SKIP_UNIT + 1 + secrets.randbelow(SKIP_UNITS_MAX)
        return WriteNumber(self.series, self.number + 1 + units * SKIP_UNIT + self._skip_remainder)

    def is_followed_by(self, number: int) -> bool:
        """Return whether no write lies between this write and the one with that number."""
        skipped = number - self.number - 1
        return skipped == 0 or (skipped >= SKIP_UNIT and skipped % SKIP_UNIT == self._skip_remainder)

    @property
    def _skip_remainder(self) -> int:
        """A part of this write's checksum, which ties the next write to it across the skipped numbers."""
        return _number(self.stamp[-4:]) % SKIP_UNIT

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
    return max(map(last.newest_in, _overlapping(chunks)), default=0)


def _overlapping(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each chunk behind the end of the previous one, in which a stamp may have begun."""
    kept = b""
    for chunk in chunks:
        content = kept + chunk
        yield content
        kept = content[1 - STAMP_BYTES :]


def read_chunks(path: str, start: int = 0, end: int | None = None) -> Iterator[bytes]:
    """Yield the bytes [start, end) of the file, by default all. Raises OSError."""
    with open(path, "rb") as file:
        file.seek(start)
        while chunk := file.read(CHUNK_BYTES if end is None else min(CHUNK_BYTES, max(end - file.tell(), 0))):
            yield chunk


def _number(encoded: bytes) -> int:
    return int.from_bytes(encoded, "big")
