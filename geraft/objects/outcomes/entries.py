"""Outcome: the log entry of a call that the leader has run (docs/internals/storage-formats.md).

The entry is a header, followed by the call, its answer, the new Shape if that has changed, and the changes. Each change
is a list [operation, path, key, value] in MessagePack.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from zlib import crc32

from geraft.objects.outcomes.shape import Shape
from geraft.objects.values import pack, unpack

SET, DELETE, CLEAR, SPLICE, UPDATE = 0, 1, 2, 3, 7
"""The operations on attributes (sealed.py). The path leads to a container or dataclass; it is empty for the object."""
ON_STRUCTURES = CALL, REPLACE, CREATE = 4, 5, 6
"""The operations on structures (structures/base/recording.py)."""

OUTCOME = b"\xc1oc"
"""The beginning of each outcome. MessagePack begins no value with its first byte, so no call looks like this."""
_HEAD = struct.Struct(">3sIQQdIII")
HEAD_BYTES = _HEAD.size
SKIPPED_MAX = 1000
DEFAULTS = 2**64 - 1
"""The number of an entry that any node may write. In place of changes, it has the defaults of added fields."""


class Outcome(NamedTuple):
    """A decoded entry.

    owner: owner_code() of the name of the class.
    number: the number of outcomes before this one. A node skips the entry if it has applied another number.
    call_index: the context.index of the call.
    deadline: the result of the user's next_deadline() from now on.
    call, answer: both are empty if only time_passed or __init__ has made the changes.
    shape: the encoded Shape from now on; empty if it stays the same.
    """

    owner: int
    number: int
    call_index: int
    deadline: float | None
    call: bytes
    answer: bytes
    shape: bytes
    changes: bytes


def owner_code(class_name: str) -> int:
    return crc32(class_name.encode())


def pack_outcome(outcome: Outcome) -> bytes:
    owner, number, index, deadline, call, answer, shape, changes = outcome
    sizes = len(call), len(answer), len(shape)
    head = _HEAD.pack(OUTCOME, owner, number, index, math.inf if deadline is None else deadline, *sizes)
    return b"".join((head, call, answer, shape, changes))


def is_outcome(command: bytes) -> bool:
    return command.startswith(OUTCOME) and len(command) >= HEAD_BYTES


def read_outcome(entry: bytes) -> Outcome:
    """Decode an entry for which is_outcome() is true."""
    _, owner, number, index, deadline, call_bytes, answer_bytes, shape_bytes = _HEAD.unpack_from(entry)
    answer_at = HEAD_BYTES + call_bytes
    shape_at = answer_at + answer_bytes
    changes_at = shape_at + shape_bytes
    parts = entry[HEAD_BYTES:answer_at], entry[answer_at:shape_at], entry[shape_at:changes_at], entry[changes_at:]
    return Outcome(owner, number, index, None if deadline == math.inf else deadline, *parts)


def call_in(command: bytes) -> bytes:
    """Return the call of an outcome; any other command as it is."""
    return read_outcome(command).call if is_outcome(command) else command


def pack_defaults(owner: int, defaults: dict[str, bytes]) -> bytes:
    return pack_outcome(Outcome(owner, DEFAULTS, 0, None, b"", b"", b"", pack(defaults)))


def has_defaults(command: bytes, owner: int) -> bool:
    """Return whether the command has the header of pack_defaults()."""
    return command.startswith(OUTCOME) and command.startswith(pack_defaults(owner, {})[:HEAD_BYTES])


def are_defaults(decoded: Any) -> bool:
    return type(decoded) is dict and all((type(key), type(one)) == (str, bytes) for key, one in decoded.items())


def pack_shape(shape: Shape) -> bytes:
    return pack(shape.encode())


def read_shape(packed: bytes) -> Shape:
    return Shape.decode(unpack(packed))


@dataclass(slots=True)
class AppliedOutcomes:
    """What a state records about the outcomes that it includes. Snapshots have it.

    skipped: the indexes of the last entries whose outcomes had a wrong number, for feeds.
    defaults: the encoded defaults of added fields, by "type.field". The dict is replaced, and never changed.
    assumed: those that a snapshot has stored before the log had them. All else depends on the log alone.
    """

    shape: Shape
    count: int = 0
    deadline: float | None = None
    skipped: list[int] = field(default_factory=list)
    defaults: dict[str, bytes] = field(default_factory=dict)
    assumed: dict[str, bytes] = field(default_factory=dict)

    def note_skipped(self, index: int) -> None:
        self.skipped = [*self.skipped[1 - SKIPPED_MAX :], index]

    def encode(self) -> list[Any]:
        return [self.shape.encode(), self.count, self.deadline, self.skipped, self.defaults, self.assumed]

    @classmethod
    def decode(cls, encoded: list[Any]) -> AppliedOutcomes:
        shape, *others = encoded
        decoded = cls(Shape.decode(shape), *others)
        if not (are_defaults(decoded.defaults) and are_defaults(decoded.assumed)):
            raise ValueError("it has invalid defaults of fields")
        return decoded
