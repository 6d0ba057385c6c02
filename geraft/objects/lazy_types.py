"""Finds a registered type whose module is imported lazily (Python 3.15), and so has not registered it yet."""

from __future__ import annotations

import sys
import types
from contextlib import suppress
from typing import Any

from geraft.objects.registry import Registered, by_name

_tried: set[tuple[str, str]] = set()
"""The module and the variable of each lazy import that was resolved here, or has failed."""


def find_type(name: str) -> Registered | None:
    """Return the type that is registered under the name. If there is none, resolve lazy imports until there is."""
    while name not in by_name and (waiting := _lazy_imports(name)):
        for place, lazy in waiting:
            if name not in by_name:
                with suppress(Exception):  # the program gets the error when it uses the import
                    lazy.resolve()
                _tried.add(place)
    return by_name.get(name)


def _lazy_imports(name: str) -> list[tuple[tuple[str, str], Any]]:
    """Return the untried lazy imports of this name, and then all those in the program's own modules."""
    lazy_type = getattr(types, "LazyImportType", None)
    if lazy_type is None:
        return []
    found = []
    for module_name, module in sys.modules.copy().items():
        if type(module) is not types.ModuleType or module_name.partition(".")[0] in sys.stdlib_module_names:
            continue
        variables = vars(module).copy()
        is_installed = "-packages" in str(variables.get("__file__"))
        for variable in [name] if is_installed else variables:
            if type(variables.get(variable)) is lazy_type and (module_name, variable) not in _tried:
                found.append(((module_name, variable), variables[variable]))
    return sorted(found, key=lambda one: one[0][1] != name)
