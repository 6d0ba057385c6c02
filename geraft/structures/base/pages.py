"""Reading of large structures page by page: each page is one query, and writes may come between two of them.

A page has at most PAGE_ITEMS items, and ends with the item that reaches PAGE_BYTES. A page that reaches neither limit
is the last one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple, Protocol

from geraft.objects.values import pack, unpack

PAGE_ITEMS = 1000
PAGE_BYTES = 256 * 1024
WINDOW_KEYS = 100_000
"""Number of keys that a node copies into one KeyWindow. The number is large because seeking a position in a dict
takes linear time, so it should happen rarely."""
WINDOWS_MAX = 16
"""Maximum number of KeyWindows that a node keeps for one structure, for readers at different positions."""

StructurePage = tuple[int, int, list[bytes]]
"""One page of a structure, as a tuple of:

- the position at which the next page begins
- the number of items ever removed from the structure, at the time when that position was computed
- the packed items
"""


class Removing(Protocol):
    """A structure that counts all items that were ever removed from it."""

    removed: int


class KeyWindow(NamedTuple):
    """A copy of consecutive keys of a structure, from which pages are read.

    begin: the position of the first key in the structure.
    removed: the number of items ever removed from the structure, at the time when the copy was made.
    """

    begin: int
    removed: int
    keys: list[Any]


def make_page(
    held: Removing,
    windows: list[KeyWindow],
    items: dict[Any, Any],
    item_of: Callable[[Any], Any],
    position: int,
    removed_before: int,
) -> StructurePage:
    """Return the page of items that begins at `position`.

    removed_before: the number of items ever removed from the structure, at the time when the reader got the position.

    Each removal since then may have moved the remaining items forward by one place, so the page begins one place
    earlier for each removal. If `windows` still has a KeyWindow from before these removals, the page begins exactly at
    `position`.
    """
    packed: list[bytes] = []
    size_bytes = 0
    while True:
        window = _find_window(windows, position, removed_before)
        if window is None:
            gone = held.removed - removed_before
            position = (
                max(position - gone, 0) if gone >= 0 else 0
            )  # below 0: the structure was deleted and created again
            removed_before = held.removed
            if position >= len(items):
                return position, removed_before, packed
            window = _find_window(windows, position, removed_before) or _add_window(held, windows, items, position)
        is_full = False
        for key in islice(window.keys, position - window.begin, None):
            position += 1
            if key in items:
                packed.append(pack(item_of(key)))
                size_bytes += len(packed[-1])
                is_full = len(packed) >= PAGE_ITEMS or size_bytes >= PAGE_BYTES
                if is_full:
                    break
        if position == window.begin + len(window.keys):
            windows.remove(window)
        if is_full:
            return position, removed_before, packed


def _find_window(windows: list[KeyWindow], position: int, removed: int) -> KeyWindow | None:
    for window in windows:
        if window.removed == removed and 0 <= position - window.begin < len(window.keys):
            return window
    return None


def _add_window(held: Removing, windows: list[KeyWindow], items: dict[Any, Any], position: int) -> KeyWindow:
    """Add a window with the keys from `position` on.

    A window at position 0 has only the keys of one page, because many readers read no further.
    """
    count = len(items)
    end = min(position + (WINDOW_KEYS if position else PAGE_ITEMS), count)
    if position < count - end:
        keys = list(islice(items, position, end))
    else:  # nearer to the end
        keys = list(islice(reversed(items), count - end, count - position))[::-1]
    window = KeyWindow(position, held.removed, keys)
    windows.append(window)
    del windows[:-WINDOWS_MAX]
    return window


def make_list_page(items: list[Any], position: int) -> StructurePage:
    """Return the items of a list from a position on."""
    position = max(position, 0)
    packed = pack_page(items[position : position + PAGE_ITEMS])
    return position + len(packed), 0, packed


def pack_page(items: Iterable[Any]) -> list[bytes]:
    """Pack the leading items until the page is full, and return the packed items."""
    packed: list[bytes] = []
    size_bytes = 0
    for item in islice(items, PAGE_ITEMS):
        packed.append(pack(item))
        size_bytes += len(packed[-1])
        if size_bytes >= PAGE_BYTES:
            break
    return packed


def is_last(packed: list[bytes]) -> bool:
    """Return whether this page was the last one when it was read."""
    return len(packed) < PAGE_ITEMS and sum(map(len, packed)) < PAGE_BYTES


def read_pages(read: Callable[[int, int], StructurePage], key_of: Callable[[Any], Any]) -> Iterator[Any]:
    """Iterate over all items in order.

    An item that exists throughout the iteration is returned exactly once. Items that are added or removed meanwhile may
    or may not be returned.
    """
    position = removed = 0
    seen: set[Any] = set()
    while True:
        position, removed, packed = read(position, removed)
        for item in map(unpack, packed):
            key = key_of(item)
            if key not in seen:
                seen.add(key)
                yield item
        if is_last(packed):
            return
