"""The outline of a class: a value that is equal for two runs of the same class statement, and differs after an edit.

Code objects are only compared for equality, without their positions in the source. Global names are not followed: a
notebook and importlib.reload keep their global namespace, so an edit of a global also reaches the earlier class.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, cached_property, partial, partialmethod
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from geraft.objects.methods import Method

Outline = dict[str, list[Hashable]]
"""For each attribute of a class, the outlines of its definitions in method resolution order."""

VALUES_MAX = 1000
"""Maximum number of values in the outline of one attribute. A larger attribute is not compared."""
TEXT_MODULES = ("datetime", "decimal", "fractions", "pathlib", "re", "uuid", "zoneinfo")
"""The packages whose values are compared by their text."""
PARTS: dict[type, tuple[str, ...]] = {
    Method: ("name", "version", "function"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    cached_property: ("func",),
    partial: ("func", "args", "keywords"),
    partialmethod: ("func", "args", "keywords"),
    type(cache(len)): ("__wrapped__",),
    Enum: ("_name_", "_value_"),
}
"""The attributes by which the values of these types are compared."""

_first_outlines: WeakKeyDictionary[type, dict[str, Hashable]] = WeakKeyDictionary()
"""The attributes of each class at its first use. Commands may change them later, which is no edit."""


def outline_of(kind: type) -> Outline:
    """Return the outline of the class and its bases, apart from geraft's own classes."""
    outline: Outline = {}
    for base in kind.__mro__:
        if base is object or base.__module__.startswith("geraft."):
            continue
        if base not in _first_outlines:
            _first_outlines[base] = _outline_attributes(base)
        for name, definition in _first_outlines[base].items():
            outline.setdefault(name, []).append(definition)
    return outline


def edited_names(earlier: Outline, later: Outline) -> list[str]:
    """Return the sorted names of the attributes that were added, removed or changed."""
    return sorted(name for name in earlier.keys() | later.keys() if earlier.get(name) != later.get(name))


def _outline_attributes(kind: type) -> dict[str, Hashable]:
    outlines: dict[str, Hashable] = {}
    for name, value in list(vars(kind).items()):
        is_special_data = name.startswith("__") and not issubclass(type(value), (FunctionType, *PARTS))
        if is_special_data or name.startswith(("_geraft_", "__annotate")):
            continue
        try:
            if issubclass(type(value), type) and value.__qualname__ == f"{kind.__qualname__}.{name}":
                outlines[name] = frozenset(_outline_attributes(value).items())
            else:
                outlines[name] = _ValueWalk().outline(value)
        except Exception:  # the value is too large, contains itself, or can't be read
            outlines[name] = None
    return outlines


class _ValueWalk:
    """Outlines the value of one attribute. A value of an unknown type is represented by the name of that type."""

    def __init__(self) -> None:
        self._count = 0
        self._functions: set[FunctionType] = set()

    def outline(self, value: Any) -> Hashable:
        """Return the outline of the value. Raises OverflowError after VALUES_MAX values."""
        self._count += 1
        if self._count > VALUES_MAX:
            raise OverflowError
        return type(value).__name__, self._outline_content(value)

    def _outline_content(self, value: Any) -> Hashable:
        kind = type(value)  # isinstance() would evaluate a lazy object, such as Django's settings
        if kind in (bool, int, str, bytes, range):
            return (value,)
        if kind is FunctionType:
            return self._outline_function(value)
        for base in kind.__mro__:
            if base in PARTS:
                return tuple(self.outline(getattr(value, name)) for name in PARTS[base])
        if issubclass(kind, tuple | list):
            return tuple(map(self.outline, value))
        if issubclass(kind, set | frozenset):
            return frozenset(map(self.outline, value))
        if issubclass(kind, dict):
            return tuple((self.outline(key), self.outline(item)) for key, item in value.items())
        if issubclass(kind, type) or kind is type(len):
            return str(value.__name__)
        if kind in (float, complex) or kind.__module__.partition(".")[0] in TEXT_MODULES:
            return str(value)
        if is_dataclass(kind):
            return tuple(self.outline(getattr(value, field.name)) for field in fields(kind))
        return None

    def _outline_function(self, function: FunctionType) -> Hashable:
        if function in self._functions:
            return function.__name__
        self._functions.add(function)
        parts: list[Any] = [function.__defaults__, function.__kwdefaults__]
        # The closure of a decorator's wrapper holds the method and the decorator's arguments. A mutable container there
        # may be a cache or a registry, which changes without an edit.
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                if not issubclass(type(cell.cell_contents), list | dict | set):
                    parts.append(cell.cell_contents)
        return _without_positions(function.__code__), self.outline(parts)


def _without_positions(code: CodeType) -> CodeType:
    """Return a copy for comparisons, which ignore the file name by themselves. The copy is never run."""
    constants = tuple(_without_positions(one) if isinstance(one, CodeType) else one for one in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=constants)
