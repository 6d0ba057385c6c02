"""A hash of the app's state that is updated with each change."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from geraft.replicated.layered_dict import seeded

CHANGED_MAX = 100_000
"""If more parts than this have changed, the next hash is computed from all parts."""
HASHED_AT_ONCE = 500
"""Number of parts that are hashed in one step, which takes less than a millisecond."""
HASHED_WITHOUT_STEPS_MAX = 5000
"""Maximum number of parts of a state that is hashed while writes wait."""


class IncrementalStateHash:
    """The sum of the hashes of all parts of a state. A change costs only the changed parts, however large the state is,
    and the order of the parts does not matter.

    hash_of: takes the name of a part and returns its present hash, 0 if there is no such part. names: returns the names
    of all parts. For one thread at a time.
    """

    __slots__ = ("_before", "_gradual", "_hash_of", "_names", "_sum")

    def __init__(self, hash_of: Callable[[Hashable], int], names: Callable[[], Iterable[Hashable]]) -> None:
        self._hash_of = hash_of
        self._names = names
        self._sum = 0
        self._before: dict[Hashable, int] | None = None
        """Hashes of changed parts before their change; None until the hash is first asked for."""
        self._gradual: GradualHash | None = None
        """The computation of _sum in steps, while it is in progress."""

    def changes(self, name: Hashable) -> None:
        """Note that the part is about to change, appear or disappear. Must be called before the change."""
        before = self._before
        if before is not None and name not in before:
            if type(name) is not str:
                before = self._before = seeded(before, name)
            before[name] = self._hash_of(name)
            if len(before) > CHANGED_MAX and self._gradual is None:
                self._before = None

    def later(self) -> Callable[[Callable[[Hashable], int]], int] | None:
        """Return a function that computes the hash of the present state later; None if that needs hashing all parts.

        The returned function takes a function that hashes the parts as they are now, for example from a frozen copy.
        """
        if self._before is None or self._gradual is not None:
            return None
        sum_before, before = self._sum, self._before.copy()
        return lambda hash_of: sum_before + sum(map(hash_of, before)) - sum(before.values())

    def read_from(self, hash_of: Callable[[Hashable], int]) -> None:
        """Use another function to hash the same parts."""
        self._hash_of = hash_of

    def forget(self) -> None:
        """Discard the incremental hash, so that the next hash is computed from all parts."""
        self._complete()
        self._before = None

    @property
    def is_gradual(self) -> bool:
        """Whether the hash is being computed in steps. Until that has finished, `value` has to hash the remaining parts
        itself."""
        return self._gradual is not None

    def begin(self, parts_count: int, *, full: bool) -> GradualHash | None:
        """Begin to compute the present hash in steps. Return None if `value` would be fast anyway. full: as for
        `value`."""
        if parts_count <= HASHED_WITHOUT_STEPS_MAX or (self._before is not None and not full):
            return None
        self._complete()
        self._before = {}
        self._gradual = GradualHash(self, list(self._names()))
        return self._gradual

    def _complete(self) -> None:
        while self._gradual is not None:
            self._gradual.step()

    def value(self, *, full: bool = False) -> int:
        """Return the hash of the present state. full: compute it from all parts, not only from the changed parts."""
        self._complete()
        hash_of = self._hash_of
        if full or self._before is None:
            self._sum = sum(map(hash_of, self._names()))
        else:
            self._sum += sum(map(hash_of, self._before)) - sum(self._before.values())
        self._before = {}
        return self._sum

    def digest(self, *, full: bool = False) -> bytes:
        """The hash as eight bytes."""
        return encode_hash(self.value(full=full))


class GradualHash:
    """Computes the hash of a state at one moment, while later commands change it.

    The hash of a part that has changed since then was recorded before the change.
    """

    def __init__(self, owner: IncrementalStateHash, names: list[Hashable]) -> None:
        self._owner = owner
        self._left = names
        self._sum = 0

    def step(self) -> bool:
        """Hash some parts; return whether all are hashed. Call it between two commands."""
        owner = self._owner
        if owner._gradual is self:
            before, hash_of = owner._before, owner._hash_of
            assert before is not None
            names = self._left[-HASHED_AT_ONCE:]
            del self._left[-HASHED_AT_ONCE:]
            self._sum += sum([before[name] if name in before else hash_of(name) for name in names])
            if not self._left:
                owner._sum, owner._gradual = self._sum, None
        return not self._left

    def complete(self, guard: AbstractContextManager[Any], pause: Callable[[], None]) -> int:
        """Compute the hash while commands go on. guard: the lock under which commands run. pause: called between two
        steps."""
        while True:
            with guard:
                if self.step():
                    return self._sum
            pause()


def encode_hash(hash: int) -> bytes:
    return (hash % 2**64).to_bytes(8, "big")


def mix_checksum(checksum: int) -> int:
    """Return the hash of a part from its checksum. Sums of plain CRCs could be equal after parts exchange values."""
    return checksum * checksum + 1
