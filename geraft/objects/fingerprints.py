"""Fingerprints of a user's methods, by which a node detects that their code was edited.

They are computed from the bytecode that runs, not from source files, which may be newer or absent. Comments,
docstrings, line numbers, and the names of the method and its variables do not count. Bytecode differs between versions
of Python.
"""

from __future__ import annotations

import dis
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from hashlib import blake2b
from types import CodeType, FunctionType, ModuleType
from typing import Any

from geraft.objects.methods import Method
from geraft.objects.registry import by_name
from geraft.objects.values import Unserializable, pack

Fingerprint = dict[str, str]
"""A digest of each part of a method, by the name of the part."""

OWN_CODE = ""
"""The name of the part that is the method itself."""
BYTECODE = sys.implementation.cache_tag or sys.version
"""Fingerprints are comparable only if this is equal."""


def is_user_code(function: Callable[..., Any]) -> bool:
    """Return whether the function is not geraft's own, whose behaviour changes only with the feature level."""
    return not str(getattr(function, "__module__", "")).startswith("geraft.")


def fingerprint_method(kind: type, function: Callable[..., Any]) -> Fingerprint:
    """Return the fingerprint of a method of the class, and of all that it refers to by name, directly or not.

    These are methods and constants of the class and of registered types, and the functions, classes and constants of
    the application's modules. A constant has a name in capitals and an immutable value. Libraries do not count.
    """
    walk = _Walk(kind)
    walk.visit(OWN_CODE, function)
    return {name: _digest(sorted(texts)) for name, texts in walk.parts.items()}


def fingerprint_attributes(first: dict[str, Any], second: dict[str, Any]) -> Fingerprint:
    """Return the fingerprint of the initial attributes that are serialisable, and equal in two new objects."""
    parts = {}
    for name in first.keys() & second.keys():
        with suppress(Unserializable):
            if (packed := pack(first[name])) == pack(second[name]):
                parts[f"self.{name}"] = _digest(packed)
    return parts


def edited_parts(earlier: Fingerprint, present: Fingerprint) -> list[str]:
    """Return the names of the parts that differ.

    A part that only one of them has is no edit: its module may be loaded later, and a new reference to it changes the
    part that has the reference.
    """
    return sorted(name for name in earlier.keys() & present.keys() if earlier[name] != present[name])


class _Walk:
    """Follows the names in the code of a method. parts: a description of each thing found, by its name."""

    def __init__(self, kind: type) -> None:
        self.parts: dict[str, set[str]] = {}
        self._kind = kind
        self._package = kind.__module__.partition(".")[0]
        self._visited: set[tuple[str, int]] = set()
        self._owners: list[Any] = [kind, *(registered.kind for registered in list(by_name.values()))]
        """Classes and modules whose attributes the code may use."""
        self._names: set[str] = set()
        """All names in the code that was visited. Any of them may be an attribute of any owner."""

    def visit(self, name: str, value: Any) -> None:
        if (name, id(value)) in self._visited:
            return
        self._visited.add((name, id(value)))
        kind = type(value)  # isinstance would resolve lazy proxies, such as Flask's request
        if kind is FunctionType:
            self._visit_function(name, value)
        elif issubclass(kind, Method):
            self.visit(name, value.function)
        elif kind is property:
            for accessor in (value.fget, value.fset):
                self.visit(name, accessor)
        elif kind in (staticmethod, classmethod) or kind.__module__ == "functools":
            self.visit(name, getattr(value, "__wrapped__", None) or getattr(value, "func", None))
        elif issubclass(kind, type | ModuleType):
            self._add_owner(value)
        elif name.rpartition(".")[2].isupper() and _is_constant(value):
            self.parts.setdefault(name, set()).add(_describe(value))

    def _visit_function(self, name: str, function: FunctionType) -> None:
        code = function.__code__
        cells = {}
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is not set yet
                cells[variable] = cell.cell_contents
        if not self._is_application(function.__globals__.get("__name__", "")):
            for wrapped in cells.values():  # the decorator of a library
                if type(wrapped) is FunctionType:
                    self.visit(name, wrapped)
            return
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        self.parts.setdefault(name, set()).add(_describe((code, *filter(_is_constant, defaults))))
        for variable, value in cells.items():
            self.visit(variable, value)
        for used in _names_in(code):
            if used in function.__globals__:
                self.visit(used, function.__globals__[used])
            if used not in self._names:
                self._names.add(used)
                for owner in list(self._owners):
                    self._visit_attribute(owner, used)

    def _add_owner(self, owner: type | ModuleType) -> None:
        module = owner.__module__ if isinstance(owner, type) else owner.__name__
        if not self._is_application(module):
            return
        self._visit_attribute(owner, "__post_init__" if is_dataclass(owner) else "__init__")
        if not any(owner is known for known in self._owners):
            self._owners.append(owner)
            for name in list(self._names):
                self._visit_attribute(owner, name)

    def _visit_attribute(self, owner: Any, name: str) -> None:
        if owner is self._kind and name == "__init__":
            return  # it counts by the attributes that it sets, so that new ones may be added
        label = f"{'self' if owner is self._kind else owner.__name__}.{name}"
        for place in owner.__mro__ if isinstance(owner, type) else [owner]:  # super() reaches overridden methods
            if name in vars(place):
                self.visit(label, vars(place)[name])

    def _is_application(self, module: str) -> bool:
        package = module.partition(".")[0]
        if package == "geraft" or package == self._package:
            return package != "geraft"
        path = getattr(sys.modules.get(module), "__file__", None)
        return not path.startswith(_library_paths()) if path else package not in sys.stdlib_module_names


@cache
def _library_paths() -> tuple[str, ...]:
    installed = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    return (sysconfig.get_path("stdlib"), *installed)


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _is_constant(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return all(map(_is_constant, value))
    return type(value).__name__ in ("NoneType", "bool", "int", "float", "str", "bytes", "Decimal", "timedelta")


def _describe(value: Any) -> str:
    """Describe code or a constant by a text that is the same in every process."""
    if isinstance(value, CodeType):
        steps = [(step.opname, _argument_of(step, value)) for step in dis.get_instructions(value)]
        return repr((steps, value.co_exceptiontable))
    if isinstance(value, tuple):
        return repr([*map(_describe, value)])
    if isinstance(value, frozenset):
        return repr(sorted(map(_describe, value)))
    return hex(value) if type(value) is int else repr(value)


def _argument_of(step: dis.Instruction, code: CodeType) -> Any:
    """Return what an instruction refers to: a constant by its value, and a local variable by its position."""
    if step.arg is not None and step.opcode in dis.hasconst:
        return _describe(code.co_consts[step.arg])
    return step.arg if step.opcode in dis.haslocal else step.argval


def _digest(value: object) -> str:
    return blake2b(value if isinstance(value, bytes) else ascii(value).encode(), digest_size=8).hexdigest()
