"""Subclasses of list and dict that track which items of a large stored value a user's command has accessed. When the
command ends, only these items have to be copied, and not the whole value.

Python's containers do not report which items a command has reached, so value_sharing.py has to copy a whole value. With
the rule `lent_large_values`, a command gets a large list or dict as an object of a subclass that notes these items. It
holds the same items as the stored container, which is updated from it at the end. Any method that is not known to leave
the other items untouched marks all items as used. So the result equals a copy of the whole value.

heapq and calls such as dict.update(value) bypass the methods. The two containers then differ, and the whole value is
copied. The limit: if several such calls restore an equal container, the items that they have returned are not copied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import ref

LARGE_ITEMS = 256
"""Minimum length of a large list or dict. It is part of the feature level, because type() shows the subclass."""
DEPTH_MAX = 2
"""Number of small dicts within each other in which large containers are found."""

Copy = Callable[[Any], Any]


class _Lent:
    """Access tracking for a large container that a command shares with the structures until the command ends.

    _stored: the plain container that it stands for.
    _used: the positions or keys of the items that the command has read or written; None if it may have used any.
    """

    _stored: Any = None
    _used: dict[Any, None] | None = None

    def __reduce_ex__(self: Any, protocol: Any) -> Any:
        return self._geraft_plain_type, (self.copy(),)  # copy.copy() and pickle give plain containers

    def _use(self, key: Any) -> None:
        if self._used is not None:
            self._used[key] = None


class LentList(_Lent, list[Any]):
    _geraft_plain_type = list

    def _use_position(self, index: Any) -> None:
        if type(index) is slice:
            for position in range(len(self))[index]:
                self._use(position)
        else:
            self._use(range(len(self))[index])

    def __getitem__(self, index: Any) -> Any:
        item = list.__getitem__(self, index)
        self._use_position(index)
        return item

    def __setitem__(self, index: Any, item: Any) -> None:
        list.__setitem__(self, index, item)
        if type(index) is slice:  # items may have moved
            self._used = None
        self._use_position(index)

    def __radd__(self, other: Any) -> Any:
        self._used = None
        return NotImplemented  # list adds the items itself

    def _store_changes(self, used: dict[int, None], copy: Copy) -> bool:
        stored, length = self._stored, len(self._stored)
        positions = [position for position in used if position < length]
        if len(self) < length:
            return False
        for position in positions:
            stored[position] = list.__getitem__(self, position)
        stored += list.__getitem__(self, slice(length, None))
        if stored != self:
            return False
        positions += range(length, len(stored))
        for position, item in zip(positions, copy([stored[position] for position in positions]), strict=True):
            stored[position] = item
        return True


class LentDict(_Lent, dict[Any, Any]):
    _geraft_plain_type = dict

    def __getitem__(self, key: Any) -> Any:
        item = dict.__getitem__(self, key)
        self._use(key)
        return item

    def __setitem__(self, key: Any, item: Any) -> None:
        dict.__setitem__(self, key, item)
        self._use(key)

    def get(self, key: Any, default: Any = None, /) -> Any:
        return self[key] if key in self else default

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def _store_changes(self, used: dict[Any, None], copy: Copy) -> bool:
        stored = self._stored
        if not used.keys() <= dict.keys(self):
            return False
        known, added = [key for key in used if key in stored], [key for key in used if key not in stored]
        stored.update({key: dict.__getitem__(self, key) for key in used})
        if stored != self:
            return False
        stored.update(zip(known, copy([stored[key] for key in known]), strict=True))
        stored.update(copy({key: stored.pop(key) for key in added}))
        return True


def _using_all(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: _Lent, /, *args: Any, **kwargs: Any) -> Any:
        self._used = None
        return method(self, *args, **kwargs)

    return call


HARMLESS = {"append", "extend", "__iadd__", "__len__", "__contains__", "count", "index", "__getattribute__"}
"""The methods that neither return nor move an item."""
for _kind in (LentList, LentDict):
    for _name, _method in vars(_kind._geraft_plain_type).items():
        is_of_instance = type(_method) in (type(list.append), type(list.__len__))
        if is_of_instance and _name not in HARMLESS and _name not in vars(_kind):
            setattr(_kind, _name, _using_all(_method))


def lend(value: Any, depth: int = DEPTH_MAX) -> Any:
    """Return the stored value with its large containers replaced by lent ones. The value may be changed in place."""
    kind = type(value)
    if kind in (list, dict) and len(value) >= LARGE_ITEMS:
        lent = LentList(value) if kind is list else LentDict(value)
        lent._stored, lent._used = value, {0: None} if kind is list else {}  # heapq returns the first item
        return lent
    if kind is dict and depth:
        for key, part in value.items():
            if type(part) in (list, dict):
                value[key] = lend(part, depth - 1)
    return value


def copy_used_parts(value: Any, copy: Copy, returned: list[ref[Any]], depth: int = DEPTH_MAX) -> Any:
    """Return what copy(value) would, except that the unused items of lent containers are not copied.

    returned: gets a weak reference to each of these containers. If one of them outlives the command, it still shares
    its items with the result, which must then be copied.
    """
    if isinstance(value, LentList | LentDict):
        used, stored = value._used, value._stored
        is_stored = used is not None and value._store_changes(used, copy)
        value._used = value._stored = None
        if is_stored:
            returned.append(ref(value))
            return stored
    elif _holds_lent(value, depth):

        def copy_part(part: Any) -> Any:
            return copy([part])[0]  # the dict counts towards the limit of nesting

        return {copy_part(key): copy_used_parts(part, copy_part, returned, depth - 1) for key, part in value.items()}
    return copy(value)


def _holds_lent(value: Any, depth: int) -> bool:
    if type(value) is not dict or not depth or len(value) >= LARGE_ITEMS:
        return False
    return any(isinstance(part, _Lent) or _holds_lent(part, depth - 1) for part in value.values())
