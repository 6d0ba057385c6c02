"""ExactCopy: a copy of an object's attributes in memory, from which a failed call is undone.

Unlike a snapshot, it keeps shared values shared, and datetimes in their zones. Otherwise the commands that the undo
replays could have other results. Its pickle never leaves this object.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from io import BytesIO
from types import FunctionType
from typing import Any


class ExactValues:
    """Raises the errors of pickle. Classes and functions are kept by reference, as their names may not find them.

    copied_ids: a set that receives the id() of each copied container.
    """

    def __init__(self, values: dict[Any, Any], copied_ids: set[int] | None = None) -> None:
        file = BytesIO()
        pickler = _Pickler(file, pickle.HIGHEST_PROTOCOL)
        self._kept = pickler.kept = []
        pickler.dump(values)
        if copied_ids is not None:
            copied_ids.update(pickler.memo.copy())
        self._pickled = file.getvalue()
        self.size_bytes = len(self._pickled)

    def load(self) -> dict[Any, Any]:
        """Return a new copy of the values."""
        unpickler = _Unpickler(BytesIO(self._pickled))
        unpickler.kept = self._kept
        values: dict[Any, Any] = unpickler.load()
        return values


class ExactCopy:
    """The attributes and the context of an object. Raises the errors of pickle."""

    def __init__(self, state: Any) -> None:
        self._attributes = ExactValues(vars(state))
        self._time, self._versions = state.context.time, dict(state.context.versions)
        self.size_bytes = self._attributes.size_bytes

    def load(self, make: Callable[[], Any]) -> Any:
        """Return a new object with the copied state."""
        state = make()
        vars(state).clear()
        vars(state).update(self._attributes.load())
        state.context.time, state.context.versions = self._time, dict(self._versions)
        return state


class _Pickler(pickle.Pickler):
    kept: list[Any]

    def reducer_override(self, value: Any) -> Any:
        if value is _Pickler or not (type(value) in (FunctionType, object) or issubclass(type(value), type)):
            return NotImplemented
        self.kept.append(value)
        return _Pickler, (len(self.kept) - 1,)  # _Unpickler replaces this class by a look-up in the list


class _Unpickler(pickle.Unpickler):
    kept: list[Any]

    def find_class(self, module: str, name: str) -> Any:
        return self.kept.__getitem__ if module == __name__ else super().find_class(module, name)
