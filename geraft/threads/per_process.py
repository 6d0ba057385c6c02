"""Objects that each process creates for itself at their first use, such as the node or client of a web application."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, Self, SupportsIndex, TypeVar

from geraft.threads.native import fork_generation
from geraft.threads.single_flight import SingleFlight

T = TypeVar("T")


class ProcessBound:
    """An object that can't be sent to another process. Pickling it raises a TypeError that explains the
    alternatives."""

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
    """Holds one object per process, for all its threads and greenlets. A forked child starts without one."""

    def __init__(self) -> None:
        self._made: tuple[int, T] | None = None  # with the fork_generation() in which it was made
        self._making = SingleFlight()
        self._inherited: list[T] = []

    def made(self) -> T | None:
        """Return the object of this process, or None if there is none yet."""
        made = self._made
        return made[1] if made is not None and made[0] == fork_generation() else None

    def get(self, make: Callable[[], T]) -> T:
        """Return the object of this process; the first caller creates it with `make`, the others wait.

        Blocks only the calling greenlet. Exceptions of `make` reach the caller.
        """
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
        if made is not None and made[0] == generation:  # made since the check in get
            outcome.append(made[1])
            return
        outcome.append(make())
        if generation != fork_generation():
            return  # gevent continues a copy of the greenlet that makes the parent's object in a forked child
        if made is not None:
            self._inherited.append(made[1])  # the parent's object is never touched, and never freed, in a child
        self._made = generation, outcome[0]


class PerProcess(Generic[T]):
    """Creates an object at its first use in a process. All threads share the object, and a forked child creates its
    own.

        node = PerProcess(lambda: RaftNode(...).start())
        node.get().apply(b"deposit 10")

    A web application is also imported by processes that serve no requests: by the parent of a reloader, by a management
    command, by a master that forks its workers. A node or a client must live in the process that uses it, so the first
    request creates it.

    make: a function that creates the object. Its exceptions reach the caller of get(), and the next call tries again.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._local: ProcessLocal[T] = ProcessLocal()

    def get(self) -> T:
        """Return the object of this process. Blocks only the calling greenlet while the object is created."""
        return self._local.get(self._make)

    def made(self) -> T | None:
        """Return the object of this process, or None if it was not created yet. Useful for code that runs at exit."""
        return self._local.made()
