"""SnapshotItems: reads a large dict or list once, for a snapshot and for the copy of the undo log.

No entry changes a stored value in place, so the copy keeps references to the values instead of their encoding.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from itertools import chain, islice
from typing import Any

from msgpack import Packer

from geraft.objects.snapshots import ADD, SET, EncodedPiece, SharedRecord, SnapshotPart
from geraft.objects.values import pack
from geraft.structures.base.value_sizes import estimate_bytes, has_parts, text_bytes

PIECE_BYTES = 64 * 1024
"""Approximate size in bytes of one encoded piece of a snapshot, if the piece holds many items."""
ITEMS_AT_ONCE = 250
"""Maximum number of items in one encoded piece of a snapshot. Encoding and hashing more items would take over a
millisecond."""
ITEMS_FIRST = 16
"""Number of items in the first encoded piece of an attribute. That piece is used to estimate the size of the items."""
PIECE_BYTES_MAX = 1024 * 1024
"""Size of the text and bytes in a record, above which each of its keys and values is encoded in its own piece."""
SMALL_VALUE_BYTES = 128
"""Maximum average size of the Python objects in a piece that a snapshot keeps in memory until it is stored.

Such a piece is small beside these objects. Other pieces are encoded twice instead, which mostly copies long texts.
"""
TINY_VALUE_BYTES = 12
"""Maximum average size of the encoded keys and values in a record whose encoding a snapshot also gives to the copy.

References would save no memory there, and would take as long to make as the encoding.
"""
SHARED_BYTES_MIN = 4096
"""Size of the text and bytes from which a dict or list is shared although it has no more than ITEMS_FIRST items."""


def is_large(content: Any) -> bool:
    """Return whether a dict or list is read by SnapshotItems."""
    if len(content) > ITEMS_FIRST:
        return True
    return bool(content) and text_bytes(content if type(content) is list else content.values()) >= SHARED_BYTES_MIN


class SnapshotItems:
    """The first `count` items of a dict or list. In the records of a dict, keys and values alternate.

    encodes: whether the pieces of a snapshot are needed, and not only the copy.
    hash_of: a function that returns the hash of the items of one record. The attribute `hash` gets the sum of these.
    """

    def __init__(
        self, attribute: str, content: Any, count: int, hash_of: Callable[[list[Any]], int] | None, *, encodes: bool
    ) -> None:
        self._attribute = attribute
        self._count = count
        self._hash_of = hash_of
        self._encodes = encodes
        self._kind: type[Any] = list if type(content) is list else dict
        self._remaining = islice(content, count) if self._kind is list else chain.from_iterable(content.items())
        self.hash = 0

    def parts(self) -> Iterator[SnapshotPart]:
        if self._count <= ITEMS_FIRST:
            yield from self._parts_of_record(SET, list(self._remaining))
            return
        yield pack([SET, self._attribute, self._kind()])
        width, count = 1 if self._kind is list else 2, ITEMS_FIRST
        while items := list(islice(self._remaining, width * count)):
            encoded_bytes = yield from self._parts_of_record(ADD, items)
            count = max(min(count * PIECE_BYTES // (encoded_bytes or 1), ITEMS_AT_ONCE), 1)

    def _parts_of_record(self, action: str, items: list[Any]) -> Generator[SnapshotPart, None, int]:
        """Yield the parts of one record, and return the size of its encoding; 0 if it was not encoded."""
        size_bytes = estimate_bytes(items)
        is_shared = True
        is_one_piece = action == ADD and size_bytes <= PIECE_BYTES_MAX
        encoded_bytes = 0
        if self._encodes:
            for piece in self._encode(action, items, is_one_piece):
                encoded_bytes += len(piece.encoded)
                if is_one_piece and encoded_bytes <= TINY_VALUE_BYTES * len(items):
                    is_shared = False
                yield piece if is_shared else piece.encoded
        if is_shared:
            yield SharedRecord(self._attribute, self._kind if action == SET else None, tuple(items), size_bytes)
        if self._hash_of is not None:
            self.hash += self._hash_of(items)
        return encoded_bytes

    def _encode(self, action: str, items: list[Any], is_one_piece: bool) -> Iterator[EncodedPiece]:
        """Yield a record as one piece; or as a piece for each key and value, if these may be large."""
        if is_one_piece:
            record = [ADD, self._attribute, items]
            yield _piece_of(pack(record), record, items)
            return
        is_map = action == SET and self._kind is dict
        header = Packer().pack_map_header(self._count) if is_map else Packer().pack_array_header(len(items))
        yield EncodedPiece(pack([action, self._attribute, None])[:-1] + header)
        for item in items:
            encoded = pack([[item]])[2:]  # the record and the container count towards the limit of nesting
            yield _piece_of(encoded, item, [item])


def _piece_of(encoded: bytes, source: Any, values: list[Any]) -> EncodedPiece:
    """Return the piece that encodes these values. It has its source only if they consist mostly of long texts."""
    return EncodedPiece(encoded, None if has_parts(values, len(encoded) // SMALL_VALUE_BYTES) else source)
