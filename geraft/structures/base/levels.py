"""The feature level that introduced each command of the structures, and each parameter (docs/operations/upgrades.md).

A caller uses only the commands and parameters that the cluster's feature level allows, so that the release which
introduced that level can apply the whole log. Nodes do not check the level when they apply a command. Queries are not
in the log, and need no level.

Add a new command or parameter to the newest level. A new parameter must come last and have a default. If an earlier
release would misread a new value of an existing parameter, add a new parameter instead. The tables of released levels
never change.
"""

from __future__ import annotations

from typing import Any

from geraft.common.versions import FEATURE_LEVEL
from geraft.objects.methods import Method
from geraft.structures.base.own_code import is_built_in

INTRODUCED: dict[int, dict[str, str]] = {
    1: {
        "barrier_break": "name parties",
        "barrier_reset": "name",
        "cache_add": "name key value seconds maxsize cull_frequency",
        "cache_clear": "name",
        "cache_delete": "name keys",
        "cache_expire": "name key seconds",
        "cache_increase": "name key amount",
        "cache_set": "name items seconds maxsize cull_frequency",
        "claim": "kind name claim seconds exclusive limit wait about",
        "claim_end": "name claim if_waiting",
        "claims_renew": "claims",
        "counter_add": "name amount",
        "counter_set": "name value",
        "delete": "name",
        "dict_clear": "name",
        "dict_expire": "name key seconds",
        "dict_increase": "name key amount start",
        "dict_pop": "name key",
        "dict_pop_last": "name",
        "dict_set": "name key value seconds",
        "dict_set_default": "name key value",
        "dict_update": "name items",
        "dict_watch": "name",
        "dicts_change": "guards changes",
        "event_clear": "name",
        "event_set": "name",
        "limiter_take": "name key amount limit seconds wait_seconds",
        "list_delete": "name place",
        "list_insert": "name values index",
        "list_pop": "name index",
        "list_remove": "name value",
        "list_replace": "name changes values",
        "list_reverse": "name",
        "list_set": "name place values",
        "list_sort": "name reverse",
        "once_begin": "name",
        "once_finish": "name claim",
        "once_take": "name slot claim seconds",
        "once_take_later": "name slot claim seconds apart_seconds running_max",
        "queue_acknowledge": "name claim got",
        "queue_bury": "name numbers",
        "queue_give_back": "name claim delay_seconds why",
        "queue_put": "name values priority delay_seconds size_max",
        "queue_revive": "name numbers",
        "queue_take": "name claim seconds attempts_max",
        "queue_task_done": "name",
        "set_add": "name values",
        "set_keep": "name values",
        "set_pop": "name",
        "set_remove": "name values",
        "set_swap": "name values",
        "sorted_clear": "name",
        "sorted_increase": "name member amount",
        "sorted_pop": "name last",
        "sorted_put": "name scores",
        "sorted_remove": "name members",
        "sorted_set_default": "name member score",
    },
    2: {
        "change_and_put": "guards changes puts",
        "queue_clear": "name",
        "queue_take": "wait_seconds",
    },
    3: {
        "queue_give_back": "counts",
        "queues_exchange": "finished guards changes puts wanted wait_seconds",
    },
    6: {
        "cache_fill": "name fills maxsize cull_frequency",
    },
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
    """Return the feature level that a call with all parameters of the method needs; 1 for methods of a subclass."""
    if method.noun != "command" or not is_built_in(method.function):
        return 1
    return _LEVELS.get((method.name, method.parameters[-1]), FEATURE_LEVEL)
