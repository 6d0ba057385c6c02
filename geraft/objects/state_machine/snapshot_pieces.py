"""SnapshotPieces: holds a snapshot until it is stored, without a second copy of the state's large values.

A snapshot begins with its size, so all pieces are encoded before the first one is stored. The pieces with large values
are dropped once their size is known, and are encoded again, one at a time, while the snapshot is stored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import chain

from geraft.objects.snapshots import EncodedPiece, SnapshotPart, own_record_head
from geraft.objects.values import pack
from geraft.replicated.background_work import BackgroundWork


class SnapshotPieces:
    def __init__(self) -> None:
        self._waiting: deque[EncodedPiece] = deque()
        self._size_bytes = 0

    def add(self, part: SnapshotPart) -> None:
        """Add the part, if it belongs to the snapshot."""
        piece = EncodedPiece(part) if isinstance(part, bytes) else part
        if isinstance(piece, EncodedPiece):
            self._size_bytes += len(piece.encoded)
            self._waiting.append(piece if piece.source is None else EncodedPiece(b"", piece.source))

    def take(self, context: bytes) -> Iterator[bytes]:
        """Return the pieces of the snapshot, of which `context` is the first. Raises Unserializable."""
        return chain((context, own_record_head(self._size_bytes)), self._drain())

    def _drain(self) -> Iterator[bytes]:
        """Yield and drop the pieces, so that a value which a command has replaced is freed as soon as it is stored."""
        work = BackgroundWork()
        while self._waiting:
            encoded, source = self._waiting.popleft()
            yield encoded if source is None else pack(source)
            work.pause_if_due()
