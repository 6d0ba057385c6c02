"""The sizes of a cache's items, for its limit in bytes.

The limit counts and drops only the items that were written with such a limit. Several programs may share one cache, and
the default limit of one of them must not drop the items of another that has no limit.

The writer measures each item, and its command carries the sizes. A node can't measure them, because it decodes a
dataclass with its own version of the class, and nodes with different versions must drop the same items.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice, starmap
from typing import Any

from geraft.errors import ArgumentRefused
from geraft.objects.registry import by_kind
from geraft.objects.values import Unserializable, has_part, pack
from geraft.replicated.layered_dict import seeded
from geraft.structures.base.copies import is_old_call

SMALL_ITEM_BYTES = 4096
"""Maximum size of an item that the limit in bytes never drops, because it may be a session or a counter."""
LARGE_SHARE_DIVISOR = 4
"""Large items may always take the limit divided by this number. Otherwise many small items would leave no room."""


def item_bytes(key: Any, value: Any) -> int:
    """Return the size of an item: the length of a text or bytes key, plus the size of the serialised value.

    Old calls of a subclass run this on each node, so the result must not change.
    """
    key_bytes = len(key) if isinstance(key, (str, bytes)) else 0
    if type(value) is bytes:
        return key_bytes + len(value)
    try:
        return key_bytes + len(pack(value))
    except Unserializable:  # the call reports it, unless a command of a subclass still changes the value
        return key_bytes


def measure_items(items: Mapping[Any, Any]) -> list[int]:
    """Return the sizes for a write of these items. In an old call, a registered type raises ArgumentRefused."""
    if is_old_call.get() and has_part(list(items.values()), lambda part: part.__class__ in by_kind):
        raise ArgumentRefused(
            "a command can't store a dataclass or an enum in a cache with bytes_max, because its size differs between"
            " nodes during a deploy that changes its class: store plain values, or limit the cache with maxsize alone"
        )
    return list(starmap(item_bytes, items.items()))


def are_sizes(sizes: Any) -> bool:
    """Return whether this argument of a command is a list of sizes."""
    return type(sizes) in (list, tuple) and all(type(size) is int and size >= 0 for size in sizes)


class SizeTotals:
    """What follows from the recorded sizes of one cache. A node rebuilds it after a restore.

    total_bytes: the size of all counted items.
    large_bytes: the size of those above SMALL_ITEM_BYTES.
    large: the sizes of the latter by their keys, the oldest first.
    """

    def __init__(self) -> None:
        self.total_bytes = self.large_bytes = 0
        self.large: dict[Any, int] = {}

    def add(self, key: Any, size_bytes: int) -> None:
        self.total_bytes += size_bytes
        if size_bytes > SMALL_ITEM_BYTES:
            self.large = seeded(self.large, key)
            self.large[key] = size_bytes
            self.large_bytes += size_bytes

    def remove(self, key: Any, size_bytes: int) -> None:
        self.total_bytes -= size_bytes
        if size_bytes > SMALL_ITEM_BYTES:
            self.large_bytes -= self.large.pop(key)

    def oldest_large(self, bytes_max: int) -> list[Any]:
        """Return the keys of the oldest large items that exceed this limit, but never the newest one."""
        excess_bytes = min(self.total_bytes - bytes_max, self.large_bytes - bytes_max // LARGE_SHARE_DIVISOR)
        keys = []
        for key in islice(self.large, max(len(self.large) - 1, 0)):
            if excess_bytes <= 0:
                break
            keys.append(key)
            excess_bytes -= self.large[key]
        return keys
