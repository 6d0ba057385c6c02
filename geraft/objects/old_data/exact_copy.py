"""ExactCopy: a copy of an object's attributes in memory, from which a failed old call is undone.

Unlike a snapshot, it keeps shared values shared. Otherwise the commands that the undo replays could have other
results. Its pickle never leaves this object.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from io import BytesIO
from types import FunctionType
from typing import Any


class ExactCopy:
    """The attributes and the log time of an object. Raises the errors of pickle.

    Classes and functions are kept by reference, as their names may not find them.
    """

    def __init__(self, state: Any) -> None:
        file = BytesIO()
        pickler = _Pickler(file, pickle.HIGHEST_PROTOCOL)
        self._kept = pickler.kept = []
        pickler.dump(vars(state))
        self._pickled = file.getvalue()
        self._time = state.context.time
        self.size_bytes = len(self._pickled)

    def load(self, make: Callable[[], Any]) -> Any:
        """Return a new object with the copied state."""
        unpickler = _Unpickler(BytesIO(self._pickled))
        unpickler.kept = self._kept
        state = make()
        vars(state).clear()
        vars(state).update(unpickler.load())
        state.context.time = self._time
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
