"""Waiting for results that are stored in a dict of the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from math import inf
from time import monotonic
from typing import Any

from geraft.structures import Dict, Structures
from geraft.structures.base.handle import call_store
from geraft.structures.collections.dict_state import change_topic
from geraft.threads.waiters import Waiter
from geraft.watches.changes import WatchPosition
from geraft.watches.notifications import wait_for
from geraft.watches.topics import Prefixed

CALL_SECONDS_MIN = 1.0
CALL_SECONDS_MAX = 10.0
"""Bounds for the time limit of one query. The lower bound lets a caller with a very short timeout still read an
existing result.
"""
POSITION_SECONDS = 5.0
"""How long a watch position is reused by later waits. A node records changes for longer than this."""
GATHER_SECONDS_PER_KEY = 0.0002
GATHER_SECONDS_MAX = 0.05
"""A caller that waits for many keys pauses after each change, so that one query returns several."""

_positions: dict[str, tuple[WatchPosition, float]] = {}
"""For each dict by name: the watch position up to which this process has read its changes, and the time of that read.
Reusing it saves one query for each wait.
"""


def found_in(
    store: Structures,
    results: Dict[Any, Any],
    keys: Collection[Any],
    prefix: Any,
    pause_seconds: float,
    deadline: float | None = None,
) -> Iterator[dict[Any, Any]]:
    """Yield the present results of the keys, and then each change of them. The iteration never ends. Yields {} after
    each pause without a change, also while the cluster can't be reached. A value may be repeated, or be skipped for a
    newer one.

    keys: the caller may remove some meanwhile. prefix: common to all keys. deadline: in monotonic time. No pause lasts
    beyond it, and a query exceeds it by at most CALL_SECONDS_MIN. Without a deadline, the same limit applies to the end
    of each pause.
    """
    name = results.name
    position, read_at = _positions.get(name, (None, -inf))
    if monotonic() - read_at > POSITION_SECONDS:
        position = None
    has_read_keys = False

    def limited() -> Structures:
        seconds = (until if deadline is None else deadline) - monotonic()
        return store.with_options(timeout_seconds=min(max(seconds, CALL_SECONDS_MIN), CALL_SECONDS_MAX))

    def read_changes() -> Sequence[Any] | None:
        nonlocal position
        now, changes = call_store(limited().dict_changed, name, position and tuple(position), prefix)
        position = WatchPosition(*now)
        # Without its index, the position is valid only on the node that returned it, and never in another cluster.
        _positions[name] = position._replace(index=0), monotonic()
        return changes

    def look() -> dict[Any, Any] | None:
        nonlocal has_read_keys
        if has_read_keys or position is None:
            changes = read_changes()
            if changes is not None:
                return {key: value[0] for key, *value in changes if value and key in keys} or None
        has_read_keys = False  # the position precedes this query, so no later change is missed
        found = limited().dict(name).get_many(keys)
        has_read_keys = True
        return found or None

    while True:
        until = min(monotonic() + pause_seconds, inf if deadline is None else deadline)
        found = wait_for(look, Prefixed(change_topic(name), prefix or ""), until, store)
        yield found or {}
        if found and len(keys) > 1:
            Waiter().wait(min(len(keys) * GATHER_SECONDS_PER_KEY, GATHER_SECONDS_MAX))
