"""KeptHash: the hash of a state of many parts, kept while they change."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable

CHANGED_MAX = 100_000
"""If so many parts have changed since anybody asked, it is made anew when somebody does."""


class KeptHash:
    """The sum of what each part counts by itself. So a change costs what it changes, however large the state is, and
    the order in which the parts came means nothing.

    hash_of: what the part of a name counts now, 0 if it is not there. names: gives those of all parts. For one thread
    at a time.
    """

    __slots__ = ("_before", "_hash_of", "_names", "_sum")

    def __init__(self, hash_of: Callable[[Hashable], int], names: Callable[[], Iterable[Hashable]]) -> None:
        self._hash_of = hash_of
        self._names = names
        self._sum = 0
        self._before: dict[Hashable, int] | None = None
        """What the parts counted that have changed since; None until somebody asks, as it would be kept for nobody."""

    def changes(self, name: Hashable) -> None:
        """The part is about to change, to come or to go. To be told before."""
        before = self._before
        if before is not None and name not in before:
            before[name] = self._hash_of(name)
            if len(before) > CHANGED_MAX:
                self._before = None

    def kept(self) -> int | None:
        """The hash as it was kept while parts changed; None if it would have to be made anew."""
        return self.value() if self._before is not None else None

    def forget(self) -> None:
        """Have the next one made of all parts."""
        self._before = None

    def value(self, *, anew: bool = False) -> int:
        """The hash of all parts as they are now. anew: of each of them, and not of those alone that have changed."""
        hash_of = self._hash_of
        if anew or self._before is None:
            self._sum = sum(map(hash_of, self._names()))
        else:
            self._sum += sum(map(hash_of, self._before)) - sum(self._before.values())
        self._before = {}
        return self._sum

    def digest(self, *, anew: bool = False) -> bytes:
        """The same in eight bytes."""
        return (self.value(anew=anew) % 2**64).to_bytes(8, "big")


def spread(checksum: int) -> int:
    """A checksum as what a part counts: sums of CRCs could be equal for parts that have changed places."""
    return checksum * checksum + 1
