"""Finds and checks the variables that a class lists in its keyword `replicated_variables`."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import fields
from types import ModuleType
from typing import Any

from geraft.errors import ConfigError
from geraft.objects.carried_variables import OF_OBJECT, refill
from geraft.objects.exact_copy import ExactValues
from geraft.objects.outer_state import OuterState, Variable
from geraft.objects.snapshots import is_mutable

PROBE = "probe"
Key = tuple[str, str]
"""The owner and the name of a variable. OF_OBJECT stands for the class from which the object gets the name."""


def find_declared(kind: type, outer: OuterState) -> list[Key]:
    """Return the variables that the class and its bases declare, and make them accessible through `outer`.

    Raises ConfigError.
    """
    keys: list[Key] = []
    for base in kind.__mro__:
        for entry in vars(base).get("_geraft_variables") or ():
            try:
                keys += _keys_of(entry, base, kind, outer)
            except LookupError as error:
                raise ConfigError(f'{base.__name__} has "{entry}" in replicated_variables, but {error}') from None
    return list(dict.fromkeys(keys))


def _keys_of(entry: str, declaring: type, kind: type, outer: OuterState) -> list[Key]:
    """Return the variables for one entry in the list of the class `declaring`. Raises LookupError."""
    module, _, dotted = entry.rpartition(":")
    path, _, name = dotted.rpartition(".")
    owner = _find_owner(module or declaring.__module__, path, declaring, outer)
    variable = outer.add_variable(owner, name)
    keys: list[Key] = [variable]
    if owner in kind.__mro__:
        # A subclass may override the attribute, also by `type(self).name += 1` in a command.
        is_overridden = name in vars(owner) and variable != outer.class_attribute(name)
        keys = [(OF_OBJECT, name), variable] if is_overridden else [(OF_OBJECT, name)]
        variable = outer.add_variable(next((base for base in kind.__mro__ if name in vars(base)), kind), name)
    if not outer.can_hold_data(variable):
        raise LookupError(_describe_missing(variable, declaring, outer))
    return keys


def _describe_missing(variable: Variable, declaring: type, outer: OuterState) -> str:
    if variable.name in outer.namespace_of(variable):
        return "that is a function, a class or a module: list only variables"
    if not variable.is_of_class and hasattr(declaring, variable.name):
        return f'that is a class attribute: write "{declaring.__name__}.{variable.name}"'
    return f"{variable} is not defined: correct the name, or define the variable before the object is opened"


def _find_owner(module: str, path: str, declaring: type, outer: OuterState) -> Any:
    """Return the class at the dotted path in the module, or the dict of a module. Raises LookupError."""
    for base in declaring.__mro__:
        if base.__module__ == module and path in (base.__name__, base.__qualname__):
            return base
    if (owner := outer.find_owner(module, path)) is not None:
        return owner
    owner = outer.find_owner(module, "") or _find_module(module, declaring)
    for part in path.split(".") if path else ():
        found = owner.get(part) if isinstance(owner, dict) else getattr(owner, part, None)
        if not isinstance(found, type | ModuleType):
            raise LookupError(f'{part} is no class or module in {module}: write "NAME", "Class.name" or "module:NAME"')
        owner = vars(found) if isinstance(found, ModuleType) else found
    return owner


def _find_module(name: str, declaring: type) -> dict[str, Any]:
    """Return the dict of a module. It is not imported here, as that could run the main script a second time."""
    module, own = sys.modules.get(name), sys.modules.get(declaring.__module__)
    if module is None:
        raise LookupError(
            f"the module {name} is not imported: import it first, or leave its name out if it is the class's own module"
        )
    if module is not own and getattr(module, "__file__", "") == getattr(own, "__file__", None):
        raise LookupError(f'the module {name} is a second copy of {declaring.__module__}: leave out "{name}:"')
    return vars(module)


def check_parts_have_no_names(values: dict[Variable, Any], outer: OuterState) -> None:
    """Raise ConfigError if commands use an undeclared name for a part of a declared value, which a start replaces."""
    part_ids: set[int] = set()
    ExactValues(values, part_ids)
    part_ids -= set(map(id, values.values()))
    for variable, value in outer.used_values().items():
        if id(value) in part_ids and is_mutable(value):
            raise ConfigError(
                f'{variable} is a part of a declared variable: add "{variable.entry}" to replicated_variables.'
                " If it is a constant, put a copy into the declared variable instead"
            )


def check_init_keeps(values: dict[Variable, Any], kind: Any, make: Callable[[], object], outer: OuterState) -> None:
    """Raise ConfigError if creating an object changes a declared variable. A node creates objects at any time.

    An object was created before, so only another value than the present one reveals the change.
    """
    of_init = OuterState(kind, [vars(base)["__init__"] for base in kind.__mro__ if "__init__" in vars(base)])
    for variable, value in values.items():
        probe = _altered(value)
        before = repr(probe)
        with _keeping_variables(of_init):  # __init__ may copy the probe into a cache
            outer.assign(variable, probe)
            try:
                with suppress(Exception):  # __init__ may reject the altered value
                    make()
                is_kept = outer.namespace_of(variable).get(variable.name) is probe and repr(probe) == before
            finally:
                outer.assign(variable, value)
        if not is_kept:
            raise ConfigError(
                f"__init__ changes {variable}, which is in replicated_variables, and so would overwrite its data: set"
                " the initial value where the variable is defined"
            )


def _altered(value: Any) -> Any:
    """Return a copy with the same keys, in which each single value differs, and no container is empty."""
    if type(value) in (int, float):
        return value + 1
    if not is_mutable(value):
        return PROBE
    altered = copy(value)
    if isinstance(altered, dict):
        for key in list(value) or [PROBE]:
            altered[key] = _altered(value.get(key))
    elif isinstance(altered, set):
        altered.add(PROBE)
    elif isinstance(altered, list | deque):
        altered.clear()
        altered.extend(map(_altered, value or [None]))
    else:
        for field in fields(value):
            setattr(altered, field.name, _altered(getattr(value, field.name)))
    return altered


@contextmanager
def _keeping_variables(search: OuterState) -> Iterator[None]:
    """Undo assignments to the variables of the search, and changes of their lists, dicts and sets."""
    values = search.used_values()
    contents = {variable: copy(value) for variable, value in values.items() if type(value) in (list, dict, set)}
    try:
        yield
    finally:
        for variable, value in values.items():
            if search.namespace_of(variable).get(variable.name) is not value:
                search.assign(variable, value)
            if variable in contents and value != contents[variable]:
                refill(value, contents[variable])
