"""The bytes of a segment, which holds consecutive entries of a cluster's log.

A segment is MAGIC, a CRC-32, and a ReadFeedRep that has only `batches`. The checksum also covers the segment's label,
which names its history and its first entry. An encrypted segment is sealed under that label. So a file under a wrong
name counts as damaged.

The first batch is the joint: an empty entry with the index, the term and the time of the entry before the segment.
Segments of releases up to 0.6.0 have no joint.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from io import BytesIO
from zlib import crc32

from geraft.backups.joints import Stamp
from geraft.core.entries import EntryBatch, EntryKind
from geraft.errors import StorageCorrupt
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_batch, encode_batch, varint_at
from geraft.security import at_rest

MAGIC = b"geraft segment 1\n"
CHECKSUM_BYTES = 4
PIECE_BYTES = 2**18


def encode_joint(before: Stamp) -> bytes:
    """Return the first batch of the segment that follows this entry."""
    term, index = before.entry
    joint = EntryBatch(term=term, first_index=index, kind=EntryKind.NOOP, commands=(b"",), time=before.time)
    return encode_batch(joint)


def encode_segment(batches: Sequence[bytes], history: str, first_index: int, key_file: str) -> bytes:
    label, body = f"segment {first_index} of {history}", pb.ReadFeedRep(batches=batches).SerializeToString()
    plain = _head(label, body) + body
    return b"".join(at_rest.seal([plain], at_rest.keys_in(key_file), label)) if key_file else plain


def decode_segment(stored: bytes, history: str, first_index: int, key_file: str) -> list[EntryBatch]:
    """Return the joint and the entries. Raises StorageError, also for an unencrypted segment if there is a key."""
    label = f"segment {first_index} of {history}"
    if key_file:
        stored = _decrypt(stored, key_file, label)
    elif stored.startswith(at_rest.MAGIC):
        raise StorageCorrupt(f"{label} is encrypted, and no key was given")
    body = memoryview(stored)[len(MAGIC) + CHECKSUM_BYTES :]
    if not stored.startswith(_head(label, body)):
        raise StorageCorrupt(f"{label} is damaged")
    return [decode_batch(batch) for batch in _batches_in(body)]


def _batches_in(body: memoryview) -> Iterator[memoryview]:
    """Yield the values of the only field. Protobuf would copy the whole body twice."""
    end = 0
    while end < len(body):
        _, after_tag = varint_at(body, end)
        length, start = varint_at(body, after_tag)
        end = start + length
        yield body[start:end]


def _decrypt(stored: bytes, key_file: str, label: str) -> bytes:
    """Decrypt piece by piece, so that the result is the only copy."""
    pieces = iter(partial(BytesIO(stored).read, PIECE_BYTES), b"")
    plain = BytesIO()
    plain.writelines(at_rest.unseal(pieces, at_rest.keys_in(key_file), label))
    return plain.getvalue()


def _head(label: str, body: bytes | memoryview) -> bytes:
    return MAGIC + crc32(body, crc32(label.encode())).to_bytes(CHECKSUM_BYTES)
