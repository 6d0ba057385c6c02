"""Checks the arguments of commands before they run, under the rule `bounded_calls`.

If a command raises in the middle of its work, the node has to rebuild the whole state to undo it. The handles of this
package pass valid arguments, but a client may send any call. A call that would fail is therefore refused before it
changes anything, which needs no rebuild.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Union, get_args, get_origin, get_type_hints

from geraft.errors import Refused
from geraft.objects.bounded import EQUAL_HASHES_MAX, PLAIN_INTEGERS, TooCostly, check_keys
from geraft.objects.methods import Method
from geraft.objects.values import PLAIN
from geraft.replicated.layered_dict import count_equal_hashes

TypeCheck = Callable[[Any], bool]
"""Returns whether a value has the declared type of a parameter."""

KEY_PARAMETERS = frozenset({"key", "member", "items", "scores", "members", "keys"})
"""Parameters that are keys of the structure, or contain keys."""
SET_VALUE_PARAMETERS = frozenset({"values"})
COUNT_PARAMETERS = frozenset({"limit", "size_max", "attempts_max"})
"""Names of the integer parameters that also accept a whole float, such as 2.0, or infinity."""


def check_arguments(structures: Mapping[str, Any], method: Method[..., Any], arguments: Sequence[Any]) -> bool:
    """Raise Refused for arguments that the command can't process, or that would make its structure slow.

    structures: all structures of the state, as a mapping by name.

    Returns True if any other plain arguments of the same types would also pass, so that the caller may skip their
    check. The outcome must be the same on every node, so it must not depend on earlier calls.
    """
    judges = _type_checks.get(method)
    if judges is None:
        judges = _type_checks[method] = _type_checks_of(method)
    for (name, judge), argument in zip(judges, arguments, strict=False):
        if not judge(argument):
            raise Refused(f"{method.name}: {name} is of a wrong type, or too large ({type(argument).__name__})")
    given = dict(zip(method.parameters, arguments, strict=False))
    is_cacheable = method.name != "claim" or type(given.get("limit", 0)) is int
    if not is_cacheable and "barrier" in given["kind"]:
        raise Refused(f"a barrier is for a whole number of callers, not for {given['limit']!r}")
    try:
        for name, keys in _keys_of(method.name, given):
            check_keys(keys)
            _check_room(structures.get(name), name, keys)
    except TypeError as error:
        raise Refused(f"{method.name}: {error}") from None
    except TooCostly as error:
        raise Refused(f"{method.name}: {error}") from None
    return is_cacheable


def _keys_of(command: str, given: dict[str, Any]) -> Iterable[tuple[str, Iterable[Any]]]:
    """Return the keys that a command looks up or adds, with the names of their structures."""
    if command in ("dicts_change", "dicts_change_and_expire", "change_and_put", "queues_exchange"):
        for name, key, *_ in [*given["guards"], *given["changes"]]:
            yield name, [key]
        for name, key, _ in given.get("expiries", ()):
            yield name, key[:1]
        return
    for parameter in KEY_PARAMETERS | SET_VALUE_PARAMETERS if command.startswith("set_") else KEY_PARAMETERS:
        if parameter in given and not command.startswith("limiter_"):  # limiters store packed keys
            keys = given[parameter]
            yield given["name"], [keys] if parameter in ("key", "member") else keys


def _check_room(held: Any, name: str, keys: Iterable[Any]) -> None:
    items = getattr(held, held.items_attribute, None) if held is not None and held.items_attribute else None
    if items and not all(has_room(items, key) or key in items for key in keys if type(key) is not str):
        raise TooCostly(f"{name!r} has {EQUAL_HASHES_MAX} other keys with the hash that this one has in Python")


def has_room(items: Mapping[Any, Any], key: Any) -> bool:
    """Return whether at most EQUAL_HASHES_MAX keys of the dict have the same hash as `key`."""
    kind = type(key)
    if (kind in PLAIN and kind is not int) or (kind is int and key in PLAIN_INTEGERS) or len(items) < EQUAL_HASHES_MAX:
        return True  # few of these types have equal hashes, and checks of calls with only these are cached
    return count_equal_hashes(items, key) <= EQUAL_HASHES_MAX


# Checks by declared type ---------------------------------------------------------------------------------------------

_type_checks: dict[Method[..., Any], list[tuple[str, TypeCheck]]] = {}


def _type_checks_of(method: Method[..., Any]) -> list[tuple[str, TypeCheck]]:
    declared = get_type_hints(method.function)
    return [
        (name, make_type_check(float if name in COUNT_PARAMETERS else declared[name])) for name in method.parameters
    ]


def make_type_check(declared: Any) -> TypeCheck:
    """Return a function that checks whether a value decoded from the log has the declared type."""
    parts = get_args(declared)
    kind = get_origin(declared) or declared
    if kind is Any:
        return lambda value: True
    if kind in (Union, types.UnionType):
        judges = [make_type_check(part) for part in parts]
        return lambda value: any(judge(value) for judge in judges)
    if kind in (list, Sequence):
        return _make_list_check(parts[0])
    if kind is tuple:
        judges = [make_type_check(part) for part in parts]
        return lambda value: (
            type(value) in (tuple, list)
            and len(value) == len(judges)
            and all(judge(part) for judge, part in zip(judges, value, strict=True))
        )
    if kind is int:
        return lambda value: type(value) in (int, bool) and value in PLAIN_INTEGERS
    if kind is float:
        return lambda value: type(value) is float or (type(value) in (int, bool) and value in PLAIN_INTEGERS)
    if kind is bool:
        return lambda value: type(value) in (bool, int)
    return lambda value: isinstance(value, kind)


def _make_list_check(declared: Any) -> TypeCheck:
    if declared is Any:
        return lambda value: type(value) in (list, tuple)
    judge = make_type_check(declared)
    return lambda value: type(value) in (list, tuple) and all(map(judge, value))
