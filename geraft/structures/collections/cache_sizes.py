"""The sizes of a cache's items, for its limit in bytes.

The limit counts and drops only the items that were written with such a limit. Several programs may share one cache, and
the default limit of one of them must not drop the items of another that has no limit.
"""

from __future__ import annotations

from itertools import islice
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
    except (Unserializable, ValueError, TypeError, OverflowError):  # a command of a subclass may still change it
        return key_bytes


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
