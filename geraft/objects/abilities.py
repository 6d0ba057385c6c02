"""Abilities: strings that name the methods and types which a process supports.

Processes that have opened the same directory compare their abilities to decide which process runs the node.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from geraft.objects.methods import Method
from geraft.objects.registry import by_name


def ability_for(method: Method[..., Any], count: int) -> str:
    """Return the ability string for running the method with `count` arguments."""
    return f"{method.noun} {method.name} {method.version} {count}"


def abilities_of(kind: Any) -> Iterator[str]:
    """Yield the ability strings of a replicated class: one for each method and allowed number of arguments, one for
    each registered type, and one for each field or enum member of such a type."""
    if kind is None:
        return
    for method in kind._geraft_methods.values():
        for count in range(method.required, len(method.parameters) + 1):
            yield ability_for(method, count)
    for one in list(by_name.values()):
        yield f"type {one.name}"
        for part in one.kind.__members__ if one.fields is None else one.fields:
            yield f"type {one.name} {part}"
