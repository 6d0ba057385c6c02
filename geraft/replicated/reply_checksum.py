"""ReplyChecksum: one CRC-32 of all replies of a user's app (docs/internals/hazards.md, rule 53)."""

from __future__ import annotations

from dataclasses import dataclass, field
from struct import Struct

from zlib_ng.zlib_ng import crc32

from geraft.core.entries import StateHash, append_state_hash
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_state_hash, encode_state_hash

_ORIGIN = Struct(">IQ")
_HASH = Struct(">III")
SEPARATOR = b"\xfe\x01"
NO_REPLY = b"\xff\x00refused"
"""Stands for each error, so that an edit may reword a refusal."""


def version_in(hash: bytes) -> int:
    """Return the state_hash_version in a ReplyChecksum.hash."""
    return int.from_bytes(hash[4:8])


@dataclass(slots=True)
class ReplyChecksum:
    """The checksum of the replies to all commands after the entry at since_index.

    version: the state_hash_version of the app that has given these replies.
    added: the replies that the value does not include yet. One call for many replies is much faster.
    checked: the hashes at the last checks of replies.
    """

    version: int
    since_index: int
    value: int = 0
    checked: tuple[StateHash, ...] = ()
    added: list[bytes] = field(default_factory=list)

    def _sum_up(self) -> int:
        """Return the CRC-32 of all replies, each followed by SEPARATOR."""
        if self.added:
            self.added.append(b"")
            self.value = crc32(SEPARATOR.join(self.added), self.value)
            self.added.clear()
        return self.value

    @property
    def hash(self) -> bytes:
        """The checksum as StateHash.hash. The version follows the method, which stands for it and since_index."""
        return _HASH.pack(crc32(_ORIGIN.pack(self.version, self.since_index)), self.version, self._sum_up())

    def note_check(self, index: int) -> StateHash:
        """Keep and return the hash for the check at this index."""
        made = StateHash(index, self.hash)
        self.checked = append_state_hash(self.checked, made)
        return made

    def encode(self) -> pb.ReplyChecksum:
        checked = map(encode_state_hash, self.checked)
        return pb.ReplyChecksum(
            version=self.version, since_index=self.since_index, value=self._sum_up(), checked=checked
        )

    @classmethod
    def decode(cls, record: pb.ReplyChecksum) -> ReplyChecksum:
        """Raises BadRecord."""
        return cls(record.version, record.since_index, record.value, tuple(map(decode_state_hash, record.checked)))
