"""The checksums by which replay_check.py compares the results of commands.

The outcome of a call that has returned is one number. Its lower 32 bits are the *exact checksum*, a CRC-32.

The order of a set differs between processes, and after an undo. So an unedited command that returns list(a_set) has
another exact checksum in a replay. For that case, the upper bits hold an *unordered checksum*, which ignores the order
of the bytes; they are 0 if there is none. Sorting the items would take ten times as long. The unordered checksum is
weak, so it decides only if the replayed result contains a list that a set could have produced.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from typing import Any
from zlib import adler32, crc32

from geraft.objects.calls import BATCH_RESULT, RESULT
from geraft.objects.default_hash import pack_comparably
from geraft.objects.values import DATACLASS, Malformed, has_part, unpack

EXACT_BITS = 32
EXACT_MASK = 2**EXACT_BITS - 1
UNORDERED_BYTES_MAX = 16 * 1024
"""Maximum size of an answer with an unordered checksum. Above it, that would slow a blocking write by over 3 %."""
_WEIGHTS = bytes(sorted(range(256), key=lambda byte: blake2b(bytes([byte])).digest()))
"""The number that each byte adds to the unordered checksum. Plain sums would be equal for [95, 105] and [96, 104]."""


def outcome_of(answer: bytes, result: Any, may_be_unordered: bool, before: int = 0) -> int:
    """Return the outcome of a call that has returned.

    may_be_unordered: whether the result is a container that the user's code has built.
    before: the outcome of the earlier calls of its batch.

    Fields of dataclasses count only if they differ from their defaults, so that a field may be added.
    """
    if DATACLASS in answer and answer[0] == RESULT:
        with suppress(Exception):
            answer = pack_comparably(result)
    exact = crc32(answer, before)  # crc32 ignores the upper bits
    if may_be_unordered and len(answer) <= UNORDERED_BYTES_MAX:
        total = adler32(answer.translate(_WEIGHTS)) & 0xFFFF  # this half is the sum of the bytes
        answer = (len(answer) << 16 | total).to_bytes(4)
    elif before <= EXACT_MASK:
        return exact
    return crc32(answer, before >> EXACT_BITS or before) << EXACT_BITS | exact


def is_same_result(first: int, again: int, answer: bytes) -> bool:
    """Return whether two outcomes are equal, apart from the order of a set. answer: the answer behind `again`."""
    if first & EXACT_MASK == again & EXACT_MASK:
        return True
    return first >> EXACT_BITS == again >> EXACT_BITS != 0 and _may_contain_listed_set(answer)


def _may_contain_listed_set(answer: bytes) -> bool:
    try:
        content = unpack(answer[1:])
    except Malformed:
        return False
    if answer[0] == BATCH_RESULT:
        return any(map(_may_contain_listed_set, content))
    return answer[0] == RESULT and has_part(content, _may_be_listed_set)


def _may_be_listed_set(value: Any) -> bool:
    try:
        return type(value) is list and len(set(value)) == len(value) > 1
    except TypeError:  # a set has no unhashable items
        return False
