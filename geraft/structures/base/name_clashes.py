"""Checks that a subclass of Structures replaces no method that the nodes call to apply the log."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from types import FunctionType
from typing import Any

from geraft.common.logs import Logger
from geraft.errors import ConfigError
from geraft.objects.methods import ON_CALLER, Method
from geraft.objects.replicated import NODE_HOOKS, RESERVED_NAMES

log = Logger(__name__)

DOCUMENTED_NAMES = ("names", "restore", *NODE_HOOKS, *RESERVED_NAMES)
"""The documented methods of Structures, apart from special methods and those that run on the caller."""


def check_name_clashes(kind: type, structures: type) -> None:
    """Raise ConfigError if a new subclass or its mixins replace a command or snapshot(), and warn of other clashes.

    structures: the class Structures.
    """
    checked = {base for parent in kind.__bases__ if issubclass(parent, structures) for base in parent.__mro__}
    for base in kind.__mro__:
        if base in checked:
            continue
        for attribute, name, noun in _find_clashes(base, _internal_methods(structures)):
            if name == "snapshot":
                raise ConfigError(
                    f"{base.__name__} can't replace snapshot() of Structures: remove it, and keep its data in"
                    " attributes. Keep restore() if it has to read the snapshots of an earlier release"
                )
            if noun == "command":
                raise ConfigError(
                    f"{base.__name__}.{attribute} replaces the command {name!r} of Structures, which each node runs"
                    " itself: choose another name. If an earlier release has stored calls of it, first run `geraft"
                    " snapshot` for each node under that release"
                )
            log.warning(
                "%s.%s uses the name of the internal %s %r of Structures, so calls of either one may reach the other"
                " and fail. Choose another name",
                base.__name__,
                attribute,
                noun,
                name,
            )


def _find_clashes(base: type, internal: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield each clashing attribute of the class, with the name and the noun of the internal method."""
    for attribute, value in vars(base).items():
        if attribute in internal:
            if value is not internal[attribute]:
                yield attribute, attribute, getattr(internal[attribute], "noun", "method")
        elif isinstance(value, Method) and getattr(internal.get(value.name), "noun", "") == value.noun:
            yield attribute, value.name, value.noun


@cache
def _internal_methods(structures: type) -> dict[str, Any]:
    return {
        name: value
        for base in reversed(structures.__mro__)
        for name, value in vars(base).items()
        if isinstance(value, Method | FunctionType | classmethod | staticmethod)
        and not (name in DOCUMENTED_NAMES or name.startswith("__") or hasattr(value, ON_CALLER))
    }
