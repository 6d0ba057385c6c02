"""What each process has for itself, made at its first use there: a web application's node or client, for one."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, Self, SupportsIndex, TypeVar

from geraft.threads.native import fork_generation
from geraft.threads.single_flight import SingleFlight

T = TypeVar("T")


class OfOneProcess:
    """What can't be sent to another process, and says what to do there in its place."""

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        raise TypeError(
            f"a {type(self).__name__} belongs to this process and can't be pickled for another one: have that process"
            " open the same directory with geraft.open, or make a geraft.Client of its own"
        )


class ProcessLocal(Generic[T]):
    """Holds one object in a process, for all its threads and greenlets; a forked child starts without one."""

    def __init__(self) -> None:
        self._made: tuple[int, T] | None = None  # with the generation of forks that it belongs to
        self._making = SingleFlight()
        self._inherited: list[T] = []

    def made(self) -> T | None:
        """The object of this process if it was made, else None."""
        made = self._made
        return made[1] if made is not None and made[0] == fork_generation() else None

    def get(self, make: Callable[[], T]) -> T:
        """The object of this process; the first who asks makes it. Blocks its caller alone; raises what make does."""
        while True:
            made = self._made
            if made is not None and made[0] == fork_generation():
                return made[1]
            outcome: list[T] = []
            if self._making.run(partial(self._make, make, outcome)):
                return outcome[0]

    def _make(self, make: Callable[[], T], outcome: list[T]) -> None:
        generation = fork_generation()
        made = self._made
        if made is not None and made[0] == generation:  # since we looked
            outcome.append(made[1])
            return
        outcome.append(make())
        if generation != fork_generation():
            return  # in a forked child gevent lets a copy of the greenlet that makes the parent's run on
        if made is not None:
            self._inherited.append(made[1])  # the parent's: never touched, not even to be let go of
        self._made = generation, outcome[0]


class PerProcess(Generic[T]):
    """Makes an object on its first use in a process, one for all threads, and another one in a forked child.

        node = PerProcess(lambda: RaftNode(...).start())
        node.get().apply(b"deposit 10")

    A web application is imported where it does not serve: by a reloader's parent, by a management command, by a master
    that forks its workers. A node or a client must live in the process that uses it, so it is made there, by the first
    request. make: gives the object; what it raises reaches the caller of get(), and the next call tries again.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._local: ProcessLocal[T] = ProcessLocal()

    def get(self) -> T:
        """The object of this process; blocks its caller alone while it is being made."""
        return self._local.get(self._make)

    def made(self) -> T | None:
        """The object of this process if it was made, else None; never makes one. For what runs at the end."""
        return self._local.made()
