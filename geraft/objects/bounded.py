"""Decodes MessagePack from untrusted clients, at a cost that is bounded by its size.

A call is stored in the log, so every node decodes it, also after each restart. Without limits, decoding a few megabytes
could take hours, or tens of gigabytes of memory. The possible causes are keys with equal hashes, integers of millions
of digits, list headers that declare more items than follow, and millions of empty containers. BoundedReader refuses
such input, with the same result on every node.

Keys with different hashes can also make a dict slow; see probing.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter
from typing import Any

import msgpack

from geraft.objects import probing
from geraft.objects.values import (
    CALL_LEVELS_MAX,
    DECODE_ERRORS,
    ENUM,
    INTEGER,
    ORDERED_DICT,
    SETS,
    Malformed,
    find_member,
    flat_by_code,
    flat_without_zones,
    make_container,
    pack,
    parts_of_all,
    unpack_call,
)

UNCHECKED_BYTES_MAX = 2048
"""Maximum size of a message that is decoded without checks. Such a small message can't be costly to decode."""
INTEGER_BYTES_MAX = UNCHECKED_BYTES_MAX
"""Maximum size of an integer in a call: about 4,900 decimal digits.

The limit exists because comparing an integer with a Decimal takes time that grows quadratically with its length.
"""
EQUAL_HASHES_MAX = 100
"""Maximum number of different keys with the same hash. The limit exists because each new key is compared with all
earlier keys of that hash."""
CONTAINERS_MAX = 2_000_000
"""Maximum number of containers (lists, dicts, sets and the like) in a call. An empty one takes one byte in the call,
but about a hundred in memory.
"""
_OF_TEXT = frozenset({2, 3, 4, 8, 9})
"""The codes of the MessagePack extensions for dates and times. Python randomises the hashes of these types, as it
does for text."""
LARGE_CONTAINERS = {deque: 10}
"""Container types that use much memory, each with the number of containers that it counts as towards CONTAINERS_MAX."""

_BEGINS_NO_CONTAINER = bytes(byte for byte in range(256) if not (0x80 <= byte < 0xA0 or 0xDC <= byte < 0xE0))
_BEGINS_EXTENSION = bytes([*range(0xC7, 0xCA), *range(0xD4, 0xD9)])
_BEGINS_CHOSEN_KEY = bytes([*range(0xC7, 0xD9)])
"""The byte values with which numbers and extensions begin in MessagePack. An attacker can choose keys of these types
so that a hash table becomes slow."""
PLAIN_INTEGERS = range(-(2**63), 2**64)
"""The integers that MessagePack supports natively."""
_HASH_TABLES = (dict, set, frozenset)
_SEEDED = (str, bytes)
"""Types whose hashes are randomised in each process."""


class TooCostly(Malformed):
    """The bytes are valid, but decoding them would exceed the limits of a call."""


def check_lengths(packed: bytes) -> None:
    """Raise Malformed if the bytes declare a list or dict that is longer than the remaining data.

    Decoding would refuse them as well, but only after allocating the memory.
    """
    if len(packed) > UNCHECKED_BYTES_MAX:
        unpacker = msgpack.Unpacker(read_size=1024, max_buffer_size=0)
        unpacker.feed(packed)
        try:
            unpacker.skip()
        except (ValueError, msgpack.UnpackException) as error:
            raise Malformed(f"no value: {type(error).__name__}") from None


