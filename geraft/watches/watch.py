"""Watch: what changes under a prefix, for its caller."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, Generic, NamedTuple, Self, TypeVar

from geraft.threads.native import monotonic
from geraft.watches.changes import Place
from geraft.watches.notifications import wait_for

K = TypeVar("K")
V = TypeVar("V")


class KeyChange(NamedTuple, Generic[K, V]):
    """A key that has another value now. deleted: it has none any more, and value is None."""

    key: K
    value: V | None
    deleted: bool = False


class FellBehind:
    """Changes are lost to this watch, as nobody remembers them any more: read all keys now, and go on with what comes.

    Only who begins with `after` can get it. Who begins without it has a copy, by which the watch finds them itself.
    """

    def __repr__(self) -> str:
        return "<FellBehind: read all keys anew, and go on>"


Look = Callable[[Place | None], tuple[Place, Iterable[tuple[Any, ...]] | None]]
"""Asks the state what has changed since that place, or for a place to begin with: gives the place that it has come to,
and (key, value) or (key,) of each key that has changed; None if that is forgotten."""


class Watch(Iterator[KeyChange[K, V]]):
    """What changes, as it does. It waits for more, and ends after timeout_seconds without a change; None: never.

    index: give it as `after` to another watch, in another process or later, and that one misses nothing; what changed
    last may come again. Who watches learns the newest value of each key, though not each one that it had between.
    """

    def __init__(
        self,
        look: Look,
        read: Callable[[], Iterable[tuple[K, V]]],
        what: Hashable,
        *,
        initial: bool = False,
        after: int | None = None,
        timeout_seconds: float | None = None,
    ) -> None:
        """read: gives all keys with their values. what: of which there is news when something has changed."""
        self._ask = look
        self._read = read
        self._what = what
        self._timeout_seconds = timeout_seconds
        self._waiting: deque[Any] = deque()
        self._index = after or 0
        self._known: dict[K, V] | None = None  # None for who begins after an entry: he has no copy
        if after is None:
            now = self._begin()
            self._known = now if not initial else {}
            self._waiting += self._differences(now) if initial else ()
        else:
            self._place = Place(0, 0, after)

    @property
    def index(self) -> int:
        """Everything up to that entry has been given."""
        return self._index if self._waiting else self._place.index

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> KeyChange[K, V]:
        if not self._waiting:
            self._index = self._place.index
            seconds = self._timeout_seconds
            changes = wait_for(self._look, self._what, None if seconds is None else monotonic() + seconds)
            if changes is None:
                raise StopIteration
            self._waiting += changes
        change: KeyChange[K, V] = self._waiting.popleft()
        return change

    def _begin(self) -> dict[K, V]:
        """What is there now. What changes from here on is remembered."""
        self._place, _ = self._ask(None)
        return dict(self._read())

    def _look(self) -> list[Any] | None:
        """What is new; None if nothing is."""
        place, changed = self._ask(self._place)
        if changed is None:
            if self._known is not None:
                return self._differences(self._begin()) or None
            self._place = place
            return [FellBehind()]
        self._place = place
        known, found = self._known, []
        for key, *value in changed:
            if known is None:
                found.append(KeyChange(key, *value) if value else KeyChange(key, None, True))
            elif value and (key not in known or known[key] != value[0]):
                known[key] = value[0]
                found.append(KeyChange(key, value[0]))
            elif not value and key in known:
                del known[key]
                found.append(KeyChange(key, None, True))
        return found or None

    def _differences(self, now: dict[K, V]) -> list[KeyChange[K, V]]:
        """What is other than what was known, and known from now on."""
        known = self._known or {}
        gone: list[KeyChange[K, V]] = [KeyChange(key, None, True) for key in known if key not in now]
        others = [KeyChange(key, value) for key, value in now.items() if key not in known or known[key] != value]
        self._known = now
        return gone + others
