"""SharedCopy: a copy of the state that refers to the stored values, and so needs little memory of its own.

This is possible where commands only replace stored values, and never change them in place. The copy keeps a replaced
value alive until the copy itself is replaced.
"""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO
from itertools import groupby
from typing import Any

from geraft.objects.snapshots import ADD, SET, SharedRecord, SnapshotPart
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.values import unpack_stream

REFERENCE_BYTES = 8
RECORD_OVERHEAD_BYTES = 160
"""Memory that a SharedRecord needs in addition to its references."""
PARTS_AT_ONCE = 4
"""Number of parts that are freed in one step."""


class SharedCopy:
    """The state after one entry, as the parts that a GradualSnapshot has yielded.

    context: the records with which a snapshot begins.
    """

    def __init__(self, context: bytes) -> None:
        self._context = context
        self._parts: list[Any] = []
        """Each part is bytes or a SharedRecord."""
        self.own_bytes = len(context)
        """The memory that the copy needs in addition to the state."""
        self.shared_bytes = 0
        """The estimated size of the values that the copy shares with the state."""

    def add(self, part: SnapshotPart) -> None:
        """Add the part, if it belongs to the copy."""
        if isinstance(part, SharedRecord):
            self.own_bytes += RECORD_OVERHEAD_BYTES + REFERENCE_BYTES * len(part.items)
            self.shared_bytes += part.size_bytes
            self._parts.append(part)
        elif isinstance(part, bytes) and part:
            self.own_bytes += len(part)
            self._parts.append(part)

    def load(self, live: LiveObject) -> Any:
        """Return a new object with the copied state. It shares the values too, so none of them is encoded."""
        state = live.decode(self._context)
        state._geraft_restore_records(self._records())
        return state

    def _records(self) -> Iterator[Any]:
        for kind, parts in groupby(self._parts, type):
            if kind is bytes:
                yield from unpack_stream(BytesIO(b"".join(parts)))  # one record may span several parts
                continue
            for attribute, new_type, items, _ in parts:
                if new_type is not None:
                    yield [SET, attribute, new_type()]
                yield [ADD, attribute, items]

    def release(self) -> Iterator[None]:
        """Drop the parts in short steps, as freeing many values at once would delay commands."""
        while self._parts:
            del self._parts[-PARTS_AT_ONCE:]
            yield
