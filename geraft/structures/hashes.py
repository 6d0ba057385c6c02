"""What a structure and its items count in the hash of the state, by which the nodes find out whether theirs differ."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from itertools import islice
from typing import Any
from zlib import crc32

from geraft.objects.values import pack
from geraft.replicated.state_hash import spread

MISSING = object()
WHOLE_MAX = 1000
"""So much counts of a list, or of what waits in a queue: the first half and the last half of that."""


def hash_of_items(
    items: Mapping[Any, Any], pack: Callable[[Any], bytes], part: Callable[[Any], Any] | None = None
) -> Callable[[Any], int]:
    """What gives for a key what its item counts, 0 if there is none. It is called twice for each write.

    pack: of new_packer. part: what counts of a value, if not all does.
    """

    def hash_of(key: Any) -> int:
        value = items.get(key, MISSING)
        if value is MISSING:
            return 0
        if part is not None:
            value = part(value)
        checksum = crc32(pack([key if type(key) is str else _as_key(key), value]))
        return checksum * checksum + 1  # as spread does

    return hash_of


def of_structure(kind: str, name: str, attributes: Mapping[str, Any], items: int) -> int:
    """A structure. attributes: those that count as a whole. items: what the others count together."""
    packed = pack([kind, name, items % 2**64, {key: _in_short(value) for key, value in attributes.items()}])
    return spread(crc32(packed))


def _as_key(key: Any) -> bytes:
    """The same for keys that a dict takes for one, as 1 and True."""
    kind = type(key)
    if kind is str:
        return bytes(b"s" + key.encode())
    if kind is bytes:
        return bytes(b"b" + key)
    if kind is tuple:
        return b"(" + b",".join(map(_as_key, key))
    if kind in (int, bool):
        return b"%d" % key
    if kind is Decimal and float(key) == key:
        key = float(key)
    if type(key) is float and key.is_integer():
        return b"%d" % int(key)
    return b"p" + pack(key)


def _in_short(value: Any) -> Any:
    if not isinstance(value, Mapping | Sequence) or len(value) <= WHOLE_MAX or isinstance(value, str | bytes):
        return value
    one_way: Any = value.items() if isinstance(value, Mapping) else value
    half = WHOLE_MAX // 2
    return [len(value), *islice(one_way, half), *islice(reversed(one_way), half)]
