"""The outline of a class: a value that is equal for two runs of the same class statement, and differs after an edit.

It has the methods and the simple constants, and no mutable container, as that may change without an edit. Code objects
are only compared for equality, without their positions in the source. Global names are not followed: a notebook and
importlib.reload keep their global namespace, so an edit of a global also reaches the earlier class.
"""

from __future__ import annotations

from collections.abc import Hashable
from decimal import Decimal
from functools import cache, cached_property
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from geraft.objects.methods import Method

Outline = dict[str, list[Hashable]]
"""For each attribute of a class, the outlines of its definitions in method resolution order."""

PARTS: dict[type, tuple[str, ...]] = {
    Method: ("name", "version", "function"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    cached_property: ("func",),
    type(cache(len)): ("__wrapped__",),
}
"""The attributes by which the values of these types are compared."""

_first_outlines: WeakKeyDictionary[type, dict[str, Hashable]] = WeakKeyDictionary()
"""The attributes of each class at its first use. The program may assign them later, which is no edit."""


def outline_of(kind: type) -> Outline:
    """Return the outline of the class and its bases, apart from geraft's own classes."""
    outline: Outline = {}
    for base in kind.__mro__:
        if base is object or base.__module__.startswith("geraft."):
            continue
        if base not in _first_outlines:
            _first_outlines[base] = {
                name: _outline(value, set())
                for name, value in list(vars(base).items())
                if not name.startswith(("_geraft_", "__annotate"))
                and (type(value) is FunctionType or not name.startswith("__"))
            }
        for name, definition in _first_outlines[base].items():
            outline.setdefault(name, []).append(definition)
    return outline


def edited_names(earlier: Outline, later: Outline) -> list[str]:
    """Return the sorted names of the attributes that were added, removed or changed."""
    return sorted(name for name in earlier.keys() | later.keys() if earlier.get(name) != later.get(name))


def _outline(value: Any, seen: set[FunctionType]) -> Hashable:
    """Return the outline of a value. That of an unknown type is the name of the type."""
    kind = type(value)  # isinstance() would evaluate a lazy object, such as Django's settings
    if kind in (bool, int, float, str, bytes, Decimal):
        return repr(value)
    if kind is CodeType:
        return _without_positions(value)
    if kind is FunctionType and value not in seen:
        seen.add(value)
        # The closure of a decorator's wrapper holds the method and the decorator's arguments.
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        parts = [value.__code__, value.__defaults__, *(value.__kwdefaults__ or {}).items(), *cells]
    else:
        names = [name for base in kind.__mro__ for name in PARTS.get(base, ())]
        parts = value if kind is tuple else [getattr(value, name) for name in names]
    return kind.__name__, *(_outline(part, seen) for part in parts)


def _without_positions(code: CodeType) -> CodeType:
    """Return a copy for comparisons, which ignore the file name by themselves. The copy is never run."""
    constants = tuple(_without_positions(one) if isinstance(one, CodeType) else one for one in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=constants)
