"""The size and the checksum of a snapshot, by which a node recognises its bytes."""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

from geraft.threads.yield_timer import YieldTimer


def measure(chunks: Iterator[bytes]) -> tuple[int, int]:
    """Size in bytes and CRC-32 of all chunks together."""
    size_bytes, checksum, yield_timer = 0, 0, YieldTimer()
    for chunk in chunks:
        yield_timer.yield_if_due()
        size_bytes += len(chunk)
        checksum = crc32(chunk, checksum)
    return size_bytes, checksum
