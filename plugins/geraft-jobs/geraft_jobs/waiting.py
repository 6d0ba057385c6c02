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
"""Upper bound for the time limit of one query.

CALL_SECONDS_MIN is the lower bound, which lets a caller with a very short timeout still read an existing result.
"""
POSITION_SECONDS = 5.0
"""How long later waits may resume from a cached watch position. A node keeps its history of changes for longer than
this."""
GATHER_SECONDS_PER_KEY = 0.0002
GATHER_SECONDS_MAX = 0.05
"""Maximum pause after a change, for a caller that waits for many keys. The pause lets the next query return several
changes."""

_positions: dict[str, tuple[WatchPosition, float]] = {}
"""Cached watch positions, by the name of the dict.

Each value is the position up to which this process has read the dict's changes, and the time of that read. Resuming
from it saves one query for each wait.
"""


def found_in(
    store: Structures,
    results: Dict[Any, Any],
    keys: Collection[Any],
    prefix: Any,
    pause_seconds: float,
    deadline: float | None = None,
) -> Iterator[dict[Any, Any]]:
    """Watch the keys in `results`, and yield their values as dicts by key. The iteration never ends.

    The first dict has the present values, and later dicts have the changes. A value may be repeated, or be skipped in
    favour of a newer one. An empty dict is yielded after pause_seconds without a change, also while the cluster can't
    be reached.

    keys: the keys to watch. The caller may remove keys during the iteration.
    prefix: a prefix that all keys have in common.
    deadline: a time on the monotonic clock. No pause lasts beyond it, and a query exceeds it by at most
    CALL_SECONDS_MIN. Without a deadline, a query exceeds the end of the current pause by at most that amount.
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
