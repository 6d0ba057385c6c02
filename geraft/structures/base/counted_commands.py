"""Classifies the commands of structures by whether they make it unsafe to repeat a failed web request.

A command that does so "counts" as a change of its request (calls/request_writes.py). This module lists the exceptions,
such as the commands of caches and locks. All other commands count.
"""

from __future__ import annotations

from typing import Any

from geraft.calls.request_writes import Counts
from geraft.objects.methods import Method
from geraft.structures.base.own_code import is_built_in

OF_CACHES = (
    *("cache_set", "cache_add", "cache_fill", "cache_increase", "cache_expire", "cache_delete", "cache_clear"),
    *("cache_set_limited", "cache_add_limited", "cache_fill_limited"),
)
"""Caches also hold the sessions and the rate limits of sites."""
OF_COORDINATION = ("claim", "claims_renew", "claims_renew_in_groups", "claim_end", "limiter_take", "once_begin")
CONDITIONAL = ("dicts_change", "dicts_change_and_expire", "change_and_put", "queue_put")
"""These commands refuse by a false result: after a conflict, or if the queue is full."""

EXCEPTIONS = {
    **dict.fromkeys(OF_CACHES + OF_COORDINATION, Counts.NEVER),
    **dict.fromkeys(CONDITIONAL, Counts.IF_RESULT_IS_TRUE),
}


def when_counted(method: Method[..., Any]) -> Counts:
    """Return when the command counts as a change. A subclass's own command always counts, whatever its name."""
    return EXCEPTIONS.get(method.name, Counts.ALWAYS) if is_built_in(method.function) else Counts.ALWAYS
