"""SharedCopy: a copy of the state that refers to the stored values, and so needs little memory of its own.

This is possible where commands only replace stored values, and never change them in place. The copy keeps a replaced
value alive until the copy itself is replaced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from io import BytesIO
from itertools import chain
from typing import Any

from geraft.objects.snapshots import EncodedPiece, SharedPart, own_record_head
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.values import pack, unpack_stream
from geraft.replicated.background_work import BackgroundWork

REFERENCE_BYTES = 8
PART_OVERHEAD_BYTES = 256
"""Memory that a SharedPart needs in addition to its references."""
BATCHES_AT_ONCE = 4
"""Number of batches of a SharedPart that are freed in one step."""

Part = bytes | SharedPart


class SharedCopy:
    """The state after one entry, as the parts that a GradualSnapshot has yielded.

    context: the records with which a snapshot begins.
    """

    def __init__(self, context: bytes) -> None:
        self._context = context
        self.parts: list[Part] = []
        self.own_bytes = len(context)
        """The memory that the copy needs in addition to the state."""
        self.shared_bytes = 0
        """The size of the text and bytes that the copy shares with the state."""

    def add(self, part: Part) -> None:
        if not isinstance(part, bytes):
            self.own_bytes += PART_OVERHEAD_BYTES + REFERENCE_BYTES * sum(map(len, part.batches))
            self.shared_bytes += part.size_bytes
        elif part:
            self.own_bytes += len(part)
        else:
            return
        self.parts.append(part)

    def load(self, live: LiveObject) -> Any:
        """Return a new object with the copied state. It shares the values too, so none of them is encoded."""
        state = live.decode(self._context)
        state._geraft_restore_records(self._records())
        return state

    def _records(self) -> Iterator[Any]:
        encoded: list[bytes] = []  # one record may span several of these parts
        for part in self.parts:
            if isinstance(part, bytes):
                encoded.append(part)
            else:
                yield from unpack_stream(BytesIO(b"".join(encoded)))
                encoded.clear()
                yield from part.records()
        yield from unpack_stream(BytesIO(b"".join(encoded)))

    def release(self) -> Iterator[None]:
        """Drop the parts in short steps, as freeing many values at once would delay commands."""
        while self.parts:
            part = self.parts.pop()
            batches = [] if isinstance(part, bytes) else list(part.batches)  # a snapshot may still read the part
            del part
            while batches:
                del batches[-BATCHES_AT_ONCE:]
                yield


def encode_parts(context: bytes, parts: list[Part]) -> Iterator[bytes]:
    """Return the pieces of a snapshot, and empty `parts`. The first piece is `context`. Raises Unserializable.

    A snapshot begins with its size, so this call encodes all parts. It drops the pieces with large values, and the
    iterator encodes them again, one at a time.
    """
    work = BackgroundWork()
    waiting: deque[EncodedPiece] = deque()
    size_bytes = 0
    for part in parts:
        for piece in [EncodedPiece(part)] if isinstance(part, bytes) else part.encode():
            size_bytes += len(piece.encoded)
            waiting.append(piece if piece.source is None else EncodedPiece(b"", piece.source))
            work.pause_if_due()
    parts.clear()
    return chain((context, own_record_head(size_bytes)), _drain(waiting, work))


def _drain(waiting: deque[EncodedPiece], work: BackgroundWork) -> Iterator[bytes]:
    """Yield and drop the pieces, so that a value which a command has replaced is freed as soon as it is stored."""
    while waiting:
        encoded, source = waiting.popleft()
        yield encoded if source is None else pack(source)
        work.pause_if_due()
