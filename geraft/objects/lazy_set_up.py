"""Finds and repeats the function that sets a global variable at its first use. OuterState compares the results."""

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
    """Return the only function that assigns a global variable, if it has no parameters and may run on demand."""
    setters = [one for one, names in functions.items() if one.__globals__ is namespace and name in names.assigned]
    if len(setters) != 1 or signature(setters[0], follow_wrapped=False).parameters or setters[0].__closure__:
        return None
    (setter,) = setters
    # If neither the function nor a caller reads the variable, no code can notice that the set-up is missing.
    callers = [names for one, names in functions.items() if one is setter or setter.__name__ in names.read]
    return setter if any(name in names.read for names in callers) else None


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
