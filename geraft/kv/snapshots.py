"""Snapshots of the key-value store. They are encoded and decoded in pieces, so that other threads keep running.

FrozenValues  the values after one entry, encoded while later commands change them
decode_pairs  the pairs of a snapshot
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress

from geraft.kv.sorting import sorted_parts
from geraft.pb import kv_pb2 as pb
from geraft.replicated.background_work import BackgroundWork

ENCODED_AT_A_TIME = 250
ENCODED_BYTES_MAX = 64 * 1024
"""Maximum number of keys and of bytes in one encoded piece of a snapshot. A single large value may exceed the byte
limit."""
DECODED_BYTES = 16 * 1024
"""Approximate size of a piece that is decoded in one step."""
PAIR = b"\x0a"[0]
"""The byte before the length of each pair in an encoded pb.Snapshot."""


class FrozenValues:
    """The values after one log entry, which a snapshot encodes while later commands write to an overlay.

    values: the keys and values. They must not change as long as this object exists and is_over is False.
    hash_of: a function that takes a key and returns the hash of the key and its value.
    expected_hash: a function that returns the sum of these hashes as the commands have maintained it; None if the sum
    is not known.
    differs: a function that is called if the actual sum differs from the expected sum.
    """

    def __init__(
        self,
        values: Mapping[str, bytes],
        hash_of: Callable[[Hashable], int],
        expected_hash: Callable[[Callable[[Hashable], int]], int] | None,
        differs: Callable[[], None],
    ) -> None:
        self._values = values
        self._hash_of = hash_of
        self._expected_hash = expected_hash
        self._differs = differs
        self.is_over = False

    def pieces(self) -> Iterator[bytes]:
        """Encode a pb.Snapshot in pieces, with the keys in order. Each step takes about a millisecond."""
        work, hash = BackgroundWork(), 0
        portion, size_bytes = pb.Snapshot(), 0
        for part in sorted_parts(self._values, work):
            if self._expected_hash is not None:
                hash += sum(map(self._hash_of, part))
            for key in part:
                value = self._values[key]
                portion.pairs.add(key=key, value=value)
                size_bytes += len(value)
                if size_bytes >= ENCODED_BYTES_MAX or len(portion.pairs) >= ENCODED_AT_A_TIME:
                    yield portion.SerializeToString()
                    portion, size_bytes = pb.Snapshot(), 0
                    work.pause_if_due()
        if self._expected_hash is not None and hash != self._expected_hash(self._hash_of):
            self._differs()
        yield portion.SerializeToString()


def decode_pairs(snapshot: bytes) -> Iterator[pb.Pair]:
    """Decode a pb.Snapshot in pieces. Decoding a million pairs at once would take much memory and block the
    interpreter.

    Raises DecodeError.
    """
    work = BackgroundWork()
    begin = end = 0
    with suppress(IndexError):  # it is cut off, which decoding the rest reports
        while end < len(snapshot) and snapshot[end] == PAIR:
            size_bytes, bits = snapshot[end + 1], 7
            end += 2
            if size_bytes >= 128:
                size_bytes -= 128
                while (byte := snapshot[end]) >= 128:
                    size_bytes += (byte - 128) << bits
                    bits += 7
                    end += 1
                size_bytes += byte << bits
                end += 1
            end += size_bytes
            if end - begin >= DECODED_BYTES:
                yield from pb.Snapshot.FromString(snapshot[begin:end]).pairs
                begin = end
                work.pause_if_due()
    yield from pb.Snapshot.FromString(snapshot[begin:]).pairs
