"""Forks of structures, which the commands of a subclass change on the leader, while the node's state stays as it is."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from copy import copy
from typing import Any

from geraft.replicated.layered_dict import LayeredDict

COPIED_ITEMS_MAX = 100
"""Size up to which a dict is copied. A larger one gets a layer for its changes."""


def fork_of(value: Any) -> Any:
    """Return a changeable copy of an attribute of a structure. It shares the items, which commands only replace."""
    if not isinstance(value, Mapping) or isinstance(value, OrderedDict):
        return copy(value)
    if isinstance(value, LayeredDict) or len(value) > COPIED_ITEMS_MAX:
        return LayeredDict(value)  # type: ignore[arg-type]
    return type(value)(value)  # type: ignore[call-arg]


class ForkedStructures(LayeredDict[str, Any]):
    """The structures by name. Each is forked at its first use."""

    def get(self, key: str, default: Any = None) -> Any:
        found: Any = super().get(key, default)
        if found is not default and self.frozen.get(key, default) is found:
            found = self[key] = found.fork()
        return found
