"""Hashes of single structures. Their sum is the state hash, by which nodes detect that their states differ."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import fields, is_dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from typing import Any, NamedTuple

from zlib_ng.zlib_ng import crc32

from geraft.objects.values import pack
from geraft.replicated.layered_dict import LayeredDict
from geraft.replicated.state_hash import GradualHash, encode_hash, mix_checksum

MISSING = object()
EXACT_BELOW = 2**128
"""Threshold from which integers are hashed as floats. The limit is needed because a Decimal may have millions of
digits."""
EPOCH = datetime(1970, 1, 1)
HASHED_ITEMS_MAX = 1000
"""Maximum number of items that are hashed in a list or in a queue of waiting claims.

In a longer list or queue, only the first and the last HASHED_ITEMS_MAX / 2 items are hashed.
"""


def make_item_hash(
    items: Mapping[Any, Any], pack: Callable[[Any], bytes], part: Callable[[Any], Any] | None = None
) -> Callable[[Any], int]:
    """Return a function that takes a key and returns the hash of its item, or 0 if the key is missing.

    The returned function is called twice for each write.

    pack: the serialiser, as returned by new_packer().
    part: a function that selects the part of a value to hash; None to hash the whole value.
    """

    def hash_of(key: Any) -> int:
        value = items.get(key, MISSING)
        if value is MISSING:
            return 0
        if part is not None:
            value = part(value)
        checksum = crc32(pack([key if type(key) is str else _as_key(key), value]))
        return checksum * checksum + 1  # mix_checksum, inlined

    return hash_of


def hash_items(items: list[Any], pack: Callable[[Any], bytes], part: Callable[[Any], Any] | None) -> int:
    """Return the sum of the hashes that make_item_hash gives for these alternating keys and values, in less time."""
    values = items[1::2] if part is None else map(part, items[1::2])
    checksums = [
        crc32(pack([key if type(key) is str else _as_key(key), value]))
        for key, value in zip(items[::2], values, strict=True)
    ]
    return sum([checksum * checksum for checksum in checksums]) + len(checksums)  # mix_checksum, inlined


def hash_structure(kind: str, name: str, parts: dict[str, Any], items: int) -> int:
    """Return the hash of a structure.

    parts: the attributes that are hashed as a whole, as returned by hashed_parts().
    items: the sum of the hashes of the structure's items.
    """
    return mix_checksum(crc32(pack([kind, name, items % 2**64, parts])))


def hashed_parts(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of a structure that are hashed as a whole (not item by item), in the form in which they
    are hashed."""
    return {key: _hashed_part(value) for key, value in attributes.items()}


class LargeStructure(NamedTuple):
    """A large structure, captured at the moment when the computation of a state hash began.

    items: a function that computes the sum of the hashes of the structure's items.
    """

    kind: str
    name: str
    parts: dict[str, Any]
    items: GradualHash


class GradualStructuresHash(NamedTuple):
    """A hash of all structures at one moment, whose computation is not complete yet.

    others: the sum of the hashes of the small structures, which is already computed.
    """

    others: int
    large: list[LargeStructure]

    def complete(self, guard: AbstractContextManager[Any], pause: Callable[[], None]) -> bytes:
        """Compute the hash while further commands are applied; see GradualHash.complete."""
        hash = self.others
        for one in self.large:
            hash += hash_structure(one.kind, one.name, one.parts, one.items.complete(guard, pause))
        return encode_hash(hash)


def _as_key(key: Any) -> Any:
    """Normalise a key, so that keys which a dict considers equal (such as 1, 1.0 and True) get the same state hash.

    This is needed because a command may use the key 1.0 for an item that the dict stores under 1.
    """
    if type(key) is int and -EXACT_BELOW < key < EXACT_BELOW:
        return key
    if isinstance(key, int | float | Decimal):
        if key == key and -EXACT_BELOW < key < EXACT_BELOW and key == int(key):
            return int(key)
        return float(Decimal(key) if isinstance(key, int) else key)  # an int may be too large for float()
    if isinstance(key, str | bytes):
        return key[:]  # the plain value of an enum member
    if type(key) is tuple:
        return [*map(_as_key, key)]
    if type(key) is frozenset:
        return sorted(pack(_as_key(member)) for member in key)
    if type(key) in (datetime, time):
        offset, naive = key.replace(fold=0).utcoffset(), key.replace(tzinfo=None)  # both folds are the same key
        moment = naive if type(key) is datetime else datetime.combine(EPOCH, naive)
        return [offset is None, moment - EPOCH - (offset or timedelta(0))]
    if is_dataclass(key):
        return {field.name: _as_key(getattr(key, field.name)) for field in fields(key) if field.compare}
    return key


def _hashed_part(value: Any) -> Any:
    if not isinstance(value, Mapping | Sequence) or len(value) <= HASHED_ITEMS_MAX or isinstance(value, str | bytes):
        return dict(value) if isinstance(value, LayeredDict) else value
    one_way: Any = value.items() if isinstance(value, Mapping) else value
    half = HASHED_ITEMS_MAX // 2
    return [len(value), *islice(one_way, half), *islice(reversed(one_way), half)]
