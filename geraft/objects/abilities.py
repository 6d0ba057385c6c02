"""Abilities: names for the methods and types that a process supports. The processes of a directory compare them to
decide which one runs the node.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from geraft.objects.methods import Method
from geraft.objects.registry import by_name


def ability_for(method: Method[..., Any], count: int) -> str:
    """Return the name of the ability to run the method with this many arguments."""
    return f"{method.noun} {method.name} {method.version} {count}"


def abilities_of(kind: Any) -> Iterator[str]:
    """Yield a name for each call of a replicated class, and for each field or member of a registered type."""
    if kind is None:
        return
    for method in kind._geraft_methods.values():
        for count in range(method.required, len(method.parameters) + 1):
            yield ability_for(method, count)
    for one in list(by_name.values()):
        yield f"type {one.name}"
        for part in one.kind.__members__ if one.fields is None else one.fields:
            yield f"type {one.name} {part}"
