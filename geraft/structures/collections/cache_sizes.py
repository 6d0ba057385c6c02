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
"""Maximum size of a small item. Large items are dropped first, because a small one may be a counter or a flag."""
LARGE_SHARE_DIVISOR = 4
"""Large items are dropped first only while they take more than the limit divided by this number."""
OVERHEAD_BYTES = 400
"""What each item counts in addition to its size: about the memory of its objects, dict entries and deadline."""
SPARE_DIVISOR = 256
"""A cache that drops small items frees this fraction of its limit in addition, so that few writes have to drop any."""
SHRINK_BYTES_MAX = 256 * 1024
"""How much more a write may drop than it adds. A cache far above its limit shrinks in many short steps."""


def item_bytes(key: Any, value: Any) -> int:
    """Return the size of an item's key and value.

    Old calls of a subclass run this on each node, so their result must not change: they count only text and bytes keys.
    """
    if isinstance(key, (str, bytes)):
        return len(key) + _packed_bytes(value)
    return _packed_bytes(value) + (0 if is_old_call.get() else _packed_bytes(key))


def _packed_bytes(value: Any) -> int:
    try:
        return len(value if type(value) is bytes else pack(value))
    except Unserializable:  # the call reports it, unless a command of a subclass still changes the value
        return 0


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

    def oldest_large(self, excess_bytes: int, bytes_max: int, overhead_bytes: int) -> list[Any]:
        """Return the keys of the oldest large items that take excess_bytes, or that exceed their share of the limit if
        that is less. The newest one is never among them."""
        excess_bytes = min(excess_bytes, self.large_bytes - bytes_max // LARGE_SHARE_DIVISOR)
        keys = []
        for key in islice(self.large, max(len(self.large) - 1, 0)):
            if excess_bytes <= 0:
                break
            keys.append(key)
            excess_bytes -= self.large[key] + overhead_bytes
        return keys
