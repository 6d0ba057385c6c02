"""A hash of the app's state that is updated with each change."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from geraft.replicated.layered_dict import seeded

CHANGED_MAX = 100_000
"""Maximum number of changed parts that are tracked. If more parts change, the next hash is computed from all parts."""
HASHED_AT_ONCE = 500
"""Number of parts that are hashed in one step, which takes less than a millisecond."""
HASHED_WITHOUT_STEPS_MAX = 5000
"""Maximum number of parts for which a state is hashed in one go, while writes wait. A larger state is hashed in
steps."""


class IncrementalStateHash:
    """A hash of a state, computed as the sum of the hashes of its parts. For one thread at a time.

    After a change, only the changed parts are hashed again, however large the state is. The order of the parts does not
    matter.

    hash_of: a function that takes the name of a part and returns the part's present hash; 0 if there is no such part.
    names: a function that returns the names of all parts.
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
        """Return a function with which the hash of the present state can be computed later, after the state has
        changed.

        The returned function takes one argument: a replacement for hash_of that hashes the parts as they were when
        later() was called, for example from a frozen copy. Return None if all parts would have to be hashed.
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
        """Whether the hash is being computed in steps. If so, a call of value() first completes all remaining steps."""
        return self._gradual is not None

    def begin(self, parts_count: int, *, full: bool) -> GradualHash | None:
        """Begin to compute the hash of the present state in steps. Return None if value() would be fast anyway.

        full: whether to compute the hash from all parts, not only from the changed parts.
        """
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
    """Computes, in steps, the hash that a state had at one moment, while later commands keep changing the state.

    For a part that has changed since that moment, it uses the hash that was recorded just before the change.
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
    """Return the hash of a part, computed by mixing the bits of its checksum.

    Plain CRCs are not enough, because their sum could stay the same when two parts swap their values.
    """
    return checksum * checksum + 1
