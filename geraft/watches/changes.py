"""KeyChanges: which keys have changed last, as a node remembers it while somebody watches them."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Hashable, Iterator
from itertools import islice
from typing import Any, NamedTuple, Protocol

from geraft.watches.notifications import tell

CHANGES_MAX = 10_000
"""So many changes are remembered."""
UNASKED_MAX = 10 * CHANGES_MAX
"""After so many that nobody has asked for, nobody watches any more."""
INDEX_UNKNOWN = 2**63
"""The beginning of a memory whose state has just been restored, and does not know of which entry it is."""


class Entry(Protocol):
    """Who knows which entry is applied, as the context of a replicated object does."""

    index: int


class Place(NamedTuple):
    """How far somebody has seen the changes.

    memory, seen: of which KeyChanges he has seen how many. index: of the entry that was applied last then. By it alone
    another node, or a later life of this one, can go on: with the changes of that entry, which may come again.
    """

    memory: int
    seen: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here


class KeyChanges:
    """The keys that have changed last, in order. A memory of one node's, and no part of the state that all share.

    what: of which news is told. entry: its index is that of the entry that is applied, or was last; 0 if that is not
    known. Under the lock of the state.
    """

    __slots__ = ("_began_at", "_changes", "_count", "_entry", "_memory", "_unasked", "_what")

    def __init__(self, what: Hashable, entry: Entry) -> None:
        self._what = what
        self._entry = entry
        self._memory = secrets.randbits(62) + 1
        self._began_at = entry.index or INDEX_UNKNOWN
        self._changes: deque[tuple[int, Any]] = deque(maxlen=CHANGES_MAX)
        self._count = 0
        self._unasked = 0

    @property
    def is_over(self) -> bool:
        """Nobody watches any more: let go of this."""
        return self._unasked > UNASKED_MAX

    def note(self, key: Any) -> None:
        """The key was changed."""
        self._changes.append((self._entry.index, key))
        self._count += 1
        self._unasked += 1
        tell(self._what)

    @property
    def place(self) -> Place:
        """Who sees the state now has seen all changes up to here."""
        return Place(self._memory, self._count, self._entry.index)

    def since(self, place: Place) -> list[Any] | None:
        """The keys that have changed since, each once; None if some of that may be forgotten."""
        self._unasked = 0
        changes = self._changes
        if place.memory == self._memory:
            missed = self._count - place.seen
            if not 0 <= missed <= len(changes):
                return None
            found: Iterator[tuple[int, Any]] = islice(reversed(changes), missed)
            return list(dict.fromkeys(key for _, key in [*found][::-1]))
        forgotten_at = changes[0][0] if self._count > len(changes) else self._began_at
        if place.index <= forgotten_at:
            return None
        return list(dict.fromkeys(key for index, key in changes if index >= place.index))
