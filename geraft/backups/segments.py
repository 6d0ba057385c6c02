"""The bytes of a segment, which holds consecutive entries of a cluster's log.

A segment is MAGIC, a CRC-32, and a ReadFeedRep that has only `batches`. The checksum also covers the segment's label,
which names its history and its first entry. An encrypted segment is sealed under that label. So a file under a wrong
name counts as damaged.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

from geraft.core.entries import EntryBatch
from geraft.errors import StorageCorrupt
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_batch
from geraft.security import at_rest

MAGIC = b"geraft segment 1\n"
CHECKSUM_BYTES = 4


def encode_segment(batches: Sequence[bytes], history: str, first_index: int, key_file: str) -> bytes:
    label, body = f"segment {first_index} of {history}", pb.ReadFeedRep(batches=batches).SerializeToString()
    plain = _head(label, body) + body
    return b"".join(at_rest.seal([plain], at_rest.keys_in(key_file), label)) if key_file else plain


def decode_segment(stored: bytes, history: str, first_index: int, key_file: str) -> list[EntryBatch]:
    """Return the entries. Raises StorageError, also for an unencrypted segment if there is a key."""
    label = f"segment {first_index} of {history}"
    if key_file:
        stored = b"".join(at_rest.unseal(iter([stored]), at_rest.keys_in(key_file), label))
    elif stored.startswith(at_rest.MAGIC):
        raise StorageCorrupt(f"{label} is encrypted, and no key was given")
    body = stored[len(MAGIC) + CHECKSUM_BYTES :]
    if not stored.startswith(_head(label, body)):
        raise StorageCorrupt(f"{label} is damaged")
    return [decode_batch(batch) for batch in pb.ReadFeedRep.FromString(body).batches]


def _head(label: str, body: bytes) -> bytes:
    return MAGIC + crc32(body, crc32(label.encode())).to_bytes(CHECKSUM_BYTES)
