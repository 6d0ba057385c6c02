"""ItemSizes: the sizes of a cache's items, for its limit in bytes.

The sizes follow from the items alone, so they are neither stored in snapshots nor hashed. A node measures all items at
the first write with a limit, and from then on only those that have changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice, starmap
from typing import Any

from geraft.objects.default_hash import pack_comparably
from geraft.objects.values import Unserializable
from geraft.replicated.layered_dict import seeded

BYTE_LIMIT_LEVEL = 7
"""The feature level from which a write may limit the bytes of a cache."""
SMALL_ITEM_BYTES = 4096
"""Maximum size of an item that the limit in bytes never drops, because it may be a session or a counter."""
LARGE_SHARE_DIVISOR = 4
"""Large items may always take the limit divided by this number. Otherwise many small items would leave no room."""
UNMEASURED_MAX = 32
"""Maximum number of changed items that may_exceed() measures."""


def item_bytes(key: Any, value: Any) -> int:
    """Return the size of an item: the length of a text or bytes key, plus the size of the serialised value.

    Other keys do not count, because equal keys such as 1 and 1.0 must have the same size. Neither do the fields of a
    dataclass that have their defaults, because a node with an older class lacks them. Nodes drop items by this size, so
    a change of it needs a new feature level.
    """
    key_bytes = len(key) if isinstance(key, (str, bytes)) else 0
    if type(value) is bytes:
        return key_bytes + len(value)
    try:
        return key_bytes + len(pack_comparably(value))
    except (Unserializable, ValueError, TypeError, OverflowError):  # a command of a subclass may be changing it
        return key_bytes


class ItemSizes:
    """The sizes of the items of one cache. The attributes are current after measure().

    total_bytes: the size of all items.
    large_bytes: the size of the items above SMALL_ITEM_BYTES.
    large: the keys of these items, in the order of the cache.
    """

    def __init__(self, items: Mapping[Any, Any]) -> None:
        self.total_bytes = self.large_bytes = 0
        self.large: dict[Any, None] = {}
        self._sizes: dict[Any, int] = {}
        self._changed: dict[Any, None] = {}
        """The keys to measure. Those that were added stand in the order of the cache."""
        for key in items:
            self.note_change(key)

    def note_change(self, key: Any) -> None:
        """Note that an item is about to be added, or to be changed in its place."""
        if type(key) is not str:
            self._changed = seeded(self._changed, key)
        self._changed[key] = None

    def forget(self, key: Any) -> None:
        """Note that an item has left its place."""
        self._count(self._sizes.pop(key, 0), -1)
        self.large.pop(key, None)
        self._changed.pop(key, None)

    def _count(self, size_bytes: int, sign: int) -> None:
        self.total_bytes += sign * size_bytes
        if size_bytes > SMALL_ITEM_BYTES:
            self.large_bytes += sign * size_bytes

    def measure(self, items: Mapping[Any, Any]) -> None:
        """Measure the items that have changed."""
        is_ordered = True
        for key in self._changed:
            if type(key) is not str:
                self._sizes, self.large = seeded(self._sizes, key), seeded(self.large, key)
            size, size_before = item_bytes(key, items[key]), self._sizes.get(key)
            self._sizes[key] = size
            self._count(size_before or 0, -1)
            self._count(size, 1)
            if size <= SMALL_ITEM_BYTES:
                self.large.pop(key, None)
            elif key not in self.large:
                self.large[key] = None
                is_ordered &= size_before is None
        self._changed = {}
        if not is_ordered:  # an item has become large in its place
            self.large = type(self.large)((key, None) for key in items if key in self.large)

    def oldest_large(self, bytes_max: int) -> list[Any]:
        """Return the keys of the oldest large items that exceed this limit, but never the newest one."""
        excess_bytes = min(self.total_bytes - bytes_max, self.large_bytes - bytes_max // LARGE_SHARE_DIVISOR)
        keys = []
        for key in islice(self.large, max(len(self.large) - 1, 0)):
            if excess_bytes <= 0:
                break
            keys.append(key)
            excess_bytes -= self._sizes[key]
        return keys

    def may_exceed(self, items: Mapping[Any, Any], added: Iterable[tuple[Any, Any]], bytes_max: float) -> bool:
        """Return False only if none of the items is large, or if they fit into bytes_max together with the added ones.

        This method changes nothing.
        """
        if len(self._changed) > UNMEASURED_MAX:
            return True
        sizes = [item_bytes(key, items[key]) for key in self._changed]
        has_large = bool(self.large) or max(sizes, default=0) > SMALL_ITEM_BYTES
        return has_large and self.total_bytes + sum(sizes) + sum(starmap(item_bytes, added)) > bytes_max
