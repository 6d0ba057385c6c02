"""Handle: what callers hold of one named structure, whatever its kind."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Generic, ParamSpec, TypeVar

from geraft.errors import ArgumentRefused, ReadFailed, Refused, WrongKind
from geraft.structures.state import SECONDS_MAX, Frame

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Store = TypeVar("Store", bound=Frame)

_wrong_kind = re.compile(r"wrong kind: (.*\w)", re.DOTALL)
"""All of these sentences end in a letter."""


class Handle(Generic[Store]):
    """One structure of a store, by its name. It holds no state and costs nothing; any number may be of one name.

    Store: the class that has the commands of the kind.
    """

    kind = "structure"

    def __init__(self, store: Store, name: str) -> None:
        if type(name) is not str or not name:
            raise ArgumentRefused(f"the name of a {self.kind} must be text, not {name!r}")
        self.store = store
        self.name = name

    def __repr__(self) -> str:
        return f"<geraft {self.kind} {self.name!r}>"


def ask(call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Make a call of the store, and raise WrongKind as itself: on its way it becomes a sentence."""
    try:
        return call(*args, **kwargs)
    except (Refused, ReadFailed) as error:
        found = _wrong_kind.search(str(error))
        if found is None:
            raise
        raise WrongKind(found[1]) from None


def hashed(key: T) -> T:
    """The key, if it can be one. Raises TypeError, as a dict and a set do."""
    hash(key)
    return key


def lasting(ttl_seconds: float | None) -> float:
    """How commands want to be told for how long something lasts: 0 for ever. Raises ValueError for no time at all."""
    return 0 if ttl_seconds is None else checked_time(ttl_seconds, "ttl_seconds")


def checked_time(seconds: float, argument: str) -> float:
    """Raises ValueError, which names the argument, unless it is some time."""
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(f"{argument} must be above 0 and at most {SECONDS_MAX:.0f}, not {seconds!r}")
    return seconds


def place_of(part: slice) -> tuple[int | None, int | None, int | None]:
    """Start, stop and step of a slice, for a command, where a wrong one would be told too late. Raises as a list."""
    part.indices(0)
    start, stop, step = (one if one is None else one.__index__() for one in (part.start, part.stop, part.step))
    return start, stop, step
