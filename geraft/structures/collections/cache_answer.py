"""CacheAnswer: what a node answers to a process that keeps the values of a cache (frameworks/kept_values.py)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

CHANGED_CHARACTERS_MAX = 64 * 1024
"""Maximum total length of the changed keys in an answer."""


class CacheAnswer(NamedTuple):
    """The result of the query _geraft_cache_look_up, which travels as a plain tuple.

    values: the values of the wanted keys that exist.
    deadlines: the deadlines of the wanted keys that have one, also if the item is overdue and so has no value.
    now_seconds: the present time on the clock of these deadlines.
    position: the WatchPosition for the next question.
    changed_keys: the text keys that have changed since the position of the question, or that a passed entry may write.
        None means that any key may have changed.
    passed: the run of the node and the last of the pending entries, if the read has passed such entries.
    deletion_count: the number of deletions in all caches so far.
    """

    values: dict[Any, Any]
    deadlines: dict[Any, float]
    now_seconds: float
    position: Sequence[int]
    changed_keys: list[str] | None
    passed: tuple[int, int] | None
    deletion_count: int
