"""The feature levels that the structures' newest commands and parameters need (docs/operations/upgrades.md).

A caller uses only the commands and parameters that the cluster's feature level allows, so that the release which
introduced that level can apply the whole log. Nodes do not check the level when they apply a command. Queries are not
in the log, and need no level.

Add a new command or parameter to the newest level; tests/structures/test_levels.py fails if one is missing. A new
parameter must come last and have a default. If a member of the previous level would misread a new value of an existing
parameter, add a new parameter instead. The tables of released levels never change.
"""

from __future__ import annotations

from typing import Any

from geraft.objects.methods import Method
from geraft.structures.base.own_code import is_built_in

INTRODUCED: dict[int, dict[str, str]] = {
    7: {
        "cache_add_limited": "name key value seconds maxsize cull_frequency bytes_max sizes",
        "cache_fill_limited": "name fills maxsize cull_frequency bytes_max sizes",
        "cache_set_limited": "name items seconds maxsize cull_frequency bytes_max sizes",
        "claims_renew_in_groups": "claims groups",
        "dicts_change_and_expire": "guards changes expiries",
    },
}
"""For each level, the parameters that it adds to each command. A new command is listed with all its parameters."""

_LEVELS = {
    (command, parameter): level
    for level, commands in INTRODUCED.items()
    for command, parameters in commands.items()
    for parameter in parameters.split()
}


def level_of(method: Method[..., Any]) -> int:
    """Return the feature level that a call with all parameters of the method needs; 1 if any cluster has it."""
    if method.noun != "command" or not is_built_in(method.function):
        return 1
    return _LEVELS.get((method.name, method.parameters[-1]), 1)
