"""StructureHandle: the base class of the handles that callers use, and the checks of their arguments."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Generic, ParamSpec, TypeVar

from geraft.errors import ArgumentRefused, ReadFailed, Refused, WrongKind
from geraft.structures.base.state import SECONDS_MAX, StructureState, describe_argument

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Store = TypeVar("Store", bound=StructureState)

_wrong_kind = re.compile(r"wrong kind: (.*\w)", re.DOTALL)
"""All messages of WrongKind end in a letter."""


class StructureHandle(Generic[Store]):
    """A structure of a store, by name. It has no state of its own and costs nothing to create.

    Store: the class with the commands of this kind.
    """

    kind = "structure"

    def __init__(self, store: Store, name: str) -> None:
        if type(name) is not str or not name:
            raise ArgumentRefused(f"the name of a {self.kind} must be text, not {describe_argument(name)}")
        self.store = store
        self.name = name

    def __repr__(self) -> str:
        return f"<geraft {self.kind} {self.name!r}>"


def call_store(call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a command or query of the store. Turns the error message of a WrongKind from the node into that exception
    again.
    """
    try:
        return call(*args, **kwargs)
    except (Refused, ReadFailed) as error:
        found = _wrong_kind.search(str(error))
        if found is None:
            raise
        raise WrongKind(found[1]) from None


def is_unknown_query(error: ReadFailed) -> bool:
    """Return whether the node is of a release that lacks the query."""
    return "this is no query that this node's" in str(error)


def checked_key(key: T) -> T:
    """Return the key. Raises TypeError if it is not hashable, like a dict or set."""
    hash(key)
    return key


def checked_ttl(ttl_seconds: float | None) -> float:
    """Return the time to live in the form that commands take: 0 for no limit, also for more than 31 years. Raises
    ValueError for zero, negative and invalid times.
    """
    for_ever = ttl_seconds is None or SECONDS_MAX < ttl_seconds < math.inf
    return 0 if ttl_seconds is None or for_ever else checked_seconds(ttl_seconds, "ttl_seconds")


def checked_seconds(seconds: float, argument: str) -> float:
    """Return the time. Raises ValueError, naming the argument, unless it is positive and at most SECONDS_MAX."""
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(f"{argument} must be above 0 and at most {SECONDS_MAX:.0f}, not {seconds!r}")
    return seconds


def slice_parts(part: slice) -> tuple[int | None, int | None, int | None]:
    """Return start, stop and step of a slice for a command. Raises the errors of a list, before anything is sent."""
    part.indices(0)
    start, stop, step = (one if one is None else one.__index__() for one in (part.start, part.stop, part.step))
    return start, stop, step
