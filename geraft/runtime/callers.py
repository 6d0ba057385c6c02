"""Everyone who waits for an answer of a node, in one registry: none can be forgotten when the node ends."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, fields
from itertools import chain
from operator import attrgetter
from typing import Any

from geraft.calls.requests import AdminRequest, Call, Change, Transfer
from geraft.errors import OutcomeUnknown
from geraft.runtime.news import LeaderWanted
from geraft.runtime.pending import PendingReads, PendingWrites
from geraft.runtime.status import Waiting
from geraft.threads.waiters import Waiter, fail

NOTHING, UNKNOWN, LOOK = ({"ending": ending} for ending in ("nothing", "unknown", "look"))
"""What those of a room are told if the node ends before they have an answer: that nothing has happened, that it may
still happen, or that it may and the members tell."""


@dataclass(slots=True, eq=False)
class Callers:
    """Rooms for all who wait, each with what its callers are told when the node ends. Touched by the node loop alone.

    Whoever is answered leaves the room, so everyone has one answer. changes, transfers, proposed: by the token under
    which Raft knows them, the last until it says where the entries stand. parked: until a leader is known.
    index_wanted: reads of a follower, by token, until the leader has named their index. large_writes: until more is
    committed; beside them those of clients whose rules are not known yet. untaken: what came from the inbox last, as
    far as nobody has looked at it.
    """

    writes: PendingWrites = field(default_factory=PendingWrites, metadata=UNKNOWN)
    reads: PendingReads = field(default_factory=PendingReads, metadata=NOTHING)
    changes: dict[int, Change] = field(default_factory=dict, metadata=LOOK)
    transfers: dict[int, Transfer] = field(default_factory=dict, metadata=LOOK)
    index_wanted: dict[int, list[Call]] = field(default_factory=dict, metadata=NOTHING)
    leader_wanted: list[LeaderWanted] = field(default_factory=list, metadata=NOTHING)
    parked: list[Call] = field(default_factory=list, metadata=NOTHING)
    new_writes: list[Call] = field(default_factory=list, metadata=NOTHING)
    new_session_writes: list[Call] = field(default_factory=list, metadata=NOTHING)
    large_writes: list[Call] = field(default_factory=list, metadata=NOTHING)
    new_reads: list[Call] = field(default_factory=list, metadata=NOTHING)
    admin_requests_parked: list[AdminRequest] = field(default_factory=list, metadata=NOTHING)
    proposed: dict[int, list[Call]] = field(default_factory=dict, metadata=NOTHING)
    untaken: Iterator[Any] = field(default_factory=lambda: iter(()), metadata=NOTHING)

    @property
    def any_waiting(self) -> bool:
        """Whether anybody waits who was taken from the inbox."""
        return any(_containers(self)) or self.writes.count > 0 or self.reads.count > 0

    @property
    def waiting(self) -> Waiting:
        """How many wait for what. Any thread."""
        return Waiting(self.writes.count + len(self.large_writes), self.reads.count, len(self.parked))

    def end(self, unknown: BaseException, nothing: BaseException, untaken: Iterable[Any]) -> None:
        """Answer everyone, once. unknown, nothing: for those to whom something may still happen, and for all others.

        untaken: what is left of the inbox.
        """
        self.untaken = chain(self.untaken, untaken)
        errors = {
            "nothing": nothing,
            "unknown": unknown,
            "look": OutcomeUnknown(f"{unknown}; look at the members"),
        }
        for each in fields(self):
            fail(_emptied(getattr(self, each.name)), errors[each.metadata["ending"]])


_containers = attrgetter(*(each.name for each in fields(Callers) if each.default_factory in (list, dict)))
"""All rooms that are plain lists and dicts: asked for at each tick of each group that is awake."""


def _emptied(room: Any) -> list[Waiter]:
    """All who wait there; nobody does any more."""
    if isinstance(room, PendingWrites | PendingReads):
        return [*room.take_all()]
    if isinstance(room, dict):
        left: list[Any] = []
        for waiting in room.values():
            left += waiting if isinstance(waiting, list) else [waiting]
    else:
        left = [item for item in room if isinstance(item, Waiter)]
    if isinstance(room, list | dict):
        room.clear()
    return left
