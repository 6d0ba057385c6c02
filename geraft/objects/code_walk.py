"""Finds the application's code and values that a method refers to by name, directly or indirectly."""

from __future__ import annotations

import dataclasses
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from geraft.objects.methods import Method
from geraft.objects.registry import by_name

OWN_CODE = ""
"""The key of the method itself in CodeWalk.code."""


class CodeWalk:
    """Collects the code and values that a method refers to, by following the names in its bytecode. Libraries are
    skipped.

    The bytecode does not show the type of the object on which an attribute is accessed. Each name is therefore looked
    up in the replicated class, in the registered types, and in all classes and modules that were found.

    code: the code of the functions found, by name. The methods of the class are named "self.name".
    values: the values of global variables and class attributes, by name.
    settings: the defaults of parameters and fields, and the variables of closures, by name.
    modules: the names of the modules that define any of the above.
    """

    def __init__(self, kind: type, function: Any) -> None:
        self.code: dict[str, list[CodeType]] = {}
        self.values: dict[str, list[Any]] = {}
        self.settings: dict[str, list[Any]] = {}
        self.modules: set[str] = {kind.__module__}
        self._kind = kind
        self._owners: list[Any] = [kind, *(registered.kind for registered in list(by_name.values()))]
        self._names: set[str] = set()
        self._waiting = [(OWN_CODE, function, self.values)]
        visited: dict[tuple[str, int], Any] = {}  # holds the values, so that their ids stay unique
        while self._waiting:
            name, value, found = self._waiting.pop()
            if (name, id(value)) not in visited:
                visited[name, id(value)] = value
                self._visit(name, value, found)

    def _add(self, name: str, value: Any, found: dict[str, list[Any]] | None = None) -> None:
        self._waiting.append((name, value, self.values if found is None else found))

    def _visit(self, name: str, value: Any, found: dict[str, list[Any]]) -> None:
        kind = type(value)  # isinstance would resolve lazy proxies, such as Flask's request
        if kind is FunctionType:
            self._visit_function(name, value)
        elif issubclass(kind, Method):
            self._add(name, value.function)
        elif kind is property:
            for accessor in filter(None, (value.fget, value.fset)):
                self._add(name, accessor)
        elif kind in (staticmethod, classmethod) or kind.__module__ == "functools":
            self._add(name, getattr(value, "__wrapped__", None) or getattr(value, "func", None))
        elif issubclass(kind, type | ModuleType):
            self._add_owner(value)
        else:
            found.setdefault(name, []).append(value)
            self._add_owner(kind)

    def _visit_function(self, name: str, function: FunctionType) -> None:
        code, module = function.__code__, function.__globals__.get("__name__", "")
        cells = {}
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is not set yet
                cells[variable] = cell.cell_contents
        if not self._is_application(module):
            for wrapped in cells.values():  # the decorator of a library
                if type(wrapped) is FunctionType:
                    self._add(name, wrapped)
            return
        self.modules.add(module)
        self.code.setdefault(name, []).append(code)
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        self.settings.setdefault(f"defaults of {name or 'its parameters'}", []).append(defaults)
        for variable, value in cells.items():
            self._add(variable, value, self.settings)
        for used in _names_in(code):
            if used in function.__globals__:
                self._add(used, function.__globals__[used])
            elif used in sys.modules:  # an import within the function
                self._add_owner(sys.modules[used])
            if used not in self._names:
                self._names.add(used)
                for owner in self._owners:
                    self._add_attribute(owner, used)

    def _add_owner(self, owner: Any) -> None:
        module = owner.__module__ if issubclass(type(owner), type) else getattr(owner, "__name__", None)
        if type(module) is not str or not self._is_application(module):
            return
        if source_path(module) or "__path__" not in vars(owner):  # a namespace package has no source
            self.modules.add(module)
        if dataclasses.is_dataclass(owner):
            self._add_attribute(owner, "__post_init__")
            for place, field in enumerate(dataclasses.fields(owner)):
                self.settings[f"the field {owner.__name__}.{field.name}"] = [place, field.default]  # type: ignore[union-attr]
        if not _has_generated_init(owner):
            self._add_attribute(owner, "__init__")
        if not any(owner is known for known in self._owners):
            self._owners.append(owner)
            for name in self._names:
                self._add_attribute(owner, name)

    def _add_attribute(self, owner: Any, name: str) -> None:
        if owner is self._kind and name == "__init__":
            return  # it counts by the attributes that it sets, so that new ones may be added
        label = f"{'self' if owner is self._kind else owner.__name__}.{name}"
        for place in owner.__mro__ if isinstance(owner, type) else [owner]:  # super() reaches overridden methods
            if name in vars(place):
                self._add(label, vars(place)[name])

    def _is_application(self, module: str) -> bool:
        package = module.partition(".")[0]
        if package in ("geraft", self._kind.__module__.partition(".")[0]):
            return package != "geraft"
        if package in sys.stdlib_module_names:
            return False
        return not source_path(module).startswith(_library_paths())


def source_path(module: str) -> str:
    """Return the file of a loaded module; "" if it has none, as in a notebook."""
    path = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    return path if type(path) is str else ""


def _has_generated_init(owner: Any) -> bool:
    code = getattr(vars(owner).get("__init__"), "__code__", None)
    return dataclasses.is_dataclass(owner) and code is not None and code.co_filename == "<string>"


@cache
def _library_paths() -> tuple[str, ...]:
    installed = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    return (sysconfig.get_path("stdlib"), *installed)


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