class BoundedReader:
    """Decodes the parts of one call. Raises TooCostly, and the errors of values.unpack.

    has_zones: False below feature level 8, where a call with a named time zone is malformed, as it is for 0.8.0.
    """

    def __init__(self, has_zones: bool = True) -> None:
        self._has_zones = has_zones
        self._level = 0
        self._containers = CONTAINERS_MAX
        self._hashed: dict[int, bytes | set[bytes]] = {}
        """The packed values that may become keys, by their Python hash. If several values have the same hash, they
        are stored as a set."""

    def unpack(self, packed: bytes) -> Any:
        """Decode a part of the call, like values.unpack."""
        if len(packed) <= UNCHECKED_BYTES_MAX:
            return unpack_call(packed, self._has_zones)
        check_lengths(packed)
        self._level = 0
        try:
            return self._read(packed)
        except DECODE_ERRORS as error:
            raise Malformed(f"no value: {type(error).__name__}") from None

    def _read(self, packed: bytes) -> Any:
        hooks: dict[str, Any] = {}
        if len(packed) > CONTAINERS_MAX and len(packed.translate(None, _BEGINS_NO_CONTAINER)) > CONTAINERS_MAX:
            hooks = {"list_hook": self._count, "object_hook": self._count}
        few = probing.UNCHECKED_KEYS_MAX
        if len(packed) > few and len(packed) - len(packed.translate(None, _BEGINS_CHOSEN_KEY)) > few:
            hooks = {**hooks, "object_hook": None, "object_pairs_hook": self._make_dict}
        return msgpack.unpackb(packed, strict_map_key=False, timestamp=3, ext_hook=self._read_extension, **hooks)

    def _make_dict(self, pairs: list[tuple[Any, Any]]) -> Any:
        """Return the dict of these pairs. Raises TooCostly if creating it would take too long."""
        if len(pairs) > probing.UNCHECKED_KEYS_MAX:
            _check_probing([key for key, _ in pairs], probing.DICT_SIZES)
        return self._count(dict(pairs))

    def _count(self, container: Any) -> Any:
        self._containers -= LARGE_CONTAINERS.get(type(container), 1)
        if self._containers < 0:
            raise TooCostly(f"more than {CONTAINERS_MAX:,} lists, dicts and the like in one call")
        return container

    def _read_extension(self, code: int, packed: bytes) -> Any:
        back = (flat_by_code if self._has_zones else flat_without_zones).get(code)
        if back is not None:
            if code == INTEGER and len(packed) > INTEGER_BYTES_MAX:
                raise TooCostly(f"an integer of more than {INTEGER_BYTES_MAX:,} bytes")
            value = back(packed)
            if code in _OF_TEXT:
                return value
        elif code == ENUM:
            return find_member(packed)
        else:
            if self._level == CALL_LEVELS_MAX:
                raise Malformed("too many extensions stand within one another")
            self._level += 1
            parts = self._read(packed)
            if (
                (code in SETS or code == ORDERED_DICT)
                and type(parts) is list
                and len(parts) > probing.UNCHECKED_KEYS_MAX
            ):
                keys = parts if code in SETS else [key for key, _ in parts]
                _check_probing(keys, probing.SET_SIZES if code in SETS else probing.DICT_SIZES)
            value = self._count(make_container(code, parts))
            self._level -= 1
        try:
            hashed = hash(value)
        except Exception:  # an unhashable part, or an error in the __hash__ of a class
            return value
        same = self._hashed.setdefault(hashed, packed)
        if same is not packed and same != packed:
            if type(same) is not set:
                same = self._hashed[hashed] = {same}  # type: ignore[arg-type]
            same.add(packed)
            if len(same) > EQUAL_HASHES_MAX:
                raise TooCostly(f"more than {EQUAL_HASHES_MAX} different values that have one hash in Python")
        return value


def _check_probing(keys: list[Any], sizes: tuple[int, ...]) -> None:
    if probing.is_slow(keys, sizes):
        raise TooCostly("keys that are chosen so that Python finds them slowly")


def unpack_bounded(packed: bytes) -> Any:
    """Decode a single call, like BoundedReader.unpack."""
    return unpack_call(packed) if len(packed) <= UNCHECKED_BYTES_MAX else BoundedReader().unpack(packed)


def check_keys(keys: Iterable[Any]) -> None:
    """Raises TypeError for an unhashable key, and TooCostly if too many different keys have the same hash."""
    others = [key for key in keys if type(key) not in _SEEDED]
    if len(others) > probing.UNCHECKED_KEYS_MAX and type(keys) is not dict:  # dicts were checked when they were decoded
        _check_probing(others, probing.DICT_SIZES)
    hashes = list(map(hash, others))
    if len(others) - len(dict.fromkeys(hashes)) < EQUAL_HASHES_MAX:
        return
    for _, equal in groupby(sorted(zip(hashes, map(pack, others), strict=True)), itemgetter(0)):
        if len(set(equal)) > EQUAL_HASHES_MAX:
            raise TooCostly(f"more than {EQUAL_HASHES_MAX} different values that have one hash in Python")


def check_parts(packed: bytes, parts: Any) -> None:
    """Raise TooCostly if a value contains a dict or set that nodes would refuse to decode because of its keys.

    packed: the encoded value.
    parts: the same value as a Python object.
    """
    if len(packed) - len(packed.translate(None, _BEGINS_EXTENSION)) <= EQUAL_HASHES_MAX:
        return  # all other types have distinct or randomised hashes
    layer = [parts]
    while layer := parts_of_all(layer):
        for part in layer:
            if isinstance(part, _HASH_TABLES) and len(part) > EQUAL_HASHES_MAX:
                check_keys(part)
