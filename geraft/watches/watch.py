"""Watch: an iterator over the changes below a prefix."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, Generic, NamedTuple, Self, TypeVar

from geraft.calls.timeouts import Deadline
from geraft.watches.changes import WatchPosition
from geraft.watches.notifications import wait_for

K = TypeVar("K")
V = TypeVar("V")


class KeyChange(NamedTuple, Generic[K, V]):
    """A changed key with its new value. deleted: whether the key was deleted. If so, `value` is None."""

    key: K
    value: V | None
    deleted: bool = False


class FellBehind:
    """The item that a watch yields in place of changes that it has missed.

    Nodes keep only a limited record of recent changes. If a watch needs older changes, it can't report which keys have
    changed. When you get a FellBehind, read the current values of all watched keys, and then continue to iterate.

    A watch yields FellBehind only if you created it with the argument `after`. Without `after`, a watch keeps its own
    copy of the keys and values. It finds missed changes by comparing that copy with the current data.
    """

    def __repr__(self) -> str:
        return "<FellBehind: read all keys again, then continue>"


ReadChanges = Callable[[WatchPosition | None], tuple[WatchPosition, Iterable[tuple[Any, ...]] | None]]
"""A function that reads the changes since a position; the position is None in the first call.

It returns the present position and the changes: (key, value) for each changed key, and (key,) for each deleted key. The
changes are None if some of them are lost.
"""


class Watch(Iterator[KeyChange[K, V]]):
    """An iterator over changes. It waits for more changes, and ends after timeout_seconds without one (never, if
    that
    is None).

    If the cluster could not be reached in that time, it raises the errors of a read. It returns the newest value of
    each changed key; intermediate values may be skipped.

    To continue later or in another process, pass this watch's `index` as `after` to a new watch. The new watch misses
    no change, but may repeat the last changes.
    """

    def __init__(
        self,
        look: ReadChanges,
        read: Callable[[], Iterable[tuple[K, V]]],
        what: Hashable,
        *,
        initial: bool = False,
        after: int | None = None,
        timeout_seconds: float | None = None,
        store: Any = None,
    ) -> None:
        """Create a watch.

        look: a function that reads the changes since a position.
        read: a function that returns all keys with their values.
        what: the topic under which changes are notified.
        store: the object that `look` queries; see wait_for().
        """
        self._store = store
        self._ask = look
        self._read = read
        self._what = what
        self._timeout_seconds = timeout_seconds
        self._waiting: deque[Any] = deque()
        self._index = after or 0
        self._known: dict[K, V] | None = None  # None if the watch started with `after`: it keeps no copy
        if after is None:
            now = self._begin()
            self._known = now if not initial else {}
            self._waiting += self._differences(now) if initial else ()
        else:
            self._place = WatchPosition(0, 0, after)

    @property
    def index(self) -> int:
        """The log index up to which this watch has returned all changes."""
        return self._index if self._waiting else self._place.index

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> KeyChange[K, V]:
        if not self._waiting:
            self._index = self._place.index
            seconds = self._timeout_seconds
            deadline = None if seconds is None else Deadline.after(seconds)
            changes = wait_for(self._look, self._what, deadline, self._store, answered=False)
            if changes is None:
                raise StopIteration
            self._waiting += changes
        change: KeyChange[K, V] = self._waiting.popleft()
        return change

    def _begin(self) -> dict[K, V]:
        """Make the node start to record changes, and return the present items."""
        self._place, _ = self._ask(None)
        return dict(self._read())

    def _look(self) -> list[Any] | None:
        """Return new changes; None if there are none."""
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
        """Return the changes from the previously known items to the items `now`, and keep `now` as the known items."""
        known = self._known or {}
        gone: list[KeyChange[K, V]] = [KeyChange(key, None, True) for key in known if key not in now]
        others = [KeyChange(key, value) for key, value in now.items() if key not in known or known[key] != value]
        self._known = now
        return gone + others
