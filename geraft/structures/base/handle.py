"""StructureHandle: the base class of the handles that callers use, and the checks of their arguments."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Generic, ParamSpec, TypeVar

from geraft.errors import ArgumentRefused, Refused
from geraft.objects.link import is_node
from geraft.objects.plain_values import plain_scalar
from geraft.objects.replicated import ReplicatedObject
from geraft.structures.base.state import SECONDS_MAX, StructureState, describe_argument
from geraft.structures.base.wrong_kind import decode_wrong_kind

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Store = TypeVar("Store", bound=StructureState)


class StructureHandle(Generic[Store]):
    """The base class of handles: a reference to one named structure of a store.

    A handle has no state of its own and costs nothing to create. The type parameter Store is the class that has the
    commands for this kind of structure.
    """

    kind = "structure"

    def __init__(self, store: Store, name: str) -> None:
        if type(name := plain_scalar(name)) is not str or not name:
            raise ArgumentRefused(f"the name of a {self.kind} must be text, not {describe_argument(name)}")
        self.store = store
        self.name = name

    def __repr__(self) -> str:
        return f"<geraft {self.kind} {self.name!r}>"

    def _finds(self, query: str, wanted: object) -> bool:
        """Return whether the named query finds anything. On a node, the values that it finds are not copied."""
        if self.store._geraft_link_or_none() is None:
            return bool(call_store(getattr(type(self.store), query).run, self.store, self.name, wanted))
        return bool(call_store(getattr(self.store, query), self.name, wanted))


def call_store[**P, R](call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a command or query of the store. Raises WrongKind, and the other errors of the call."""
    try:
        return call(*args, **kwargs)
    except Refused as error:
        if (decoded := decode_wrong_kind(error)) is None:
            raise
        raise decoded from None


def without_stale_reads[Store: StructureState](store: Store) -> Store:
    """Return the store with linearizable reads in place of stale ones. Any other consistency is kept."""
    link = store._geraft_link_or_none()
    if link is not None and link.reads_stale:
        return store.with_options(consistency="linearizable")
    return store


def with_repeated_writes[Store: ReplicatedObject](store: Store) -> Store:
    """Return the store with the option exactly_once, so that a write whose answer was lost can be sent again. A store
    over a Client keeps the option of that client."""
    link = store._geraft_link_or_none()
    if link is not None and is_node(link._shared.cluster):
        return store.with_options(exactly_once=True)
    return store


def checked_key[T](key: T) -> T:
    """Return the key. Raises TypeError if it is not hashable, like a dict or set."""
    hash(key)
    return key


def checked_ttl(ttl_seconds: float | None) -> float:
    """Convert a time to live to the argument of a command, in which 0 means no limit.

    None and times of more than 31 years become 0. Raises ValueError for zero, negative and invalid times.
    """
    for_ever = ttl_seconds is None or SECONDS_MAX < ttl_seconds < math.inf
    return 0 if ttl_seconds is None or for_ever else checked_seconds(ttl_seconds, "ttl_seconds")


def checked_seconds(seconds: float, argument: str) -> float:
    """Return the time. Raises ValueError, naming the argument, unless it is positive and at most SECONDS_MAX."""
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(f"{argument} must be above 0 and at most {SECONDS_MAX:.0f}, not {seconds!r}")
    return seconds


def slice_parts(part: slice) -> tuple[int | None, int | None, int | None]:
    """Return start, stop and step of a slice for a command. An invalid slice raises the same error as with a list."""
    part.indices(0)
    start, stop, step = (one if one is None else one.__index__() for one in (part.start, part.stop, part.step))
    return start, stop, step
