"""Finds the mutable values that variables share with the object or with each other, and shares them again after a load.

A snapshot stores such a value once for each place. If a look-up table in a class attribute then held copies of the
object's items, commands would change the copies, and the object would lose these writes.

Other threads may change the variables meanwhile, so each container is read in one step that does not run Python code.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from typing import Any

from geraft.objects.registry import by_kind
from geraft.objects.snapshots import is_mutable
from geraft.objects.values import PLAIN, Unserializable, pack

Path = tuple[Any, ...]
"""The keys, indexes and names of fields that lead to a value, beginning with the key of an attribute or a variable."""
Link = tuple[Path, Path]
"""A place within a variable, and the place whose value it shares."""


def private_copy(value: Any) -> Any:
    """Return a copy of the containers and dataclasses in a value. Raises RecursionError if the value contains itself.

    Encoding a container while another thread changes it would give bytes that can't be decoded.
    """
    kind = type(value)
    if kind in PLAIN:
        return value
    if kind is tuple:
        return tuple(map(private_copy, value))
    if kind not in (dict, list, set, deque, OrderedDict, Counter) and not _fields_of(value):
        return value
    value = copy(value) if kind in by_kind else value.copy()
    for key, part in _nested_parts(value):
        _with_part(value, key, private_copy(part))
    return value


def find_links(attributes: dict[Any, Any], variables: dict[Any, Any]) -> list[Link]:
    """Return a link for each place in the variables whose value is also in the attributes, or earlier in a variable."""
    places: dict[int, tuple[Any, list[Path]]] = {}
    for path, value in _mutable_values(variables):
        places.setdefault(id(value), (value, []))[1].append(path)
    if not places:
        return []
    in_object = {id(value): path for path, value in _mutable_values(attributes) if id(value) in places}
    links = []
    for identity, (_, paths) in places.items():
        source = in_object.get(identity, paths[0])
        links += [(path, source) for path in paths if path is not source]
    return links


def holds_any(attributes: dict[Any, Any], ids: set[int]) -> bool:
    """Return whether the id() of a mutable value in the attributes is among `ids`."""
    return any(id(value) in ids for _, value in _mutable_values(attributes))


def share_again(roots: dict[Any, Any], links: list[Link]) -> None:
    """Let the places of each link hold one value. roots: the attributes and the variables, by their keys.

    A link is skipped if its places are missing or differ, as the class's own restore() may arrange its state anew.
    """
    for path, source in links:
        with suppress(LookupError, TypeError, AttributeError, Unserializable):
            present, shared = _value_at(roots, path), _value_at(roots, source)
            if present is not shared and pack(present) == pack(shared):
                _with_value_at(roots, path, shared)


def _mutable_values(roots: dict[Any, Any]) -> Iterator[tuple[Path, Any]]:
    """Yield each place of a mutable value, the outermost first. A value with several places is entered only once."""
    seen: dict[int, Any] = {}
    waiting: deque[tuple[Path, Any]] = deque(((key,), value) for key, value in _nested_parts(roots))
    while waiting:
        path, value = waiting.popleft()
        if (issubclass(type(value), dict | list | set | deque) or _fields_of(value)) and is_mutable(value):
            yield path, value
            if id(value) in seen:
                continue
            seen[id(value)] = value
        waiting += [((*path, key), part) for key, part in _nested_parts(value)]


def _fields_of(value: Any) -> tuple[str, ...]:
    registered = by_kind.get(type(value))
    return () if registered is None else registered.fields or ()


def _nested_parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the keys and the parts of a container or a dataclass, except plain values."""
    parts: Any
    if issubclass(type(value), dict):
        parts = dict(value).items()
    elif type(value) in (list, tuple, deque):
        parts = enumerate(list(value))
    else:
        parts = [(field, getattr(value, field)) for field in _fields_of(value) if hasattr(value, field)]
    return [(key, part) for key, part in parts if type(part) not in PLAIN]


def _value_at(value: Any, path: Path) -> Any:
    for key in path:
        if isinstance(value, dict) and key not in value:  # a defaultdict would add it
            raise KeyError(key)
        value = getattr(value, key) if key in _fields_of(value) else value[key]
    return value


def _with_value_at(whole: Any, path: Path, value: Any) -> Any:
    if not path:
        return value
    return _with_part(whole, path[0], _with_value_at(_value_at(whole, path[:1]), path[1:], value))


def _with_part(whole: Any, key: Any, part: Any) -> Any:
    """Set a part, and return the whole. Only a tuple is replaced by a new one."""
    if type(whole) is tuple:
        return (*whole[:key], part, *whole[key + 1 :])
    if _fields_of(whole):
        object.__setattr__(whole, key, part)
    else:
        whole[key] = part
    return whole
