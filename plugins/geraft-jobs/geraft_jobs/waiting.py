"""Waiting for results that are stored in a dict of the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from geraft.structures import Dict, FellBehind, Structures


def found_in(
    store: Structures, results: Dict[Any, Any], keys: Collection[Any], prefix: Any, pause_seconds: float
) -> Iterator[dict[Any, Any]]:
    """Yield the present results of the keys, then each change of them, without end. Yields {} after each pause without
    a change.

    keys: the caller may remove some meanwhile. prefix: common to all keys. Watching the dict makes a change visible at
    once, without repeated queries.
    """
    applied = store.wait_until_applied(1)  # before the first read, so that no later change is missed
    yield results.get_many(keys)
    watch = results.watch(prefix, after=applied, timeout_seconds=pause_seconds)
    while True:
        change: Any = next(watch, None)
        if isinstance(change, FellBehind):
            yield results.get_many(keys)
        elif change is None or change.deleted or change.key not in keys:
            yield {}
        else:
            yield {change.key: change.value}
