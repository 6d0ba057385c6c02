"""Recognises lazy initialisation of a global variable, so that it is not mistaken for a change of replicated state.

This module finds the function that sets the variable at its first use, and runs that function again. OuterState
compares the results.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from inspect import signature
from types import FunctionType
from typing import Any, NamedTuple

from geraft.objects.shared_values import find_links
from geraft.threads.signal_handlers import raised_by_signal_handler


class NamesInFunction(NamedTuple):
    """The attributes and global variables that one function reads, and the global variables that it assigns."""

    read: set[str]
    assigned: set[str]


def find_set_up(name: str, namespace: object, functions: Mapping[FunctionType, NamesInFunction]) -> FunctionType | None:
    """Return the only function that assigns a global variable, if it has no parameters and runs on demand."""
    setters = [one for one, names in functions.items() if one.__globals__ is namespace and name in names.assigned]
    if len(setters) != 1 or _has_parameters(setters[0]) or setters[0].__closure__:
        return None
    (setter,) = setters
    readers = [one for one, names in functions.items() if name in names.read]
    # After a restart, a reader that does not call the function would find None.
    if any(one is not setter and setter.__name__ not in functions[one].read for one in readers):
        return None
    # A caller with parameters may decide by the object, which still records after a restart that the set-up is done.
    return setter if setter in readers or (readers and not any(map(_has_parameters, readers))) else None


def _has_parameters(function: FunctionType) -> bool:
    return bool(signature(function, follow_wrapped=False).parameters)


def repeat_set_up(setter: FunctionType, names: Collection[str], times: int) -> Iterator[dict[str, Any]]:
    """Call the function on a copy of its global variables, in which `names` begin as None.

    Yields their values after each call; {} if the call has raised.
    """
    namespace = setter.__globals__ | dict.fromkeys(names)
    for _ in range(times):
        try:
            FunctionType(setter.__code__, namespace)()
        except (Exception, SystemExit) as error:
            if raised_by_signal_handler(error):
                raise
            yield {}
        else:
            yield {name: namespace.get(name) for name in names}


def share_a_value(first: dict[str, Any], repeated: dict[str, Any]) -> bool:
    """Return whether two runs have produced the same mutable object. Comparing them would then reveal no change."""
    if any(value is repeated.get(name) and hasattr(value, "__dict__") for name, value in first.items()):
        return True
    return any(source[0] == "repeated" for _, source in find_links({"repeated": repeated}, {"first": first}))
