"""KeyChanges: the recently changed keys, recorded by a node while there are watches.

The state itself records which keys changed at which entry. So a watch also reports expired keys, which no command
names.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Hashable, Iterator
from itertools import islice, takewhile
from typing import Any, NamedTuple, Protocol

from geraft.watches.notifications import notify

CHANGES_MAX = 10_000
"""How many changes are kept."""
UNASKED_MAX = 10 * CHANGES_MAX
"""Number of changes without any query from a watch, after which all watches are assumed to have ended."""
INDEX_UNKNOWN = 2**63
"""Placeholder for the log index at which a KeyChanges began to record. It is used if the state was just restored, so
that the index of its last entry is unknown."""


class AppliedIndex(Protocol):
    """Anything with the index of the last applied entry, such as the context of a replicated object."""

    index: int


class WatchPosition(NamedTuple):
    """How far a watch has read the changes.

    memory: the random id of the KeyChanges object that the watch has read from.
    seen: the number of that object's changes that the watch has read.
    index: the index of the last applied entry at the time of the read.

    `index` alone is enough to continue on another node, or on the same node after a restart. The watch then resumes
    with the changes of that entry, so some changes may be repeated.
    """

    memory: int
    seen: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here


class KeyChanges:
    """The recently changed keys, in order. Local to a node, and not part of the replicated state.

    Callers must hold the lock of the state.

    what: the topic to notify after each change; None if the state sends the notifications itself.
    entry: an object whose `index` is the log entry that is being applied or was applied last, or 0 if that is unknown.
    """

    __slots__ = ("_began_at", "_changes", "_count", "_entry", "_memory", "_unasked", "_what")

    def __init__(self, what: Hashable, entry: AppliedIndex) -> None:
        self._what = what
        self._entry = entry
        self._memory = secrets.randbits(62) + 1
        self._began_at = entry.index or INDEX_UNKNOWN
        self._changes: deque[tuple[int, Any]] = deque(maxlen=CHANGES_MAX)
        self._count = 0
        self._unasked = 0

    @property
    def is_over(self) -> bool:
        """Whether all watches have ended, so that this object can be dropped."""
        return self._unasked > UNASKED_MAX

    def note(self, key: Any) -> None:
        """Record that the key was changed."""
        self._changes.append((self._entry.index, key))
        self._count += 1
        self._unasked += 1
        if self._what is not None:
            notify(self._what)

    @property
    def place(self) -> WatchPosition:
        """The present watch position. A reader of the present state has seen all changes up to this position."""
        return WatchPosition(self._memory, self._count, self._entry.index)

    def since(self, place: WatchPosition) -> list[Any] | None:
        """Return the keys that have changed since the position, each once; None if some changes are no longer kept."""
        self._unasked = 0
        changes = self._changes
        if place.memory == self._memory:
            missed = self._count - place.seen
            if not 0 <= missed <= len(changes):
                return None
            found: Iterator[tuple[int, Any]] = islice(reversed(changes), missed)
        else:
            forgotten_at = changes[0][0] if self._count > len(changes) else self._began_at
            if place.index <= forgotten_at:
                return None
            found = takewhile(lambda change: change[0] >= place.index, reversed(changes))
        return list(dict.fromkeys(key for _, key in [*found][::-1]))
